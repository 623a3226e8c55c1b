//! Renewal of a server that lost data it had acknowledged: sets its data directory aside, and lets it join as a new server.
//!
//! A missing vote or acknowledged entry leaves no trace. So a server whose log is missing, damaged, or older than the
//! data it had acknowledged must not take part in any group under its number any more.
//!
//! Its data are *set aside*: moved unchanged to `set-aside/`, which has the layout of a data directory. The server
//! continues with an empty directory. That directory belongs to no cluster, but `renewal.json` names the former one.
//! The leader of the meta group finds the server at its address and takes it in under a new number
//! (`membership/rejoin.rs`). The old data are removed after that, unless a shard was recovered without them.
//!
//! Contract: the loss is recorded durably before anything is moved, and each start completes unfinished steps, so a
//! crash between two steps does no harm. No data are removed before the cluster has given up the old server. The data
//! of a cluster with one server are never set aside, because no other server could take it in.

use crate::data_dir::atomic_file::{keep_room_for, read, write_durably};
use crate::data_dir::identity::{Identity, Membership};
use crate::data_dir::layout::FENCED;
use crate::data_dir::running::Running;
use crate::data_dir::topology::TopologyFile;
use crate::local::config::NodeConfig;
use crate::local::error::StartError;
use crate::local::platform::Platform;
use kvorum_raft::disk::Disk;
use kvorum_raft::wal::{Recovery, Wal, WalConfig, move_spares, remove_spare};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;
use std::sync::Arc;
use tracing::{error, info, warn};

const FILE: &str = "renewal.json";

/// Directory for data that are not trusted, until the cluster has given them up.
pub(crate) const ASIDE: &str = "set-aside";

/// The files and directories that are moved there, in this order.
const CONTENT: [&str; 4] = ["wal", "snapshots", "running.json", "identity.json"];

/// Format of `renewal.json`. A number never changes its meaning; a new format gets a new number.
const FORMAT: u32 = 1;

/// The content of `renewal.json`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub(crate) struct Rejoin {
    format: u32,
    pub(crate) was: FormerPlace,
    /// The data were moved, and the data directory is new.
    is_aside: bool,
}

/// The former membership of a server that waits until its cluster takes it in again as a new server.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
#[serde(deny_unknown_fields)]
pub struct FormerPlace {
    /// The cluster's id.
    pub cluster_id: String,
    /// The server's former number in that cluster.
    pub server_id: u64,
    /// Why its data are not trusted.
    pub why: String,
}

/// An opened data directory.
pub(crate) struct Opened {
    pub(crate) identity: Identity,
    pub(crate) running: Running,
    pub(crate) wal: Wal,
    pub(crate) recovery: Recovery,
    /// Set when the server waits until its cluster takes it in again.
    pub(crate) rejoin: Option<Rejoin>,
}

/// Opens a data directory. If it lost data it had acknowledged, and another server could take this one in again, sets the data aside.
pub(crate) fn open(config: &NodeConfig, platform: &Platform) -> Result<Opened, StartError> {
    let (disk, dir) = (&*platform.disk, config.dir.as_path());
    let io = |source| StartError::Io { what: dir.join(FILE).display().to_string(), source };
    let mut rejoin = load(disk, dir).map_err(io)?;
    if let Some(begun) = rejoin.as_mut().filter(|rejoin| !rejoin.is_aside) {
        set_aside(platform, dir, begun).map_err(io)?;
    }
    if rejoin.is_some() {
        take_reserve(disk, dir).map_err(io)?;
    }
    let refused = match open_content(config, platform) {
        Ok((identity, running, wal, recovery)) => {
            if identity.cluster.is_some() && rejoin.take().is_some() {
                finish(disk, dir);
            }
            if rejoin.is_none() {
                keep_room_for(disk, &dir.join(FILE));
            }
            return Ok(Opened { identity, running, wal, recovery, rejoin });
        }
        Err(error) if error.is_loss() => error,
        Err(error) => return Err(error),
    };
    // Read from which cluster the data are, and whether that cluster has other servers.
    let membership = Identity::read(disk, &dir.join("identity.json"))?.and_then(|identity| identity.cluster);
    let Some(membership) = membership.filter(|membership| has_others(platform, dir, membership)) else {
        return Err(refused);
    };
    let mut begun = Rejoin::new(&membership, refused.to_string());
    error!(why = begun.was.why, "acknowledged data is missing; this server can no longer use its server ID");
    begun.begin(disk, dir).map_err(io)?;
    set_aside(platform, dir, &mut begun).map_err(io)?;
    take_reserve(disk, dir).map_err(io)?;
    let (identity, running, wal, recovery) = open_content(config, platform)?;
    Ok(Opened { identity, running, wal, recovery, rejoin: Some(begun) })
}

fn open_content(
    config: &NodeConfig,
    platform: &Platform,
) -> Result<(Identity, Running, Wal, Recovery), StartError> {
    let Platform { disk, environment, boot_id, .. } = platform;
    let wal_dir = config.dir.join("wal");
    let identity = Identity::load(&**disk, &config.dir, &wal_dir, environment)?;
    // All these files exist before a server is adopted.
    let exists = identity.cluster.is_some();
    let running = Running::load(Arc::clone(disk), &config.dir, boot_id, environment.draw(), exists)?;
    let wal_config = WalConfig { exists, ..config.wal.clone() };
    let (wal, recovery) = Wal::open_in(environment, Arc::clone(disk), wal_dir, wal_config)?;
    running.log_begins_behind(wal.stats().written_frame);
    if let Some(what) = &recovery.forgot {
        running.log_forgot(what)?;
        let cleared = wal.clear_forgot();
        cleared.map_err(|source| StartError::Io { what: "the head of the log".to_owned(), source })?;
    }
    Ok((identity, running, wal, recovery))
}

/// Whether the cluster has another server, as far as this one knows.
pub(crate) fn has_others(platform: &Platform, dir: &Path, membership: &Membership) -> bool {
    let topology = TopologyFile::new(Arc::clone(&platform.disk), dir).load();
    match topology.filter(|topology| topology.cluster_id == membership.cluster_id) {
        Some(topology) => topology.servers.len() > 1,
        None => membership.joined || membership.meta_members.len() > 1,
    }
}

fn load(disk: &dyn Disk, dir: &Path) -> io::Result<Option<Rejoin>> {
    let rejoin: Rejoin = match read(disk, &dir.join(FILE)) {
        Ok(bytes) => serde_json::from_slice(&bytes).map_err(io::Error::other)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    if rejoin.format != FORMAT {
        return Err(io::Error::other(format!("unsupported format {}: expected {FORMAT}", rejoin.format)));
    }
    Ok(Some(rejoin))
}

fn set_aside(platform: &Platform, dir: &Path, rejoin: &mut Rejoin) -> io::Result<()> {
    let (disk, aside) = (&*platform.disk, dir.join(ASIDE));
    disk.create_dir_all(&aside)?;
    for name in CONTENT {
        match disk.rename(&dir.join(name), &aside.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    disk.sync_dir(&aside)?;
    disk.sync_dir(dir)?;
    TopologyFile::new(Arc::clone(&platform.disk), dir).remove()?;
    // Free some space: on a full disk, the small files of the new data directory need it.
    remove_spare(disk, &aside.join("wal"))?;
    rejoin.is_aside = true;
    rejoin.save(disk, dir)?;
    warn!(
        why = rejoin.was.why,
        server = rejoin.was.server_id,
        data = %aside.display(),
        "data set aside; waiting to rejoin the cluster with a new server ID"
    );
    Ok(())
}

/// Gives the new log the reserve of the one that was set aside, so that it can be created on a full disk.
fn take_reserve(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    move_spares(disk, &dir.join(ASIDE).join("wal"), &dir.join("wal"))
}

/// Moves the data that were set aside to a place where [`finish`] does not remove them.
pub(crate) fn keep(disk: &dyn Disk, dir: &Path, was: &FormerPlace, server_hex: &str) -> io::Result<()> {
    let fenced = dir.join(FENCED);
    // Several copies of one directory may return, but each rejoins with a new identity.
    let kept = fenced.join(format!("server-{}-{server_hex:.8}", was.server_id));
    disk.create_dir_all(&fenced)?;
    match disk.rename(&dir.join(ASIDE), &kept) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        renamed => renamed?,
    }
    warn!(data = %kept.display(), "keeping the old data: it may have writes that a recovered shard lacks");
    disk.sync_dir(&fenced)?;
    disk.sync_dir(dir)
}

/// Removes the data that were set aside, after the cluster has given up the old server.
pub(crate) fn finish(disk: &dyn Disk, dir: &Path) {
    let removed = kvorum_raft::block_in_place(|| {
        disk.remove_all(&dir.join(ASIDE))?;
        disk.remove(&dir.join(FILE))?;
        disk.sync_dir(dir)
    });
    match removed {
        Ok(()) => info!("rejoined the cluster; removed set-aside/"),
        // The next start tries again.
        Err(error) => warn!(%error, "cannot delete the data that was set aside"),
    }
}

impl Rejoin {
    pub(crate) fn new(membership: &Membership, why: String) -> Rejoin {
        let (cluster_id, server_id) = (membership.cluster_id.clone(), membership.server_id);
        Rejoin { format: FORMAT, was: FormerPlace { cluster_id, server_id, why }, is_aside: false }
    }

    /// Records durably that the data of this server cannot be trusted from now on.
    pub(crate) fn begin(&self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        // If data of an earlier renewal are left, the cluster gave them up when it took this server in.
        disk.remove_all(&dir.join(ASIDE))?;
        self.save(disk, dir)
    }

    fn save(&self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        let bytes = serde_json::to_vec_pretty(self).expect("this is plain data");
        write_durably(disk, &dir.join(FILE), &bytes)
    }
}
