//! Guides the user from a target that follows the source to one that stands alone.
//!
//! Contract: the cutover succeeds only when all of this holds. The importer never stops the source's clients itself.
//!
//! - The source is *current*: it has the same identity, no failover has replaced it, and a replica has heard from its master since the attempt began.
//! - It is *quiet*: neither its own counters nor its stream or notifications show a client's write.
//! - The compared keys are equal. Notifications can miss writes, so copied keys need one whole pass that finds nothing to repair.
//! - The target has room to keep them.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use tokio::signal::unix::{SignalKind, signal};

use super::changes::Changes;
use super::compare::{Comparison, Differences};
use super::info::{ServerInfo, WriteActivity};
use super::{Migration, Threads};
use crate::destination::import_mode;
use crate::error::{Error, Result, ServerError, SourceError, TargetError};
use crate::import::capacity::Capacity;
use crate::import::progress::Phase;
use crate::import::{Args, Compare};
use crate::net::access::Address;
use crate::net::keyspace::Deadlines;
use crate::net::retry::retrying;
use crate::net::runtime;
use crate::report::{counted, note, quoted, say, warn};

const POLL: Duration = Duration::from_millis(10);
/// With less lag, the target counts as in sync.
const IN_STEP_LAG: Duration = Duration::from_secs(2);
/// The source must have no write for this time before a comparison begins.
const QUIET: Duration = Duration::from_secs(1);
const SOURCE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// An idle master pings its replicas every ten seconds by default.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(15);
/// How often keys that differ are compared again.
const REPETITIONS: usize = 3;
const SHOWN_DIFFERENCES: usize = 10;

/// The user asks for the cutover with Enter or SIGUSR1.
pub(super) struct CutoverRequests {
    requests: Receiver<()>,
    /// Set until a request is answered, so that it survives a switch from replaying to copying.
    is_open: Cell<bool>,
    has_prompted: Cell<bool>,
}

impl CutoverRequests {
    pub(super) fn listen(reads_input: bool) -> Result<CutoverRequests> {
        let (by_signal, requests) = sync_channel(1);
        let by_key = by_signal.clone();
        let mut signals = runtime()?.block_on(async { signal(SignalKind::user_defined1()) })?;
        runtime()?.spawn(async move {
            while signals.recv().await.is_some() {
                _ = by_signal.try_send(());
            }
        });
        if reads_input {
            std::thread::spawn(move || {
                while std::io::BufRead::skip_until(&mut std::io::stdin().lock(), b'\n')
                    .is_ok_and(|len| len > 0)
                {
                    _ = by_key.try_send(());
                }
            });
        }
        Ok(CutoverRequests { requests, is_open: Cell::new(false), has_prompted: Cell::new(false) })
    }

    fn prompt(&self) {
        if !self.has_prompted.replace(true) {
            // A key that was pressed earlier is no answer to this question.
            _ = self.requests.try_recv();
            say(format_args!(
                // Scripts wait for these released words before they stop the writers.
                "The target is in step with the source. To cut over, stop the source's writers, then press Enter or run: kill -USR1 {}",
                std::process::id()
            ));
        }
    }

    fn has_request(&self) -> bool {
        self.is_open.set(self.is_open.get() || self.requests.try_recv().is_ok());
        self.is_open.get()
    }

    fn postpone(&self, reason: &Error) {
        say(format_args!("Cutover postponed: {reason}. Replication continues."));
        self.is_open.set(false);
        self.has_prompted.set(false);
    }
}

pub(super) struct Cutover<'a> {
    pub(super) migration: &'a Migration,
    pub(super) writers: &'a Threads,
    /// Empty while commands are replayed.
    pub(super) changes: &'a [Arc<Changes>],
    pub(super) args: &'a Args,
}

/// The source at the start of an attempt.
struct Baseline {
    masters: Vec<ServerInfo>,
    addresses: Vec<Address>,
    observed_writes: u64,
    accepted_failovers: u64,
}

impl Cutover<'_> {
    /// Returns when the import may end.
    pub(super) fn guide(&self, requests: &CutoverRequests) -> Result<()> {
        let progress = &self.migration.progress;
        self.copy_again(&std::mem::take(&mut self.migration.diverged_keys.lock()));
        self.wait(|| Ok(progress.current_at().is_some_and(|at| at.elapsed() < IN_STEP_LAG)))?;
        loop {
            if !self.args.live.once {
                progress.enter(Phase::Following);
                requests.prompt();
                self.wait(|| Ok(requests.has_request()))?;
            }
            let outcome = retrying(|| self.attempt());
            self.migration.deletions.stop();
            match outcome {
                Err(
                    reason @ (Error::Source(SourceError::StillWritten | SourceError::StaleReplica(_))
                    | Error::Capacity(_)),
                ) if !self.args.live.once => {
                    requests.postpone(&reason);
                }
                outcome => return outcome,
            }
        }
    }

    fn attempt(&self) -> Result<()> {
        let Migration { source, router, progress, deletions, .. } = self.migration;
        for master in 0..source.masters() {
            self.await_replica(master)?;
        }
        source.follow_sentinels();
        source.observe()?;
        let accepted_failovers = source.accepted_failovers();
        let addresses = source.addresses();
        self.catch_up(Duration::ZERO)?;
        let baseline = Baseline {
            accepted_failovers,
            addresses,
            masters: source.check()?,
            observed_writes: progress.sum(|gauge| &gauge.writes),
        };
        progress.enter(Phase::Comparing);
        let mut comparison = Comparison::new(self.migration, self.changes)?;
        if self.changes.is_empty() && source.deadlines == Deadlines::Computed {
            comparison.correct_ttls()?;
            self.catch_up(Duration::ZERO)?;
        }
        if !router.selection().is_everything() || !baseline.masters.iter().all(ServerInfo::counts_only_writes)
        {
            deletions.start();
        }
        self.require_quiet(&baseline, QUIET)?;
        let extent = self.extent()?;
        self.require_room()?;
        if !self.changes.is_empty() {
            self.verify_copied(&mut comparison, &baseline)?;
            // The comparison may have copied more keys.
            self.require_room()?;
        } else if extent == Compare::None {
            return self.confirm_master(&baseline);
        } else {
            let differences = comparison.run(extent == Compare::Sample)?;
            let differences = self.lasting(&mut comparison, differences)?;
            self.require_quiet(&baseline, Duration::ZERO)?;
            if let Some(argument) = differences.module_key.clone() {
                // Results depend on the server's defaults, its rounding, Top-K's random decay, and the reads of a t-digest.
                let reason = "module commands with identical results".to_owned();
                *self.migration.diverged_keys.lock() = differences;
                return Err(SourceError::NotReplayable { reason, argument }.into());
            }
            require_equal(&differences)?;
        }
        self.confirm_master(&baseline)?;
        if let Some(key) = &comparison.rounded_document {
            warn(format_args!("the target has rounded floats in JSON documents; first key: {}", quoted(key)));
        }
        say(format_args!("Compared {}: source and target match.", counted(comparison.compared, "key")));
        Ok(())
    }

    /// Fails unless the servers that were compared are still the masters.
    fn confirm_master(&self, baseline: &Baseline) -> Result<()> {
        let source = &self.migration.source;
        source.confirm_master()?;
        if source.addresses() == baseline.addresses { Ok(()) } else { Err(ServerError::FailedOver.into()) }
    }

    /// The source may have grown since it was measured.
    fn require_room(&self) -> Result<()> {
        if self.args.ignore_memory { Ok(()) } else { Capacity::require_no_eviction(&self.migration.target) }
    }

    /// Only a replayed stream misses no write, and only `import-mode` keeps the target from dropping keys by itself.
    fn extent(&self) -> Result<Compare> {
        if self.changes.is_empty() && import_mode::is_on(&self.migration.target)? {
            let extent = self.args.live.compare.unwrap_or(Compare::Sample);
            if extent == Compare::Sample && self.migration.has_replayed_modules.load(Relaxed) {
                note(
                    "Comparing all keys, because replayed module commands can have other results on the target.",
                );
                return Ok(Compare::All);
            }
            return Ok(extent);
        }
        if self.args.live.compare.is_some_and(|extent| extent != Compare::All) {
            note(
                "Comparing all keys regardless of --compare, because nothing else would show a missing write.",
            );
        }
        Ok(Compare::All)
    }

    /// Differences in the first pass are no fault, because writes such as FLUSHDB have no notification. The second pass must have none.
    fn verify_copied(&self, comparison: &mut Comparison<'_>, baseline: &Baseline) -> Result<()> {
        let mut pass = || {
            let differences = comparison.run(false)?;
            self.lasting(comparison, differences)
        };
        let mut differences = pass()?;
        if differences.count > 0 {
            self.copy_again(&differences);
            self.catch_up(Duration::ZERO)?;
            self.require_quiet(baseline, QUIET)?;
            differences = pass()?;
        }
        for changes in self.changes {
            changes.add_functions();
        }
        if self.require_quiet(baseline, Duration::ZERO)? == WriteActivity::Quiet {
            return require_equal(&differences);
        }
        require_equal(&differences).map_err(|_| SourceError::StillWritten)?;
        if self.may_miss_writes() {
            warn(
                "the source's counters cannot confirm that writes have stopped; the only proof is one full comparison",
            );
        }
        Ok(())
    }

    /// Whether an ordinary write may come without a notification.
    fn may_miss_writes(&self) -> bool {
        self.migration.has_unnotified_types.load(Relaxed)
            || self.changes.iter().any(|changes| changes.is_unverified)
    }

    /// Drops the differences that replication resolves by itself, such as expired hash fields.
    fn lasting(&self, comparison: &mut Comparison<'_>, mut differences: Differences) -> Result<Differences> {
        // An unnotified writer must not pass by restoring the old value, as the holder of a lock does.
        if self.may_miss_writes() && !self.migration.source.has_field_ttls {
            return Ok(differences);
        }
        for _ in 0..REPETITIONS {
            if differences.count == 0 || !differences.is_complete() {
                break;
            }
            self.catch_up(Duration::ZERO)?;
            differences = comparison.repeat(&differences)?;
        }
        Ok(differences)
    }

    fn copy_again(&self, differences: &Differences) {
        if !differences.is_complete() {
            for changes in self.changes {
                changes.add_all_keys();
            }
        }
        for ((master, db), keys) in &differences.keys {
            for key in keys {
                self.changes[*master].add(*db, key);
            }
        }
    }

    /// Watches the source for some time, and fails at any sign of a write since the baseline. Returns what the source's counters prove.
    fn require_quiet(&self, baseline: &Baseline, duration: Duration) -> Result<WriteActivity> {
        let Migration { source, router, progress, deletions, .. } = self.migration;
        self.catch_up(duration)?;
        let mut activity = WriteActivity::Quiet;
        for (master, info) in source.check()?.iter().enumerate() {
            let earlier = &baseline.masters[master];
            if info.is_disconnected_replica() || info.is_replica() && !earlier.is_replica() {
                return Err(SourceError::StaleReplica(source.address(master)).into());
            }
            activity = activity.max(info.activity_since(earlier));
        }
        if source.accepted_failovers() != baseline.accepted_failovers {
            return Err(ServerError::FailedOver.into());
        }
        if !router.selection().is_everything() {
            // Clients may keep writing outside the selection.
            activity = activity.min(WriteActivity::Unknown);
        }
        let has_observed_write = progress.sum(|gauge| &gauge.writes) != baseline.observed_writes;
        if activity == WriteActivity::Written || has_observed_write || deletions.has_found_write() {
            return Err(SourceError::StillWritten.into());
        }
        if activity == WriteActivity::Unknown && !deletions.has_started() {
            // A save or an expired hash field has made the counter ambiguous.
            deletions.start();
            return self.require_quiet(baseline, QUIET);
        }
        Ok(activity)
    }

    /// Waits until a replica has its master's writes. A dead link shows as up for a minute, so that alone proves nothing.
    fn await_replica(&self, master: usize) -> Result<()> {
        let source = &self.migration.source;
        let first = source.info(master)?;
        if !first.is_replica() {
            return Ok(());
        }
        let stale = || Error::from(SourceError::StaleReplica(source.address(master)));
        let offset = first.offset().filter(|_| !first.is_disconnected_replica()).ok_or_else(stale)?;
        let goal = source.upstream_offset(&first).unwrap_or_else(|| {
            note(
                "The source is a replica whose master cannot be queried; waiting for the master's next ping.",
            );
            offset + 1
        });
        let started = Instant::now();
        self.wait(|| {
            let info = source.info(master)?;
            if info.is_disconnected_replica() || started.elapsed() > REPLICA_TIMEOUT {
                return Err(stale());
            }
            Ok(info.offset() >= Some(goal))
        })
    }

    /// Waits until the target has the writes that the source will have after this time.
    fn catch_up(&self, later: Duration) -> Result<()> {
        let goal = Instant::now() + later;
        self.wait(|| Ok(self.migration.progress.current_at().is_some_and(|at| at > goal)))
    }

    /// Waits for a condition, and watches the threads and the source meanwhile.
    fn wait(&self, condition: impl Fn() -> Result<bool>) -> Result<()> {
        let mut checked = Instant::now();
        loop {
            self.migration.receivers.check()?;
            self.writers.check()?;
            if condition()? {
                return Ok(());
            }
            std::thread::sleep(POLL);
            if checked.elapsed() > SOURCE_CHECK_INTERVAL {
                match self.migration.source.observe() {
                    // The threads report a master that is out of reach.
                    Err(error) if !error.is_transient() => return Err(error),
                    _ => checked = Instant::now(),
                }
            }
        }
    }
}

/// Lists the first keys that differ.
fn require_equal(differences: &Differences) -> Result<()> {
    let keys = differences.keys.iter().flat_map(|((_, db), keys)| keys.iter().map(move |key| (db, key)));
    for (db, key) in keys.take(SHOWN_DIFFERENCES) {
        say(format_args!("  {} in database {db} differs", quoted(key)));
    }
    if differences.count > 0 { Err(TargetError::Differs(differences.count).into()) } else { Ok(()) }
}
