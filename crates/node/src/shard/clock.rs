//! The clock that decides expiry. It belongs to the log: every entry carries a reading, and the clock never goes back.
//!
//! In each term, the leader's estimate starts from the last reading that it applied plus the time since. So a new
//! leader continues where the log stopped, whatever its own estimate was before. From there, the estimate advances with
//! the monotonic clock and follows the *majority's time*: the latest time that the wall clocks of a majority of the
//! shard's voters have reached. If the estimate is behind, it jumps forward, so that time without a leader counts, too.
//! If it is ahead, it runs slower until both agree. A single wrong wall clock, even the leader's, has no effect.
//!
//! Servers announce the readings of their wall clocks to each other. A clock without a recent announcement may show any
//! time. The majority's time is then known only within bounds, and the estimate is corrected only when it is outside of
//! them.
//!
//! After `kvorum cluster correct-clock`, the estimate follows the majority's time plus the shard's *offset*.

use crate::local::time::TimeSource;
use kvorum_cluster::{ServerId, ShardId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// A clock that is ahead of the majority's time runs slower by one part in this many.
const SLEW_DIVISOR: u64 = 10;

/// A shard whose clock is further ahead rejects absolute TTLs, and is reported.
pub(crate) const MAX_AHEAD_MS: u64 = 5_000;

/// Upper limit for the reading of a wall clock: 35,000 years, with room for sums in microseconds.
const WALL_MS_MAX: u64 = 1 << 50;

/// How long the reading of another server's wall clock is valid, in microseconds: five announcements.
const KNOWN_US: u64 = 1_000_000;

/// How often a log's clock checks the wall clocks, in microseconds.
const LOOK_INTERVAL_US: u64 = 50_000;

/// A new leader serves at once when the majority's time is known to this precision, in microseconds.
const DOUBT_US: i64 = 100_000;

/// The longest time that a new leader waits for wall clocks, in microseconds: five announcements.
const WAIT_US: u64 = 1_000_000;

/// The wall clocks of the cluster's servers, as far as the servers have announced them.
pub(crate) struct WallClocks {
    time: Arc<dyn TimeSource>,
    /// When this server began to receive announcements of other servers.
    since_us: u64,
    told: Mutex<BTreeMap<ServerId, Told>>,
    /// The [lead](LogClock::lead_ms) that the leader of each shard has announced, and when.
    leads: Mutex<BTreeMap<ShardId, (u64, u64)>>,
}

/// A reading of a server's wall clock. Times are in microseconds of this server's monotonic clock.
struct Told {
    /// How far the wall clock is ahead of this server's monotonic clock.
    ahead_us: i64,
    at_us: u64,
}

/// Bounds of the majority's time, as its distance from this server's monotonic clock in microseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Majority {
    least: i64,
    most: i64,
}

impl WallClocks {
    pub(crate) fn new(time: Arc<dyn TimeSource>) -> WallClocks {
        WallClocks { since_us: time.monotonic_us(), time, told: Mutex::default(), leads: Mutex::default() }
    }

    /// The reading of this server's monotonic clock.
    pub(crate) fn monotonic_us(&self) -> u64 {
        self.time.monotonic_us()
    }

    /// Records that a server's wall clock showed `wall_ms` at some time between `asked_us` of this server's monotonic clock and now.
    pub(crate) fn learn(&self, server: ServerId, wall_ms: u64, asked_us: u64) {
        let at_us = self.monotonic_us();
        let shown_us = wall_ms.min(WALL_MS_MAX).cast_signed() * 1_000;
        let least = shown_us - at_us.cast_signed();
        let most = shown_us + 1_000 - asked_us.cast_signed();
        // The true distance is between `least` and `most`. An earlier, faster answer gave a more exact one, which stays
        // valid as long as it is within these bounds.
        let mut told = self.told.lock();
        let before = told.get(&server).map(|told| told.ahead_us);
        let ahead_us = before.filter(|ahead| (least..=most).contains(ahead)).unwrap_or(least);
        told.insert(server, Told { ahead_us, at_us });
    }

    /// Records the reading of this server's own wall clock.
    pub(crate) fn learn_own(&self, me: ServerId) {
        let asked_us = self.monotonic_us();
        self.learn(me, self.time.wall_ms(), asked_us);
    }

    /// How far each recently announced clock is ahead of their median, in milliseconds.
    pub(crate) fn skews_ms(&self) -> BTreeMap<ServerId, i64> {
        let now_us = self.monotonic_us();
        let told = self.told.lock();
        let known = told.iter().filter(|(_, told)| now_us.saturating_sub(told.at_us) <= KNOWN_US);
        let median = reached_by_majority(known.clone().map(|(_, told)| told.ahead_us).collect()).unwrap_or(0);
        known.map(|(server, told)| (*server, (told.ahead_us - median) / 1_000)).collect()
    }

    /// Records the leads that the leader of these shards has announced.
    pub(crate) fn learn_leads(&self, leads_ms: impl IntoIterator<Item = (u32, u64)>) {
        let now_us = self.monotonic_us();
        let known = |(id, lead_ms): (u32, u64)| {
            Some((ShardId(u16::try_from(id).ok()?), (lead_ms.min(WALL_MS_MAX), now_us)))
        };
        self.leads.lock().extend(leads_ms.into_iter().filter_map(known));
    }

    /// The recently announced lead of a shard.
    pub(crate) fn lead_ms(&self, shard: ShardId) -> Option<u64> {
        let (lead_ms, at_us) = *self.leads.lock().get(&shard)?;
        (self.monotonic_us().saturating_sub(at_us) <= KNOWN_US).then_some(lead_ms)
    }

    fn majority(&self, servers: &[ServerId]) -> Majority {
        let now_us = self.monotonic_us();
        let told = self.told.lock();
        let with = |unknown: i64| {
            let known =
                |server| told.get(server).filter(|told| now_us.saturating_sub(told.at_us) <= KNOWN_US);
            let clocks = servers.iter().map(|server| known(server).map_or(unknown, |told| told.ahead_us));
            reached_by_majority(clocks.collect()).unwrap_or(unknown)
        };
        Majority { least: with(i64::MIN), most: with(i64::MAX) }
    }
}

/// The latest time that a majority of the clocks has reached. With three clocks, a single wrong one cannot move the
/// result outside the range of the two right ones.
fn reached_by_majority(mut clocks: Vec<i64>) -> Option<i64> {
    clocks.sort_unstable_by(|a, b| b.cmp(a));
    clocks.get(clocks.len() / 2).copied()
}

/// One replica's estimate of its shard's log clock.
pub(crate) struct LogClock {
    pub(crate) clocks: Arc<WallClocks>,
    /// The lead beyond the offset, when the wall clocks were last checked.
    ahead_ms: AtomicU64,
    state: Mutex<State>,
    /// Whether the replica may lead with this clock in this term; see [`LogClock::is_set`].
    set: AtomicBool,
}

struct State {
    /// The servers whose clocks count: those of the shard's voters.
    voters: Vec<ServerId>,
    /// Includes the offset.
    majority: Majority,
    offset_ms: u64,
    /// Monotonic time at which `majority` was determined.
    looked_us: u64,
    /// The term of the last entry, and the monotonic time at which the first entry of that term was applied.
    term: u64,
    entered_us: u64,
    /// The reading in the last entry, and when the entry was applied.
    applied: Reading,
    /// The estimate at the last request in this term.
    estimate: Reading,
}

#[derive(Clone, Copy)]
struct Reading {
    /// Microseconds since the Unix epoch; 0 before the first reading.
    clock_us: u64,
    /// Monotonic time of the reading.
    at_us: u64,
}

impl LogClock {
    pub(crate) fn new(clocks: Arc<WallClocks>) -> LogClock {
        let at_us = clocks.monotonic_us();
        let none = Reading { clock_us: 0, at_us };
        let state = State {
            voters: Vec::new(),
            majority: clocks.majority(&[]),
            offset_ms: 0,
            looked_us: at_us,
            term: 0,
            entered_us: at_us,
            applied: none,
            estimate: none,
        };
        LogClock {
            clocks,
            ahead_ms: AtomicU64::new(0),
            state: Mutex::new(state),
            set: AtomicBool::new(false),
        }
    }

    /// Sets the servers whose wall clocks count from now on.
    pub(crate) fn follow(&self, voters: impl Iterator<Item = ServerId>) {
        let voters: Vec<ServerId> = voters.collect();
        let mut state = self.state.lock();
        if state.voters != voters {
            state.voters = voters;
            self.look(&mut state);
        }
    }

    /// Whether a leader may serve with this clock: it knows the majority's time, or has waited long enough for it. If
    /// it served earlier, its clock might be behind the one of the former leader.
    pub(crate) fn is_set(&self) -> bool {
        if self.set.load(Ordering::Acquire) {
            return true;
        }
        let mut state = self.state.lock();
        let Majority { least, most } = self.look(&mut state);
        let has_waited = |since_us: u64| self.clocks.monotonic_us().saturating_sub(since_us) >= WAIT_US;
        let set = match least {
            i64::MIN => has_waited(state.entered_us),
            // By then, every server that is up has announced its clock to this one.
            least => most.saturating_sub(least) <= DOUBT_US || has_waited(self.clocks.since_us),
        };
        self.set.store(set, Ordering::Release);
        set
    }

    /// The time now, in milliseconds since the Unix epoch. Within a term it is never less than an earlier result or entry.
    pub(crate) fn now_ms(&self) -> u64 {
        self.now_us() / 1_000
    }

    /// The same in microseconds.
    pub(crate) fn now_us(&self) -> u64 {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::LocalExpiry) {
            return self.clocks.time.wall_ms() * 1_000;
        }
        let mut state = self.state.lock();
        // Read the clock inside the lock, so that readings have the same order as estimates.
        let at_us = self.clocks.monotonic_us();
        if at_us.saturating_sub(state.looked_us) >= LOOK_INTERVAL_US {
            self.look(&mut state);
        }
        let elapsed = at_us.saturating_sub(state.estimate.at_us);
        let least = at_us.saturating_add_signed(state.majority.least);
        let most = at_us.saturating_add_signed(state.majority.most);
        let clock_us = match state.estimate.clock_us {
            0 => (self.clocks.time.wall_ms() * 1_000).clamp(least, most),
            // This much time has passed, even if no leader counted it.
            estimate if estimate + elapsed <= most => (estimate + elapsed).max(least),
            estimate => {
                let ahead = estimate + elapsed - most;
                estimate + elapsed - ahead.min(elapsed / SLEW_DIVISOR)
            }
        };
        state.estimate = Reading { clock_us, at_us };
        clock_us
    }

    /// How far the clock is ahead of its offset, if that exceeds [`MAX_AHEAD_MS`]. Cheap enough for every batch.
    pub(crate) fn ahead_ms(&self) -> Option<u64> {
        Some(self.ahead_ms.load(Ordering::Relaxed)).filter(|ahead_ms| *ahead_ms > MAX_AHEAD_MS)
    }

    /// How far the clock is ahead of the majority's time, including its offset; `None` while that time is unknown.
    pub(crate) fn lead_ms(&self) -> Option<u64> {
        self.now_us();
        let state = self.state.lock();
        (state.majority.most < i64::MAX).then(|| state.ahead_ms() + state.offset_ms)
    }

    /// How far the shard's clock is meant to be ahead of the wall clocks.
    pub(crate) fn offset_ms(&self) -> u64 {
        self.state.lock().offset_ms
    }

    /// How far the clock would jump with a higher offset; `None` while the majority's time is unknown.
    pub(crate) fn jump_ms(&self, offset_ms: u64) -> Option<u64> {
        self.now_us();
        let state = self.state.lock();
        let least = Some(state.majority.least).filter(|least| *least > i64::MIN)?;
        let target_us = state.estimate.at_us.saturating_add_signed(least)
            + 1_000 * offset_ms.saturating_sub(state.offset_ms);
        Some(target_us.saturating_sub(state.estimate.clock_us) / 1_000)
    }

    /// Sets the offset of the applied configuration.
    pub(crate) fn set_offset(&self, offset_ms: u64) {
        let mut state = self.state.lock();
        if state.offset_ms != offset_ms {
            state.offset_ms = offset_ms;
            self.look(&mut state);
        }
    }

    /// An entry of this term was applied. The first entry of a term restarts the estimate. This server's own estimate,
    /// from the time when it followed another leader or was isolated, is not part of the log.
    pub(crate) fn entered(&self, term: u64) {
        self.enter(&mut self.state.lock(), term);
    }

    /// An entry of this term with this reading was applied.
    pub(crate) fn observe(&self, term: u64, clock_ms: u64) {
        let mut state = self.state.lock();
        self.enter(&mut state, term);
        state.applied = Reading { clock_us: clock_ms * 1_000, at_us: self.clocks.monotonic_us() };
        if state.applied.clock_us > state.estimate.clock_us {
            state.estimate = state.applied;
        }
    }

    fn enter(&self, state: &mut State, term: u64) {
        if term == state.term {
            return;
        }
        let at_us = self.clocks.monotonic_us();
        let clock_us = match state.applied.clock_us {
            0 => 0,
            clock_us => clock_us + at_us.saturating_sub(state.applied.at_us),
        };
        #[cfg(feature = "bugs")]
        let clock_us = match kvorum_bugs::has(kvorum_bugs::Bug::IdleTimeLost) {
            true => state.applied.clock_us,
            false => clock_us,
        };
        (state.term, state.entered_us) = (term, at_us);
        state.estimate = Reading { clock_us, at_us };
        self.set.store(false, Ordering::Release);
    }

    fn look(&self, state: &mut State) -> Majority {
        (state.looked_us, state.majority) = (self.clocks.monotonic_us(), self.clocks.majority(&state.voters));
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::IdleTimeLost) {
            state.majority = Majority { least: i64::MIN, most: i64::MAX };
        }
        for bound in [&mut state.majority.least, &mut state.majority.most] {
            if *bound > i64::MIN {
                *bound = bound.saturating_add_unsigned(1_000 * state.offset_ms);
            }
        }
        self.ahead_ms.store(state.ahead_ms(), Ordering::Relaxed);
        state.majority
    }
}

impl State {
    fn ahead_ms(&self) -> u64 {
        self.estimate.clock_us.saturating_sub(self.estimate.at_us.saturating_add_signed(self.majority.most))
            / 1_000
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicI64, AtomicU64};

    const ME: ServerId = ServerId(1);
    const OTHERS: [ServerId; 2] = [ServerId(2), ServerId(3)];
    const HOUR_MS: i64 = 3_600_000;
    /// True time when the monotonic clock shows 0.
    const START_MS: u64 = 36_000_000;

    /// The clocks of this machine, set by the test.
    #[derive(Default)]
    struct Turned {
        monotonic_us: AtomicU64,
        wrong_by_ms: AtomicI64,
    }

    impl TimeSource for Turned {
        fn monotonic_us(&self) -> u64 {
            self.monotonic_us.load(Ordering::Relaxed)
        }
        fn wall_ms(&self) -> u64 {
            let right = START_MS + self.monotonic_us() / 1_000;
            right.saturating_add_signed(self.wrong_by_ms.load(Ordering::Relaxed))
        }
    }

    /// A replica's clock in a shard of three servers.
    struct Fixture {
        time: Arc<Turned>,
        clocks: Arc<WallClocks>,
        clock: LogClock,
        /// The error of each other server's wall clock; `None` while that server is down.
        others: [Option<i64>; 2],
    }

    impl Fixture {
        fn new(own_wrong_by_ms: i64, others: [Option<i64>; 2]) -> Fixture {
            let time = Arc::new(Turned::default());
            time.wrong_by_ms.store(own_wrong_by_ms, Ordering::Relaxed);
            let clocks = Arc::new(WallClocks::new(time.clone()));
            let clock = LogClock::new(clocks.clone());
            let fixture = Fixture { time, clocks, clock, others };
            fixture.announce();
            fixture.clock.follow([ME].into_iter().chain(OTHERS));
            fixture
        }

        fn all_right() -> Fixture {
            Fixture::new(0, [Some(0), Some(0)])
        }

        fn true_ms(&self) -> u64 {
            START_MS + self.time.monotonic_us() / 1_000
        }

        fn announce(&self) {
            self.clocks.learn_own(ME);
            for (server, wrong_by_ms) in OTHERS.into_iter().zip(self.others) {
                if let Some(wrong_by_ms) = wrong_by_ms {
                    self.hear(server, self.true_ms().saturating_add_signed(wrong_by_ms));
                }
            }
        }

        fn hear(&self, server: ServerId, wall_ms: u64) {
            self.clocks.learn(server, wall_ms, self.time.monotonic_us());
        }

        fn pass(&self, ms: u64) {
            for _ in 0..ms / 200 {
                self.time.monotonic_us.fetch_add(200_000, Ordering::Relaxed);
                self.announce();
            }
            self.time.monotonic_us.fetch_add(ms % 200 * 1_000, Ordering::Relaxed);
        }
    }

    #[test]
    fn a_majority_has_reached_the_middle_of_an_odd_number_of_clocks() {
        let reached = |clocks: &[i64]| reached_by_majority(clocks.to_vec());
        assert_eq!(reached(&[]), None);
        assert_eq!(reached(&[7]), Some(7));
        assert_eq!(reached(&[9, 7]), Some(7), "two are a majority of two");
        assert_eq!(reached(&[100, 9, 7]), Some(9));
        assert_eq!(reached(&[9, 7, -100]), Some(7));
        assert_eq!(reached(&[1, 2, 3, 4]), Some(2), "three are a majority of four");
        assert_eq!(reached(&[5, 1, 4, 2, 3]), Some(3));
    }

    #[test]
    fn one_wrong_clock_changes_nothing_even_when_a_server_is_down() {
        for wrong in [-HOUR_MS, HOUR_MS] {
            for (own, others) in [
                (wrong, [Some(0), Some(0)]),
                (wrong, [Some(0), None]),
                (0, [Some(wrong), Some(0)]),
                (0, [Some(wrong), None]),
            ] {
                let fixture = Fixture::new(own, others);
                fixture.clock.observe(1, fixture.true_ms());
                for _ in 0..10 {
                    fixture.pass(6_000);
                    assert_eq!(fixture.clock.now_ms(), fixture.true_ms(), "{own} {others:?}");
                }
            }
        }
    }

    #[test]
    fn the_clock_of_a_silent_server_does_not_count() {
        let mut fixture = Fixture::new(0, [Some(HOUR_MS), Some(0)]);
        fixture.clock.observe(1, fixture.true_ms());
        fixture.others[0] = None;
        fixture.pass(2_000);
        fixture.others[1] = Some(HOUR_MS);
        fixture.pass(2_000);
        assert_eq!(fixture.clock.now_ms(), fixture.true_ms());
        fixture.others[0] = Some(HOUR_MS);
        fixture.pass(200);
        assert_eq!(fixture.clock.now_ms(), fixture.true_ms() + HOUR_MS.unsigned_abs(), "two of three say so");
    }

    #[test]
    fn time_that_no_leader_counted_has_passed() {
        let fixture = Fixture::all_right();
        fixture.clock.observe(1, fixture.true_ms() - 8 * HOUR_MS.unsigned_abs());
        fixture.clock.entered(2);
        assert!(fixture.clock.is_set());
        assert_eq!(fixture.clock.now_ms(), fixture.true_ms());
    }

    #[test]
    fn a_majority_behind_slows_the_clock_but_never_turns_it_back() {
        let fixture = Fixture::all_right();
        let start_ms = fixture.true_ms() + HOUR_MS.unsigned_abs();
        fixture.clock.observe(1, start_ms);
        let mut last = fixture.clock.now_ms();
        for _ in 0..100 {
            fixture.pass(7);
            let now = fixture.clock.now_ms();
            assert!(now >= last);
            last = now;
        }
        assert_eq!(last, start_ms + 630);
    }

    #[test]
    fn a_leader_waits_for_clocks_that_could_move_its_own_but_not_for_long() {
        let fixture = Fixture::new(0, [None, None]);
        fixture.clock.entered(1);
        assert!(!fixture.clock.is_set(), "no majority is known");
        fixture.hear(OTHERS[0], fixture.true_ms() - 3_600_000);
        assert!(!fixture.clock.is_set(), "the third clock decides which of two is right");
        fixture.hear(OTHERS[1], fixture.true_ms() - 20);
        assert!(fixture.clock.is_set());
        assert_eq!(fixture.clock.now_ms(), fixture.true_ms() - 20);

        let fixture = Fixture::new(0, [Some(-20), None]);
        fixture.clock.entered(1);
        assert!(fixture.clock.is_set(), "two that agree need no third");

        let fixture = Fixture::new(0, [Some(-HOUR_MS), None]);
        fixture.pass(1_000);
        fixture.clock.entered(1);
        assert!(fixture.clock.is_set(), "the third server is down: it had the time to tell its clock");

        let fixture = Fixture::new(0, [None, None]);
        fixture.pass(10_000);
        fixture.clock.observe(1, START_MS);
        assert!(!fixture.clock.is_set());
        fixture.pass(1_000);
        assert!(fixture.clock.is_set());
        assert_eq!(fixture.clock.now_ms(), START_MS + 1_000, "it goes on from the log");
        fixture.clock.entered(2);
        assert!(!fixture.clock.is_set(), "another term, another clock");
    }

    #[test]
    fn a_slow_answer_does_not_spoil_the_estimate_of_a_clock() {
        let fixture = Fixture::all_right();
        let ahead = || fixture.clocks.majority(&OTHERS[..1]).least;
        let exact = ahead();
        let asked_us = fixture.time.monotonic_us();
        let shown_ms = fixture.true_ms() + 10;
        fixture.time.monotonic_us.fetch_add(300_000, Ordering::Relaxed);
        fixture.clocks.learn(OTHERS[0], shown_ms, asked_us);
        assert_eq!(ahead(), exact);
        // The other server's clock was set back by a second, or forward.
        fixture.hear(OTHERS[0], fixture.true_ms() - 1_000);
        assert_eq!(ahead(), exact - 1_000_000);
        fixture.hear(OTHERS[0], fixture.true_ms() + 1_000);
        assert_eq!(ahead(), exact + 1_000_000);
        // An impossible reading counts as one wrong clock and does no other harm.
        fixture.hear(OTHERS[0], u64::MAX);
        fixture.clock.observe(1, fixture.true_ms());
        assert_eq!(fixture.clock.now_ms(), fixture.true_ms());
    }

    #[test]
    fn a_term_goes_on_where_the_log_stopped_not_where_this_server_had_got_to() {
        // All wall clocks were set back by an hour, so only the log knows the time.
        let fixture = Fixture::all_right();
        let start_ms = fixture.true_ms() + HOUR_MS.unsigned_abs();
        fixture.clock.observe(1, start_ms);
        fixture.pass(5_000);
        assert_eq!(fixture.clock.now_ms(), start_ms + 4_500);
        // Meanwhile another replica led, whose clock is behind.
        fixture.clock.observe(2, start_ms + 1_000);
        fixture.pass(500);
        fixture.clock.entered(3);
        assert_eq!(fixture.clock.now_ms(), start_ms + 1_500);
        fixture.pass(100);
        fixture.clock.entered(3);
        assert_eq!(fixture.clock.now_ms(), start_ms + 1_590, "an entry of the same term changes nothing");
    }

    #[test]
    fn an_entry_that_took_its_time_does_not_turn_its_leader_back() {
        let fixture = Fixture::all_right();
        fixture.clock.entered(1);
        let proposed = fixture.clock.now_ms();
        fixture.pass(40);
        assert_eq!(fixture.clock.now_ms(), fixture.true_ms());
        fixture.clock.observe(1, proposed);
        assert_eq!(fixture.clock.now_ms(), fixture.true_ms());
    }
}
