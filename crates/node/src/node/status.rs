//! Collects the reports of a server about itself and about its cluster.

use super::Node;
use crate::admin::{AdminClient, ClusterStatus, Description, ReplicaStatus, ServerStatus, ShardStatus};
use crate::control::version::upgrade_notice;
use crate::local::REMOVED;
use crate::local::access::members::PeerPort;
use crate::local::set_aside::FormerPlace;
use crate::shard::databases::Databases;
use kvorum_cluster::{
    Address, BASE_LEVEL, Location, ServerId, ServerState, ShardId, SlotSet, Stage, Topology,
};
use kvorum_raft::{Connector, Role};
use std::time::Duration;
use tonic::Status;

impl Node {
    /// The description of this server and its replicas.
    pub fn describe(&self) -> Description {
        let identity = self.server();
        let Location { host, base_port, peer, zone } = self.config().location();
        let server_id = identity.server_id.map_or(0, |id| id.0);
        let (shards, view) = (self.0.shards.by_id(), self.view());
        let port_offset =
            |shard| view.as_ref()?.topology.shard(shard)?.replica_on(ServerId(server_id))?.port_offset;
        let open = shards.values().map(|shard| {
            let status = shard.status();
            ReplicaStatus {
                shard: shard.id().0,
                replica: shard.replica().0,
                server: server_id,
                role: if shard.lost_majority() { "no majority" } else { role_name(status.role) }.to_owned(),
                term: status.term,
                last: status.last,
                committed: status.committed,
                applied: status.applied,
                failed: shard.wrong().or_else(|| status.failed.clone()),
                level: shard.level(),
                port_offset: port_offset(shard.id()),
            }
        });
        let unopened = self.0.replacements.unopened().into_iter().map(|unopened| ReplicaStatus {
            shard: unopened.shard.0,
            replica: unopened.replica.0,
            server: server_id,
            role: "distrusted".to_owned(),
            term: 0,
            last: 0,
            committed: 0,
            applied: 0,
            failed: Some(unopened.why),
            level: BASE_LEVEL,
            port_offset: port_offset(unopened.shard),
        });
        Description {
            server_hex: identity.server_hex,
            cluster_id: identity.cluster_id,
            server_id,
            host,
            base_port,
            peer: peer.into(),
            zone,
            build: self.config().build.clone(),
            replicas: open.chain(unopened).collect(),
            was: self.0.lifecycle.former_place(),
            claimed_by: self.claimed_by(),
            standalone: self.config().standalone,
            restores: self.config().restores,
            read_mode: self.config().read_mode.name().to_owned(),
            peer_port: PeerPort::of(self.config()),
            loading: self.0.shards.loading().into_iter().map(|(shard, percent)| (shard.0, percent)).collect(),
            staged_cluster: self.0.local.staged_cluster.lock().clone(),
        }
    }
}

/// The description of each server in the topology; `None` for one that does not answer.
pub(super) async fn describe_members(
    node: &Node,
    connector: &Connector,
    topology: &kvorum_cluster::Topology,
) -> Vec<Option<Description>> {
    let me = node.server().server_id;
    let describing = topology.servers.values().map(|server| {
        let addr = node.config().address_of(server);
        async move {
            if Some(server.id) == me {
                return Some(node.describe());
            }
            let asked = async { AdminClient::connect_by(connector, &addr).await?.describe().await };
            let found = tokio::time::timeout(Duration::from_secs(1), asked).await.ok()?.ok()?;
            // Another cluster uses the same server and replica IDs.
            found.cluster_id.as_ref().is_none_or(|id| *id == topology.cluster_id).then_some(found)
        }
    });
    futures::future::join_all(describing).await
}

/// The status of the cluster. Asks every other server for the status of its replicas.
pub(super) async fn cluster_status(node: &Node, connector: Connector) -> Result<ClusterStatus, Status> {
    let view = node.view().ok_or_else(|| {
        Status::failed_precondition(match node.0.lifecycle.former_place() {
            None if node.0.local.cluster_id().is_some() => {
                "this server has no topology yet: waiting for a majority of the servers".to_owned()
            }
            None => match node.claimed_by() {
                Some(cluster) => {
                    format!("this server belongs to no cluster and is waiting to rejoin cluster {cluster}")
                }
                None => "this server belongs to no cluster".to_owned(),
            },
            Some(FormerPlace { cluster_id, server_id, why }) => format!(
                "this server was server {server_id} of cluster {cluster_id} and is waiting to rejoin: \
                     {why}"
            ),
        })
    })?;
    let topology = &view.topology;
    let me = node.server().server_id;
    // Its topology is from before the removal, and would show all other servers as down.
    if node.is_removed() && me.is_some_and(|me| topology.server(me).is_some()) {
        return Err(Status::failed_precondition(REMOVED));
    }
    let describing = describe_members(node, &connector, topology);
    let slots = SlotSet::all();
    let (described, databases) =
        futures::future::join(describing, node.0.moves.databases(topology, &slots)).await;
    let waiting = topology.servers.values().zip(&described).filter_map(|(server, description)| {
        let description = description.as_ref().filter(|it| it.cluster_id.is_none())?;
        let why = description.was.as_ref().map_or("it has no data", |was| was.why.as_str());
        Some(format!("server {} is waiting to rejoin with a new server ID: {why}", server.id))
    });
    let waiting: Vec<String> = waiting.collect();
    let loading = described.iter().flatten().flat_map(|server| {
        server.loading.iter().map(|(shard, percent)| {
            format!("server {} is loading shard {shard}: {percent} % of its snapshot", server.server_id)
        })
    });
    let is_loading = |server: ServerId, shard: ShardId| {
        described.iter().flatten().any(|it| it.server_id == server.0 && it.loading.contains_key(&shard.0))
    };
    let build_of = |server: ServerId| {
        let mut described = described.iter().flatten();
        let now = described.find(|description| description.server_id == server.0);
        now.map(|description| description.build.clone()).or_else(|| node.build_of(server))
    };
    let found: Vec<ReplicaStatus> =
        described.iter().flatten().flat_map(|description| description.replicas.clone()).collect();
    let servers = topology.servers.values().map(|server| ServerStatus {
        id: server.id.0,
        peer: server.peer_addr(),
        host: server.host.clone(),
        base_port: server.base_port,
        up: view.is_server_up(server.id),
        tenure: server.tenure,
        disk_full: node.0.resources.has_full_disk(server.id),
        read_mode: described
            .iter()
            .flatten()
            .find(|it| it.server_id == server.id.0 && !it.read_mode.is_empty())
            .map(|it| it.read_mode.clone()),
        standalone: described.iter().flatten().any(|it| it.server_id == server.id.0 && it.standalone),
        build: build_of(server.id),
        zone: server.zone.clone(),
    });
    let shards = topology.shards.iter().map(|shard| {
        let leader = view.leaders.leader(shard.id).filter(|_| !view.is_leaderless(shard.id));
        let replicas = shard.replicas.iter().map(|replica| {
            let known = found.iter().find(|status| status.replica == replica.id.0);
            known.cloned().unwrap_or_else(|| ReplicaStatus {
                shard: shard.id.0,
                replica: replica.id.0,
                server: replica.server.0,
                role: if is_loading(replica.server, shard.id) { "loading" } else { "unreachable" }.to_owned(),
                term: 0,
                last: 0,
                committed: 0,
                applied: 0,
                failed: None,
                level: BASE_LEVEL,
                port_offset: replica.port_offset,
            })
        });
        ShardStatus {
            id: shard.id.0,
            slots: shard.slots.to_string(),
            leader: leader.map(|leader| leader.replica.0),
            term: view.leaders.term(shard.id),
            leader_address: leader
                .and_then(|leader| topology.address(leader.replica))
                .map(|(host, port)| Address::new(host, port).into()),
            replicas: replicas.collect(),
        }
    });
    let rebalancing = kvorum_cluster::spread::is_rebalancing(topology, &node.0.placement.fits())
        .then(|| "replicas and preferred leaders are being rebalanced".to_owned());
    Ok(ClusterStatus {
        cluster_id: topology.cluster_id.clone(),
        topology_version: topology.version,
        mode: topology.mode,
        durability: topology.durability,
        servers: servers.collect(),
        shards: shards.collect(),
        to_do: to_do(topology, &databases)
            .into_iter()
            .chain(waiting)
            .chain(loading)
            .chain(rebalancing)
            .collect(),
        databases,
        choices: topology.choices.clone(),
        wanted_replicas: Some(topology.replica_target()),
        level: topology.level,
        upgrade: upgrade_notice(topology, build_of),
        problems: None,
        rejected_selects: Vec::new(),
        database_sizes: Vec::new(),
    })
}

/// Replicas and slots that are moving or still have to move, and shards that await their removal.
pub(super) fn to_do(topology: &Topology, databases: &Databases) -> Vec<String> {
    let on_the_way = topology.all_replicas().filter_map(|(shard, replica)| {
        let (id, server, shard) = (replica.id, replica.server, shard.id);
        Some(match replica.stage {
            Stage::Joining | Stage::Incoming => {
                format!("replica {id} of shard {shard} is being copied to server {server}")
            }
            Stage::Outgoing => format!("replica {id} of shard {shard} is leaving server {server}"),
            Stage::Founder | Stage::Member => {
                let tenure = topology.server(server).map(|server| server.tenure)?;
                let moves = tenure.is_parting() || tenure == ServerState::Away;
                moves.then(|| format!("replica {id} of shard {shard} is waiting to leave server {server}"))?
            }
        })
    });
    let moves = topology.moves.queue.iter().map(|it| {
        let kvorum_cluster::Transfer { slots, source, target } = &it.transfer;
        let remark = databases.remark(slots);
        format!("{} slots are migrating from shard {source} to shard {target}{remark}", slots.len())
    });
    let drained = topology.shards.iter().filter(|shard| topology.is_drained(shard));
    let removals = drained.map(|shard| format!("shard {} is empty and waiting to be removed", shard.id));
    on_the_way.chain(moves).chain(removals).collect()
}

fn role_name(role: Role) -> &'static str {
    match role {
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Learner => "learner",
    }
}
