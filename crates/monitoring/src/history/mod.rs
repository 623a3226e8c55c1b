//! The history of the console: figures, events and slow commands of the last days, in sled. [`store`] has the layout.
//!
//! Contract: the history is worth less than anything else that a server does. A thread of its own does all the work, behind a short queue,
//! and nobody waits for it without a time-out. A store that is damaged, too large or too slow is moved aside, and a new one begins.

mod store;

use crate::details::Slow;
use crate::events::incidents::Incident;
use crate::events::journal::Notes;
use crate::samples::{Row, Sample};
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};
use store::Store;
use tokio::sync::oneshot;
use tracing::warn;

/// Jobs that may wait. Others are dropped: what they would have written is offered again.
const QUEUE: usize = 8;

/// A store that needs longer for one job is given up.
const SLOW: Duration = Duration::from_secs(60);

/// Longest wait for an answer.
const TIMEOUT: Duration = Duration::from_secs(3);

/// After so many failures of a store, a server keeps no history until it starts again.
const FAILURES: u32 = 3;

/// Most bytes on the disk.
const MOST_BYTES: u64 = 128 << 20;

/// A time that the console can show.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Span {
    Minutes,
    Hour,
    Day,
    Week,
}

impl Span {
    const ALL: [Span; 4] = [Span::Minutes, Span::Hour, Span::Day, Span::Week];

    /// Its name in an address.
    pub(crate) fn name(self) -> &'static str {
        ["minutes", "hour", "day", "week"][self as usize]
    }

    pub(crate) fn named(name: &str) -> Option<Span> {
        Span::ALL.into_iter().find(|span| span.name() == name)
    }
}

/// What the console has seen since the [marks](Summary).
#[derive(Clone, Default)]
pub(crate) struct News {
    pub(crate) samples: BTreeMap<u64, Vec<Sample>>,
    pub(crate) notes: Notes,
    /// Slow commands of this server, each by itself.
    pub(crate) slow: Vec<Slow>,
}

/// What the history has, as of its last write.
#[derive(Clone, Default)]
pub(crate) struct Summary {
    /// The time of the newest sample of each server.
    pub(crate) samples: BTreeMap<u64, u64>,
    /// The id of the newest note of each server.
    pub(crate) notes: BTreeMap<u64, u64>,
    /// The time of the newest slow command.
    pub(crate) slow_ms: u64,
    pub(crate) slow: BTreeMap<Span, Vec<Slow>>,
}

/// The answer of `/console/history`.
#[derive(Debug, Serialize)]
pub(crate) struct Past {
    /// The time between two rows.
    pub(crate) step_ms: u64,
    pub(crate) columns: &'static [&'static str],
    pub(crate) rows: Vec<Row>,
    pub(crate) events: Vec<Incident>,
}

type Job = Box<dyn FnOnce(&mut Store) -> store::Result<()> + Send>;

/// The history of a server.
pub(crate) struct History {
    place: Location,
    worker: Mutex<Option<Worker>>,
}

/// Where a store lies, and what it is for.
#[derive(Clone)]
struct Location {
    dir: PathBuf,
    cluster_id: String,
    days: u64,
    most_bytes: u64,
}

/// The thread of one store.
struct Worker {
    jobs: SyncSender<Job>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    summary: Summary,
    /// When the current job began.
    busy_since: Option<Instant>,
    failures: u32,
}

impl History {
    /// Opens the history in a data directory, in the background. With 0 `days` there is none.
    pub(crate) fn open(data_dir: &Path, cluster_id: &str, days: u64) -> History {
        History::at(Location {
            dir: data_dir.join("history"),
            cluster_id: cluster_id.to_owned(),
            days,
            most_bytes: MOST_BYTES,
        })
    }

    fn at(place: Location) -> History {
        History { worker: Mutex::new(Worker::start(&place, 0)), place }
    }

    pub(crate) fn summary(&self) -> Summary {
        self.worker.lock().as_ref().map(|worker| worker.state.lock().summary.clone()).unwrap_or_default()
    }

    /// Adds news, and removes what is too old. Returns whether that was done in time.
    pub(crate) async fn write(&self, news: News, now_ms: u64) -> bool {
        self.ask(move |store| store.write(news, now_ms)).await.is_some()
    }

    /// The figures of all servers in their finest steps, for the last minutes.
    pub(crate) async fn recent(&self, now_ms: u64) -> Option<BTreeMap<u64, Vec<Sample>>> {
        self.ask(move |store| store.samples(Span::Minutes, now_ms)).await
    }

    /// Figures and events of a span. `notes` are those of the journal.
    pub(crate) async fn past(&self, span: Span, notes: Notes, now_ms: u64) -> Option<Past> {
        self.ask(move |store| store.past(span, notes, now_ms)).await
    }

    async fn ask<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut Store) -> store::Result<T> + Send + 'static,
    ) -> Option<T> {
        self.replace_slow_worker(Instant::now());
        let (tell, answer) = oneshot::channel();
        let job: Job = Box::new(move |store| job(store).map(|result| _ = tell.send(result)));
        self.worker.lock().as_ref()?.jobs.try_send(job).ok()?;
        tokio::time::timeout(TIMEOUT, answer).await.ok()?.ok()
    }

    /// A thread that hangs cannot be ended. It is left to itself, and another one moves its store aside.
    fn replace_slow_worker(&self, now: Instant) {
        let mut worker = self.worker.lock();
        let Some(state) = worker.as_ref().map(|worker| worker.state.clone()) else { return };
        let mut state = state.lock();
        if state.busy_since.is_some_and(|since| now >= since + SLOW) {
            warn!(dir = %self.place.dir.display(), "console history is not responding; moving it aside");
            *worker = Worker::start(&self.place, std::mem::replace(&mut state.failures, FAILURES) + 1);
        }
    }
}

impl Worker {
    /// After a failure, it begins with a new store.
    fn start(place: &Location, failures: u32) -> Option<Worker> {
        if place.days == 0 || failures >= FAILURES {
            return None;
        }
        let (jobs, waiting) = sync_channel(QUEUE);
        let state = Arc::new(Mutex::new(State { failures, ..State::default() }));
        let (place, own) = (place.clone(), state.clone());
        let started = std::thread::Builder::new().name("kvorum-history".to_owned()).spawn(move || {
            // sled's threads inherit this.
            let _ = kvorum_platform::cpu::lower_thread_priority(10);
            if failures > 0 {
                place.move_aside();
            }
            place.work(&waiting, &own);
        });
        started.inspect_err(|error| warn!(%error, "console history is disabled")).ok()?;
        Some(Worker { jobs, state })
    }
}

impl Location {
    fn work(&self, jobs: &Receiver<Job>, state: &Mutex<State>) {
        let mut open = None;
        for job in jobs {
            state.lock().busy_since = Some(Instant::now());
            let done = catch_unwind(AssertUnwindSafe(|| {
                let mut store = open.take().map_or_else(|| self.open(), Ok)?;
                job(&mut store)?;
                if store.bytes()? > self.most_bytes {
                    return Err("size limit exceeded".into());
                }
                Ok::<_, store::Error>(open.insert(store).summary())
            }));
            let done = done.unwrap_or_else(|_| Err("the database is corrupt".into()));
            let mut state_now = state.lock();
            if state_now.failures >= FAILURES {
                // Another thread has the directory now.
                return;
            }
            state_now.busy_since = None;
            let reason = match done {
                Ok(summary) => {
                    state_now.summary = summary;
                    continue;
                }
                Err(reason) => reason,
            };
            state_now.summary = Summary::default();
            state_now.failures += 1;
            let is_last = state_now.failures >= FAILURES;
            drop(state_now);
            warn!(%reason, dir = %self.dir.display(), is_last, "moving console history aside");
            self.move_aside();
            if is_last {
                return;
            }
        }
    }

    /// A damaged store could end the process while it is opened. A file says that an attempt has begun, so that this happens only once.
    fn open(&self) -> store::Result<Store> {
        let attempt = self.dir.join("opening");
        if attempt.exists() {
            return Err("the previous attempt to open it did not finish".into());
        }
        std::fs::create_dir_all(&self.dir)?;
        std::fs::write(&attempt, "")?;
        let store = Store::open(&self.dir, &self.cluster_id, self.days)?;
        std::fs::remove_file(attempt)?;
        Ok(store)
    }

    /// Only the last store is kept.
    fn move_aside(&self) {
        let aside = self.dir.with_extension("aside");
        let _ = std::fs::remove_dir_all(&aside);
        if std::fs::rename(&self.dir, aside).is_err() {
            let _ = std::fs::remove_dir_all(&self.dir);
        }
    }
}

#[cfg(test)]
mod tests;
