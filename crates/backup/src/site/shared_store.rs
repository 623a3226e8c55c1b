//! Access to a store from tasks.
//!
//! Contract: each call runs on a thread of its own, which delays neither another call nor the end of the process. A call
//! begins only when its future is polled, so a request whose caller has left starts no further step.

use super::error::SiteError;
use crate::archive::History;
use crate::archive::decisions::{Decision, Decisions, Ledger};
use crate::store::Store;
use anyhow::{Context, Result};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// An override waits this long for the store, which is expected to be down.
const GLANCE_TIMEOUT: Duration = Duration::from_secs(3);

/// The largest file in the data directory that is read.
const FILE_BYTES: u64 = 1 << 20;

/// All clones use one client, and so one token of the cloud's identity service.
#[derive(Clone)]
pub(super) struct SharedStore(Arc<Inner>);

struct Inner {
    location: String,
    /// Set for a store that the server [writes to](Store::open_pinned).
    data_dir: Option<PathBuf>,
    opened: Mutex<Option<Arc<Store>>>,
}

impl SharedStore {
    pub(super) fn new(location: &str, data_dir: Option<&Path>) -> SharedStore {
        let data_dir = data_dir.map(Path::to_owned);
        SharedStore(Arc::new(Inner { location: location.to_owned(), data_dir, opened: Mutex::default() }))
    }

    pub(super) fn location(&self) -> &str {
        &self.0.location
    }

    /// Blocks.
    pub(super) fn open(&self) -> Result<Arc<Store>> {
        let Inner { location, data_dir, opened } = &*self.0;
        let mut opened = opened.lock();
        if let Some(store) = &*opened {
            return Ok(Arc::clone(store));
        }
        let store = match data_dir {
            Some(data_dir) => Store::open_pinned(location, data_dir)?,
            None => Store::open(location)?,
        };
        Ok(Arc::clone(opened.insert(Arc::new(store))))
    }

    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let shared = self.clone();
        on_thread(move || work(&*shared.open()?)).await
    }

    pub(super) async fn with_decisions<T: Send + 'static>(
        &self,
        cluster_id: &str,
        work: impl FnOnce(&Decisions<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let cluster_id = cluster_id.to_owned();
        self.run(move |store| work(&Decisions::of(store, &cluster_id))).await
    }

    pub(super) async fn ledger(&self, cluster_id: &str) -> Result<Ledger> {
        self.with_decisions(cluster_id, |decisions| decisions.ledger()).await
    }

    /// Ends a round, and returns the decision that counts. An upload that has failed may still arrive.
    pub(super) async fn decide(
        &self,
        cluster_id: &str,
        round: u64,
        decision: Decision,
    ) -> Result<Decision, SiteError> {
        let decided = self.with_decisions(cluster_id, move |decisions| decisions.decide(round, &decision));
        decided.await.map_err(|error| SiteError::Indefinite(format!("{error:#}")))
    }

    /// A location that has lost the archive, such as an empty mount point, would hide a promotion.
    pub(super) async fn require_archive(&self, cluster_id: &str) -> Result<(), SiteError> {
        let cluster_id = cluster_id.to_owned();
        let is_lost = self.run(move |store| Ok(History::all(store, &cluster_id)?.is_empty())).await?;
        if is_lost { Err(SiteError::NoMark) } else { Ok(()) }
    }

    /// Reads the decisions without retries, so that an error shows at once.
    pub(super) async fn ledger_at_once(&self, cluster_id: &str) -> Result<Ledger> {
        let location = self.location().to_owned();
        let cluster_id = cluster_id.to_owned();
        on_thread(move || Decisions::of(&Store::open_without_retries(&location)?, &cluster_id).ledger()).await
    }

    /// The decisions, if the store happens to answer.
    pub(super) async fn glance(&self, cluster_id: &str) -> Option<Ledger> {
        tokio::time::timeout(GLANCE_TIMEOUT, self.ledger_at_once(cluster_id)).await.ok()?.ok()
    }
}

pub(super) async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let (done, outcome) = oneshot::channel();
    let run = move || drop(done.send(work()));
    std::thread::Builder::new().name("site".to_owned()).spawn(run).context("starting a thread")?;
    outcome.await.context("the thread exited unexpectedly")?
}

/// A JSON file in a data directory. Its methods block.
#[derive(Clone)]
pub(super) struct LocalFile {
    pub(super) dir: PathBuf,
    pub(super) name: &'static str,
}

impl LocalFile {
    pub(super) fn read<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        let store = Store::in_directory(&self.dir);
        let Some(json) = store.get(self.name, FILE_BYTES)? else { return Ok(None) };
        serde_json::from_slice(&json).with_context(|| store.location(self.name))
    }

    pub(super) fn write(&self, value: &impl Serialize) -> Result<()> {
        Store::in_directory(&self.dir).put(self.name, &serde_json::to_vec(value)?)
    }

    pub(super) fn remove(&self) -> Result<()> {
        Store::in_directory(&self.dir).remove_file(self.name)
    }

    pub(super) fn exists(&self) -> bool {
        self.dir.join(self.name).exists()
    }
}
