//! A standby server. A thread keeps its shards at the newest mark (`following`). Tasks test whether it could be promoted
//! (`checks`), stage and start its replicas (`promotion`), and collect what its console shows (`seeds`).

mod checks;
mod following;
mod promotion;
mod seeds;

pub use seeds::seed_rows;

use super::lineage::standby_marker;
use super::protocol::SeedReport;
use super::shared_store::SharedStore;
use crate::archive::follower::{Follower, NamedMark};
use crate::schedule::now_ms;
use anyhow::{Context, Result};
use kvorum_cluster::{Location, SettingValues, VERSION};
use kvorum_node::{Node, Promotion, SiteState, StagedRestore, StandbyStatus};
use parking_lot::{Condvar, Mutex};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tracing::warn;

/// How long a standby stays at its mark for a promotion. Going back to that mark would mean loading the shards again.
const HOLD_TIME: Duration = Duration::from_secs(20);
/// A cluster that has a member at this server's address contacts it within this time.
const LISTENING_TIME: Duration = Duration::from_secs(3);

/// Writes the staged data directory for a promotion with [`Standby::write`], and returns the ID of its cluster. It blocks.
type Stager = Box<dyn Fn(&Standby, &Promotion) -> Result<String> + Send + Sync>;

/// The settings of a standby server.
pub struct StandbyConfig {
    /// The location of the primary's log archive.
    pub location: String,
    /// The peer addresses of all seeds.
    pub seeds: Vec<String>,
    /// The configured cluster-wide settings.
    pub settings: SettingValues,
    /// Whether it will archive the log of the new cluster.
    pub archives_log: bool,
    /// Writes the staged data directory.
    pub stage: Stager,
}

/// What a server has found by asking all seeds.
#[derive(Clone, Default)]
pub struct Survey {
    /// The servers of the future cluster, which determine this one's shards.
    pub servers: Vec<Location>,
    /// Whether all of them have answered.
    pub is_complete: bool,
    /// A cluster that one of them belongs to or waits for, or that expects a member at one of their addresses.
    pub cluster: Option<String>,
    /// Why their addresses could not be those of one cluster.
    pub misnamed: Option<String>,
}

/// A handle of a standby server.
#[derive(Clone)]
pub struct Standby(Arc<Shared>);

/// A standby follows its archive until this is dropped.
pub struct RunningStandby {
    standby: Standby,
    _tasks: JoinSet<()>,
}

struct Shared {
    node: Node,
    config: StandbyConfig,
    identity: String,
    store: SharedStore,
    began: Instant,
    state: Mutex<State>,
    /// Wakes the thread that follows the archive.
    woken: Condvar,
    /// Wakes the task that reads the decisions.
    decisions_changed: Notify,
    /// Locked while marks are replayed, or while the replicas are written.
    follower: Mutex<Follower>,
    /// Locked while the staged directory changes. Whether it is committed, and must stay.
    staging: Mutex<bool>,
}

#[derive(Default)]
struct State {
    status: StandbyStatus,
    survey: Survey,
    /// The cluster that it follows.
    cluster_id: Option<String>,
    /// The content of the mark in `status`, which a promotion needs while the store is down.
    mark: Option<NamedMark>,
    /// The promotion that the last decision records.
    decided: Option<Promotion>,
    staged: Option<Staged>,
    probed: Option<checks::Probed>,
    /// Why the store would not record a promotion.
    store_obstacle: Option<String>,
    /// Why the primary may use another store.
    echo_obstacle: Option<String>,
    /// The end of the [`HOLD_TIME`].
    held_until: Option<Instant>,
    rounds_begun: u64,
    rounds_ended: u64,
    is_woken: bool,
    is_stopped: bool,
}

/// The replicas in the staged directory.
#[derive(Clone)]
struct Staged {
    cluster_id: String,
    since: Instant,
}

impl Drop for RunningStandby {
    fn drop(&mut self) {
        self.standby.change(|state| state.is_stopped = true);
        self.standby.0.woken.notify_one();
        let node = &self.standby.0.node;
        if node.server().cluster_id.is_some() {
            self.standby.remove_marker();
        }
    }
}

impl Standby {
    /// A standby that does nothing until it is [started](Self::start).
    pub fn new(node: Node, config: StandbyConfig) -> Standby {
        // A full primary is above its limit by its last writes, and has to fit a server of the same size.
        let data_limit = node.config().data_memory;
        let memory_limit_bytes = data_limit.saturating_add(data_limit / 4);
        let status = StandbyStatus { started_ms: now_ms(), memory_limit_bytes, ..StandbyStatus::default() };
        Standby(Arc::new(Shared {
            identity: node.server().server_hex,
            store: SharedStore::new(&config.location, None),
            began: Instant::now(),
            state: Mutex::new(State { status, ..State::default() }),
            woken: Condvar::new(),
            decisions_changed: Notify::new(),
            follower: Mutex::new(Follower::new(memory_limit_bytes)),
            staging: Mutex::new(false),
            node,
            config,
        }))
    }

    /// Follows the archive once the [seeds](Self::record_survey) are known. It must be called within a runtime.
    ///
    /// # Errors
    /// Those of the data directory, and when its thread cannot be started.
    pub fn start(&self) -> Result<RunningStandby> {
        let dir = &self.0.node.config().dir;
        let marker = standby_marker(dir);
        if !marker.exists() {
            marker.write(&true)?;
        }
        let staged = StagedRestore::of(dir).prepared().context("reading staged-restore")?;
        self.change(|state| {
            state.staged = staged.map(|cluster_id| Staged { cluster_id, since: Instant::now() })
        });
        let standby = self.clone();
        std::thread::Builder::new().name("standby".to_owned()).spawn(move || standby.follow_archive())?;
        let mut tasks = JoinSet::new();
        tasks.spawn(self.clone().probe_store());
        tasks.spawn(self.clone().follow_decisions());
        tasks.spawn(self.clone().watch_seeds());
        Ok(RunningStandby { standby: self.clone(), _tasks: tasks })
    }

    /// Takes the latest answers of the seeds.
    pub fn record_survey(&self, survey: Survey) {
        let has_listened = self.0.began.elapsed() >= LISTENING_TIME;
        self.change(|state| {
            state.is_woken |= state.survey.servers.is_empty();
            state.status.knows_no_cluster = survey.cluster.is_none() && (survey.is_complete || has_listened);
            state.survey = survey;
        });
        self.0.woken.notify_one();
    }

    /// The ID of the cluster whose replicas it has staged.
    pub fn staged_cluster(&self) -> Option<String> {
        self.0.state.lock().staged.as_ref().map(|staged| staged.cluster_id.clone())
    }

    pub(super) fn store(&self) -> &SharedStore {
        &self.0.store
    }

    pub(super) fn followed_cluster(&self) -> Option<String> {
        self.0.state.lock().cluster_id.clone()
    }

    fn is_chosen(&self) -> bool {
        self.0.node.site_state() == SiteState::Chosen
    }

    fn remove_marker(&self) {
        if let Err(error) = standby_marker(&self.0.node.config().dir).remove() {
            warn!("{error:#}");
        }
    }

    /// With `wakes`, it looks for a new mark and decision at once, and then stays at that mark.
    pub(super) fn report(&self, wakes: bool) -> SeedReport {
        let own = self.0.node.describe();
        let is_chosen = self.is_chosen();
        let mut state = self.0.state.lock();
        if wakes {
            state.is_woken = true;
            state.held_until = Some(Instant::now() + HOLD_TIME);
            self.0.woken.notify_one();
            self.0.decisions_changed.notify_one();
        }
        SeedReport {
            location: own.location().ok(),
            peer: own.peer,
            server_hex: self.0.identity.clone(),
            seeds: self.0.config.seeds.clone(),
            version: VERSION.to_owned(),
            is_chosen,
            level: own.build.level,
            settings: self.0.config.settings.clone(),
            status: state.status.clone(),
            now_ms: now_ms(),
            rounds_begun: state.rounds_begun,
            rounds_ended: state.rounds_ended,
            archives_log: self.0.config.archives_log,
        }
    }

    /// Changes the state, and shows it to monitoring.
    fn change(&self, change: impl FnOnce(&mut State)) {
        let state = &mut *self.0.state.lock();
        change(state);
        let is_named = state.decided.as_ref().is_some_and(|it| it.successor_for(&self.0.identity).is_some());
        state.status.is_promoting = is_named || state.staged.is_some();
        state.status.obstacles = if is_named { Vec::new() } else { state.obstacles() };
        self.0.node.backup_status().send_modify(|shown| {
            shown.standby = (!state.is_stopped).then(|| state.status.clone());
            shown.site.decided.clone_from(&state.decided);
            shown.site.is_staged = state.staged.is_some();
        });
    }
}
