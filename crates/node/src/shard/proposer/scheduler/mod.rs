//! Decides what the proposer does next. The scheduler is a synchronous state machine without I/O or timers:
//! each [`Event`] yields one [`Action`], whose result is the next event.
//!
//! ```text
//! Wait -> (set timers, run maintenance) -> RefreshQueue -> (serve reads, evict, propose)* -> Wait
//! ```
//!
//! It asserts these invariants:
//! - Scripts run only while all entries in flight are those of clients.
//! - No migration step is proposed while scripts wait for the log to drain.
//! - Only migration steps are proposed during a pause.
//! - At most [`BULK_ENTRIES_IN_FLIGHT`] entries are in flight, and at most one of them is for maintenance.

#[cfg(test)]
mod tests;

use super::ENTRY_BYTES;
use super::linger::Linger;
use std::time::Duration;

/// Maximum entries in flight per shard. More would only add queueing, because waiting batches share an entry.
const ENTRIES_IN_FLIGHT: usize = 4;

/// The limit while the waiting batches fill half an entry, and the round trip would cap throughput.
const BULK_ENTRIES_IN_FLIGHT: usize = 16;

/// Memory that the data of those entries may need. Small keys take several times the size of their commands.
const BULK_GROWTH_BYTES: u64 = (4 * BULK_ENTRIES_IN_FLIGHT * ENTRY_BYTES) as u64;

/// How often a leader checks for maintenance work, such as expired keys.
pub(super) const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// The tick interval while no client writes and no key expires soon.
const QUIET_INTERVAL: Duration = Duration::from_millis(500);

/// The scheduling state of one proposer.
#[derive(Debug, Default)]
pub(super) struct Scheduler {
    /// Entries in flight that contain client batches.
    client_entries: usize,
    /// Entries in flight that contain migration steps. They do not count against the limits.
    migration_entries: usize,
    has_maintenance_entry: bool,
    scripts: ScriptPhase,
    linger: Linger,
    /// A slot migration has paused writes.
    is_paused: bool,
    /// The offset of the redo stream at which a slot migration throttles writes.
    redo_limit: Option<u64>,
    /// The tick timer runs at [`QUIET_INTERVAL`].
    is_quiet: bool,
    /// The last periodic tick could not evict enough keys.
    has_eviction_backlog: bool,
    /// The data size when the last client entry was scheduled.
    bytes_at_last_write: Option<u64>,
}

/// The progress of the scripts at the front of the queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum ScriptPhase {
    #[default]
    Idle,
    /// Scripts wait until the whole log is applied. Uploads and migration steps are suspended.
    Draining,
    /// Other batches wait for their entry. If the replicas skip it, they run again before those.
    Holding,
}

/// The contents of the next client entry, as a number of batches from the front of the queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum EntryPlan {
    /// The commands are logged as they are.
    Commands(usize),
    /// The batches are executed speculatively, and their effects are logged.
    Scripts(usize),
}

/// The result of an [`Action`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Event {
    // Results of waiting.
    /// The queue, the log or the replica's role may have changed.
    Woken,
    ClientEntryCompleted,
    MaintenanceEntryCompleted {
        is_applied: bool,
    },
    MigrationEntryProposed,
    MigrationEntryCompleted,
    Paused,
    Resumed,
    RedoLimitChanged(Option<u64>),
    LingerExpired,
    TickRequested,
    TickTimerFired,

    // Results of the other actions.
    TimersSet,
    MaintenanceProposed,
    PeriodicTickFinished {
        is_proposed: bool,
        has_eviction_backlog: bool,
    },
    QueueRefreshed,
    ReadsServed,
    EvictionProposed,
    NothingToEvict(EntryPlan),
    CommandsProposed,
    /// Batches left the queue without an entry, because they were rejected or cancelled.
    BatchesRejected,
    ScriptsProposed {
        batches: usize,
    },
    /// The scripts needed no entry, or were rejected.
    ScriptsAnswered,
}

/// What the proposer's task must do next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Action {
    /// Wait for an external event.
    Wait,
    /// Tell the slot migration that no write is in flight, then wait.
    ConfirmPause,
    SetTimers(TimerChanges),
    ProposeTick,
    /// Restart the tick timer with this interval, and propose any maintenance that is due.
    RunMaintenance(Duration),
    /// Collect new batches, drop those that timed out, and start uploads.
    RefreshQueue,
    /// Fail all waiting batches with a definite error.
    RejectWaiting,
    /// Serve the waiting batches, which are all read-only, without an entry.
    ServeReads,
    /// Propose an eviction instead of the planned entry.
    Evict(EntryPlan),
    Propose(EntryPlan),
}

/// Timer changes after an entry has completed. They apply in field order.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct TimerChanges {
    pub(super) tick_now: bool,
    /// Restart the tick timer with [`TICK_INTERVAL`].
    pub(super) end_quiet_period: bool,
    pub(super) start_linger: bool,
}

/// The scheduler's view of the queue and the replica. It is queried on demand, because several answers take a
/// lock or scan the queue, and most decisions need only a few.
pub(super) trait ShardView {
    fn now(&self) -> Duration;
    fn waiting_batches(&self) -> usize;
    /// Whether no waiting batch needs an entry.
    fn has_only_reads(&self) -> bool;
    /// Whether the waiting batches fill at least half an entry.
    fn is_bulk(&self) -> bool;
    /// Whether a waiting batch has many commands.
    fn is_pipelined(&self) -> bool;
    /// Requires a waiting batch.
    fn next_entry(&self) -> EntryPlan;
    fn is_leader(&self) -> bool;
    /// Whether the replica is not the leader, or its lease has expired.
    fn has_lost_majority(&self) -> bool;
    /// Whether the whole log is applied, including entries that the scheduler does not count.
    fn is_log_drained(&self) -> bool;
    /// Whether this entry may be proposed while the client entries are in flight.
    fn may_overlap(&self, plan: EntryPlan) -> bool;
    /// Whether no key expires within `period`.
    fn is_quiet_for(&self, period: Duration) -> bool;
    /// Whether the last tick left expired keys behind.
    fn has_expiration_backlog(&self) -> bool;
    fn data_bytes(&self) -> u64;
    fn is_eviction_behind(&self) -> bool;
    /// Whether writes wait for the caches of other shards to shrink.
    fn awaits_other_shards(&self) -> bool;
    /// Whether the data can grow by `bytes` before eviction reacts.
    fn tolerates_eviction_lag(&self, bytes: u64) -> bool;
    fn redo_offset(&self) -> u64;
}

impl Scheduler {
    /// Records an event and returns the next action.
    ///
    /// # Panics
    /// If the event violates an invariant.
    pub(super) fn on_event(&mut self, event: Event, shard: &impl ShardView) -> Action {
        self.record(event, shard);
        match event {
            Event::Woken
            | Event::MigrationEntryProposed
            | Event::MigrationEntryCompleted
            | Event::Paused
            | Event::Resumed
            | Event::RedoLimitChanged(_)
            | Event::LingerExpired
            | Event::TimersSet
            | Event::MaintenanceProposed
            | Event::PeriodicTickFinished { .. } => Action::RefreshQueue,
            Event::ClientEntryCompleted => self.after_completion(false, shard),
            Event::MaintenanceEntryCompleted { is_applied } => {
                let tick_now = is_applied
                    && (std::mem::take(&mut self.has_eviction_backlog) || shard.has_expiration_backlog());
                self.after_completion(tick_now, shard)
            }
            Event::TickRequested => Action::ProposeTick,
            Event::TickTimerFired => {
                self.is_quiet = shard.is_quiet_for(2 * QUIET_INTERVAL);
                Action::RunMaintenance(if self.is_quiet { QUIET_INTERVAL } else { TICK_INTERVAL })
            }
            Event::QueueRefreshed => self.after_refresh(shard),
            Event::CommandsProposed
            | Event::BatchesRejected
            | Event::ScriptsProposed { .. }
            | Event::ScriptsAnswered => {
                self.scripts = ScriptPhase::Idle;
                self.schedule(shard)
            }
            // Reads that could not be served directly go through the log.
            Event::ReadsServed if shard.waiting_batches() > 0 => self.schedule_entry(shard),
            Event::ReadsServed | Event::EvictionProposed => Action::Wait,
            Event::NothingToEvict(plan) => self.propose(plan, shard),
        }
    }

    /// The number of client and maintenance entries in flight.
    pub(super) fn entries_in_flight(&self) -> usize {
        self.client_entries + usize::from(self.has_maintenance_entry)
    }

    /// Whether [`Event::TickRequested`] and [`Event::TickTimerFired`] are allowed.
    pub(super) fn accepts_ticks(&self) -> bool {
        self.entries_in_flight() < ENTRIES_IN_FLIGHT && !self.has_maintenance_entry && !self.is_paused
    }

    /// Whether scripts are waiting for the log to drain.
    pub(super) fn is_draining(&self) -> bool {
        self.scripts == ScriptPhase::Draining
    }

    /// Whether the linger timer is running.
    pub(super) fn is_lingering(&self) -> bool {
        self.linger.is_on()
    }

    /// Updates the state with what has happened, and checks the invariants.
    fn record(&mut self, event: Event, shard: &impl ShardView) {
        match event {
            Event::CommandsProposed => self.add_client_entry(),
            Event::ScriptsProposed { batches } => {
                assert!(self.has_only_client_entries(), "scripts ran behind an unpredictable entry");
                self.linger.proposed(batches, false, shard.now());
                self.add_client_entry();
            }
            Event::ClientEntryCompleted => {
                assert!(self.client_entries > 0, "no client entry is in flight");
                self.client_entries -= 1;
                self.linger.completed(shard.now());
            }
            Event::MaintenanceProposed | Event::EvictionProposed => self.add_maintenance_entry(),
            Event::PeriodicTickFinished { is_proposed, has_eviction_backlog } => {
                self.has_eviction_backlog = has_eviction_backlog;
                if is_proposed {
                    self.add_maintenance_entry();
                }
            }
            Event::MaintenanceEntryCompleted { .. } => {
                assert!(self.has_maintenance_entry, "no maintenance entry is in flight");
                self.has_maintenance_entry = false;
            }
            Event::MigrationEntryProposed => {
                assert!(!self.is_draining(), "a migration step was proposed while the log was draining");
                self.migration_entries += 1;
            }
            Event::MigrationEntryCompleted => {
                assert!(self.migration_entries > 0, "no migration entry is in flight");
                self.migration_entries -= 1;
            }
            Event::Paused => self.is_paused = true,
            Event::Resumed => self.is_paused = false,
            Event::RedoLimitChanged(offset) => self.redo_limit = offset,
            Event::LingerExpired => self.linger.expire(shard.waiting_batches()),
            Event::ScriptsAnswered => self.linger.give_up(),
            Event::Woken
            | Event::TickRequested
            | Event::TickTimerFired
            | Event::TimersSet
            | Event::QueueRefreshed
            | Event::ReadsServed
            | Event::NothingToEvict(_)
            | Event::BatchesRejected => {}
        }
    }

    fn add_client_entry(&mut self) {
        assert_eq!(self.scripts, ScriptPhase::Idle, "a batch was proposed that has to wait");
        assert!(!self.is_paused, "a batch was proposed during a pause");
        assert!(self.entries_in_flight() < BULK_ENTRIES_IN_FLIGHT, "too many entries are in flight");
        self.client_entries += 1;
        self.linger.began();
    }

    fn add_maintenance_entry(&mut self) {
        assert!(self.accepts_ticks(), "unexpected maintenance entry: {self:?}");
        self.has_maintenance_entry = true;
    }

    fn after_completion(&mut self, tick_now: bool, shard: &impl ShardView) -> Action {
        let end_quiet_period = std::mem::take(&mut self.is_quiet);
        let start_linger =
            self.entries_in_flight() == 0 && self.linger.settled(shard.waiting_batches(), shard.now());
        if tick_now || end_quiet_period || start_linger {
            Action::SetTimers(TimerChanges { tick_now, end_quiet_period, start_linger })
        } else {
            Action::RefreshQueue
        }
    }

    fn after_refresh(&mut self, shard: &impl ShardView) -> Action {
        let in_flight = self.entries_in_flight();
        let waits_for_log = in_flight >= ENTRIES_IN_FLIGHT
            || in_flight > 0 && !self.linger.is_over(shard.waiting_batches(), in_flight, || shard.is_bulk());
        // Decided again below, because the batches may have timed out.
        self.scripts = ScriptPhase::Idle;
        if waits_for_log && shard.has_lost_majority() {
            // The entries in flight may still commit, but the batches behind them were never proposed.
            return Action::RejectWaiting;
        }
        self.schedule(shard)
    }

    /// Decides what to do with the waiting batches.
    fn schedule(&mut self, shard: &impl ShardView) -> Action {
        let in_flight = self.entries_in_flight();
        if self.is_paused {
            return if in_flight == 0 { Action::ConfirmPause } else { Action::Wait };
        }
        if shard.waiting_batches() == 0 || !self.has_capacity(shard) {
            return Action::Wait;
        }
        if shard.has_only_reads() {
            return if in_flight == 0 { Action::ServeReads } else { Action::Wait };
        }
        self.schedule_entry(shard)
    }

    /// Decides whether the waiting batches, which need an entry, get it now.
    fn schedule_entry(&mut self, shard: &impl ShardView) -> Action {
        if self.is_throttled(shard) || shard.awaits_other_shards() && shard.is_leader() {
            return Action::Wait;
        }
        let plan = shard.next_entry();
        self.scripts = self.phase_before(plan, shard);
        if self.scripts != ScriptPhase::Idle {
            // The entries in flight may still commit, but the batches behind them were never proposed.
            return if shard.has_lost_majority() { Action::RejectWaiting } else { Action::Wait };
        }
        if !self.linger.is_over(shard.waiting_batches(), self.entries_in_flight(), || shard.is_bulk()) {
            return Action::Wait;
        }
        // While eviction is behind, each entry waits until the growth from the previous one is evicted.
        // Writes slow down instead of failing, and continue while the data shrinks to a lowered limit.
        if shard.is_eviction_behind() && shard.is_leader() {
            if self.entries_in_flight() > 0 {
                return Action::Wait;
            }
            if self.bytes_at_last_write.is_some_and(|before| shard.data_bytes() > before) {
                return Action::Evict(plan);
            }
        }
        self.propose(plan, shard)
    }

    fn propose(&mut self, plan: EntryPlan, shard: &impl ShardView) -> Action {
        self.bytes_at_last_write = Some(shard.data_bytes());
        // The number of batches in a script entry is known only after they have run.
        if let EntryPlan::Commands(batches) = plan {
            self.linger.proposed(batches, shard.is_pipelined() && !shard.is_bulk(), shard.now());
        }
        Action::Propose(plan)
    }

    /// What an entry has to wait for.
    fn phase_before(&self, plan: EntryPlan, shard: &impl ShardView) -> ScriptPhase {
        if let EntryPlan::Commands(_) = plan {
            return if shard.may_overlap(plan) { ScriptPhase::Idle } else { ScriptPhase::Holding };
        }
        let is_state_known = match self.client_entries {
            0 => !shard.is_leader() || shard.is_log_drained(),
            _ => shard.may_overlap(plan),
        };
        if self.has_only_client_entries() && is_state_known {
            ScriptPhase::Idle
        } else {
            ScriptPhase::Draining
        }
    }

    fn has_only_client_entries(&self) -> bool {
        !self.has_maintenance_entry && self.migration_entries == 0
    }

    fn has_capacity(&self, shard: &impl ShardView) -> bool {
        let in_flight = self.entries_in_flight();
        in_flight < ENTRIES_IN_FLIGHT
            || in_flight < BULK_ENTRIES_IN_FLIGHT
                && shard.is_bulk()
                && shard.tolerates_eviction_lag(BULK_GROWTH_BYTES)
    }

    /// Entries in flight are not in the redo stream yet, so each counts at its maximum size.
    fn is_throttled(&self, shard: &impl ShardView) -> bool {
        let unrecorded = (self.entries_in_flight() * ENTRY_BYTES) as u64;
        self.redo_limit.is_some_and(|limit| shard.redo_offset() + unrecorded >= limit)
    }
}
