//! Opens the data directory and assembles the parts of a server. Each part gets only parts that are made before it, so
//! they form no cycle.

use super::{Inner, Node};
use crate::admin::BackupContext;
use crate::cross_slot::CrossSlotService;
use crate::data_dir::applying::Applying;
use crate::data_dir::identity::IdentityError;
use crate::health::budgets::Budgets;
use crate::health::placement::Placement;
use crate::health::ready::Readiness;
use crate::leadership::timeline::{Failovers, Introductions};
use crate::leadership::transfer::LeaderTransfers;
use crate::local::LocalServer;
use crate::local::capacity::{Capacity, Resources};
use crate::local::config::NodeConfig;
use crate::local::error::StartError;
use crate::local::lifecycle::Lifecycle;
use crate::local::platform::Platform;
use crate::local::set_aside::{self, Opened};
use crate::local::views::Views;
use crate::membership::announce::Announcements;
use crate::membership::divergence::Divergence;
use crate::meta::changes::MetaChanges;
use crate::meta::replacements::Replacements;
use crate::meta::serving::Serving;
use crate::moves::Moves;
use crate::peer::addresses::Addresses;
use crate::peer::archive::ArchiveTransport;
use crate::peer::console::Console;
use crate::peer::foreign::ForeignClusters;
use crate::peer::forward::Forwarder;
use crate::peer::handles::ServerHandles;
use crate::peer::handshake::Greetings;
use crate::peer::liveness::Peers;
use crate::peer::presence::PresenceTransport;
use crate::peer::pubsub::publish::Publisher;
use crate::peer::relay::Relays;
use crate::recovery::ShardRecoveries;
use crate::shard::clock::WallClocks;
use crate::shard::registry::Shards;
use kvorum_cluster::NewerLevel;
use kvorum_raft::{Host, HostConfig, RaftTiming, SnapshotConfig};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::runtime::Handle;
use tracing::info;

impl Node {
    /// Opens the data directory. Has to be called on the runtime that will run the node.
    pub(super) fn open(config: NodeConfig, platform: Platform) -> Result<Node, StartError> {
        let Opened { identity, running, wal, recovery, rejoin } = set_aside::open(&config, &platform)?;
        if identity.level > config.build.level {
            let newer = NewerLevel(identity.level);
            return Err(IdentityError::TooNew { path: config.dir.clone(), newer }.into());
        }
        let Platform { transport, environment, threads, .. } = &platform;
        info!(
            groups = recovery.groups,
            entries = recovery.entries,
            frames = recovery.frames,
            segments = recovery.segments,
            truncated_file = recovery.repaired.as_ref().map(|repair| repair.file.display().to_string()),
            truncated_at = recovery.repaired.as_ref().map(|repair| repair.offset),
            possible_loss = recovery.forgot,
            "log opened"
        );
        let timing = RaftTiming {
            heartbeat_ms: config.timing.heartbeat_ms,
            election_min_ms: config.timing.election_min_ms,
            election_max_ms: config.timing.election_max_ms,
            promise_ms: config.timing.promise_ms,
            stall_ms: u64::try_from(config.write_timeout.as_millis()).unwrap_or(u64::MAX),
            ..RaftTiming::default()
        };
        let (server, cluster) = match &identity.cluster {
            Some(membership) => (membership.server_id, membership.cluster_id.clone()),
            None => (0, String::new()),
        };
        let snapshots = SnapshotConfig { dir: config.dir.join("snapshots"), ..config.snapshots.clone() };
        let host_config = HostConfig { server, cluster, timing, snapshots, threads: threads.clone() };
        let host = Host::start(host_config, wal.clone(), Arc::clone(transport), environment.clone())?;
        let clocks = Arc::new(WallClocks::new(Arc::clone(&platform.time)));
        let applying = match environment.is_simulated() {
            true => Applying::default(),
            false => Applying::open(&*platform.disk, &config.dir),
        };
        let local = Arc::new(LocalServer::new(config, platform, identity));
        let running = Arc::new(running);
        let lifecycle = Arc::new(Lifecycle::new(
            Arc::clone(&local),
            wal.clone(),
            host.clone(),
            Arc::clone(&running),
            Handle::current(),
            rejoin,
        ));
        if let Some(defragmenter) = local.defragmenter() {
            lifecycle.spawn(Arc::clone(defragmenter).run());
        }
        let views = Views::new();
        let shards = Arc::new(Shards::default());
        let capacity = Arc::new(Capacity::default());
        let introductions = Arc::new(Introductions::default());
        let resources = Arc::new(Resources::new(Arc::clone(&local), wal.clone(), Arc::clone(&capacity)));
        let budgets = Arc::new(Budgets::new(
            Arc::clone(&shards),
            Arc::clone(&views),
            Arc::clone(&capacity),
            local.config().data_memory,
        ));
        let placement = Arc::new(Placement {
            local: Arc::clone(&local),
            wal: wal.clone(),
            budgets: Arc::clone(&budgets),
            resources: Arc::clone(&resources),
            space: Mutex::default(),
        });
        let readiness = Arc::new(Readiness {
            local: Arc::clone(&local),
            wal: wal.clone(),
            views: Arc::clone(&views),
            shards: Arc::clone(&shards),
            placement: Arc::clone(&placement),
            versions: Mutex::default(),
            caught_up: false.into(),
            level_obstacle: Mutex::default(),
        });
        let peers =
            Arc::new(Peers::new(Arc::clone(&local), Arc::clone(&views), Arc::clone(&shards), host.clone()));
        let handles = ServerHandles {
            local: Arc::clone(&local),
            views: Arc::clone(&views),
            shards: Arc::clone(&shards),
            peers: Arc::clone(&peers),
        };
        let serving = Arc::new(Serving::new(&handles));
        let changes = Arc::new(MetaChanges {
            local: Arc::clone(&local),
            views: Arc::clone(&views),
            shards: Arc::clone(&shards),
            peers: Arc::clone(&peers),
            serving: Arc::clone(&serving),
            placement: Arc::clone(&placement),
            alone: tokio::sync::Mutex::default(),
            proposing: tokio::sync::RwLock::default(),
        });
        let transfers = Arc::new(LeaderTransfers::new(
            &handles,
            Arc::clone(&resources),
            Arc::clone(&changes),
            lifecycle.runtime().clone(),
        ));
        let replacements = Arc::new(Replacements::new(&handles, Arc::clone(&running), Arc::clone(&changes)));
        let divergence = Arc::new(Divergence::new(
            Arc::clone(&lifecycle),
            Arc::clone(&views),
            Arc::clone(&shards),
            Arc::clone(&transfers),
            Arc::clone(&replacements),
        ));
        let failovers = Arc::new(Failovers::new(&handles, host.clone(), Arc::clone(&introductions)));
        let addresses = Arc::new(Addresses::new(&handles));
        let announcements = Arc::new(Announcements {
            local: Arc::clone(&local),
            wal: wal.clone(),
            host: host.clone(),
            running: Arc::clone(&running),
            views: Arc::clone(&views),
            shards: Arc::clone(&shards),
            clocks: Arc::clone(&clocks),
            capacity: Arc::clone(&capacity),
            resources: Arc::clone(&resources),
            budgets: Arc::clone(&budgets),
            placement: Arc::clone(&placement),
            readiness: Arc::clone(&readiness),
            peers: Arc::clone(&peers),
            serving: Arc::clone(&serving),
            divergence: Arc::clone(&divergence),
            introductions: Arc::clone(&introductions),
            addresses: Arc::clone(&addresses),
        });
        let foreign = Arc::new(ForeignClusters::new(Arc::clone(&local)));
        let greetings = Arc::new(Greetings::new(
            Arc::clone(&local),
            Arc::clone(&lifecycle),
            Arc::clone(&running),
            Arc::clone(&views),
            Arc::clone(&foreign),
        ));
        let publisher = Arc::new(Publisher::new(&handles, Arc::clone(&running)));
        let forwarder = Arc::new(Forwarder::new(&handles));
        let relays = Arc::new(Relays::new(local.config()));
        let backups = BackupContext::new(&handles);
        let archive = ArchiveTransport::new(Arc::clone(&local), Arc::clone(&peers));
        let console = Arc::new(Console::new(Arc::clone(&local), Arc::clone(&peers)));
        let presence = Arc::new(PresenceTransport {
            local: Arc::clone(&local),
            running: Arc::clone(&running),
            views: Arc::clone(&views),
            peers: Arc::clone(&peers),
            host: host.clone(),
            handler: Default::default(),
        });
        let moves = Arc::new(Moves {
            local: Arc::clone(&local),
            views: Arc::clone(&views),
            shards: Arc::clone(&shards),
            peers: Arc::clone(&peers),
            console: Arc::clone(&console),
            changes: Arc::clone(&changes),
            placement: Arc::clone(&placement),
            budgets: Arc::clone(&budgets),
            progress: Mutex::default(),
            history: Default::default(),
            next_pieces: tokio::sync::watch::Sender::default(),
        });
        let cross_slot = Arc::new(CrossSlotService {
            local: Arc::clone(&local),
            views: Arc::clone(&views),
            shards: Arc::clone(&shards),
            peers: Arc::clone(&peers),
        });
        let recoveries = ShardRecoveries {
            wal: wal.clone(),
            local: Arc::clone(&local),
            views: Arc::clone(&views),
            shards: Arc::clone(&shards),
            peers: Arc::clone(&peers),
            changes: Arc::clone(&changes),
            replacements: Arc::clone(&replacements),
            moves: Arc::clone(&moves),
        };
        announcements.register();
        greetings.register(&host);
        Ok(Node(Arc::new(Inner {
            local,
            lifecycle,
            wal,
            host,
            running,
            applying,
            views,
            shards,
            clocks,
            capacity,
            resources,
            budgets,
            placement,
            readiness,
            peers,
            serving,
            changes,
            transfers,
            replacements,
            recoveries,
            divergence,
            failovers,
            addresses,
            announcements,
            foreign,
            greetings,
            publisher,
            forwarder,
            relays,
            backups,
            backup_status: Default::default(),
            archive,
            console,
            presence,
            moves,
            cross_slot,
            runtimes: Mutex::new(None),
        })))
    }
}
