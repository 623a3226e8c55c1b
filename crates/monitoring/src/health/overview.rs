//! The state of the whole cluster: what each server reports about itself, joined with the view of the server that is asked.
//!
//! Pure, apart from reading the view. Without the password, this is all that anybody learns: counts, sizes, times, the addresses of servers,
//! and the commands that start them.

use super::deployment::DeploymentMismatch;
use super::problems::Problem;
use super::rejections::ClientRejection;
use crate::events::incidents::Incident;
use crate::jobs::backups::RunningBackup;
use crate::jobs::migrations::{FinishedMigration, MigrationProgress, MigrationRow};
use crate::samples::Row;
use crate::samples::databases::DatabaseSize;
use kvorum_cluster::{ServerId, SettingValues, View};
use kvorum_frontend::{MemoryReport, OomCause};
use kvorum_node::{BackupProgress, DatabaseStatus, Databases, Occupancy, Progress, ReplicaStatus};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A shard counts as leaderless when no leader was heard for this long. A transfer takes less.
const LEADERLESS_MS: u64 = 300;

/// A server that does not answer counts as up while it was heard within this time. Servers send a sign of life every 200 ms.
pub(crate) const HEARD_MS: u64 = 500;

/// A server's report about itself.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    /// Number of the server.
    pub(crate) server: u64,
    /// Version of the program.
    pub(crate) version: String,
    /// When the process started, in milliseconds since the Unix epoch.
    pub(crate) started_ms: u64,
    /// Port of its console; 0 when it has none.
    pub(crate) console_port: u16,
    /// Resident memory.
    pub(crate) memory_bytes: u64,
    /// Whether hardly any memory is left for it.
    pub(crate) memory_short: bool,
    /// Where its memory goes.
    pub(crate) memory: Option<MemoryReport>,
    /// The part that its row gets unchanged. In JSON, these are fields of the report itself.
    #[serde(flatten)]
    pub(crate) facts: HealthFacts,
    /// A client whose SELECT was rejected lately.
    pub(crate) rejected_select: Option<String>,
    /// All such clients since it started.
    pub(crate) rejected_selects: Vec<String>,
    /// Whether its endpoint or proxies have returned CROSSSLOT lately.
    pub(crate) has_cross_slot_errors: bool,
    /// Its part in cross-slot requests.
    pub(crate) cross_slot: super::cross_slot::CrossSlotReport,
    /// The shards whose replicas are loading a snapshot.
    pub(crate) loading: Vec<u16>,
    /// A client whose request was refused across slots lately, with its error.
    pub(crate) refused_across_slots: Option<String>,
    /// A client whose login its Sentinel port has rejected lately.
    pub(crate) sentinel_login_failure: Option<String>,
    /// A client that has asked that port for an unknown master lately.
    pub(crate) sentinel_name_failure: Option<String>,
    /// The hosts of proxies of version 0.4, once the cluster could keep the order across shards.
    pub(crate) unordered_proxies: Vec<String>,
    /// Whether its disk is full.
    pub(crate) disk_full: bool,
    /// CPU time per second of the last step, in cores.
    pub(crate) cpu_cores: f64,
    /// Its client ports, by shard.
    pub(crate) ports: BTreeMap<u16, PortReport>,
    /// Its endpoint, if that is in use.
    pub(crate) endpoint: Option<PortReport>,
    /// Its Sentinel port.
    pub(crate) sentinel: Option<PortReport>,
    /// The command that starts it again.
    pub(crate) start_command: Option<String>,
    /// See [`has_importer`](crate::import::has_importer).
    pub(crate) has_importer: Option<bool>,
    /// The servers with which its handshakes fail, with the reasons.
    pub(crate) rejected_peers: BTreeMap<u64, String>,
    /// The ids of the voters that confirm nothing, in the shards that it leads.
    pub(crate) unconfirmed: Vec<u64>,
    /// The figures of the shards that it leads.
    pub(crate) shares: BTreeMap<u16, super::balance::Shares>,
    /// The pinned databases of the shards that it leads.
    pub(crate) databases: Vec<DatabaseStatus>,
    /// Every used database, once for each shard that it leads.
    pub(crate) database_sizes: Vec<DatabaseSize>,
    /// How busy its shard threads are.
    pub(crate) thread_loads: super::growth::ThreadLoads,
    /// What it has observed of the finished slot migrations, by ID.
    pub(crate) finished_migrations: BTreeMap<u64, FinishedMigration>,
    /// The slot migrations from the shards that it leads, by ID.
    pub(crate) migrations: BTreeMap<u64, Progress>,
    /// The backups that it coordinates.
    pub(crate) running_backups: Vec<BackupProgress>,
    /// Its replicas.
    pub(crate) replicas: Vec<ReplicaReport>,
    /// How long ago it heard each other server, in milliseconds.
    pub(crate) heard_ms: BTreeMap<u64, u64>,
    /// How long ago it knew a leader of each shard, in milliseconds.
    pub(crate) led_ms: BTreeMap<u16, u64>,
}

/// What a server reports about itself for the rules that find problems. The overview does not publish it.
///
/// Maps with numbers as keys belong in [`Report`]. Serde cannot read them in a flattened struct, so the whole report
/// would be rejected.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct HealthFacts {
    /// How long ago it last rejected a command for each cause, in milliseconds.
    pub(crate) rejected_ms: BTreeMap<OomCause, u64>,
    /// Its other recent rejections of clients.
    #[serde(deserialize_with = "crate::json::or_default")]
    pub(crate) rejections: Vec<ClientRejection>,
    /// Its `tiebreaker-address`.
    pub(crate) tiebreaker_address: Option<String>,
    /// See [`has_slow_disk`](super::machine::has_slow_disk).
    pub(crate) has_slow_disk: bool,
    /// The values that its own sources give to settings of the whole cluster.
    pub(crate) settings: Option<SettingValues>,
    /// The first digits of a hash of its own `requirepass`, or none.
    pub(crate) password_mark: Option<String>,
    /// The problems of its certificates.
    pub(crate) tls_problems: Vec<Problem>,
    /// The ways in which other machines get in without a password or a secret.
    pub(crate) exposures: Vec<String>,
    /// Another cluster that expects a member at its address.
    pub(crate) claimed_by: Option<String>,
    /// Whether it runs with the setting `standalone`.
    pub(crate) standalone: bool,
    /// Why `/readyz` says that it is not ready.
    pub(crate) unready: Vec<String>,
    /// Why its last scheduled backup has failed.
    pub(crate) backup_failure: Option<String>,
    /// Why it cannot delete old backups.
    pub(crate) retention_failure: Option<String>,
    /// Why the log archive is falling behind.
    pub(crate) archive_failure: Option<String>,
    /// Its setting `node-name`.
    pub(crate) node_name: Option<String>,
    /// Why its announced address does not answer.
    pub(crate) announce_error: Option<String>,
    /// Its settings that do not fit the topology.
    pub(crate) mismatch: DeploymentMismatch,
    /// Whether the topology has other addresses or another zone for it than its settings have.
    pub(crate) is_unrecorded: bool,
}

/// A client port.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct PortReport {
    /// Its distance from the base port; `None` for the Sentinel port and the endpoint.
    #[serde(default)]
    pub(crate) offset: Option<u16>,
    /// Client connections.
    pub(crate) connections: u64,
    /// Most client connections.
    pub(crate) max_connections: u64,
    /// Commands per second of the last step.
    pub(crate) commands_per_second: f64,
    /// Whether a client seems to leak connections.
    pub(crate) leak: bool,
    /// Slow commands of the last seconds.
    #[serde(default)]
    pub(crate) slow: u64,
    /// Its longest read, if that takes seconds.
    #[serde(default)]
    pub(crate) long_read: Option<LongReadReport>,
}

/// A read that is running.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LongReadReport {
    pub(crate) command: String,
    pub(crate) seconds: u64,
}

/// A replica, as its server sees it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct ReplicaReport {
    /// Its state in Raft.
    pub(crate) status: ReplicaStatus,
    /// Whether it leads and serves, with a majority behind it.
    pub(crate) serves: bool,
    /// Its data; `None` for the meta group.
    pub(crate) data: Option<Occupancy>,
    /// Bytes of the keys that are moving to it.
    #[serde(default)]
    pub(crate) staged_bytes: u64,
    /// How old its data can be, in milliseconds; `None` when that is not known.
    pub(crate) age_ms: Option<u64>,
}

/// The response of `/console/overview`. Fields that an older server omits have their default values.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Overview {
    /// Wall clock of the server that answers, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// Number of the server that answers; 0 when it belongs to no cluster.
    pub server: u64,
    /// The cluster; `null` when the server belongs to none.
    pub cluster: Option<ClusterRow>,
    /// Since when all has been well; `null` while there is a problem.
    pub well_since_ms: Option<u64>,
    /// Present problems, the worst first.
    pub problems: Vec<Problem>,
    /// All servers.
    pub servers: Vec<ServerRow>,
    /// All shards.
    pub shards: Vec<ShardRow>,
    /// The pinned databases, including empty ones.
    pub databases: Databases,
    /// Every database with keys or a quota, in either mode.
    pub database_sizes: Vec<DatabaseSize>,
    /// Replicas and slots that move or have to move, as text.
    pub moves: Vec<String>,
    /// The progress of slot migrations; `null` when there are none.
    pub migration: Option<MigrationProgress>,
    /// Current and recent slot migrations.
    pub(crate) migrations: Vec<MigrationRow>,
    /// Backups in progress.
    pub(crate) running_backups: Vec<RunningBackup>,
    /// Says that an upgrade is under way or waits to be finished.
    pub upgrade: Option<String>,
    /// The cut of the last whole backup; `null` when none is recorded.
    pub backup_ms: Option<u64>,
    /// The latest time that the log archive can restore; `null` without one.
    pub(crate) recoverable_ms: Option<u64>,
    /// The seeds and the recent past of a standby; `null` on any other server.
    pub(crate) standby: Option<kvorum_node::StandbyOverview>,
    /// Events, the newest first.
    pub events: Vec<Incident>,
    /// Names of the columns of `rows`.
    pub(crate) columns: Vec<String>,
    /// Figures of the last minutes, the oldest first.
    pub(crate) rows: Vec<Row>,
}

impl Overview {
    /// The values of a metric, oldest first. Empty if the server has no column of this name.
    pub fn series(&self, name: &str) -> Vec<Option<f64>> {
        let Some(column) = self.columns.iter().position(|column| column == name) else { return Vec::new() };
        self.rows.iter().map(|row| row.get(column)).collect()
    }
}

/// The properties of a cluster.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterRow {
    /// The cluster ID.
    pub id: String,
    /// `cluster` or `standalone`.
    pub mode: String,
    /// The durability mode.
    pub durability: String,
    /// The active feature level.
    pub(crate) level: u16,
}

/// A server.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServerRow {
    /// The server ID.
    pub id: u64,
    /// Where clients reach it: host and base port.
    pub address: String,
    /// `host:port` for `kvorum cluster`.
    pub peer: String,
    /// Address of its console, if it has one and was heard since this server started.
    pub console: Option<String>,
    /// Whether it answers, or was heard a moment ago.
    pub up: bool,
    /// Since when no server has heard it, while it is not up.
    pub(crate) silent_since_ms: Option<u64>,
    /// Whether it joins, stays or leaves, as in `kvorum cluster status`.
    pub(crate) tenure: String,
    pub(crate) started_ms: Option<u64>,
    pub(crate) version: Option<String>,
    /// The commit that its program was built from.
    pub(crate) commit: Option<String>,
    /// Whether it has another topology than the server that answers, under the same version.
    #[serde(skip)]
    pub(crate) has_other_topology: bool,
    /// Resident memory.
    pub memory_bytes: Option<u64>,
    pub(crate) memory_short: bool,
    pub(crate) memory: Option<MemoryReport>,
    /// The defaults if it did not answer.
    #[serde(skip)]
    pub(crate) facts: HealthFacts,
    /// How far its wall clock is ahead of the median.
    #[serde(skip)]
    pub(crate) clock_skew_ms: i64,
    pub(crate) disk_full: bool,
    /// CPU time per second.
    pub cpu_cores: Option<f64>,
    /// Client connections.
    pub connections: Option<u64>,
    /// The fullest client port: its connections, and how many it accepts.
    #[serde(skip)]
    pub(crate) fullest: (u64, u64),
    /// Client port on which a client seems to leak connections.
    #[serde(skip)]
    pub(crate) leak: Option<String>,
    /// Whether a client seems to leak connections to its Sentinel port.
    #[serde(skip)]
    pub(crate) sentinel_leak: bool,
    /// Another cluster that answers at its address.
    #[serde(skip)]
    pub(crate) foreign_cluster: Option<String>,
    /// Whether it runs without its data, and waits to rejoin.
    #[serde(skip)]
    pub(crate) is_emptied: bool,
    /// Whether it had a replica of a shard that was recovered.
    #[serde(skip)]
    pub(crate) had_fenced_replica: bool,
    /// The client port with the most slow commands of the last seconds, and their number.
    #[serde(skip)]
    pub(crate) slow: Option<(String, u64)>,
    /// The client port with the longest running read, and that read.
    #[serde(skip)]
    pub(crate) long_read: Option<(String, LongReadReport)>,
    pub(crate) zone: Option<String>,
    /// The command that starts it again.
    #[serde(skip)]
    pub(crate) start_command: String,
    /// See [`Report::rejected_peers`].
    #[serde(skip)]
    pub(crate) rejected_peers: BTreeMap<u64, String>,
    /// Whether it has answered no question on its peer port for some seconds.
    #[serde(skip)]
    pub(crate) is_unreachable: bool,
}

/// A shard.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ShardRow {
    /// The shard ID.
    pub id: u16,
    pub(crate) slots: String,
    /// Number of the server that leads; `null` while there is no leader.
    pub leader: Option<u64>,
    /// Since when there has been no leader.
    pub(crate) leaderless_since_ms: Option<u64>,
    /// The current throughput.
    pub commands_per_second: f64,
    /// Its data, as its leader knows them.
    pub data: Option<Occupancy>,
    /// All replicas, including the leader.
    pub replicas: Vec<ReplicaRow>,
}

/// A replica.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicaRow {
    /// Number of its server.
    pub server: u64,
    /// `leader`, `follower`, `candidate`, `learner`, `no majority`, `distrusted` or `unreachable`.
    pub role: String,
    /// Log entries that the leader has applied and this replica has not.
    pub lag_entries: Option<u64>,
    /// How old its data can be.
    pub(crate) age_ms: Option<u64>,
    /// Why it stopped, if it did.
    pub(crate) failed: Option<String>,
    /// Whether it counts for a majority.
    #[serde(skip)]
    pub(crate) votes: bool,
    /// Whether its leader reports that it confirms nothing.
    #[serde(skip)]
    pub(crate) is_unconfirmed: bool,
}

/// Joins the reports of the servers that answered.
pub(crate) fn join(
    view: &View,
    me: u64,
    now_ms: u64,
    reports: &BTreeMap<u64, Report>,
) -> (Vec<ServerRow>, Vec<ShardRow>) {
    let ago = |ms: u64| now_ms.saturating_sub(ms);
    let silent =
        |server: u64| reports.values().filter_map(|report| report.heard_ms.get(&server)).min().copied();
    let own = reports.get(&me);
    let servers: Vec<ServerRow> = view
        .topology
        .servers
        .values()
        .map(|server| {
            let id = server.id.0;
            let report = reports.get(&id);
            let heard = own.and_then(|own| own.heard_ms.get(&id)).copied();
            let up = report.is_some() || heard.is_some_and(|heard| heard < HEARD_MS);
            let ports = || report.into_iter().flat_map(|report| &report.ports);
            let sentinel = report.and_then(|report| report.sentinel.as_ref());
            let endpoint = report.and_then(|report| report.endpoint.as_ref());
            let endpoint_leak =
                endpoint.filter(|port| port.leak).map(|_| address(&server.host, server.base_port));
            let fullest = ports()
                .map(|(_, port)| port)
                .chain(sentinel)
                .chain(endpoint)
                .max_by_key(|port| port.connections * 1_000 / port.max_connections.max(1));
            let leak = ports().find(|(_, port)| port.leak);
            let slow = ports().max_by_key(|(_, port)| port.slow);
            let port_of = |shard: &u16, port: &PortReport| {
                address(&server.host, server.base_port.saturating_add(port.offset.unwrap_or(*shard)))
            };
            ServerRow {
                id,
                address: address(&server.host, server.base_port),
                peer: server.peer_addr(),
                console: report
                    .filter(|report| report.console_port > 0)
                    .map(|report| address(&server.host, report.console_port)),
                up,
                silent_since_ms: if up { None } else { silent(id).map(ago) },
                tenure: serde_json::to_value(server.tenure)
                    .ok()
                    .and_then(|tenure| tenure.as_str().map(str::to_owned))
                    .unwrap_or_default(),
                started_ms: report.map(|report| report.started_ms),
                version: report.map(|report| report.version.clone()),
                commit: None,
                has_other_topology: false,
                memory_bytes: report.map(|report| report.memory_bytes),
                memory_short: report.is_some_and(|report| report.memory_short),
                memory: report.and_then(|report| report.memory),
                facts: report.map(|report| report.facts.clone()).unwrap_or_default(),
                clock_skew_ms: 0,
                disk_full: report.is_some_and(|report| report.disk_full),
                cpu_cores: report.map(|report| report.cpu_cores),
                connections: report.map(|_| {
                    ports().map(|(_, port)| port).chain(endpoint).map(|port| port.connections).sum()
                }),
                fullest: fullest.map_or((0, 0), |port| (port.connections, port.max_connections)),
                leak: leak.map(|(shard, port)| port_of(shard, port)).or(endpoint_leak),
                sentinel_leak: sentinel.is_some_and(|port| port.leak),
                foreign_cluster: None,
                is_emptied: false,
                had_fenced_replica: false,
                slow: slow.map(|(shard, port)| (port_of(shard, port), port.slow)),
                long_read: ports()
                    .filter_map(|(shard, port)| Some((port_of(shard, port), port.long_read.clone()?)))
                    .max_by_key(|(_, read)| read.seconds),
                zone: server.zone.clone(),
                start_command: String::new(),
                rejected_peers: report.map(|report| report.rejected_peers.clone()).unwrap_or_default(),
                is_unreachable: false,
            }
        })
        .collect();
    let replica_reports = || reports.values().flat_map(|report| &report.replicas);
    let report_of = |replica: u64| replica_reports().find(|report| report.status.replica == replica);
    let shards = view.topology.shards.iter().map(|shard| {
        let leader = replica_reports()
            .filter(|replica| replica.status.shard == shard.id.0 && replica.serves)
            .max_by_key(|replica| replica.status.term);
        let led = reports.values().filter_map(|report| report.led_ms.get(&shard.id.0)).min().copied();
        // A leader on a server that does not answer is taken from the announcements.
        let announced =
            || view.leader(shard).map(|leader| leader.server).filter(|server| is_up(&servers, *server));
        // When half of the voters have stopped, a missing leader is no transfer.
        let voters = || shard.replicas.iter().filter(|replica| replica.stage.has_arrived());
        let stopped = voters().filter_map(|voter| report_of(voter.id.0)?.status.failed.as_ref()).count();
        let is_led = led.is_some_and(|led| led < LEADERLESS_MS) && 2 * stopped < voters().count();
        let leading = leader.map(|leader| leader.status.server);
        let leading = leading.or_else(|| announced().filter(|_| is_led).map(|server| server.0));
        let applied = leader.map(|leader| leader.status.applied);
        let replicas = shard.replicas.iter().map(|replica| {
            let report = report_of(replica.id.0);
            let role = match report {
                Some(report) if report.status.role == "leader" && leading != Some(replica.server.0) => {
                    if leading.is_some() {
                        "follower"
                    } else {
                        "no majority"
                    }
                }
                Some(report) => &report.status.role,
                None if leading == Some(replica.server.0) => "leader",
                None if reports.get(&replica.server.0).is_some_and(|it| it.loading.contains(&shard.id.0)) => {
                    "loading"
                }
                None => "unreachable",
            };
            let lag =
                report.zip(applied).map(|(report, applied)| applied.saturating_sub(report.status.applied));
            ReplicaRow {
                server: replica.server.0,
                role: role.to_owned(),
                lag_entries: lag,
                age_ms: report.and_then(|report| report.age_ms),
                failed: report.and_then(|report| report.status.failed.clone()),
                votes: replica.stage.has_arrived(),
                is_unconfirmed: reports.values().any(|report| report.unconfirmed.contains(&replica.id.0)),
            }
        });
        let commands = reports.values().filter_map(|report| report.ports.get(&shard.id.0));
        ShardRow {
            id: shard.id.0,
            slots: shard.slots.to_string(),
            leader: leading,
            leaderless_since_ms: (leading.is_none() && !is_led && !view.is_founding(shard))
                .then(|| led.map_or(now_ms, ago)),
            commands_per_second: commands.map(|port| port.commands_per_second).sum::<f64>().round(),
            data: leader.and_then(|leader| leader.data),
            replicas: replicas.collect(),
        }
    });
    let shards = shards.collect();
    (servers, shards)
}

fn is_up(servers: &[ServerRow], id: ServerId) -> bool {
    servers.iter().any(|server| server.id == id.0 && server.up)
}

/// `host:port`, with brackets around an IPv6 address.
fn address(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_frontend::simulation::sample_view;
    use serde_json::json;

    #[test]
    fn health_facts_are_fields_of_the_report_in_json() {
        let sent = json!({
            "rejected_ms": { "data": 7 },
            "rejections": [{ "cause": { "refused": "maxclients" }, "address": "a:1" }],
            "settings": { "number": -1, "text": "a" },
            "claimed_by": null,
            "unready": ["no leader"],
            "mismatch": { "unpublished_port": 7001, "actual_mode": "cluster" },
            "rejected_peers": { "2": "unknown issuer" },
        });
        let report: Report = serde_json::from_str(&sent.to_string()).unwrap();
        let written = serde_json::to_value(&report).unwrap();
        for (name, value) in sent.as_object().unwrap() {
            assert_eq!(written.get(name), Some(value), "{name}");
        }
    }

    #[test]
    fn a_shard_whose_majority_has_stopped_is_leaderless_at_once() {
        let view = sample_view();
        let leaderless_since = |stopped: &[u64]| {
            let reports = view.topology.shards[0].replicas.iter().map(|replica| {
                let server = replica.server.0;
                let status = json!({
                    "shard": 0, "replica": replica.id.0, "server": server, "role": "follower",
                    "level": 5, "term": 2, "last": 7, "committed": 7, "applied": 7,
                    "failed": stopped.contains(&server).then_some("the machine went down"),
                });
                let report =
                    json!({ "replicas": [{ "status": status, "serves": false }], "led_ms": { "0": 100 } });
                (server, serde_json::from_value(report).unwrap())
            });
            join(&view, 3, 9_000, &reports.collect()).1[0].leaderless_since_ms
        };
        assert_eq!(leaderless_since(&[2]), None);
        assert_eq!(leaderless_since(&[1, 2]), Some(8_900));
    }
}
