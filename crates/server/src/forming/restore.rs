//! The setting `restore-from`: the seeds restore their cluster where they would otherwise create an empty one.
//!
//! Each seed stages its own replicas and announces the resulting cluster ID, which is derived from the backup,
//! the settings and the identities of all seeds. When all announce the same ID, each restarts with its data.
//!
//! Contract: no seed starts before all have their data on disk. A seed that loses its directory gets another
//! identity and so another cluster ID: it can never restore a replica that has already voted.

use super::Answer;
use anyhow::{Context, Result};
use kvorum_backup::{BackupSelector, Catalog, Manifest, RecoveryTarget, Restoration, Shape, Standby, Store};
use kvorum_cluster::{Location, SettingValues, SplitMix64, Topology};
use kvorum_config::{Config, replace_file};
use kvorum_node::{Description, MarkId, Node, NodeConfig, StagedRestore};
use std::path::Path;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::{info, warn};

/// Seeds that disagree restore again after this pause, which doubles each time.
const FIRST_RETRY_PAUSE: Duration = Duration::from_secs(2);
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(600);

/// Exists in the data directory while a restored cluster waits for replicas on servers that are no seeds.
const AWAITING_REPLICAS: &str = "awaiting-replicas";

/// The progress of this seed.
pub(super) struct SeedRestore<'a> {
    node: &'a Node,
    config: &'a Config,
    /// The cluster whose data is staged, possibly by an earlier process.
    staged: Option<String>,
    /// `None` until this process has staged data. That of an earlier process may come from other settings.
    retry_at: Option<Instant>,
    retry_pause: Duration,
}

/// Where the data of a new cluster comes from.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    /// The latest data in `restore-from`.
    Store,
    /// The shards of a standby at this mark.
    Standby(&'a Standby, &'a MarkId),
}

impl<'a> SeedRestore<'a> {
    pub(super) fn resume(node: &'a Node, config: &'a Config) -> Result<SeedRestore<'a>> {
        let staged = StagedRestore::of(&config.dir).prepared().context("reading staged-restore")?;
        Ok(SeedRestore { node, config, staged, retry_at: None, retry_pause: FIRST_RETRY_PAUSE })
    }

    /// Whether another seed has started the staged cluster.
    pub(super) fn has_started(&self, answers: &[Answer<'_>]) -> bool {
        let mut seeds = answers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
        self.staged.is_some() && seeds.any(|seed| seed.cluster_id == self.staged)
    }

    /// Takes the next step while the seeds may found a cluster. Returns what this one waits for, or `None` when
    /// it can start.
    pub(super) async fn advance(&mut self, answers: &[Answer<'_>]) -> Result<Option<String>> {
        let mut seeds: Vec<Description> =
            answers.iter().filter_map(|(_, answer)| answer.clone().ok()).collect();
        seeds.sort_by(|a, b| a.peer.cmp(&b.peer));
        if let Some(retry_at) = self.retry_at {
            if let Some(late) = seeds.iter().find(|seed| seed.staged_cluster.is_none()) {
                return Ok(Some(format!("waiting for {} to restore its replicas", late.peer)));
            }
            let Some(other) = seeds.iter().find(|seed| seed.staged_cluster != self.staged) else {
                return Ok(None);
            };
            if Instant::now() < retry_at {
                return Ok(Some(format!(
                    "{} restored different data; all seeds need the same backup, version, seeds and \
                     cluster-wide settings",
                    other.peer
                )));
            }
        }
        if self.node.may_found_cluster().await {
            self.stage(seeds).await?;
        }
        Ok(Some("checking the other seeds".to_owned()))
    }

    async fn stage(&mut self, seeds: Vec<Description>) -> Result<()> {
        self.node.announce_staged_cluster(None);
        let config = self.config.clone();
        let locations = seeds.iter().map(Description::location).collect::<Result<Vec<_>, _>>()?;
        let identities = Vec::from_iter(seeds.into_iter().map(|seed| seed.server_hex));
        let (done, outcome) = oneshot::channel();
        // Unlike a blocking task, a thread does not delay the end of the process.
        let work = move || drop(done.send(write_staged(&config, &locations, &identities, Source::Store)));
        std::thread::Builder::new().name("restore".to_owned()).spawn(work)?;
        self.staged = Some(outcome.await.context("the restore thread exited unexpectedly")??);
        self.node.announce_staged_cluster(self.staged.clone());
        self.retry_at = Some(Instant::now() + self.retry_pause);
        self.retry_pause = MAX_RETRY_PAUSE.min(2 * self.retry_pause);
        Ok(())
    }
}

/// Stages this server's share of the data. The seeds and their identities are in the order of their peer addresses. Returns
/// the ID of the new cluster.
pub(super) fn write_staged(
    config: &Config,
    seeds: &[Location],
    identities: &[String],
    source: Source<'_>,
) -> Result<String> {
    let staging = StagedRestore::of(&config.dir);
    let work_dir = staging.begin().context("creating staged-restore")?;
    let dir = staging.data_dir();
    let target = NodeConfig { dir: dir.clone(), ..crate::node::node_config(config) };
    let mut withheld = SettingValues::new();
    let mut had_more_servers = false;
    let shape_for = |old: &Manifest| {
        // As at any restart, the values of CONFIG SET win.
        let configured = config.cluster.by_name().clone();
        let settings;
        (withheld, settings) = configured.into_iter().partition(|(name, _)| old.settings.contains_key(name));
        had_more_servers = old.placement.is_empty() || old.placement.len() > seeds.len();
        let identities = identities.iter().flat_map(|identity| identity.bytes());
        Ok(Shape {
            servers: seeds.to_vec(),
            settings,
            seed: Some(identities.fold(0, |hash, byte| SplitMix64::new(hash ^ u64::from(byte)).draw())),
            ..Shape::default()
        })
    };
    let topology = match source {
        Source::Standby(standby, mark) => standby.write(mark, &target, shape_for)?,
        Source::Store => restore_latest(&config.restore_from, seeds, work_dir, target, shape_for)?,
    };
    // A standby's own password and ACL file may be older than its primary's users.
    if !config.standby
        || topology.users.get(&String::from_utf8_lossy(kvorum_frontend::DEFAULT_USER)).is_none()
    {
        kvorum_frontend::offer_password_in(&dir)?;
    }
    kvorum_frontend::withhold_settings_in(&dir, withheld)?;
    if had_more_servers && !config.standalone && !config.standby && !is_replicated(&topology) {
        replace_file(&dir.join(AWAITING_REPLICAS), b"")?;
    }
    let cluster_id = topology.cluster_id.clone();
    staging.mark_prepared(&cluster_id)?;
    info!(cluster_id, "restored this server's replicas");
    Ok(cluster_id)
}

/// Writes the directory of `target` from the latest data in the store.
fn restore_latest(
    from: &str,
    seeds: &[Location],
    work_dir: &Path,
    target: NodeConfig,
    shape_for: impl FnOnce(&Manifest) -> Result<Shape>,
) -> Result<Topology> {
    let peers: Vec<String> = seeds.iter().map(|seed| seed.peer.to_string()).collect();
    let store = Store::open(from)?;
    let catalog = Catalog::read(&store)?;
    let latest = catalog.latest_successor(&peers)?;
    catalog.check_not_handed_over(latest, &peers)?;
    let selector = BackupSelector {
        cluster: Some(latest.id().to_owned()),
        at: Some(RecoveryTarget::Latest),
        prefers_archive: true,
        work_dir: Some(work_dir.to_owned()),
    };
    let selected = selector.select(from)?;
    info!(source = selected.describe().trim_end().replace('\n', " "), "restoring the cluster");
    let backup = selected.backup();
    let shape = shape_for(&backup.manifest)?;
    let targets = [target];
    let restoration = Restoration::plan(&backup, &backup.verify()?, &shape, &targets)?;
    for warning in &restoration.warnings {
        warn!("{warning}");
    }
    restoration.write()?;
    Ok(restoration.topology)
}

fn is_replicated(topology: &Topology) -> bool {
    let wanted = usize::from(topology.replica_target());
    topology
        .shards
        .iter()
        .all(|shard| shard.members().filter(|replica| replica.stage.has_arrived()).count() >= wanted)
}

/// Makes the server unready if its restored cluster still lacks replicas. Returns the task that ends this.
pub(crate) fn await_replicas(node: Node) -> Option<impl Future<Output = ()>> {
    let marker = node.config().dir.join(AWAITING_REPLICAS);
    if !marker.exists() {
        return None;
    }
    node.set_awaiting_replicas(true);
    Some(async move {
        let mut views = node.views();
        let replicated =
            views.wait_for(|view| view.as_ref().is_some_and(|view| is_replicated(&view.topology)));
        if replicated.await.is_err() {
            return;
        }
        node.set_awaiting_replicas(false);
        if let Err(error) = std::fs::remove_file(marker) {
            warn!(%error, "cannot remove {AWAITING_REPLICAS}");
        }
    })
}
