//! One server of the cluster. [`Node`] assembles the parts, starts the background jobs, and offers the public API.
//!
//! No part and no job holds a `Node`: each holds the handles that it uses. Only the admin service, which passes
//! requests on to all parts, has the whole server.

mod admin_service;
mod api;
mod audit;
mod clocks;
mod drain;
mod guarded;
mod join;
mod open;
mod restore;
mod runtimes;
mod start;
mod status;

use crate::admin::BackupContext;
use crate::cross_slot::CrossSlotService;
use crate::data_dir::applying::Applying;
use crate::data_dir::running::Running;
use crate::health::backups::BackupStatus;
use crate::health::budgets::Budgets;
use crate::health::placement::Placement;
use crate::health::ready::Readiness;
use crate::leadership::timeline::Failovers;
use crate::leadership::transfer::LeaderTransfers;
use crate::local::LocalServer;
use crate::local::capacity::{Capacity, Resources};
use crate::local::lifecycle::Lifecycle;
use crate::local::views::Views;
use crate::membership::announce::Announcements;
use crate::membership::divergence::Divergence;
use crate::meta::changes::MetaChanges;
use crate::meta::replacements::Replacements;
use crate::meta::serving::Serving;
use crate::moves::Moves;
use crate::node::runtimes::Runtimes;
use crate::peer::addresses::Addresses;
use crate::peer::archive::ArchiveTransport;
use crate::peer::console::Console;
use crate::peer::foreign::ForeignClusters;
use crate::peer::forward::Forwarder;
use crate::peer::handshake::Greetings;
use crate::peer::liveness::Peers;
use crate::peer::presence::PresenceTransport;
use crate::peer::pubsub::publish::Publisher;
use crate::peer::relay::Relays;
use crate::recovery::ShardRecoveries;
use crate::shard::clock::WallClocks;
use crate::shard::registry::Shards;
use kvorum_raft::Host;
use kvorum_raft::wal::Wal;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::watch;

/// A running server. Clones are cheap and refer to the same server.
#[derive(Clone)]
pub struct Node(pub(crate) Arc<Inner>);

/// The parts of a server.
pub(crate) struct Inner {
    pub(crate) local: Arc<LocalServer>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) wal: Wal,
    pub(crate) host: Host,
    pub(crate) running: Arc<Running>,
    pub(crate) applying: Applying,
    pub(crate) views: Arc<Views>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) clocks: Arc<WallClocks>,
    pub(crate) capacity: Arc<Capacity>,
    pub(crate) resources: Arc<Resources>,
    pub(crate) budgets: Arc<Budgets>,
    pub(crate) placement: Arc<Placement>,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) serving: Arc<Serving>,
    pub(crate) changes: Arc<MetaChanges>,
    pub(crate) transfers: Arc<LeaderTransfers>,
    pub(crate) replacements: Arc<Replacements>,
    pub(crate) recoveries: ShardRecoveries,
    pub(crate) divergence: Arc<Divergence>,
    pub(crate) failovers: Arc<Failovers>,
    pub(crate) addresses: Arc<Addresses>,
    pub(crate) announcements: Arc<Announcements>,
    pub(crate) foreign: Arc<ForeignClusters>,
    pub(crate) greetings: Arc<Greetings>,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) relays: Arc<Relays>,
    pub(crate) backups: BackupContext,
    pub(crate) backup_status: watch::Sender<BackupStatus>,
    pub(crate) archive: ArchiveTransport,
    pub(crate) console: Arc<Console>,
    pub(crate) presence: Arc<PresenceTransport>,
    pub(crate) moves: Arc<Moves>,
    pub(crate) cross_slot: Arc<CrossSlotService>,
    /// `None` when the caller owns the runtime.
    runtimes: Mutex<Option<Runtimes>>,
}

#[cfg(test)]
mod tests;
