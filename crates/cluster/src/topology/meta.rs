//! The state machine of the meta group, which alone makes new versions of the topology. `crates/cluster/FORMATS.md`, "Meta
//! log entries", describes the persisted form.
//!
//! Contract: deterministic. An impossible command is refused in the same way on every server and changes nothing. An
//! entry that this version cannot read stops the server. Each change increases the version of the topology; a command
//! that changes nothing keeps it.

use crate::level::{base_level, is_base_level};
use crate::{
    Address, BASE_LEVEL, Backups, Durability, Feature, FeatureLevel, Layout, Location, MAX_SHARDS, Mode,
    NewerLevel, Replica, ReplicaId, RestoreError, Server, ServerId, ServerState, SettingValue, SettingValues,
    Shard, ShardId, SplitMix64, Stage, Topology, TopologyError, UnknownSetting, UserChanges, UsersRefusal,
    VERSION, hex, settings,
    topology::{
        place::{node_id, place_in_zones},
        spread,
    },
    users,
};
use crate::{DEFAULT_REPLICAS, MoveEnd, MoveRefusal, Moves, REPLICAS_PER_SERVER, RecoveryDecision, Transfer};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The format of entries and snapshots of a level: 1 for level 1, and above it 2, which names the level.
fn format_of(level: u16) -> u32 {
    if level.supports(Feature::StoredLevel) { 2 } else { 1 }
}

/// The commands in the meta log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum MetaCommand {
    /// Creates the cluster.
    Create(Create),
    /// Records whether the meta group hears from a server.
    ServerUp {
        /// The server.
        server: ServerId,
        /// Whether it is up.
        up: bool,
    },
    /// Records the new address of a server.
    ServerAddress {
        /// The server.
        server: ServerId,
        /// Its host.
        host: String,
        /// Its base port.
        base_port: u16,
        /// Its peer address, if it is not `host` with the port 98 above `base_port`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        peer: Option<Address>,
    },
    /// Records the new addresses and zones of servers: all of them, or none. So servers can swap their addresses.
    Relocate {
        /// The new locations.
        servers: BTreeMap<ServerId, Location>,
    },
    /// Replaces a replica whose data or log cannot be trusted any more. The new replica gets the next id that was never
    /// given, and joins.
    ReplaceReplica {
        /// The shard.
        shard: ShardId,
        /// The replica that is replaced.
        old: ReplicaId,
        /// Server of the new replica. It must not have another replica of the shard.
        server: ServerId,
        /// Seed of the new replica's node id.
        id_seed: u64,
    },
    /// Records that a joining replica has all data and votes.
    ReplicaJoined {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
    },
    /// Adds a server, under the next id that was never given. Changes nothing if the server is already in the cluster.
    /// The server counts as down until the meta group hears from it.
    AddServer {
        /// Identity of its data directory.
        hex: String,
        /// Its host.
        host: String,
        /// Its base port.
        base_port: u16,
        /// Its peer address, if it is not `host` with the port 98 above `base_port`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        peer: Option<Address>,
        /// Whether the server stays as it is, or gets its share of replicas and preferred leaders.
        tenure: ServerState,
    },
    /// Sets whether a server joins, stays or leaves.
    SetTenure {
        /// The server.
        server: ServerId,
        /// Its new tenure.
        tenure: ServerState,
    },
    /// Removes a leaving server that has no replica any more.
    RemoveServer {
        /// The server.
        server: ServerId,
    },
    /// Replaces a server that lost its data directory, or does not trust it any more, by the new server at its address.
    /// The new server gets the next id that was never given, and new replicas in place of the old ones. It counts as
    /// down until the meta group hears from it.
    RenewServer {
        /// The server that is replaced.
        old: ServerId,
        /// The identity of the new one's data directory, in hex digits.
        hex: String,
        /// The seed of its replicas' node ids.
        id_seed: u64,
    },
    /// Moves a replica: a new one joins, and the old one stays until the new one has all data.
    MoveReplica {
        /// The shard.
        shard: ShardId,
        /// The replica that leaves.
        old: ReplicaId,
        /// Server of the new replica. It must not have another replica of the shard.
        server: ServerId,
        /// Seed of the new replica's node id.
        id_seed: u64,
    },
    /// Adds a replica to a shard.
    AddReplica {
        /// The shard.
        shard: ShardId,
        /// Server of the new replica. It must not have another replica of the shard.
        server: ServerId,
        /// Seed of the new replica's node id.
        id_seed: u64,
    },
    /// Lets a replica leave its shard, without a replacement.
    RetireReplica {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
    },
    /// Cancels the removal of a leaving replica.
    KeepReplica {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
    },
    /// Removes a lost replica, without a replacement.
    DropReplica {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
    },
    /// Removes a leaving replica that no longer votes.
    ReplicaLeft {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
    },
    /// Makes a replica the preferred leader of its shard.
    Prefer {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
    },
    /// Like `Prefer`, and records the replica's server as the operator's choice.
    ChooseLeader {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
    },
    /// Sets the zone that leads all shards, and forgets the chosen leaders.
    ChooseLeaderZone {
        /// The zone of some server, or `None` for all zones.
        zone: Option<String>,
    },
    /// Forgets the spares and the chosen leaders.
    ResetChoices,
    /// Sets the wanted number of replicas per shard.
    WantReplicas {
        /// The number, as far as there are servers; 0 for the number that each shard has.
        replicas: u16,
    },
    /// Changes settings of the whole cluster: all of them, or none.
    Set {
        /// Their new values by name; see [`SETTINGS`](crate::SETTINGS).
        settings: SettingValues,
    },
    /// Changes users: all of them, or none.
    SetUsers {
        /// The changes.
        changes: UserChanges,
    },
    /// Records a whole backup.
    BackedUp {
        /// Its cut, in milliseconds since the Unix epoch.
        at_ms: u64,
        /// Whether the servers' schedule has made it.
        scheduled: bool,
    },
    /// Adds a shard without slots. Its replicas are founders. A repeated entry changes nothing.
    AddShard {
        /// The next number that was never given.
        shard: ShardId,
        /// The servers of its replicas; the first gets the preferred leader.
        servers: Vec<ServerId>,
        /// Seed of the replicas' node ids.
        id_seed: u64,
    },
    /// Removes a leaving shard that has neither slots nor a move.
    RemoveShard {
        /// The shard.
        shard: ShardId,
    },
    /// Gives shards that lost their majority new Raft groups: all of them, or none.
    RecoverShards {
        /// One for each shard.
        decisions: Vec<RecoveryDecision>,
        /// The servers that were found to be stopped. None of them may be up.
        stopped: BTreeSet<ServerId>,
        /// The slot migrations of these shards that finish. Their other ones fail.
        finished_moves: BTreeSet<u64>,
        /// Seed of the new replicas' node ids.
        id_seed: u64,
    },
    /// Queues moves of slots: all of them, or none.
    MoveSlots {
        /// The moves, in their order.
        transfers: Vec<Transfer>,
        /// Bytes per second that they may copy together; 0 for no limit.
        bandwidth: u64,
        /// A shard that is removed when they have finished.
        leaving: Option<ShardId>,
        /// Whether keys may be evicted to make room for the slots.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        may_evict: bool,
    },
    /// Cancels moves of slots.
    CancelMoves {
        /// Their source; `None` for all.
        source: Option<ShardId>,
    },
    /// Cancels individual slot migrations.
    CancelListedMoves {
        /// Their IDs.
        ids: BTreeSet<u64>,
    },
    /// Records how the source's log has ended a move.
    EndMove {
        /// The move.
        id: u64,
        /// Its end.
        end: MoveEnd,
    },
    /// Gives a cluster in cluster mode the pinned databases 1 to 15. Changes nothing if it has several databases.
    EnableDatabases,
    /// Turns standalone mode into cluster mode. Changes nothing in cluster mode.
    Convert,
    /// Raises the active level of the cluster. Changes nothing if it has that level already, or a higher one.
    RaiseLevel {
        /// The new level.
        level: u16,
        /// The servers that have reported this level. The cluster must have no other one.
        servers: Vec<ServerId>,
    },
}

/// A new cluster. The proposer has drawn all random values in it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Create {
    /// Name of the cluster.
    pub cluster_id: String,
    /// How the cluster looks to clients.
    pub mode: Mode,
    /// The guarantee of an acknowledged write.
    pub durability: Durability,
    /// Number of databases.
    pub databases: u16,
    /// Number of shards, 1 to [`MAX_SHARDS`].
    pub shards: u16,
    /// Replicas of each shard, from 1 to the number of servers. With [`Feature::InitialReplicaCount`], 0 stands
    /// for [`DEFAULT_REPLICAS`], or one per server until there are as many.
    pub replicas: u16,
    /// Secret key of the hash that orders keys.
    #[serde(with = "hex")]
    pub hash_seed: [u8; 16],
    /// Seed of the node ids.
    pub id_seed: u64,
    /// The servers.
    pub servers: Vec<NewServer>,
    /// The first active level: the highest one that all servers know.
    #[serde(default = "base_level", skip_serializing_if = "is_base_level")]
    pub level: u16,
}

/// A server of a new cluster; it counts as up.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewServer {
    /// Its id.
    pub id: ServerId,
    /// Its host.
    pub host: String,
    /// Its base port.
    pub base_port: u16,
    /// Its peer address, if it is not `host` with the port 98 above `base_port`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<Address>,
    /// Its zone, with [`Feature::Zones`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
}

impl NewServer {
    /// The server with this id at this location.
    pub fn at(id: ServerId, location: Location) -> NewServer {
        let peer = location.unusual_peer();
        NewServer { id, host: location.host, base_port: location.base_port, peer, zone: location.zone }
    }
}

/// The envelope of a command in the log.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Envelope {
    format: u32,
    #[serde(default = "base_level", skip_serializing_if = "is_base_level")]
    level: u16,
    command: MetaCommand,
}

/// The part of an envelope, or of a snapshot, that can be read in every format.
#[derive(Deserialize)]
struct AnyEnvelope {
    format: u32,
    #[serde(default = "base_level")]
    level: u16,
}

impl MetaCommand {
    /// The log entry.
    pub fn encode(&self) -> Vec<u8> {
        let level = self.feature_level();
        let envelope = Envelope { format: format_of(level), level, command: self.clone() };
        serde_json::to_vec(&envelope).expect("numbers and texts have a JSON form")
    }

    /// Reads a log entry.
    pub fn decode(entry: &[u8]) -> Result<MetaCommand, MetaFault> {
        let malformed = |error: serde_json::Error| MetaFault::Malformed(error.to_string());
        let AnyEnvelope { format, level } = serde_json::from_slice(entry).map_err(malformed)?;
        NewerLevel::check(level)?;
        if format != format_of(level) {
            return Err(MetaFault::UnknownFormat(format));
        }
        let envelope: Envelope = serde_json::from_slice(entry).map_err(malformed)?;
        // A refusal would leave this server behind others that know the setting.
        if let MetaCommand::Set { settings } = &envelope.command {
            settings::check(settings)?;
        }
        Ok(envelope.command)
    }

    /// The feature level of the servers that know the command. A server below that level stops at its entry.
    pub fn feature_level(&self) -> u16 {
        match self {
            MetaCommand::Create(Create { level, .. }) | MetaCommand::RaiseLevel { level, .. } => *level,
            MetaCommand::ChooseLeader { .. }
            | MetaCommand::ChooseLeaderZone { .. }
            | MetaCommand::ResetChoices => Feature::AutomaticPlacement.level(),
            MetaCommand::EnableDatabases => Feature::PinnedDatabases.level(),
            MetaCommand::Convert => Feature::Conversion.level(),
            MetaCommand::SetUsers { .. } => Feature::AclUsers.level(),
            MetaCommand::BackedUp { .. } => Feature::BackupTimes.level(),
            MetaCommand::KeepReplica { .. } => Feature::KeepReplica.level(),
            MetaCommand::RecoverShards { .. } => Feature::ShardRecovery.level(),
            MetaCommand::CancelListedMoves { .. } => Feature::Redis86.level(),
            MetaCommand::Relocate { .. } => Feature::Zones.level(),
            MetaCommand::AddShard { .. } | MetaCommand::RemoveShard { .. } => Feature::SlotMigration.level(),
            MetaCommand::MoveSlots { may_evict: true, .. } => Feature::EvictingMigration.level(),
            MetaCommand::MoveSlots { .. } | MetaCommand::CancelMoves { .. } | MetaCommand::EndMove { .. } => {
                Feature::SlotMigration.level()
            }
            _ => BASE_LEVEL,
        }
    }

    /// The result of the command for a topology: the next version, or `None` if it changes nothing. A leader asks this
    /// before it proposes the command, but only the log decides.
    pub fn applied_to(&self, topology: &Topology) -> Result<Option<Topology>, MetaRefusal> {
        match self {
            MetaCommand::Create(_) => Err(MetaRefusal::AlreadyCreated(topology.cluster_id.clone())),
            MetaCommand::ServerUp { server, up } => changed(topology, |layout| {
                server_in(layout, *server)?.up = *up;
                Ok(())
            }),
            MetaCommand::ServerAddress { server, host, base_port, peer } => changed(topology, |layout| {
                let server = server_in(layout, *server)?;
                server.host.clone_from(host);
                server.base_port = *base_port;
                server.peer.clone_from(peer);
                Ok(())
            }),
            MetaCommand::Relocate { servers } => changed(topology, |layout| {
                for (id, location) in servers {
                    let server = server_in(layout, *id)?;
                    server.host.clone_from(&location.host);
                    server.zone.clone_from(&location.zone);
                    (server.base_port, server.peer) = (location.base_port, location.unusual_peer());
                }
                Ok(())
            }),
            MetaCommand::ReplaceReplica { shard, old, server, id_seed } => changed(topology, |layout| {
                let new = new_replica(topology, layout, (*shard, *server), *id_seed);
                let place = replica_in(layout, *shard, *old)?;
                match place.stage {
                    // The replica was leaving, and is lost now.
                    Stage::Outgoing => remove_replica(layout, *shard, *old)?,
                    Stage::Incoming => *place = Replica { stage: Stage::Incoming, ..new },
                    Stage::Founder | Stage::Joining | Stage::Member => {
                        *place = Replica { stage: Stage::Joining, ..new };
                    }
                }
                Ok(())
            }),
            MetaCommand::ReplicaJoined { shard, replica } => changed(topology, |layout| {
                let replica = replica_in(layout, *shard, *replica)?;
                if !replica.stage.has_arrived() {
                    replica.stage = Stage::Member;
                }
                Ok(())
            }),
            MetaCommand::AddServer { hex, host, base_port, peer, tenure } => changed(topology, |layout| {
                if layout.servers.values().any(|server| server.hex.as_ref() == Some(hex)) {
                    return Ok(());
                }
                let id = ServerId(topology.last_server().0 + 1);
                let (host, peer, hex) = (host.clone(), peer.clone(), Some(hex.clone()));
                let server = Server {
                    id,
                    host,
                    base_port: *base_port,
                    peer,
                    up: false,
                    hex,
                    tenure: *tenure,
                    zone: None,
                };
                layout.servers.insert(id, server);
                layout.last_server = id.0;
                if *tenure == ServerState::Settled && layout.level.supports(Feature::AutomaticPlacement) {
                    layout.choices.spares.insert(id);
                }
                let staying = layout.servers.values().filter(|server| !server.tenure.is_parting());
                if layout.replicas_grow && staying.count() >= usize::from(DEFAULT_REPLICAS) {
                    layout.wanted_replicas = DEFAULT_REPLICAS;
                    layout.replicas_grow = false;
                }
                Ok(())
            }),
            MetaCommand::SetTenure { server, tenure } => changed(topology, |layout| {
                let leaves = matches!(tenure, ServerState::Leaving | ServerState::LeavingWithFewer);
                // Decided here and not by the server that proposes it, because another server may begin to leave meanwhile.
                if leaves
                    && let Some(why) =
                        spread::cannot_leave(topology, *server, *tenure == ServerState::LeavingWithFewer)
                {
                    return Err(MetaRefusal::CannotLeave(*server, why));
                }
                server_in(layout, *server)?.tenure = *tenure;
                Ok(())
            }),
            MetaCommand::RemoveServer { server } => changed(topology, |layout| {
                if !server_in(layout, *server)?.tenure.is_parting() {
                    return Err(MetaRefusal::Stays(*server));
                }
                if topology.replicas_on(*server).next().is_some() {
                    return Err(MetaRefusal::HasReplicas(*server));
                }
                layout.servers.remove(server);
                layout.last_server = topology.last_server().0;
                Ok(())
            }),
            MetaCommand::RenewServer { old, hex, id_seed } => changed(topology, |layout| {
                // The new server is already in the cluster, and the old one no longer is.
                if layout.servers.values().any(|server| server.hex.as_ref() == Some(hex)) {
                    return Ok(());
                }
                let server = layout.servers.remove(old).ok_or(MetaRefusal::UnknownServer(*old))?;
                if server.tenure.is_parting() {
                    return Err(MetaRefusal::Parts(*old));
                }
                let id = ServerId(topology.last_server().0 + 1);
                // A server that was away is back.
                let tenure =
                    if server.tenure == ServerState::Away { ServerState::Settled } else { server.tenure };
                layout.servers.insert(id, Server { id, hex: Some(hex.clone()), up: false, tenure, ..server });
                layout.last_server = id.0;
                layout.choices.rename(*old, id);
                renew_replicas(topology, layout, (*old, id), &mut SplitMix64::new(*id_seed));
                Ok(())
            }),
            MetaCommand::MoveReplica { shard, old, server, id_seed } => changed(topology, |layout| {
                let new = new_replica(topology, layout, (*shard, *server), *id_seed);
                let replicas = &mut shard_in(layout, *shard)?.replicas;
                let at = place_of(replicas, *shard, *old)?;
                if !replicas[at].stage.is_settled() {
                    return Err(MetaRefusal::Unsettled(*shard, *old));
                }
                let old = std::mem::replace(&mut replicas[at], Replica { stage: Stage::Incoming, ..new });
                replicas.push(Replica { stage: Stage::Outgoing, ..old });
                Ok(())
            }),
            MetaCommand::AddReplica { shard, server, id_seed } => changed(topology, |layout| {
                let new = new_replica(topology, layout, (*shard, *server), *id_seed);
                shard_in(layout, *shard)?.replicas.push(Replica { stage: Stage::Incoming, ..new });
                Ok(())
            }),
            MetaCommand::RetireReplica { shard, replica } => changed(topology, |layout| {
                let replicas = &mut shard_in(layout, *shard)?.replicas;
                let at = place_of(replicas, *shard, *replica)?;
                if !replicas[at].stage.is_settled() {
                    return Err(MetaRefusal::Unsettled(*shard, *replica));
                }
                let old = replicas.remove(at);
                if !replicas.iter().any(|left| left.stage.is_settled()) {
                    return Err(TopologyError::NobodyArrived(*shard).into());
                }
                replicas.push(Replica { stage: Stage::Outgoing, ..old });
                Ok(())
            }),
            MetaCommand::KeepReplica { shard, replica } => changed(topology, |layout| {
                let replicas = &mut shard_in(layout, *shard)?.replicas;
                let at = place_of(replicas, *shard, *replica)?;
                if replicas[at].stage != Stage::Outgoing {
                    return Err(MetaRefusal::NotOutgoing(*shard, *replica));
                }
                replicas[at].stage = Stage::Member;
                // Its successor took its rank, which may be that of the preferred leader.
                if let Some(successor) = replicas.iter().position(|other| other.stage == Stage::Incoming) {
                    replicas.swap(at, successor);
                }
                Ok(())
            }),
            MetaCommand::DropReplica { shard, replica } => changed(topology, |layout| {
                replica_in(layout, *shard, *replica)?;
                remove_replica(layout, *shard, *replica)
            }),
            MetaCommand::ReplicaLeft { shard, replica } => changed(topology, |layout| {
                if replica_in(layout, *shard, *replica)?.stage != Stage::Outgoing {
                    return Err(MetaRefusal::NotOutgoing(*shard, *replica));
                }
                remove_replica(layout, *shard, *replica)
            }),
            MetaCommand::Prefer { shard, replica } | MetaCommand::ChooseLeader { shard, replica } => {
                changed(topology, |layout| {
                    let replicas = &mut shard_in(layout, *shard)?.replicas;
                    let at = place_of(replicas, *shard, *replica)?;
                    if replicas[at].stage == Stage::Outgoing {
                        return Err(MetaRefusal::Unsettled(*shard, *replica));
                    }
                    // The other replicas keep their order.
                    replicas[..=at].rotate_right(1);
                    let server = replicas[0].server;
                    if matches!(self, MetaCommand::ChooseLeader { .. }) {
                        layout.choices.leaders.insert(*shard, server);
                    }
                    Ok(())
                })
            }
            MetaCommand::ChooseLeaderZone { zone } => changed(topology, |layout| {
                if let Some(name) = zone
                    && layout
                        .servers
                        .values()
                        .all(|server| server.zone != *zone || layout.choices.spares.contains(&server.id))
                {
                    return Err(MetaRefusal::UnknownZone(name.clone()));
                }
                layout.choices.leader_zone.clone_from(zone);
                layout.choices.leaders.clear();
                Ok(())
            }),
            MetaCommand::ResetChoices => changed(topology, |layout| {
                layout.choices.spares.clear();
                layout.choices.leaders.clear();
                Ok(())
            }),
            MetaCommand::WantReplicas { replicas } => changed(topology, |layout| {
                layout.wanted_replicas = *replicas;
                layout.replicas_grow = false;
                Ok(())
            }),
            // A standby that is promoted to a mark of this demotion would lack the change.
            MetaCommand::Set { settings }
                if topology.demotion().is_active()
                    && settings
                        .keys()
                        .any(|name| ![crate::DEMOTION, crate::CLOCK_OFFSET].contains(&name.as_str())) =>
            {
                Err(MetaRefusal::Demoted)
            }
            MetaCommand::SetUsers { changes } if topology.demotion().is_active() && !changes.is_empty() => {
                Err(MetaRefusal::Demoted)
            }
            MetaCommand::Set { settings } => changed(topology, |layout| {
                settings::check(settings)
                    .map_err(|UnknownSetting { name, value }| MetaRefusal::Setting(name, value))?;
                layout.settings.extend(settings.clone());
                if layout.demotion() < topology.demotion() {
                    layout.settings.extend(topology.demotion().setting());
                }
                Ok(())
            }),
            MetaCommand::SetUsers { changes } => {
                changed(topology, |layout| Ok(users::change(&mut layout.users, changes)?))
            }
            MetaCommand::BackedUp { at_ms, scheduled } => changed(topology, |layout| {
                layout.backups.last_ms = *at_ms;
                if *scheduled {
                    layout.backups.scheduled_ms = *at_ms;
                }
                Ok(())
            }),
            MetaCommand::AddShard { shard, servers, id_seed } => {
                changed(topology, |layout| layout.add_shard(topology, *shard, servers, *id_seed))
            }
            MetaCommand::RemoveShard { shard } => {
                changed(topology, |layout| layout.remove_shard(topology, *shard))
            }
            MetaCommand::MoveSlots { transfers, bandwidth, leaving, may_evict } => {
                changed(topology, |layout| {
                    Ok(layout.queue_moves(transfers, *bandwidth, *leaving, *may_evict)?)
                })
            }
            MetaCommand::RecoverShards { decisions, stopped, finished_moves, id_seed } => {
                if let Some(server) = stopped.iter().find(|server| topology.is_up(**server)) {
                    return Err(MetaRefusal::NotStopped(*server));
                }
                changed(topology, |layout| {
                    layout.recover_shards(topology, decisions, finished_moves, *id_seed)
                })
            }
            MetaCommand::CancelMoves { source } => changed(topology, |layout| {
                layout.cancel_moves(|it| source.is_none_or(|id| id == it.transfer.source));
                Ok(())
            }),
            MetaCommand::CancelListedMoves { ids } => changed(topology, |layout| {
                layout.cancel_moves(|it| ids.contains(&it.id));
                Ok(())
            }),
            MetaCommand::EndMove { id, end } => changed(topology, |layout| {
                layout.end_move(*id, end.clone());
                Ok(())
            }),
            MetaCommand::EnableDatabases if topology.databases > 1 => Ok(None),
            MetaCommand::EnableDatabases => changed(topology, |layout| {
                // A target that learns of the databases later than its source would reject their keys.
                if !layout.moves.queue.is_empty() {
                    return Err(MetaRefusal::MigrationInProgress);
                }
                layout.databases = kvorum_keyspace::DATABASES;
                Ok(())
            }),
            MetaCommand::Convert => changed(topology, |layout| {
                layout.convert();
                Ok(())
            }),
            MetaCommand::RaiseLevel { level, servers } => changed(topology, |layout| {
                if *level > layout.level
                    && let Some(server) = layout.servers.keys().find(|server| !servers.contains(server))
                {
                    return Err(MetaRefusal::LevelNotReported(*server));
                }
                // The target of a migration repeats the commands of the source, so both need the same level.
                if *level > layout.level && !layout.moves.queue.is_empty() {
                    return Err(MetaRefusal::MigrationInProgress);
                }
                if level.supports(Feature::AutomaticPlacement)
                    && !layout.level.supports(Feature::AutomaticPlacement)
                {
                    layout.choices = crate::PlacementChoices::inferred_from(topology);
                }
                layout.raise_level(*level);
                Ok(())
            }),
        }
    }
}

/// Why an entry was not executed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MetaError {
    /// Every server refuses the command. The entry counts as applied, and the state is unchanged. This is the answer to
    /// the proposer.
    #[error(transparent)]
    Refused(#[from] MetaRefusal),
    /// This server must stop, because others may understand an entry that it does not.
    #[error(transparent)]
    Fault(#[from] MetaFault),
}

/// Why a command cannot be done.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "each message says it")]
pub enum MetaRefusal {
    #[error("cluster '{0}' already exists")]
    AlreadyCreated(String),
    #[error("no cluster has been created")]
    NotCreated,
    #[error("invalid cluster name '{0}': expected 1 to 64 letters, digits, '-', '_' or '.'")]
    ClusterId(String),
    #[error("invalid shard count {0}: expected 1 to {MAX_SHARDS}")]
    Shards(u16),
    #[error("invalid replica count {replicas}: expected 1 to {servers}, the number of servers")]
    Replicas { replicas: u16, servers: usize },
    #[error("duplicate server {0}")]
    ServerTwice(ServerId),
    #[error("there is no server {0}")]
    UnknownServer(ServerId),
    #[error("no server is in zone {0:?}, or only spares, which `kvorum cluster rebalance` puts to use")]
    UnknownZone(String),
    #[error("there is no shard {0}")]
    UnknownShard(ShardId),
    #[error("shard {0} has no replica {1}")]
    UnknownReplica(ShardId, ReplicaId),
    #[error("server {0} cannot leave: {1}")]
    CannotLeave(ServerId, String),
    #[error("server {0} is not leaving")]
    Stays(ServerId),
    #[error("server {0} is leaving")]
    Parts(ServerId),
    #[error("server {0} still has replicas")]
    HasReplicas(ServerId),
    #[error("replica {1} of shard {0} is joining or leaving")]
    Unsettled(ShardId, ReplicaId),
    #[error("replica {1} of shard {0} is not leaving")]
    NotOutgoing(ShardId, ReplicaId),
    #[error("shards cannot be added until the upgrade is finished: run `kvorum cluster upgrade --finish`")]
    FixedShards,
    #[error("all 65,536 shard IDs have been used. Restore a backup into a new cluster")]
    NoShardNumber,
    #[error("{0} is not the next shard ID: the topology changed concurrently")]
    NotNextShard(ShardId),
    #[error(
        "a new shard needs {needed} servers that are up, are not leaving and have fewer than \
         {REPLICAS_PER_SERVER} replicas, but the cluster has {available}. Start the servers that are down, \
         or add one with `kvorum cluster join`"
    )]
    FewServers { needed: usize, available: usize },
    #[error("server {0} is down or leaving, and cannot take replicas")]
    TakesNoReplicas(ServerId),
    #[error("shard {0} is not being removed, or still has slots or a slot migration")]
    NotDrained(ShardId),
    #[error("shard {0} was recovered or removed concurrently")]
    AlreadyRecovered(ShardId),
    #[error("server {0} is up again")]
    NotStopped(ServerId),
    #[error("{0} cannot be {1:?}")]
    Setting(String, SettingValue),
    #[error("server {0} has just joined, and its version is unknown")]
    LevelNotReported(ServerId),
    #[error("a slot migration is in progress: wait for it, or run `kvorum cluster moves --cancel`")]
    MigrationInProgress,
    #[error("the cluster is demoted, and accepts no changes of its users or settings")]
    Demoted,
    #[error(transparent)]
    Users(#[from] UsersRefusal),
    #[error(transparent)]
    Moves(#[from] MoveRefusal),
    #[error(transparent)]
    Topology(#[from] TopologyError),
}

/// Why a server cannot apply an entry of the meta log.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "each message says it")]
pub enum MetaFault {
    #[error("expected meta entry {expected}, got entry {got}")]
    IndexGap { expected: u64, got: u64 },
    #[error("meta entry format {0} needs a version after Kvorum {VERSION}")]
    UnknownFormat(u32),
    #[error("the meta entry {0}")]
    NewerLevel(#[from] NewerLevel),
    #[error(transparent)]
    Setting(#[from] UnknownSetting),
    #[error("Kvorum {VERSION} cannot decode the meta entry: {0}")]
    Malformed(String),
}

/// The state of the meta group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MetaMachine {
    applied: Option<u64>,
    topology: Option<Arc<Topology>>,
}

/// The persisted form of the state.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct State {
    format: u32,
    #[serde(default = "base_level", skip_serializing_if = "is_base_level")]
    level: u16,
    applied: Option<u64>,
    topology: Option<Topology>,
}

impl MetaMachine {
    /// The state at the beginning of the log: there is no cluster.
    pub fn new() -> MetaMachine {
        MetaMachine::default()
    }

    /// The state of a group that begins with a topology, as if its first entry had created it.
    pub fn starting_with(topology: Topology) -> MetaMachine {
        MetaMachine { applied: Some(0), topology: Some(Arc::new(topology)) }
    }

    /// Applies the entry at `index`, which must follow the last one applied (0 is the first). A refused entry counts as
    /// applied.
    pub fn apply(&mut self, index: u64, entry: &[u8]) -> Result<(), MetaError> {
        self.check_index(index)?;
        let command = MetaCommand::decode(entry)?;
        self.applied = Some(index);
        let Some(next) = self.after(command)? else { return Ok(()) };
        self.topology = Some(Arc::new(next));
        Ok(())
    }

    /// Skips an entry of Raft itself: the no-op of a new leader, or a change of members.
    pub fn advance(&mut self, index: u64) -> Result<(), MetaError> {
        self.check_index(index)?;
        self.applied = Some(index);
        Ok(())
    }

    /// The newest topology; `None` until a cluster was created.
    pub fn topology(&self) -> Option<Arc<Topology>> {
        self.topology.clone()
    }

    /// Index of the last entry applied; `None` before the first.
    pub fn applied(&self) -> Option<u64> {
        self.applied
    }

    /// The current state as JSON. `crates/cluster/FORMATS.md`, "Snapshot content", describes its fields.
    pub fn snapshot(&self) -> Vec<u8> {
        let topology = self.topology.as_deref().cloned();
        let level = topology.as_ref().map_or(BASE_LEVEL, |topology| topology.level);
        let state = State { format: format_of(level), level, applied: self.applied, topology };
        serde_json::to_vec(&state).expect("numbers and texts have a JSON form")
    }

    /// Restores the state from a snapshot. Content that this version does not know is an error; it is not skipped.
    pub fn restore(snapshot: &[u8]) -> Result<MetaMachine, RestoreError> {
        let malformed = |error: serde_json::Error| RestoreError::Malformed(error.to_string());
        let AnyEnvelope { format, level } = serde_json::from_slice(snapshot).map_err(malformed)?;
        NewerLevel::check(level)?;
        if format != format_of(level) {
            return Err(RestoreError::UnknownFormat(format));
        }
        let State { applied, topology, .. } = serde_json::from_slice(snapshot).map_err(malformed)?;
        if applied.is_none() && topology.is_some() {
            return Err(RestoreError::Malformed("topology without an applied entry".into()));
        }
        Ok(MetaMachine { applied, topology: topology.map(Arc::new) })
    }

    fn check_index(&self, index: u64) -> Result<(), MetaFault> {
        let expected = self.applied.map_or(0, |applied| applied + 1);
        if index == expected { Ok(()) } else { Err(MetaFault::IndexGap { expected, got: index }) }
    }

    /// The topology after a command; `None` if the command changes nothing.
    fn after(&self, command: MetaCommand) -> Result<Option<Topology>, MetaRefusal> {
        match (&self.topology, command) {
            (Some(topology), command) => command.applied_to(topology),
            (None, MetaCommand::Create(create)) => created(create).map(Some),
            (None, _) => Err(MetaRefusal::NotCreated),
        }
    }
}

/// The next version of a topology; `None` if the change has no effect.
fn changed(
    topology: &Topology,
    change: impl FnOnce(&mut Layout) -> Result<(), MetaRefusal>,
) -> Result<Option<Topology>, MetaRefusal> {
    let mut layout = topology.layout().clone();
    change(&mut layout)?;
    if &layout == topology.layout() {
        return Ok(None);
    }
    layout.record_freed_ports(topology);
    layout.prune_choices();
    layout.version += 1;
    Ok(Some(Topology::new(layout)?))
}

fn server_in(layout: &mut Layout, id: ServerId) -> Result<&mut Server, MetaRefusal> {
    layout.servers.get_mut(&id).ok_or(MetaRefusal::UnknownServer(id))
}

fn shard_in(layout: &mut Layout, id: ShardId) -> Result<&mut Shard, MetaRefusal> {
    layout.shards.iter_mut().find(|shard| shard.id == id).ok_or(MetaRefusal::UnknownShard(id))
}

fn replica_in(layout: &mut Layout, shard: ShardId, id: ReplicaId) -> Result<&mut Replica, MetaRefusal> {
    let replicas = &mut shard_in(layout, shard)?.replicas;
    let at = place_of(replicas, shard, id)?;
    Ok(&mut replicas[at])
}

fn place_of(replicas: &[Replica], shard: ShardId, id: ReplicaId) -> Result<usize, MetaRefusal> {
    replicas.iter().position(|replica| replica.id == id).ok_or(MetaRefusal::UnknownReplica(shard, id))
}

/// A new replica with the next id, which then counts as given. The caller sets its stage.
fn new_replica(
    topology: &Topology,
    layout: &mut Layout,
    (shard, server): (ShardId, ServerId),
    id_seed: u64,
) -> Replica {
    let id = topology.last_replica().0 + 1;
    layout.last_replica = id;
    let node_id = node_id(&mut SplitMix64::new(id_seed));
    let port_offset = topology.port_offset_for(shard, server);
    Replica { id: ReplicaId(id), server, node_id, stage: Stage::Incoming, port_offset }
}

/// Replaces the replicas on the old server by new ones on the new server. A replica that was leaving is removed.
fn renew_replicas(
    topology: &Topology,
    layout: &mut Layout,
    (old, new): (ServerId, ServerId),
    ids: &mut SplitMix64,
) {
    let mut last = topology.last_replica().0;
    for shard in &mut layout.shards {
        let before = shard.replicas.len();
        shard.replicas.retain(|replica| replica.server != old || replica.stage != Stage::Outgoing);
        shard.changed |= shard.replicas.len() < before;
        for replica in shard.replicas.iter_mut().filter(|replica| replica.server == old) {
            last += 1;
            let stage = if replica.stage == Stage::Incoming { Stage::Incoming } else { Stage::Joining };
            *replica = Replica { id: ReplicaId(last), server: new, node_id: node_id(ids), stage, ..*replica };
        }
    }
    layout.last_replica = last;
}

/// Removes a replica from its shard.
fn remove_replica(layout: &mut Layout, shard: ShardId, id: ReplicaId) -> Result<(), MetaRefusal> {
    let highest = layout.shards.iter().flat_map(|shard| &shard.replicas).map(|replica| replica.id.0).max();
    layout.last_replica = layout.last_replica.max(highest.unwrap_or(0));
    let shard = shard_in(layout, shard)?;
    shard.replicas.retain(|replica| replica.id != id);
    shard.changed = true;
    Ok(())
}

fn created(create: Create) -> Result<Topology, MetaRefusal> {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if !(1..=64).contains(&create.cluster_id.len()) || !create.cluster_id.chars().all(plain) {
        return Err(MetaRefusal::ClusterId(create.cluster_id));
    }
    if !(1..=MAX_SHARDS).contains(&create.shards) {
        return Err(MetaRefusal::Shards(create.shards));
    }
    let mut servers = BTreeMap::new();
    for NewServer { id, host, base_port, peer, zone } in create.servers {
        if servers
            .insert(
                id,
                Server { id, host, base_port, peer, up: true, hex: None, tenure: ServerState::Settled, zone },
            )
            .is_some()
        {
            return Err(MetaRefusal::ServerTwice(id));
        }
    }
    if servers.is_empty() {
        return Err(TopologyError::NoServer.into());
    }
    let stores_count = create.level.supports(Feature::InitialReplicaCount);
    let is_default = stores_count && create.replicas == 0;
    let replicas =
        if is_default { servers.len().min(DEFAULT_REPLICAS.into()) as u16 } else { create.replicas };
    #[cfg(feature = "bugs")]
    let stores_count = stores_count && !kvorum_bugs::has(kvorum_bugs::Bug::ReplicaCountForgotten);
    if !(1..=servers.len()).contains(&usize::from(replicas)) {
        return Err(MetaRefusal::Replicas { replicas, servers: servers.len() });
    }
    let zones: Vec<_> = servers.values().map(|server| (server.id, server.zone.as_deref())).collect();
    let layout = Layout {
        version: 1,
        cluster_id: create.cluster_id,
        mode: create.mode,
        durability: create.durability,
        databases: create.databases,
        hash_seed: create.hash_seed,
        shards: place_in_zones(&zones, create.shards, replicas, create.id_seed),
        last_replica: 0,
        last_server: 0,
        last_shard: 0,
        last_group: 0,
        recoveries: Vec::new(),
        freed_ports: BTreeMap::new(),
        wanted_replicas: if stores_count { replicas } else { 0 },
        replicas_grow: is_default && replicas < DEFAULT_REPLICAS,
        users: crate::StoredUsers::new(),
        backups: Backups::default(),
        lineage: crate::Lineage::default(),
        moves: Moves::default(),
        choices: crate::PlacementChoices::default(),
        settings: BTreeMap::new(),
        level: create.level,
        servers,
    };
    Ok(Topology::new(layout)?)
}
