//! Guides the user from a target that follows the source to one that stands alone.
//!
//! Contract: the cut-over succeeds only when the target has every write of the source, the compared keys are equal, and the source has had no
//! write during the comparison. The importer never stops the source's clients itself.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use tokio::signal::unix::{SignalKind, signal};

use super::Threads;
use super::changes::Changes;
use super::compare::{Comparison, Differences};
use super::source::Source;
use crate::destination::Target;
use crate::destination::route::Router;
use crate::error::{Result, SourceError, TargetError};
use crate::import::progress::{Phase, Progress};
use crate::import::{Compare, LiveArgs};
use crate::net::runtime;
use crate::report::{counted, quoted, say};

const POLL: Duration = Duration::from_millis(10);
/// With less lag, the target counts as in step.
const IN_STEP_LAG: Duration = Duration::from_secs(2);
/// The source must have no write for this time before the comparison begins.
const QUIET: Duration = Duration::from_millis(200);
const SLOTS_INTERVAL: Duration = Duration::from_secs(1);
/// How often keys that differ are compared again.
const REPETITIONS: usize = 3;
const SHOWN_DIFFERENCES: usize = 10;

/// Yields an item when the user presses Enter or sends SIGUSR1.
pub(super) fn requests(reads_input: bool) -> Result<Receiver<()>> {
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
            while std::io::BufRead::skip_until(&mut std::io::stdin().lock(), b'\n').is_ok_and(|len| len > 0) {
                _ = by_key.try_send(());
            }
        });
    }
    Ok(requests)
}

pub(super) struct Cutover<'a> {
    pub(super) source: &'a Source,
    pub(super) target: &'a Target,
    pub(super) router: &'a Router,
    pub(super) progress: &'a Progress,
    pub(super) threads: &'a Threads,
    /// Empty unless the source is followed by SCAN.
    pub(super) changes: &'a [Arc<Changes>],
    pub(super) args: &'a LiveArgs,
}

impl Cutover<'_> {
    /// Returns when the import may end.
    pub(super) fn guide(&self, requests: &Receiver<()>) -> Result<()> {
        self.wait(|| self.progress.current_at().is_some_and(|at| at.elapsed() < IN_STEP_LAG))?;
        if self.args.once {
            return if self.attempt()? { Ok(()) } else { Err(SourceError::StillWritten.into()) };
        }
        loop {
            self.progress.enter(Phase::Following);
            // A key that was pressed earlier is no answer to this question.
            _ = requests.try_recv();
            say(format_args!(
                "The target is in step with the source. To cut over, stop the source's writers, then press Enter or run: kill -USR1 {}",
                std::process::id()
            ));
            self.wait(|| requests.try_recv().is_ok())?;
            if self.attempt()? {
                return Ok(());
            }
            say("The source is still receiving writes. Cutover postponed; replication continues.");
        }
    }

    /// Returns false when the source gets writes.
    fn attempt(&self) -> Result<bool> {
        self.changes.iter().for_each(|changes| changes.add_functions());
        self.catch_up(Duration::ZERO)?;
        let writes = self.progress.sum(|gauge| &gauge.writes);
        let is_quiet = || self.progress.sum(|gauge| &gauge.writes) == writes;
        self.catch_up(QUIET)?;
        if !is_quiet() {
            return Ok(false);
        }
        let differences = self.compare()?;
        self.catch_up(Duration::ZERO)?;
        self.source.check_slots()?;
        if !is_quiet() {
            return Ok(false);
        }
        let Some(differences) = differences else { return Ok(true) };
        if differences.count > 0 {
            let keys =
                differences.keys.iter().flat_map(|((_, db), keys)| keys.iter().map(move |key| (db, key)));
            for (db, key) in keys.take(SHOWN_DIFFERENCES) {
                say(format_args!("  {} in database {db} differs", quoted(key)));
            }
            return Err(TargetError::Differs(differences.count).into());
        }
        say(format_args!(
            "Compared {}: source and target match.",
            counted(self.progress.comparison.done.get(), "key")
        ));
        Ok(true)
    }

    fn compare(&self) -> Result<Option<Differences>> {
        // A replica misses no write, but notifications do.
        let usual = if self.changes.is_empty() { Compare::Sample } else { Compare::All };
        let extent = self.args.compare.unwrap_or(usual);
        if extent == Compare::None {
            return Ok(None);
        }
        self.progress.enter(Phase::Comparing);
        let mut comparison = Comparison::new(self.source, self.target, self.router, self.changes)?;
        let run = |comparison: &mut Comparison<'_>| {
            comparison.run(extent == Compare::Sample, &self.progress.comparison)
        };
        let mut differences = run(&mut comparison)?;
        for _ in 0..REPETITIONS {
            if differences.count == 0 || self.changes.is_empty() && !differences.is_complete() {
                break;
            }
            self.copy_again(&differences);
            self.catch_up(Duration::ZERO)?;
            differences = match differences.is_complete() {
                true => comparison.repeat(&differences)?,
                false => run(&mut comparison)?,
            };
        }
        Ok(Some(differences))
    }

    /// With SCAN, a difference is no fault: some writes, such as FLUSHDB, have no notification.
    fn copy_again(&self, differences: &Differences) {
        if !differences.is_complete() {
            self.changes.iter().for_each(|changes| changes.add_all_keys());
        }
        for ((master, db), keys) in &differences.keys {
            if let Some(changes) = self.changes.get(*master) {
                keys.iter().for_each(|key| changes.add(*db, key));
            }
        }
    }

    /// Waits until the target has the writes that the source will have after this time.
    fn catch_up(&self, later: Duration) -> Result<()> {
        let goal = Instant::now() + later;
        self.wait(|| self.progress.current_at().is_some_and(|at| at > goal))
    }

    /// Waits for a condition, and watches the threads and the source's slots meanwhile.
    fn wait(&self, condition: impl Fn() -> bool) -> Result<()> {
        let mut checked = Instant::now();
        while !condition() {
            std::thread::sleep(POLL);
            if checked.elapsed() > SLOTS_INTERVAL {
                // The threads report a master that is out of reach.
                self.source
                    .check_slots()
                    .or_else(|error| if error.is_transient() { Ok(()) } else { Err(error) })?;
                checked = Instant::now();
            }
            self.threads.check()?;
        }
        Ok(())
    }
}
