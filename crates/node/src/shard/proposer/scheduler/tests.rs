//! Drives the scheduler with a model of the proposer's task and replica.

use super::*;
use BatchKind::{Read, Script, Write};
use EntryPlan::{Commands, Scripts};
use kvorum_testkit::random::Random;

/// Capacity of an entry in the model.
const ENTRY_BATCHES: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum BatchKind {
    Read,
    Write,
    Script,
}

/// By default, a healthy and idle leader.
#[derive(Default)]
struct FakeShard {
    now: Duration,
    waiting: Vec<BatchKind>,
    is_pipelined: bool,
    is_deposed: bool,
    lacks_lease: bool,
    has_unapplied_entries: bool,
    allows_overlap: bool,
    has_script_entry: bool,
    has_expired_keys: bool,
    scripts_only_read: bool,
    is_eviction_behind: bool,
    awaits_other_shards: bool,
    is_nearly_full: bool,
    has_evictable_keys: bool,
    data_bytes: u64,
}

impl ShardView for FakeShard {
    fn now(&self) -> Duration {
        self.now
    }
    fn waiting_batches(&self) -> usize {
        self.waiting.len()
    }
    fn has_only_reads(&self) -> bool {
        self.waiting.iter().all(|batch| *batch == Read)
    }
    fn is_bulk(&self) -> bool {
        self.waiting.len() >= ENTRY_BATCHES / 2
    }
    fn is_pipelined(&self) -> bool {
        self.is_pipelined
    }
    fn next_entry(&self) -> EntryPlan {
        let batches = self.waiting.chunks(ENTRY_BATCHES).next().expect("a batch is waiting");
        if batches.contains(&Script) { Scripts(batches.len()) } else { Commands(batches.len()) }
    }
    fn is_leader(&self) -> bool {
        !self.is_deposed
    }
    fn has_lost_majority(&self) -> bool {
        self.is_deposed || self.lacks_lease
    }
    fn is_log_drained(&self) -> bool {
        !self.has_unapplied_entries
    }
    fn may_overlap(&self, plan: EntryPlan) -> bool {
        self.allows_overlap || matches!(plan, Commands(_)) && !self.has_script_entry
    }
    fn is_quiet_for(&self, _: Duration) -> bool {
        !self.has_expired_keys
    }
    fn has_expiration_backlog(&self) -> bool {
        self.has_expired_keys
    }
    fn data_bytes(&self) -> u64 {
        self.data_bytes
    }
    fn is_eviction_behind(&self) -> bool {
        self.is_eviction_behind
    }
    fn awaits_other_shards(&self) -> bool {
        self.awaits_other_shards
    }
    fn tolerates_eviction_lag(&self, _: u64) -> bool {
        !self.is_nearly_full
    }
    fn redo_offset(&self) -> u64 {
        0
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum EntryKind {
    Commands,
    Scripts,
    Maintenance,
    Migration,
}

/// Performs actions, and checks them against its own record of the entries in flight.
#[derive(Default)]
struct Model {
    scheduler: Scheduler,
    shard: FakeShard,
    in_flight: Vec<EntryKind>,
}

impl Model {
    /// Delivers an event, and returns the actions up to the next wait, except for `RefreshQueue`.
    fn send(&mut self, mut event: Event) -> Vec<Action> {
        let mut actions = Vec::new();
        for _ in 0..1000 {
            self.shard.has_script_entry = self.in_flight.contains(&EntryKind::Scripts);
            let action = self.scheduler.on_event(event, &self.shard);
            if !matches!(action, Action::Wait | Action::RefreshQueue) {
                actions.push(action);
            }
            match self.perform(action) {
                Some(result) => event = result,
                None => return actions,
            }
        }
        panic!("the scheduler never waits: {actions:?}");
    }

    fn perform(&mut self, action: Action) -> Option<Event> {
        let entries = self.in_flight.iter().filter(|kind| **kind != EntryKind::Migration).count();
        assert_eq!(self.scheduler.entries_in_flight(), entries);
        if matches!(action, Action::ConfirmPause | Action::ServeReads | Action::Evict(_)) {
            assert_eq!(entries, 0, "{action:?}");
        }
        Some(match action {
            Action::Wait | Action::ConfirmPause => return None,
            Action::SetTimers(_) => Event::TimersSet,
            Action::RefreshQueue => Event::QueueRefreshed,
            Action::ProposeTick => {
                self.in_flight.push(EntryKind::Maintenance);
                Event::MaintenanceProposed
            }
            Action::RunMaintenance(_) => {
                let is_proposed = self.shard.has_expired_keys || self.shard.has_evictable_keys;
                self.in_flight.extend(is_proposed.then_some(EntryKind::Maintenance));
                Event::PeriodicTickFinished {
                    is_proposed,
                    has_eviction_backlog: self.shard.is_eviction_behind,
                }
            }
            Action::RejectWaiting => {
                self.shard.waiting.clear();
                Event::BatchesRejected
            }
            Action::ServeReads => {
                assert!(self.shard.has_only_reads());
                if !self.shard.has_lost_majority() {
                    self.shard.waiting.clear();
                }
                Event::ReadsServed
            }
            Action::Evict(_) if self.shard.has_evictable_keys => {
                self.in_flight.push(EntryKind::Maintenance);
                Event::EvictionProposed
            }
            Action::Evict(plan) => Event::NothingToEvict(plan),
            Action::Propose(plan) => self.propose(plan),
        })
    }

    fn propose(&mut self, plan: EntryPlan) -> Event {
        assert!(self.shard.allows_overlap || !self.in_flight.contains(&EntryKind::Scripts));
        let (Commands(batches) | Scripts(batches)) = plan;
        self.shard.waiting.drain(..batches);
        match plan {
            Commands(_) if self.shard.is_deposed => Event::BatchesRejected,
            Commands(_) => {
                self.in_flight.push(EntryKind::Commands);
                Event::CommandsProposed
            }
            Scripts(_) if self.shard.is_deposed || self.shard.scripts_only_read => Event::ScriptsAnswered,
            Scripts(_) => {
                let is_of_clients =
                    |kind: &EntryKind| matches!(kind, EntryKind::Commands | EntryKind::Scripts);
                assert!(self.in_flight.iter().all(is_of_clients));
                assert!(if self.in_flight.is_empty() {
                    self.shard.is_log_drained()
                } else {
                    self.shard.allows_overlap
                });
                self.in_flight.push(EntryKind::Scripts);
                Event::ScriptsProposed { batches }
            }
        }
    }

    fn submit(&mut self, batches: &[BatchKind]) -> Vec<Action> {
        self.shard.waiting.extend(batches);
        self.send(Event::Woken)
    }

    fn migrate(&mut self) -> Vec<Action> {
        self.in_flight.push(EntryKind::Migration);
        self.send(Event::MigrationEntryProposed)
    }

    /// Completes the entry in flight at `index`.
    fn complete(&mut self, index: usize) -> Vec<Action> {
        let event = match self.in_flight.remove(index) {
            EntryKind::Commands | EntryKind::Scripts => Event::ClientEntryCompleted,
            EntryKind::Maintenance => Event::MaintenanceEntryCompleted { is_applied: !self.shard.is_deposed },
            EntryKind::Migration => Event::MigrationEntryCompleted,
        };
        self.send(event)
    }
}

#[test]
fn batches_share_an_entry_once_the_in_flight_limit_is_reached() {
    let mut model = Model::default();
    model.migrate();
    for _ in 0..ENTRIES_IN_FLIGHT {
        assert_eq!(model.submit(&[Write]), [Action::Propose(Commands(1))]);
    }
    assert!(!model.scheduler.accepts_ticks());
    assert_eq!(model.submit(&[Write]), []);
    assert_eq!(model.submit(&[Write]), []);
    assert_eq!(model.complete(0), [], "migration entries do not count");
    assert_eq!(model.complete(0), [Action::Propose(Commands(2))]);
}

#[test]
fn bulk_writes_raise_the_limit_unless_memory_is_nearly_full() {
    for (is_nearly_full, limit) in [(false, BULK_ENTRIES_IN_FLIGHT), (true, ENTRIES_IN_FLIGHT)] {
        let mut model = Model::default();
        model.shard.is_nearly_full = is_nearly_full;
        assert_eq!(model.submit(&[Write; 200]), vec![Action::Propose(Commands(ENTRY_BATCHES)); limit]);
    }
}

#[test]
fn reads_wait_for_earlier_entries_and_need_their_own_only_without_a_lease() {
    let mut model = Model::default();
    model.submit(&[Write]);
    assert_eq!(model.submit(&[Read]), []);
    assert_eq!(model.complete(0), [Action::ServeReads]);
    model.shard.lacks_lease = true;
    assert_eq!(model.submit(&[Read]), [Action::ServeReads, Action::Propose(Commands(1))]);
}

#[test]
fn scripts_wait_for_every_kind_of_entry() {
    let mut model = Model::default();
    model.submit(&[Write]);
    model.send(Event::TickRequested);
    model.migrate();
    assert_eq!(model.submit(&[Script]), []);
    assert_eq!(model.complete(0), []);
    assert_eq!(model.complete(0), []);
    model.shard.has_unapplied_entries = true;
    assert_eq!(model.complete(0), []);
    assert!(model.scheduler.is_draining());
    model.shard.has_unapplied_entries = false;
    assert_eq!(model.send(Event::Woken), [Action::Propose(Scripts(1))]);
}

#[test]
fn scripts_and_commands_overlap_except_with_maintenance() {
    let mut model = Model::default();
    model.shard.allows_overlap = true;
    assert_eq!(model.submit(&[Script]), [Action::Propose(Scripts(1))]);
    assert_eq!(model.submit(&[Write]), [Action::Propose(Commands(1))]);
    assert_eq!(model.submit(&[Script]), [Action::Propose(Scripts(1))]);
    model.complete(0);
    model.send(Event::TickRequested);
    assert_eq!(model.submit(&[Script]), []);
    assert_eq!(model.complete(2), [Action::Propose(Scripts(1))]);
}

#[test]
fn without_overlap_no_batch_is_proposed_behind_a_script_entry() {
    let mut model = Model::default();
    model.submit(&[Script]);
    assert_eq!(model.submit(&[Write]), []);
    assert_eq!(model.send(Event::TickRequested), [Action::ProposeTick]);
    assert_eq!(model.complete(1), [], "only the tick has completed");
    assert_eq!(model.complete(0), [Action::Propose(Commands(1))]);
}

#[test]
fn draining_ends_when_the_script_times_out() {
    let mut model = Model::default();
    model.submit(&[Write]);
    model.submit(&[Script, Write]);
    model.shard.waiting.remove(0);
    assert_eq!(model.send(Event::Woken), [Action::Propose(Commands(1))]);
}

#[test]
fn blocked_batches_are_rejected_when_the_majority_is_lost() {
    let blockers: [&[BatchKind]; 3] = [&[Write; ENTRIES_IN_FLIGHT], &[Script], &[Write, Script]];
    for batches in blockers {
        let mut model = Model::default();
        for batch in batches {
            model.submit(&[*batch]);
        }
        model.shard.lacks_lease = true;
        assert_eq!(model.submit(&[Write]), [Action::RejectWaiting], "{batches:?}");
    }
}

#[test]
fn a_pause_is_confirmed_after_the_last_write_and_holds_later_ones() {
    let mut model = Model::default();
    model.submit(&[Write]);
    assert_eq!(model.send(Event::Paused), []);
    assert_eq!(model.submit(&[Write]), []);
    assert_eq!(model.complete(0), [Action::ConfirmPause]);
    assert!(!model.scheduler.accepts_ticks());
    assert_eq!(model.send(Event::Resumed), [Action::Propose(Commands(1))]);
}

#[test]
fn the_redo_limit_counts_entries_in_flight() {
    let mut model = Model::default();
    model.send(Event::RedoLimitChanged(Some(ENTRY_BYTES as u64)));
    assert_eq!(model.submit(&[Write]), [Action::Propose(Commands(1))]);
    assert_eq!(model.submit(&[Write]), []);
    assert_eq!(model.send(Event::RedoLimitChanged(None)), [Action::Propose(Commands(1))]);
}

#[test]
fn writes_alternate_with_eviction_while_it_is_behind() {
    let mut model = Model::default();
    model.shard.is_eviction_behind = true;
    model.shard.has_evictable_keys = true;
    model.submit(&[Write]);
    assert_eq!(model.submit(&[Write]), []);
    model.shard.data_bytes += 100;
    assert_eq!(model.complete(0), [Action::Evict(Commands(1))]);
    model.shard.data_bytes -= 100;
    assert_eq!(model.complete(0), [Action::Propose(Commands(1))]);

    model.complete(0);
    model.shard.data_bytes += 100;
    model.shard.has_evictable_keys = false;
    assert_eq!(model.submit(&[Write]), [Action::Evict(Commands(1)), Action::Propose(Commands(1))]);
}

#[test]
fn writes_wait_until_other_shards_have_made_room() {
    let mut model = Model::default();
    model.shard.awaits_other_shards = true;
    assert_eq!(model.submit(&[Write]), []);
    model.shard.awaits_other_shards = false;
    assert_eq!(model.send(Event::Woken), [Action::Propose(Commands(1))]);
}

#[test]
fn the_proposer_lingers_after_a_slow_shared_entry() {
    let mut model = Model::default();
    model.submit(&[Write; ENTRY_BATCHES]);
    model.shard.now += Duration::from_millis(2);
    let linger = TimerChanges { start_linger: true, ..TimerChanges::default() };
    assert_eq!(model.complete(0), [Action::SetTimers(linger)]);
    assert_eq!(model.submit(&[Write]), []);
    assert_eq!(model.send(Event::LingerExpired), [Action::Propose(Commands(1))]);
}

/// A model whose last entry took this long, with a pipeline in flight.
fn with_pipeline_in_flight(took: Duration) -> Model {
    let mut model = Model::default();
    model.shard.is_pipelined = true;
    model.submit(&[Write]);
    model.shard.now += took;
    model.complete(0);
    assert_eq!(model.submit(&[Write]), [Action::Propose(Commands(1))]);
    model
}

#[test]
fn a_few_pipelines_are_gathered_into_one_entry_while_entries_are_fast() {
    let mut model = with_pipeline_in_flight(Duration::from_micros(500));
    assert_eq!(model.submit(&[Write, Write]), []);
    for _ in 0..3 {
        let linger = TimerChanges { start_linger: true, ..TimerChanges::default() };
        assert_eq!(model.complete(0), [Action::SetTimers(linger)]);
        let missing = 3 - model.shard.waiting.len();
        assert_eq!(model.submit(&vec![Write; missing]), [Action::Propose(Commands(3))]);
    }
    let bulk = [Write; ENTRY_BATCHES];
    assert_eq!(model.submit(&bulk), [Action::Propose(Commands(bulk.len()))]);

    let mut distant = with_pipeline_in_flight(Duration::from_millis(30));
    assert_eq!(distant.submit(&[Write]), [Action::Propose(Commands(1))]);
}

#[test]
fn a_lone_pipeline_never_waits() {
    let mut model = with_pipeline_in_flight(Duration::from_micros(500));
    assert_eq!(model.complete(0), []);
    assert_eq!(model.submit(&[Write]), [Action::Propose(Commands(1))]);
}

#[test]
fn clients_that_do_not_return_are_rarely_waited_for() {
    let mut model = with_pipeline_in_flight(Duration::from_micros(500));
    let mut waits = 0;
    for _ in 0..2000 {
        // Each batch arrives while the previous one is in flight.
        model.submit(&[Write]);
        model.complete(0);
        if model.scheduler.is_lingering() {
            waits += 1;
            model.send(Event::LingerExpired);
        }
    }
    assert!((2..=5).contains(&waits), "{waits}");
}

#[test]
fn ticks_slow_down_when_idle_and_repeat_while_expired_keys_remain() {
    let mut model = Model::default();
    assert_eq!(model.send(Event::TickTimerFired), [Action::RunMaintenance(QUIET_INTERVAL)]);
    model.submit(&[Write]);
    let resume = TimerChanges { end_quiet_period: true, ..TimerChanges::default() };
    assert_eq!(model.complete(0), [Action::SetTimers(resume)]);

    model.shard.has_expired_keys = true;
    assert_eq!(model.send(Event::TickTimerFired), [Action::RunMaintenance(TICK_INTERVAL)]);
    let repeat = TimerChanges { tick_now: true, ..TimerChanges::default() };
    assert_eq!(model.complete(0), [Action::SetTimers(repeat)]);

    model.send(Event::TickTimerFired);
    model.shard.is_deposed = true;
    assert_eq!(model.complete(0), [], "a failed tick is not repeated");
}

#[test]
#[should_panic(expected = "a batch was proposed that has to wait")]
fn proposing_a_held_batch_panics() {
    let mut model = Model::default();
    model.submit(&[Script]);
    model.submit(&[Write]);
    model.send(Event::CommandsProposed);
}

#[test]
fn random_events_preserve_the_invariants_and_leave_no_batch_waiting() {
    for seed in 0..200 {
        println!("seed {seed}");
        let mut random = Random::new(seed);
        let mut model = Model::default();
        for _ in 0..500 {
            random_step(&mut model, &mut random);
        }

        // Once the faults end, completions and the linger timer alone must empty the queue.
        model.shard =
            FakeShard { now: model.shard.now, waiting: model.shard.waiting, ..FakeShard::default() };
        model.send(Event::Resumed);
        model.send(Event::RedoLimitChanged(None));
        while !model.shard.waiting.is_empty() {
            if model.in_flight.is_empty() {
                assert!(model.scheduler.is_lingering(), "stalled: {:?}", model.scheduler);
                model.send(Event::LingerExpired);
            } else {
                model.complete(0);
            }
        }
    }
}

/// Changes the replica's state, then delivers one of the events that the task would be waiting for.
fn random_step(model: &mut Model, random: &mut Random) {
    model.shard = FakeShard {
        now: model.shard.now + Duration::from_micros(random.below(1000)),
        waiting: std::mem::take(&mut model.shard.waiting),
        is_pipelined: random.chance(50),
        is_deposed: random.chance(3),
        lacks_lease: random.chance(3),
        has_unapplied_entries: random.chance(20),
        allows_overlap: random.chance(50),
        has_script_entry: false,
        has_expired_keys: random.chance(30),
        scripts_only_read: random.chance(30),
        is_eviction_behind: random.chance(20),
        awaits_other_shards: random.chance(5),
        is_nearly_full: random.chance(20),
        has_evictable_keys: random.chance(50),
        data_bytes: random.below(100),
    };
    let may_tick = model.shard.is_leader() && model.scheduler.accepts_ticks();
    match random.below(20) {
        0 => model.submit(&[Read]),
        1 => model.submit(&[Script]),
        2 => model.submit(&[Write]),
        3 => model.submit(&vec![Write; random.below(60) as usize]),
        4 => model.send(if random.chance(20) { Event::Paused } else { Event::Resumed }),
        5 => model.send(Event::RedoLimitChanged(random.chance(20).then(|| random.below(1 << 20)))),
        6 if may_tick => model.send(Event::TickRequested),
        7 if may_tick => model.send(Event::TickTimerFired),
        8 if !model.scheduler.is_draining() => model.migrate(),
        9 if model.scheduler.is_lingering() => model.send(Event::LingerExpired),
        _ if model.in_flight.is_empty() => model.send(Event::Woken),
        _ => model.complete(random.below(model.in_flight.len() as u64) as usize),
    };
}
