//! The state of a cluster as one server reports it.
//!
//! `kvorum cluster status --json` serializes [`Overview`], so its field names are a stable interface.

use anyhow::{Context, Result};
use kvorum_cluster::{Address, ServerState};
use kvorum_node::{Build, ClusterStatus, Databases, ShardStatus};
use serde::Serialize;

use super::health::Health;
use crate::cli::access::Admin;

/// The state of a cluster, as one of its servers sees it.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(crate) struct Overview {
    /// Identity of the cluster.
    pub(crate) cluster_id: String,
    /// `cluster` or `standalone`.
    pub(crate) mode: String,
    /// `quorum-fsync`, `quorum-memory` or `none`.
    pub(crate) durability: String,
    /// Version of the topology.
    pub(crate) topology_version: u64,
    /// The servers, by id.
    pub(crate) servers: Vec<ServerRow>,
    /// The shards, by id.
    pub(crate) shards: Vec<ShardRow>,
    /// The pinned databases, including empty ones.
    pub(crate) databases: Databases,
    /// The size, the limits and the use of each database that has keys or a quota.
    pub(crate) database_sizes: Vec<kvorum_monitoring::DatabaseSize>,
    /// Descriptions of the pending replica changes.
    pub(crate) to_do: Vec<String>,
    /// The operator's choices of placement.
    pub(crate) choices: kvorum_cluster::PlacementChoices,
    /// The number of replicas that each shard should have.
    #[serde(skip)]
    pub(crate) wanted_replicas: usize,
    /// The active feature level.
    pub(crate) level: u16,
    /// Describes an unfinished upgrade.
    pub(crate) upgrade: Option<String>,
    /// `well`, `risk` or `bad`. Determines the exit code without `--json`.
    pub(crate) health: Health,
    /// The problems, as in the console's JSON.
    pub(crate) problems: Vec<serde_json::Value>,
}

/// A server of an [`Overview`].
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(crate) struct ServerRow {
    /// Number of the server, from 1.
    pub(crate) id: u64,
    /// Host at which clients reach it.
    pub(crate) host: String,
    /// Its first client port at that host.
    pub(crate) base_port: u16,
    /// `host:port` at which the other servers reach it.
    pub(crate) peer: String,
    /// Whether it answers.
    pub(crate) up: bool,
    /// Membership state: `settled`, `settling` (receiving replicas), `leaving`, `leaving-with-fewer`, `away`
    /// (down for so long that its replicas are being replaced) or `gone` (removed by an operator).
    pub(crate) tenure: ServerState,
    /// Whether its disk is full, so that its data cannot grow.
    pub(crate) disk_full: bool,
    /// `lease` or `quorum`, if it has answered.
    pub(crate) read_mode: Option<String>,
    /// Its last known version.
    pub(crate) build: Option<Build>,
    /// Its zone.
    pub(crate) zone: Option<String>,
}

/// A shard of an [`Overview`].
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(crate) struct ShardRow {
    /// Number of the shard, from 0.
    pub(crate) id: u16,
    /// Its slots, as `0-5460`, several ranges joined by commas.
    pub(crate) slots: String,
    /// The highest known term.
    pub(crate) term: u64,
    /// Its replicas.
    pub(crate) replicas: Vec<ReplicaRow>,
}

/// A replica of a [`ShardRow`].
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(crate) struct ReplicaRow {
    /// Number of its server.
    #[serde(skip)]
    server: u64,
    /// Number of the replica.
    pub(crate) id: u64,
    /// `host:port` of its client port.
    pub(crate) addr: String,
    /// `leader`, `follower`, `candidate`, `learner`, `deposed` (a stale leader), `failed`, `distrusted` (not
    /// started because its log may be truncated) or `unreachable`.
    pub(crate) role: String,
    /// Index of the last log entry it has applied.
    pub(crate) applied: Option<u64>,
    /// How many entries it is behind its leader.
    pub(crate) lag: Option<u64>,
    /// Why the replica stopped, if it did.
    pub(crate) failed: Option<String>,
}

/// The state of the cluster, as the server at this peer address sees it.
pub(crate) async fn overview(admin: &Admin, peer: &str) -> Result<Overview> {
    let status = admin.connect(peer).await?.status().await?;
    Ok(Overview::from(status))
}

/// The state of the cluster, as the first of these servers that answers sees it.
pub(crate) async fn first_overview(admin: &Admin, peers: &[String]) -> Result<Overview> {
    let mut last = None;
    for peer in peers {
        match overview(admin, peer).await {
            Ok(overview) => return Ok(overview),
            Err(e) => last = Some(e),
        }
    }
    Err(last.unwrap_or_else(|| anyhow::anyhow!("no server specified")))
}

impl Overview {
    pub(super) fn shard(&self, id: u16) -> Result<&ShardRow> {
        self.shards.iter().find(|shard| shard.id == id).with_context(|| format!("unknown shard {id}"))
    }

    /// Whether the server with this peer address answers.
    pub(crate) fn is_up(&self, peer_addr: &str) -> bool {
        self.servers.iter().any(|s| s.up && s.peer == peer_addr)
    }
}

impl ShardRow {
    /// `host:port` of the leader's client port.
    pub(crate) fn leader_addr(&self) -> Option<&str> {
        self.replicas.iter().find(|r| r.role == "leader").map(|r| r.addr.as_str())
    }

    /// `host:port` of each other replica's client port.
    pub(crate) fn follower_addrs(&self) -> Vec<&str> {
        self.replicas.iter().filter(|r| r.role != "leader").map(|r| r.addr.as_str()).collect()
    }

    /// The replica at `addr`; without an address, the follower that lags least.
    pub(super) fn transfer_target(&self, addr: Option<&str>) -> Result<&ReplicaRow> {
        match addr {
            Some(addr) => {
                let wanted = addr.parse::<Address>().context("--to")?.to_string();
                let replica = self.replicas.iter().find(|replica| replica.addr == wanted);
                replica.with_context(|| format!("--to {addr}: not a replica of shard {}", self.id))
            }
            None => {
                let followers = self.replicas.iter().filter(|replica| replica.role == "follower");
                let transfer_target = followers.min_by_key(|replica| replica.lag.unwrap_or(u64::MAX));
                transfer_target.with_context(|| format!("shard {} has no eligible follower", self.id))
            }
        }
    }

    /// `host:port` of its replica on a server.
    pub(crate) fn addr_on(&self, server: u64) -> Option<&str> {
        self.replicas.iter().find(|replica| replica.server == server).map(|replica| replica.addr.as_str())
    }
}

impl From<ClusterStatus> for Overview {
    fn from(status: ClusterStatus) -> Overview {
        let servers: Vec<ServerRow> = status
            .servers
            .into_iter()
            .map(|server| ServerRow {
                id: server.id,
                host: server.host,
                base_port: server.base_port,
                peer: server.peer,
                up: server.up,
                tenure: server.tenure,
                disk_full: server.disk_full,
                read_mode: server.read_mode,
                build: server.build,
                zone: server.zone,
            })
            .collect();
        let shards: Vec<ShardRow> =
            status.shards.into_iter().map(|shard| shard_row(shard, &servers)).collect();
        Overview {
            health: status.problems.as_deref().map_or_else(|| health_of_shards(&shards), Health::of_problems),
            problems: status.problems.unwrap_or_default(),
            cluster_id: status.cluster_id,
            mode: status.mode.to_string(),
            durability: status.durability.to_string(),
            topology_version: status.topology_version,
            servers,
            shards,
            databases: status.databases,
            database_sizes: serde_json::from_value(status.database_sizes.into()).unwrap_or_default(),
            to_do: status.to_do,
            choices: status.choices,
            wanted_replicas: status.wanted_replicas.unwrap_or(kvorum_cluster::DEFAULT_REPLICAS).into(),
            level: status.level,
            upgrade: status.upgrade,
        }
    }
}

fn shard_row(shard: ShardStatus, servers: &[ServerRow]) -> ShardRow {
    // Only a replica that reports itself as leader, and was also announced last, counts as the leader.
    let leader = shard.replicas.iter().find(|r| Some(r.replica) == shard.leader && r.role == "leader");
    let committed = leader.map(|r| r.committed);
    let leader = leader.map(|r| r.replica);
    let replicas = shard.replicas.iter().map(|replica| {
        let answers = !matches!(replica.role.as_str(), "unreachable" | "distrusted" | "loading");
        let role = match replica.role.as_str() {
            "distrusted" => "distrusted",
            _ if replica.failed.is_some() => "failed",
            "leader" if Some(replica.replica) != leader => "deposed",
            role => role,
        };
        let addr = match servers.iter().find(|server| server.id == replica.server) {
            Some(server) => Address::new(&server.host, replica.port(server.base_port)).into(),
            None => format!("server {}", replica.server),
        };
        ReplicaRow {
            id: replica.replica,
            server: replica.server,
            addr,
            role: role.to_owned(),
            applied: answers.then_some(replica.applied),
            lag: committed.filter(|_| answers).map(|committed| committed.saturating_sub(replica.applied)),
            failed: replica.failed.clone(),
        }
    });
    let replicas = replicas.collect();
    ShardRow { id: shard.id, slots: shard.slots, term: shard.term, replicas }
}

/// Derives the health from the replica roles, for responses that have no problem list.
fn health_of_shards(shards: &[ShardRow]) -> Health {
    let levels = shards.iter().map(|shard| match shard.leader_addr() {
        None => Health::Bad,
        Some(_) if shard.replicas.iter().all(|replica| matches!(&*replica.role, "leader" | "follower")) => {
            Health::Well
        }
        Some(_) => Health::Risk,
    });
    levels.max().unwrap_or(Health::Well)
}
