//! Decides when the next entry is proposed: at once, or after a short wait for the clients that were just answered.
//!
//! An entry costs about the same for one batch as for thirty: messages, wake-ups and a sync on each server. Clients
//! that wait for a reply before they send the next request do so together, a moment after their entry is applied. If
//! the proposer took the first of these requests at once, the clients would be split over small entries from then on.
//! So it waits for as many batches as it expects.
//!
//! It waits only when the wait is short compared with a write. So it needs entries that several batches share ([`FEW`])
//! and that are slow ([`SLOW`]), because the machine is busy or the disk or the network is slow. It never waits longer
//! than [`TIMEOUT`]. Clients in another zone cannot return that soon, so it pauses after a wait in vain, for longer each time.
//!
//! A few clients with pipelines would never share an entry by that rule, because each one returns while the entries of
//! the others are in flight. So while entries are [`FAST`], the proposer *gathers* them: it keeps one entry in flight, and
//! then waits for all. That delays clients that do not return at once, so a wait in vain stops it for [`MISS_COST`] entries.
//!
//! This module is pure: it uses no clock and no IO.

use std::collections::VecDeque;
use std::time::Duration;

/// The proposer does not wait after entries with fewer batches than this.
const FEW: usize = 4;

/// The proposer does not wait after entries that took less time than this.
const SLOW: Duration = Duration::from_millis(1);

/// The longest wait. Timers are not more exact than this.
pub(crate) const TIMEOUT: Duration = Duration::from_millis(1);

/// The proposer gathers only while entries take less time than this, so that their CPU time limits the throughput.
const FAST: Duration = Duration::from_millis(2);

/// Gathering spends credit on a wait in vain, and earns it with each entry; more if the clients have all come.
const MISS_COST: i32 = 512;
const HIT_CREDIT: i32 = 16;
const MAX_CREDIT: i32 = 4 * MISS_COST;

/// The most entries without a wait, after waits in vain.
const MAX_PAUSE: u32 = 256;

/// The newest entry, and the number of batches to wait for.
#[derive(Debug, Default)]
pub(crate) struct Linger {
    /// Number of batches in the newest entry, and when it was proposed.
    newest: usize,
    proposed: Duration,
    /// Number of batches to wait for; 0 when the proposer does not wait.
    expected: usize,
    /// When each client entry in flight was proposed.
    in_flight: VecDeque<Duration>,
    /// Whether the last completed one was [`FAST`].
    is_fast: bool,
    is_gathering: bool,
    /// The proposer gathers only while this is not negative.
    credit: i32,
    /// The number of batches that were waiting when the wait began.
    present: usize,
    /// The number of entries until it waits again, and the length of that pause.
    pause_left: u32,
    pause: u32,
}

impl Linger {
    /// Whether the `waiting` batches may be proposed while `in_flight` entries are in flight.
    pub(crate) fn is_over(&self, waiting: usize, in_flight: usize, is_bulk: impl FnOnce() -> bool) -> bool {
        if self.is_gathering && in_flight > 0 && !is_bulk() {
            return false;
        }
        if in_flight == 0 { waiting >= self.expected } else { self.newest < FEW || waiting >= self.newest }
    }

    /// Whether the proposer waits. It does so for at most [`TIMEOUT`].
    pub(crate) fn is_on(&self) -> bool {
        self.expected > 0
    }

    /// An entry with this many batches is proposed. `is_pipelined` says that one has many commands, and all have few bytes.
    pub(crate) fn proposed(&mut self, batches: usize, is_pipelined: bool, now: Duration) {
        let earned = if self.is_gathering && self.is_on() { HIT_CREDIT } else { 1 };
        self.credit = MAX_CREDIT.min(self.credit + earned);
        self.pause_left = self.pause_left.saturating_sub(1);
        if self.is_on() {
            self.pause = 0;
        }
        self.is_gathering = is_pipelined && self.is_fast && self.credit >= 0;
        (self.newest, self.proposed, self.expected) = (batches, now, 0);
    }

    /// The entry that was proposed last is in flight.
    pub(crate) fn began(&mut self) {
        self.in_flight.push_back(self.proposed);
    }

    /// The oldest client entry has an outcome.
    pub(crate) fn completed(&mut self, now: Duration) {
        self.is_fast = self.in_flight.pop_front().is_some_and(|proposed| now < proposed + FAST);
    }

    /// The newest entry has an outcome, and no entry is in flight any more. Returns whether a wait begins.
    pub(crate) fn settled(&mut self, waiting: usize, now: Duration) -> bool {
        let took = now.saturating_sub(self.proposed);
        let all = self.newest + waiting;
        self.is_gathering &= took < FAST && all > 1;
        if self.is_gathering || self.newest >= FEW && took >= SLOW && self.pause_left == 0 {
            self.present = waiting;
            // Do not wait for all: a few clients are always late.
            self.expected = all - all / 8;
        }
        self.is_on()
    }

    /// The wait has lasted [`TIMEOUT`], and `waiting` batches are there.
    pub(crate) fn expire(&mut self, waiting: usize) {
        let has_delayed_in_vain = self.present > 0 && waiting < self.present + self.newest / 2;
        if self.is_on() && has_delayed_in_vain {
            self.pause = MAX_PAUSE.min(2 * self.pause + 2);
            self.pause_left = self.pause;
        }
        self.give_up();
    }

    /// Ends the wait: clients that have not sent a request by now are not expected any more.
    pub(crate) fn give_up(&mut self) {
        if self.is_on() && std::mem::take(&mut self.is_gathering) {
            self.credit -= MISS_COST;
        }
        self.expected = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn settled(batches: usize, took: Duration, waiting: usize) -> Linger {
        let mut linger = Linger::default();
        linger.proposed(batches, false, ms(100));
        linger.settled(waiting, ms(100) + took);
        linger
    }

    #[test]
    fn an_entry_lingers_for_answered_and_waiting_clients_together() {
        let mut linger = settled(16, ms(2), 8);
        assert!(linger.is_on());
        assert!(!linger.is_over(20, 0, || false));
        assert!(linger.is_over(21, 0, || false), "an eighth may be late");
        linger.proposed(21, false, ms(103));
        assert!(!linger.is_on());
        linger.settled(0, ms(105));
        linger.give_up();
        assert!(linger.is_over(1, 0, || false) && !linger.is_on());
    }

    #[test]
    fn batches_rarely_wait_for_clients_that_are_too_far_away() {
        let mut linger = Linger::default();
        let mut waits = 0;
        for _ in 0..1000 {
            linger.proposed(8, false, ms(0));
            if linger.settled(8, ms(3)) {
                waits += 1;
                linger.expire(8);
            }
        }
        assert!((5..=12).contains(&waits), "{waits}");
    }

    #[test]
    fn fast_writes_do_not_linger() {
        for linger in
            [settled(3, ms(20), 0), settled(40, ms(1) - Duration::from_nanos(1), 40), Linger::default()]
        {
            assert!(!linger.is_on());
            assert!(linger.is_over(1, 0, || false), "{linger:?}");
        }
    }

    #[test]
    fn an_entry_joins_those_in_flight_when_it_is_worth_it() {
        let mut linger = Linger::default();
        linger.proposed(1, false, ms(1));
        assert!(linger.is_over(1, 1, || false), "a lone client has not to wait for another");
        linger.proposed(10, false, ms(1));
        assert!(!linger.is_over(9, 1, || false));
        assert!(linger.is_over(10, 1, || false));
    }
}
