//! A standby server: a thread keeps its shards at the newest mark, until a promotion turns them into replicas.

use super::protocol::SeedReport;
use crate::archive::follower::{Follower, read_mark};
use crate::archive::{ArchiveError, newest_mark};
use crate::catalog::Catalog;
use crate::manifest::Manifest;
use crate::restore::Shape;
use crate::restore::successor::{Successor, manifest_of};
use crate::schedule::now_ms;
use crate::store::Store;
use anyhow::{Context, Result};
use kvorum_cluster::{Location, SettingValues, Topology};
use kvorum_node::{MarkId, Node, NodeConfig, StandbyStatus};
use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::{error, info};

/// The pause between two looks for a new mark.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After a fault in the archive, the pause doubles up to this, because each attempt loads a shard again.
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(60);
/// How often the store is searched for a successor of the followed cluster, and how often while that is not active.
const CHOICE_INTERVAL: Duration = Duration::from_secs(60);
const URGENT_CHOICE_INTERVAL: Duration = Duration::from_secs(3);

/// What the operator has told a standby server. It is not stored: after a restart, the operator has to repeat it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PromotionOrder {
    /// The mark of the promotion that the archive records.
    pub mark: MarkId,
    /// The peer addresses of the seeds that form the cluster.
    pub seeds: Vec<String>,
}

/// A handle of a standby server.
#[derive(Clone)]
pub struct Standby(Arc<Shared>);

struct Shared {
    node: Node,
    location: String,
    seeds: Vec<String>,
    settings: SettingValues,
    state: Mutex<State>,
    woken: Condvar,
    /// Locked for a whole round, or while the replicas are written.
    follower: Mutex<Follower>,
}

#[derive(Default)]
struct State {
    status: StandbyStatus,
    /// The seeds, as far as they are known; empty at first.
    servers: Vec<Location>,
    order: Option<PromotionOrder>,
    rounds_begun: u64,
    rounds_ended: u64,
    is_woken: bool,
    is_stopped: bool,
}

/// The cluster that is followed, and when it was chosen.
type Choice = Option<(String, Instant)>;

impl Standby {
    /// A standby for the archive at `location`, which does nothing until it is [started](Self::start).
    /// `settings` are the configured cluster-wide ones.
    pub fn new(node: Node, location: String, seeds: Vec<String>, settings: SettingValues) -> Standby {
        // A full primary is above its limit by its last writes, and has to fit a server of the same size.
        let limit = node.config().data_memory.at(node.config().build.level);
        let follower = Mutex::new(Follower::new(limit.saturating_add(limit / 4)));
        Standby(Arc::new(Shared {
            node,
            location,
            seeds,
            settings,
            state: Mutex::default(),
            woken: Condvar::new(),
            follower,
        }))
    }

    /// Follows the archive once the [servers](Self::set_servers) are known.
    ///
    /// # Errors
    /// When its thread cannot be started.
    pub fn start(&self) -> std::io::Result<()> {
        self.change(|state| state.status.started_ms = now_ms());
        let standby = self.clone();
        std::thread::Builder::new().name("standby".to_owned()).spawn(move || standby.run()).map(drop)
    }

    /// Ends the thread and frees the shards, because the server has joined a cluster.
    pub fn stop(&self) {
        self.change(|state| state.is_stopped = true);
        self.wake();
    }

    /// Sets the servers of the future cluster, which determine this one's shards.
    pub fn set_servers(&self, servers: Vec<Location>) {
        if std::mem::replace(&mut self.0.state.lock().servers, servers).is_empty() {
            self.wake();
        }
    }

    /// The promotion that is under way.
    pub fn order(&self) -> Option<PromotionOrder> {
        self.0.state.lock().order.clone()
    }

    /// Returns to following, after a promotion has failed.
    pub fn abandon_promotion(&self, why: String) {
        error!(why, "the promotion has failed");
        self.change(|state| {
            state.order = None;
            state.status.failure = Some(why);
        });
    }

    /// Writes this server's data directory from a mark. `shape_for` gets the description of the old cluster. Blocks.
    ///
    /// # Errors
    /// Those of the archive and of the disk.
    pub fn write(
        &self,
        id: &MarkId,
        target: &NodeConfig,
        shape_for: impl FnOnce(&Manifest) -> Result<Shape>,
    ) -> Result<Topology> {
        let store = Store::open(&self.0.location)?;
        let mark = read_mark(&store, id, target.build.level)?;
        let successor = Successor::plan(&mark, &shape_for(&manifest_of(&mark))?, target)?;
        let mut follower = self.0.follower.lock();
        follower.reach(&store, (id, &mark), &successor.own_shards())?;
        successor.write(&follower)?;
        Ok(successor.topology)
    }

    pub(super) fn location(&self) -> &str {
        &self.0.location
    }

    pub(super) fn promote(&self, order: PromotionOrder) {
        info!(cluster = order.mark.cluster_id, mark_ms = order.mark.at_ms, "promoting this standby");
        self.change(|state| state.order = Some(order));
    }

    pub(super) fn report(&self, wakes: bool, archives_log: bool) -> SeedReport {
        let state = self.0.state.lock();
        let report = SeedReport {
            peer: self.0.node.config().peer_addr(),
            server_hex: self.0.node.server().server_hex,
            seeds: self.0.seeds.clone(),
            level: self.0.node.config().build.level,
            settings: self.0.settings.clone(),
            status: state.status.clone(),
            now_ms: now_ms(),
            rounds_begun: state.rounds_begun,
            rounds_ended: state.rounds_ended,
            archives_log,
        };
        drop(state);
        if wakes {
            self.wake();
        }
        report
    }

    fn wake(&self) {
        self.0.state.lock().is_woken = true;
        self.0.woken.notify_one();
    }

    /// Changes the state, and shows it to monitoring.
    fn change(&self, change: impl FnOnce(&mut State)) {
        let state = &mut *self.0.state.lock();
        change(state);
        state.status.is_promoting = state.order.is_some();
        let shown = (!state.is_stopped).then(|| state.status.clone());
        self.0.node.backup_status().send_modify(|status| status.standby = shown);
    }

    fn run(&self) {
        let mut store = None;
        let mut choice = None;
        let mut pause = POLL_INTERVAL;
        while let Some((servers, before)) = self.await_round(pause) {
            let outcome = match &store {
                Some(store) => self.follow(store, &mut choice, servers, &before),
                None => Store::open(&self.0.location)
                    .map_err(ArchiveError::Store)
                    .and_then(|opened| self.follow(store.insert(opened), &mut choice, servers, &before)),
            };
            pause = match outcome {
                Ok(_) | Err(ArchiveError::Store(_)) => POLL_INTERVAL,
                Err(_) => MAX_RETRY_PAUSE.min(2 * pause),
            };
            let status = outcome.unwrap_or_else(|error| {
                let why = format!("{:#}", anyhow::Error::from(error));
                if before.failure.as_ref() != Some(&why) {
                    error!(why, "the standby cannot follow the log archive");
                }
                StandbyStatus { failure: Some(why), ..before }
            });
            self.change(|state| {
                state.status = status;
                state.rounds_ended += 1;
            });
        }
        *self.0.follower.lock() = Follower::new(0);
    }

    /// Waits until the next round is due. `None` once the standby is stopped.
    fn await_round(&self, pause: Duration) -> Option<(Vec<Location>, StandbyStatus)> {
        let mut state = self.0.state.lock();
        loop {
            if !state.is_woken {
                self.0.woken.wait_for(&mut state, pause);
            }
            state.is_woken = false;
            if state.is_stopped {
                return None;
            }
            if !state.servers.is_empty() && state.order.is_none() {
                state.rounds_begun += 1;
                return Some((state.servers.clone(), state.status.clone()));
            }
        }
    }

    /// One round: reaches the newest mark.
    fn follow(
        &self,
        store: &Store,
        choice: &mut Choice,
        servers: Vec<Location>,
        before: &StandbyStatus,
    ) -> Result<StandbyStatus, ArchiveError> {
        let (cluster_id, doubt) = self.choose_cluster(store, choice, before)?;
        let id = newest_mark(store, &cluster_id, before.mark.as_ref())?;
        let id = id.with_context(|| {
            format!("{store} is unavailable, or cluster {cluster_id} archives no log there (backup-log)")
        })?;
        let mut follower = self.0.follower.lock();
        // The shards must not pass the mark of a promotion that has just arrived, or be loaded again after it.
        if self.order().is_some() || before.mark.as_ref() == Some(&id) && before.failure.is_none() {
            return Ok(StandbyStatus { failure: doubt, ..before.clone() });
        }
        let config = self.0.node.config();
        let mark = read_mark(store, &id, config.build.level)?;
        let shards = Successor::plan(&mark, &Shape { servers, ..Shape::default() }, config)?.own_shards();
        follower.reach(store, (&id, &mark), &shards)?;
        Ok(StandbyStatus {
            reached_ms: if before.mark.as_ref() == Some(&id) { before.reached_ms } else { now_ms() },
            mark: Some(id),
            is_demoted: mark.topology.demotion().is_active(),
            shards: shards.into_iter().map(|shard| shard.0).collect(),
            keys: follower.keys(),
            failure: doubt,
            ..before.clone()
        })
    }

    /// The latest cluster in the store. If that has become unclear, the previous one and the reason.
    fn choose_cluster(
        &self,
        store: &Store,
        choice: &mut Choice,
        status: &StandbyStatus,
    ) -> Result<(String, Option<String>)> {
        let is_urgent = status.is_demoted || status.is_behind(now_ms());
        let interval = if is_urgent { URGENT_CHOICE_INTERVAL } else { CHOICE_INTERVAL };
        if let Some((known, _)) = choice.as_ref().filter(|(_, at)| at.elapsed() < interval) {
            return Ok((known.clone(), None));
        }
        let latest =
            Catalog::read(store).and_then(|all| Ok(all.latest_successor(&self.0.seeds)?.id().to_owned()));
        match (latest, &*choice) {
            (Ok(latest), _) => Ok((choice.insert((latest, Instant::now())).0.clone(), None)),
            (Err(error), Some((known, _))) => Ok((known.clone(), Some(format!("{error:#}")))),
            (Err(error), None) => Err(error),
        }
    }
}
