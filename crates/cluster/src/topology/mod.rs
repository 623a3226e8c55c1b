//! The topology: the servers of the cluster, its shards, and the slots of each shard. Only the meta machine makes new
//! versions; all other code reads them.

pub(crate) mod choices;
pub(crate) mod lineage;
pub(crate) mod meta;
pub(crate) mod moves;
pub(crate) mod place;
pub(crate) mod ports;
pub(crate) mod recovered;
pub(crate) mod redundancy;
pub(crate) mod shard_recovery;
mod shards;
pub mod spread;
pub(crate) mod zones;

use crate::level::{base_level, is_base_level};
use crate::{
    Address, Feature, FeatureLevel, MAX_SHARDS, NewerLevel, NodeId, REPLICAS_PER_SERVER, ReplicaId, ServerId,
    SettingValues, ShardId, SlotSet, UnknownSetting, address::is_host, hex, settings,
};
use kvorum_keyspace::{SLOTS, Slot};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Deref,
    str::FromStr,
};

/// An immutable, checked [`Layout`] with look-up tables. Its fields are read through `Deref`. A changed layout becomes
/// a topology again only through [`Topology::new`], so every topology has passed the checks.
///
/// Invariants: each slot belongs to at most one shard; the replicas of a shard are on different servers; ids, node ids,
/// Raft groups and addresses are unique; every port number is valid.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(try_from = "Layout", into = "Layout")]
pub struct Topology {
    layout: Layout,
    /// Index in `layout.shards` plus one for each slot, 0 for a slot without a shard.
    shard_of_slot: Box<[u16]>,
    /// Position of each replica in `layout`, ascending by id.
    replicas: Vec<(ReplicaId, usize, usize)>,
}

/// The content of a topology.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Layout {
    /// Increases with every change.
    pub version: u64,
    /// Name of the cluster, given when it was created.
    pub cluster_id: String,
    /// How the cluster looks to clients.
    pub mode: Mode,
    /// The guarantee of an acknowledged write.
    pub durability: Durability,
    /// Number of databases. In cluster mode, those above 0 are [pinned](kvorum_keyspace::home_slot).
    pub databases: u16,
    /// Secret key of the hash that orders keys.
    #[serde(with = "hex")]
    pub hash_seed: [u8; 16],
    /// The servers by id.
    pub servers: BTreeMap<ServerId, Server>,
    /// The shards, ascending by id.
    pub shards: Vec<Shard>,
    /// The highest replica id ever given, if it is not the highest in `shards`. Ids are never reused, not even those of
    /// removed replicas.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub last_replica: u64,
    /// The highest server id ever given, if it is not the highest in `servers`. Ids of servers are never reused either.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub last_server: u64,
    /// The highest shard number ever given when a shard was last removed. Numbers of shards are never reused either.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub last_shard: u16,
    /// The same for Raft groups.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub last_group: u64,
    /// The last port offsets that became free on each server, the oldest first. New replicas avoid them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub freed_ports: BTreeMap<ServerId, Vec<u16>>,
    /// Wanted number of replicas per shard, or 0 until one is stored; see [`Topology::replica_target`].
    #[serde(default, skip_serializing_if = "is_zero")]
    pub wanted_replicas: u16,
    /// Nobody chose `wanted_replicas`, and it rises to [`crate::DEFAULT_REPLICAS`] when there are as many servers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replicas_grow: bool,
    /// Settings of the whole cluster that were changed, by name; see [`crate::SETTINGS`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: SettingValues,
    /// The active [level](crate::level) of the cluster. It never falls.
    #[serde(default = "base_level", skip_serializing_if = "is_base_level")]
    pub level: u16,
    /// The users of ACL.
    #[serde(default, skip_serializing_if = "crate::StoredUsers::is_empty")]
    pub users: crate::StoredUsers,
    /// The recoveries of shards, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recoveries: Vec<crate::ShardRecovery>,
    /// The times of the last backups.
    #[serde(default, skip_serializing_if = "Backups::is_none")]
    pub backups: Backups,
    /// The clusters from which this one has its data. It never changes.
    #[serde(default, skip_serializing_if = "lineage::Lineage::is_empty")]
    pub lineage: lineage::Lineage,
    /// The moves of slots.
    #[serde(default, skip_serializing_if = "moves::Moves::is_none")]
    pub moves: moves::Moves,
    /// The operator's choices of placement.
    #[serde(default, skip_serializing_if = "choices::PlacementChoices::is_empty")]
    pub choices: choices::PlacementChoices,
}

/// The cuts of the last whole backups, in milliseconds since the Unix epoch; 0 for none.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Backups {
    /// That of any backup.
    pub last_ms: u64,
    /// That of the servers' schedule.
    pub scheduled_ms: u64,
}

impl Backups {
    fn is_none(&self) -> bool {
        *self == Backups::default()
    }
}

/// A server process.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Server {
    /// Its id.
    pub id: ServerId,
    /// Address that clients connect to.
    pub host: String,
    /// First client port at that address; the server uses this port and the 99 after it.
    pub base_port: u16,
    /// Address for the other servers, if it is not `host` with the port 98 above `base_port`. Clients and servers may
    /// reach a server at different addresses, for example in containers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<Address>,
    /// Whether the meta group hears from it.
    pub up: bool,
    /// Identity of its data directory (40 hex digits), for servers that joined a running cluster. A server that lost
    /// its directory counts as another server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hex: Option<String>,
    /// Whether the server joins, stays or leaves.
    #[serde(default, skip_serializing_if = "ServerState::is_settled")]
    pub tenure: ServerState,
    /// Its zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
}

/// The addresses and the zone of a [`Server`]: the part that follows the server's own settings.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Location {
    /// Address that clients connect to.
    pub host: String,
    /// First client port at that address.
    pub base_port: u16,
    /// Address for the other servers.
    pub peer: Address,
    /// Its zone.
    pub zone: Option<String>,
}

impl Location {
    /// The peer address as a [`Server`] stores it: only if it does not follow from the address for clients.
    pub fn unusual_peer(&self) -> Option<Address> {
        Some(self.peer.clone())
            .filter(|peer| *peer != Address::new(&self.host, self.base_port.saturating_add(98)))
    }
}

/// Whether a server joins, stays or leaves.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ServerState {
    /// The server stays.
    #[default]
    Settled,
    /// The server stays, and replicas and preferred leaders are being spread so that it gets its share.
    Settling,
    /// Its replicas move to other servers. Then it is removed from the cluster.
    Leaving,
    /// Like `Leaving`, but a replica that has no other place is given up if its shard has others.
    LeavingWithFewer,
    /// The server has been down for long. Its replicas are replaced by new ones on other servers, as far as there are
    /// any. It stays in the cluster, and is settled again when it is back.
    Away,
    /// The server is down for good. Its replicas are replaced by new ones on other servers, or given up. Then it is
    /// removed from the cluster.
    Gone,
}

impl ServerState {
    fn is_settled(&self) -> bool {
        *self == ServerState::Settled
    }

    /// Whether the server is leaving the cluster.
    pub fn is_parting(self) -> bool {
        matches!(self, ServerState::Leaving | ServerState::LeavingWithFewer | ServerState::Gone)
    }

    /// Whether the server may get replicas.
    pub fn takes_replicas(self) -> bool {
        matches!(self, ServerState::Settled | ServerState::Settling)
    }
}

/// A shard: slots and the Raft group that owns them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Shard {
    /// Its id.
    pub id: ShardId,
    /// Its Raft group. Never reused, and never 0, which is the meta group.
    pub group: u64,
    /// Its slots.
    pub slots: SlotSet,
    /// Its replicas; the first is the preferred leader.
    pub replicas: Vec<Replica>,
    /// Its members have changed since it was created, so no replica may found its Raft group any more.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub changed: bool,
    /// It was added to a running cluster, without slots.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub added: bool,
    /// It is removed when its slots have moved away.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaving: bool,
}

/// One member of a shard. To clients it is a Redis Cluster node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Replica {
    /// Its id.
    pub id: ReplicaId,
    /// The server that it is on.
    pub server: ServerId,
    /// Its id for clients.
    pub node_id: NodeId,
    /// How it came to the shard, and whether it has all data.
    #[serde(default, skip_serializing_if = "Stage::is_founder")]
    pub stage: Stage,
    /// Distance of its client port from its server's base port, if that is not the number of its shard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port_offset: Option<u16>,
}

/// How a replica came to its shard, and whether it has all data.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// It exists since the shard was created, and may found the shard's Raft group.
    #[default]
    Founder,
    /// It replaces another replica and may not have all data yet. It never founds a group.
    Joining,
    /// It joined later and has all data.
    Member,
    /// It joins in addition to the others, or replaces a replica that stays until this one has all data. It may not
    /// have all data yet.
    Incoming,
    /// It has all data and is leaving the shard. If another replica replaces it, it votes until that one has all data.
    Outgoing,
}

impl Stage {
    fn is_founder(&self) -> bool {
        *self == Stage::Founder
    }

    /// Whether it has all data, as far as the meta group knows.
    pub fn has_arrived(self) -> bool {
        !matches!(self, Stage::Joining | Stage::Incoming)
    }

    /// Whether it is neither joining nor leaving.
    pub fn is_settled(self) -> bool {
        matches!(self, Stage::Founder | Stage::Member)
    }
}

/// How a cluster looks to clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// Redis Cluster: slots, MOVED, CLUSTER commands.
    Cluster,
    /// One Redis master with replicas: a single shard with all slots, and no redirections.
    Standalone,
}

/// How a majority has stored a write before it is acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Durability {
    /// On disk.
    QuorumFsync,
    /// In the kernel's memory, which goes to disk every second.
    QuorumMemory,
    /// In the kernel's memory. Only for a cluster of one server.
    None,
}

/// Why a layout is not a valid topology.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "each message says it")]
pub enum TopologyError {
    #[error("a cluster needs at least one database")]
    NoDatabase,
    #[error("a cluster needs at least one server")]
    NoServer,
    #[error("invalid shard count {0}: expected 1 to {MAX_SHARDS}")]
    ShardCount(usize),
    #[error("a standalone cluster has one shard with all slots")]
    StandaloneShards,
    #[error("durability 'none' needs a cluster of exactly one server")]
    DurabilityNone,
    #[error("server {0} is stored under a different ID")]
    ServerFiledWrong(ServerId),
    #[error("server {0}: invalid host name or address '{1}'")]
    Host(ServerId, String),
    #[error("server {0}: base port {1} is not between 1 and 65436")]
    BasePort(ServerId, u16),
    #[error("server {0}: invalid zone '{1}': expected 1 to 63 letters, digits, '-', '_' or '.'")]
    Zone(ServerId, String),
    #[error("servers {0} and {1} have the same peer address: give each its own peer-host or base-port")]
    PeerTwice(ServerId, ServerId),
    #[error(
        "servers {0} and {1} use the same ports on one host: give each its own announce-host, or set \
         base-port or announce-port at least 100 apart"
    )]
    PortsOverlap(ServerId, ServerId),
    #[error("shard {0} is out of order or duplicated")]
    ShardOrder(ShardId),
    #[error(
        "a cluster with Kvorum 0.1 servers has at most {REPLICAS_PER_SERVER} shards, each at the port \
         offset of its ID"
    )]
    PortsLevel,
    #[error("server {0} would have {1} replicas, but a server can host at most {REPLICAS_PER_SERVER}")]
    ServerFull(ServerId, usize),
    #[error("server {0}: port offset {1} is invalid or used by two replicas")]
    PortOffset(ServerId, u16),
    #[error("shard {0} uses Raft group {1}, which is already in use")]
    GroupTaken(ShardId, u64),
    #[error("slot {0} belongs to two shards")]
    SlotTaken(Slot),
    #[error("shard {0} has no replica")]
    NoReplica(ShardId),
    #[error("shard {0} has two replicas on server {1}")]
    SameServer(ShardId, ServerId),
    #[error("replica {0} is on server {1}, which does not exist")]
    UnknownServer(ReplicaId, ServerId),
    #[error("duplicate replica {0}")]
    ReplicaTwice(ReplicaId),
    #[error("more than a minority of shard {0}'s replicas are joining")]
    TooManyJoining(ShardId),
    #[error("shard {0} would have no replica that has its data")]
    NobodyArrived(ShardId),
    #[error("duplicate node ID {0}")]
    NodeIdTwice(NodeId),
    #[error("the topology {0}")]
    NewerLevel(#[from] NewerLevel),
    #[error(transparent)]
    Setting(#[from] UnknownSetting),
}

impl Server {
    /// Number of ports that a server uses, from its base port on.
    pub const PORTS: u16 = 100;

    /// Port of the gRPC service for peers and administration.
    pub fn peer_port(&self) -> u16 {
        self.base_port + 98
    }

    /// Address at which the other servers reach it, `host:port`.
    pub fn peer_addr(&self) -> String {
        self.peer().to_string()
    }

    fn peer(&self) -> Address {
        self.peer.clone().unwrap_or_else(|| Address::new(&self.host, self.peer_port()))
    }

    /// Its addresses and its zone.
    pub fn location(&self) -> Location {
        Location {
            host: self.host.clone(),
            base_port: self.base_port,
            peer: self.peer(),
            zone: self.zone.clone(),
        }
    }

    /// Port of the HTTP service.
    pub fn http_port(&self) -> u16 {
        self.base_port + 99
    }

    /// Port of the server's replica of a shard.
    pub fn client_port(&self, shard: ShardId, replica: &Replica) -> u16 {
        self.base_port + replica.offset(shard)
    }

    fn check(&self) -> Result<(), TopologyError> {
        if !is_host(&self.host) {
            return Err(TopologyError::Host(self.id, self.host.clone()));
        }
        if self.base_port == 0 || self.base_port.checked_add(Server::PORTS - 1).is_none() {
            return Err(TopologyError::BasePort(self.id, self.base_port));
        }
        match self.zone.as_ref().filter(|zone| !zones::is_zone(zone)) {
            Some(zone) => Err(TopologyError::Zone(self.id, zone.clone())),
            None => Ok(()),
        }
    }
}

impl Topology {
    /// Checks a layout and builds its look-up tables.
    pub fn new(layout: Layout) -> Result<Topology, TopologyError> {
        check_cluster(&layout)?;
        check_servers(&layout)?;
        let shard_of_slot = check_shards(&layout)?;
        let replicas = check_replicas(&layout)?;
        ports::check(&layout)?;
        Ok(Topology { layout, shard_of_slot, replicas })
    }

    /// The layout, as the basis for the next version.
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// The server of that id.
    pub fn server(&self, id: ServerId) -> Option<&Server> {
        self.servers.get(&id)
    }

    /// The shard of that id.
    pub fn shard(&self, id: ShardId) -> Option<&Shard> {
        let index = self.shards.binary_search_by_key(&id, |shard| shard.id).ok()?;
        Some(&self.shards[index])
    }

    /// The shard that has a slot. Constant time.
    pub fn shard_of_slot(&self, slot: Slot) -> Option<&Shard> {
        let index = usize::from(self.shard_of_slot[slot.index()]).checked_sub(1)?;
        Some(&self.shards[index])
    }

    /// A replica and its shard.
    pub fn replica(&self, id: ReplicaId) -> Option<(&Shard, &Replica)> {
        let index = self.replicas.binary_search_by_key(&id, |&(replica, ..)| replica).ok()?;
        let (_, shard, replica) = self.replicas[index];
        let shard = &self.shards[shard];
        Some((shard, &shard.replicas[replica]))
    }

    /// The replica that clients know by this id, and its shard.
    pub fn replica_by_node_id(&self, id: NodeId) -> Option<(&Shard, &Replica)> {
        self.all_replicas().find(|(_, replica)| replica.node_id == id)
    }

    /// The server that a replica is on.
    pub fn server_of(&self, replica: ReplicaId) -> Option<&Server> {
        self.replica(replica).and_then(|(_, replica)| self.server(replica.server))
    }

    /// Host and client port of a replica.
    pub fn address(&self, replica: ReplicaId) -> Option<(&str, u16)> {
        let (shard, replica) = self.replica(replica)?;
        let server = self.server(replica.server)?;
        Some((&server.host, server.client_port(shard.id, replica)))
    }

    /// Whether the cluster is in cluster mode and has databases 1 to 15.
    pub fn has_pinned_databases(&self) -> bool {
        self.mode == Mode::Cluster && self.databases > 1
    }

    /// The highest replica id that was ever given.
    pub fn last_replica(&self) -> ReplicaId {
        let highest = self.replicas.last().map_or(0, |&(replica, ..)| replica.0);
        ReplicaId(highest.max(self.last_replica))
    }

    /// The highest server id that was ever given.
    pub fn last_server(&self) -> ServerId {
        let highest = self.servers.keys().next_back().map_or(0, |server| server.0);
        ServerId(highest.max(self.last_server))
    }

    /// All replicas with their shards: shards in order, replicas in the order of their shard.
    pub fn all_replicas(&self) -> impl Iterator<Item = (&Shard, &Replica)> {
        self.shards.iter().flat_map(|shard| shard.replicas.iter().map(move |replica| (shard, replica)))
    }

    /// The replicas on one server, with their shards.
    pub fn replicas_on(&self, server: ServerId) -> impl Iterator<Item = (&Shard, &Replica)> {
        self.all_replicas().filter(move |(_, replica)| replica.server == server)
    }
}

impl Shard {
    /// Its replica on a server.
    pub fn replica_on(&self, server: ServerId) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.server == server)
    }

    /// The replicas that should be members of the Raft group: all except those that are leaving.
    pub fn members(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.iter().filter(|replica| replica.stage != Stage::Outgoing)
    }

    /// How many of the current voters may fail while the others can still decide. An incoming replica may not vote yet.
    fn minority(&self) -> usize {
        let voters = self.replicas.iter().filter(|replica| replica.stage != Stage::Incoming).count();
        voters.saturating_sub(1) / 2
    }
}

fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

fn check_cluster(layout: &Layout) -> Result<(), TopologyError> {
    NewerLevel::check(layout.level)?;
    settings::check(&layout.settings)?;
    if layout.databases == 0 {
        return Err(TopologyError::NoDatabase);
    }
    if layout.servers.is_empty() {
        return Err(TopologyError::NoServer);
    }
    if layout.durability == Durability::None && layout.servers.len() != 1 {
        return Err(TopologyError::DurabilityNone);
    }
    if !(1..=usize::from(MAX_SHARDS)).contains(&layout.shards.len()) {
        return Err(TopologyError::ShardCount(layout.shards.len()));
    }
    let needs_offset = |shard: &Shard| {
        shard.id.0 >= REPLICAS_PER_SERVER || shard.replicas.iter().any(|it| it.port_offset.is_some())
    };
    if !layout.level.supports(Feature::SlotMigration) && layout.shards.iter().any(needs_offset) {
        return Err(TopologyError::PortsLevel);
    }
    let whole = layout.shards.len() == 1 && layout.shards[0].slots == SlotSet::all();
    if layout.mode == Mode::Standalone && !whole {
        return Err(TopologyError::StandaloneShards);
    }
    Ok(())
}

fn check_servers(layout: &Layout) -> Result<(), TopologyError> {
    let mut ports: BTreeMap<(&str, u16), ServerId> = BTreeMap::new();
    let mut peers: BTreeMap<String, ServerId> = BTreeMap::new();
    for (&id, server) in &layout.servers {
        if server.id != id {
            return Err(TopologyError::ServerFiledWrong(id));
        }
        server.check()?;
        // Two servers of one host overlap exactly when their base ports are less than a server's span apart.
        let host = server.host.as_str();
        let low = (host, server.base_port.saturating_sub(Server::PORTS - 1));
        let high = (host, server.base_port.saturating_add(Server::PORTS - 1));
        if let Some((_, &other)) = ports.range(low..=high).next() {
            return Err(TopologyError::PortsOverlap(other, id));
        }
        ports.insert((host, server.base_port), id);
        if let Some(other) = peers.insert(server.peer_addr(), id) {
            return Err(TopologyError::PeerTwice(other, id));
        }
    }
    Ok(())
}

/// Checks the order of the shards, and that they share no slot and no group. Returns the table of slots.
fn check_shards(layout: &Layout) -> Result<Box<[u16]>, TopologyError> {
    let mut table = vec![0u16; usize::from(SLOTS)].into_boxed_slice();
    let mut groups = BTreeSet::from([0]);
    let mut before = None;
    for (index, shard) in layout.shards.iter().enumerate() {
        if before.replace(shard.id) >= Some(shard.id) {
            return Err(TopologyError::ShardOrder(shard.id));
        }
        if !groups.insert(shard.group) {
            return Err(TopologyError::GroupTaken(shard.id, shard.group));
        }
        for slot in shard.slots.iter() {
            if table[slot.index()] != 0 {
                return Err(TopologyError::SlotTaken(slot));
            }
            table[slot.index()] = u16::try_from(index + 1).expect("the number of shards is checked");
        }
    }
    Ok(table)
}

/// Checks the replicas. Returns the position of each one, ascending by id.
fn check_replicas(layout: &Layout) -> Result<Vec<(ReplicaId, usize, usize)>, TopologyError> {
    let mut places = Vec::new();
    let mut node_ids = BTreeSet::new();
    for (shard_index, shard) in layout.shards.iter().enumerate() {
        if shard.replicas.is_empty() {
            return Err(TopologyError::NoReplica(shard.id));
        }
        let mut servers = BTreeSet::new();
        for (replica_index, replica) in shard.replicas.iter().enumerate() {
            if !layout.servers.contains_key(&replica.server) {
                return Err(TopologyError::UnknownServer(replica.id, replica.server));
            }
            if !servers.insert(replica.server) {
                return Err(TopologyError::SameServer(shard.id, replica.server));
            }
            if !node_ids.insert(replica.node_id) {
                return Err(TopologyError::NodeIdTwice(replica.node_id));
            }
            places.push((replica.id, shard_index, replica_index));
        }
        let joining = shard.replicas.iter().filter(|replica| replica.stage == Stage::Joining).count();
        if joining > shard.minority() {
            return Err(TopologyError::TooManyJoining(shard.id));
        }
        // The shard needs a replica that has all data, and a replica that stays.
        let arrived = shard.replicas.iter().any(|replica| replica.stage.has_arrived());
        if !arrived || shard.members().next().is_none() {
            return Err(TopologyError::NobodyArrived(shard.id));
        }
    }
    places.sort_unstable();
    match places.windows(2).find(|pair| pair[0].0 == pair[1].0) {
        Some(pair) => Err(TopologyError::ReplicaTwice(pair[0].0)),
        None => Ok(places),
    }
}

impl Deref for Topology {
    type Target = Layout;

    fn deref(&self) -> &Layout {
        &self.layout
    }
}

impl PartialEq for Topology {
    fn eq(&self, other: &Topology) -> bool {
        self.layout == other.layout
    }
}

impl Eq for Topology {}

impl TryFrom<Layout> for Topology {
    type Error = TopologyError;

    fn try_from(layout: Layout) -> Result<Topology, TopologyError> {
        Topology::new(layout)
    }
}

impl From<Topology> for Layout {
    fn from(topology: Topology) -> Layout {
        topology.layout
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Mode::Cluster => "cluster",
            Mode::Standalone => "standalone",
        })
    }
}

/// A text that names no mode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid mode: expected 'cluster' or 'standalone'")]
pub struct ParseModeError;

impl FromStr for Mode {
    type Err = ParseModeError;

    fn from_str(text: &str) -> Result<Mode, ParseModeError> {
        match text {
            "cluster" => Ok(Mode::Cluster),
            "standalone" => Ok(Mode::Standalone),
            _ => Err(ParseModeError),
        }
    }
}

impl fmt::Display for Durability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Durability::QuorumFsync => "quorum-fsync",
            Durability::QuorumMemory => "quorum-memory",
            Durability::None => "none",
        })
    }
}

/// A text that names no durability.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid durability: expected 'quorum-fsync', 'quorum-memory' or 'none'")]
pub struct ParseDurabilityError;

impl FromStr for Durability {
    type Err = ParseDurabilityError;

    fn from_str(text: &str) -> Result<Durability, ParseDurabilityError> {
        match text {
            "quorum-fsync" => Ok(Durability::QuorumFsync),
            "quorum-memory" => Ok(Durability::QuorumMemory),
            "none" => Ok(Durability::None),
            _ => Err(ParseDurabilityError),
        }
    }
}
