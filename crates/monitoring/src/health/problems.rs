//! The problems of a cluster: since when they exist, what they mean for clients, and what to do.
//!
//! Pure: rules over the servers and shards of an overview. Texts are for an operator who is woken at night. Each problem has the command that
//! helps, if there is one.

use super::import::ImportState;
use super::kind::ProblemKind;
use super::overview::{ServerRow, ShardRow};
use super::quorum::{self, InPlaceRecovery};
use crate::events::incidents::several;
use kvorum_cluster::{SETTINGS, ServerId, SettingValue, Topology};
use kvorum_config::show_cluster_value;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A replica that lacks more entries than this cannot take over at once. `/readyz` has the same limit.
const LEVEL_ENTRIES: u64 = 1_024;

/// How much a problem harms.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Level {
    /// Clients are not served.
    Bad,
    /// Clients are served, but the next failure may harm them.
    #[default]
    Risk,
    /// Servers and shards work, but their set-up or their use should change.
    Advice,
}

/// Something that is wrong now.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Problem {
    /// Its stable identifier.
    #[serde(deserialize_with = "crate::json::or_default")]
    pub kind: ProblemKind,
    /// How much it harms.
    #[serde(deserialize_with = "crate::json::or_default")]
    pub level: Level,
    /// A few words.
    pub title: String,
    /// Since when, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// The consequence for clients.
    pub means: String,
    /// Actions that help.
    pub remedies: Vec<Remedy>,
}

/// Something that helps, and the command that does it, if there is one.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Remedy {
    /// What to do.
    pub text: String,
    /// The shell command that does it.
    pub command: Option<String>,
}

pub(crate) fn remedy(text: impl Into<String>, command: Option<String>) -> Remedy {
    Remedy { text: text.into(), command }
}

/// The input of the rules.
pub(crate) struct Observations<'a> {
    pub(crate) me: u64,
    pub(crate) servers: &'a [ServerRow],
    pub(crate) shards: &'a [ShardRow],
    /// How long commands wait for a leader before they get an error.
    pub(crate) hold_ms: u64,
    pub(crate) recovery: InPlaceRecovery,
    /// Servers that stopped in order.
    pub(crate) stopped: &'a BTreeSet<u64>,
    /// See [`crowded_zones`].
    pub(crate) crowded: &'a BTreeMap<String, Vec<String>>,
    pub(crate) import: ImportState,
    /// See [`uneven`](super::balance::uneven) and [`databases`](super::databases).
    pub(crate) advice: &'a [Found],
    /// See [`redundancy`](super::redundancy) and [`clocks_ahead`](super::machine::clocks_ahead).
    pub(crate) shortages: &'a [Found],
}

/// The zones whose loss would stop Raft groups, with the names of these groups.
pub(crate) fn crowded_zones(
    topology: &Topology,
    meta_voters: Vec<ServerId>,
) -> BTreeMap<String, Vec<String>> {
    let mut shards: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
    for shard in &topology.shards {
        if let Some(zone) = topology.crowded_zone(shard.members().map(|replica| replica.server)) {
            shards.entry(zone).or_default().insert(shard.id.0.into());
        }
    }
    let mut zones: BTreeMap<_, _> =
        shards.iter().map(|(zone, ids)| ((*zone).to_owned(), vec![several("shard", ids)])).collect();
    if let Some(zone) = topology.crowded_zone(meta_voters.into_iter()) {
        zones.entry(zone.to_owned()).or_default().push("topology changes".to_owned());
    }
    zones
}

/// When each problem was first seen, by its title. It is used for problems whose beginning is not known otherwise.
pub(crate) type FirstSeen = BTreeMap<String, u64>;

/// All problems, the worst first.
pub(crate) fn problems(scene: &Observations<'_>, now_ms: u64, seen: &mut FirstSeen) -> Vec<Problem> {
    let mut found = super::foreign::problems(scene.servers);
    found.extend(quorum::leaderless(scene));
    found.extend(quorum::emptied(scene));
    let lost_zones = super::placement::lost_zones(scene.servers);
    found.extend(super::trust::problem(scene.servers));
    found.extend(down(scene, &lost_zones));
    found.extend(duplicate_tiebreaker(scene.servers));
    found.extend(super::machine::problems(scene.servers, scene.shards));
    found.extend(servers(scene));
    found.extend(scene.servers.iter().filter_map(long_read));
    found.extend(scene.servers.iter().filter_map(connections));
    found.extend(super::memory::problems(scene.servers, scene.shards));
    found.extend(settings(scene));
    found.extend(access(scene));
    let tls_problems = scene.servers.iter().flat_map(|server| &server.facts.tls_problems);
    found.extend(tls_problems.map(|problem| (problem.clone(), None)));
    found.extend(backup_storage(scene));
    found.extend(transfers(scene));
    found.extend(replicas(scene));
    found
        .extend(scene.servers.iter().filter(|server| server.up).filter_map(|server| unproven(scene, server)));
    found.extend(scene.servers.iter().flat_map(location));
    found.extend(super::deployment::problems(scene.servers));
    found.extend(super::placement::crowded_nodes(scene.servers, scene.shards));
    // A lost zone explains why the others are crowded, and a node has its own problem.
    let is_node =
        |zone: &String| scene.servers.iter().any(|server| server.facts.node_name.as_ref() == Some(zone));
    let unexplained = scene.crowded.iter().filter(|(zone, _)| lost_zones.is_empty() && !is_node(zone));
    found.extend(unexplained.map(|(zone, groups)| crowded(zone, groups)));
    found.extend_from_slice(scene.shortages);
    found.extend_from_slice(scene.advice);
    super::old_level::drop_symptoms(&mut found);
    let has_outage = found.iter().any(|(problem, _)| problem.level == Level::Bad);
    found.extend(super::rejections::problems(scene.servers, has_outage));
    found.sort_by_key(|(problem, _)| problem.level);
    let titles: BTreeSet<String> = found.iter().map(|(problem, _)| problem.title.clone()).collect();
    seen.retain(|title, _| titles.contains(title));
    let dated = found.into_iter().map(|(problem, since)| {
        let first = *seen.entry(problem.title.clone()).or_insert(now_ms);
        Problem { since_ms: since.unwrap_or(first), ..problem }
    });
    dated.collect()
}

fn duplicate_tiebreaker(servers: &[ServerRow]) -> Option<Found> {
    let owners = |address: &String| {
        let owners =
            servers.iter().filter(|server| server.facts.tiebreaker_address.as_ref() == Some(address));
        Vec::from_iter(owners.map(|server| server.id.to_string()))
    };
    let mut addresses = servers.iter().filter_map(|server| server.facts.tiebreaker_address.as_ref());
    let address = addresses.find(|address| owners(address).len() > 1)?;
    let title = format!("Servers {} have the same tiebreaker-address", owners(address).join(", "));
    let means = format!(
        "No endpoint names {address} to its clients, because that could be the address of a dead server. So \
         StackExchange.Redis may not leave a stopping endpoint in time."
    );
    let text = "Set tiebreaker-address on each server to the address of its own endpoint, and restart it.";
    Some(found(ProblemKind::DuplicateTiebreaker, Level::Advice, title, None, means, vec![remedy(text, None)]))
}

/// A problem, and when it began, if that is known.
pub(crate) type Found = (Problem, Option<u64>);

pub(crate) fn found(
    kind: ProblemKind,
    level: Level,
    title: String,
    since: Option<u64>,
    means: impl Into<String>,
    remedies: Vec<Remedy>,
) -> Found {
    (Problem { kind, level, title, since_ms: 0, means: means.into(), remedies }, since)
}

fn down(scene: &Observations<'_>, lost_zones: &BTreeMap<&str, BTreeSet<u64>>) -> Vec<Found> {
    let down = scene
        .servers
        .iter()
        .filter(|server| !server.up && !server.is_emptied && server.foreign_cluster.is_none());
    let is_up = |id: u64| scene.servers.iter().any(|server| server.id == id && server.up);
    // Whether a shard that is led now stops when one more of its replicas is lost.
    let is_on_edge = scene.shards.iter().any(|shard| {
        let voters = shard.replicas.iter().filter(|replica| replica.votes);
        let here = voters.clone().filter(|replica| is_up(replica.server)).count();
        shard.leader.is_some() && 2 * here.saturating_sub(1) <= voters.count()
    });
    let is_served = scene.shards.iter().all(|shard| shard.leaderless_since_ms.is_none());
    let asked =
        scene.servers.iter().find(|server| server.id == scene.me).map_or("", |server| server.peer.as_str());
    let all = down.filter_map(|server| {
        let was_stopped = scene.stopped.contains(&server.id);
        let title = format!("Server {} {}", server.id, if was_stopped { "is stopped" } else { "is down" });
        let means = match (is_served, is_on_edge) {
            (false, _) => "Its replicas do not count towards a majority.",
            (true, true) if server.had_fenced_replica => {
                "The cluster is available. One more server failure can cause an outage."
            }
            (true, false) if server.had_fenced_replica => "The cluster is available.",
            (true, true) => {
                "The cluster is available and no data is lost. One more server failure can cause an outage."
            }
            (true, false) => "The cluster is available and no data is lost.",
        };
        let problem = |title, means: &str, remedies| Some(found(ProblemKind::ServerDown, Level::Risk, title, server.silent_since_ms, means, remedies));
        if super::trust::is_rejected(scene.servers, server.id) {
            let remedies = vec![remedy("Correct its cluster secret or peer certificate.", None)];
            return problem(format!("Server {} is running, but locked out", server.id), means, remedies);
        }
        let means = match lost_zones.iter().find(|(_, ids)| ids.contains(&server.id)) {
            Some((zone, ids)) if ids.len() > 1 => {
                let title = format!("Zone {zone} is down ({})", several("server", ids));
                let text = "Check the zone's machines and network, and start its servers; they catch up automatically.";
                return problem(title, means, vec![remedy(text, None)]).filter(|_| ids.first() == Some(&server.id));
            }
            Some((zone, _)) => format!("Zone {zone} has no other server. {means}"),
            None => means.to_owned(),
        };
        let host = server.address.rsplit_once(':').map_or(server.address.as_str(), |(host, _)| host);
        let text = if was_stopped {
            format!("Start it again on {host}; it catches up automatically:")
        } else {
            format!("If it is running, check the machine {host} and its network. Otherwise, start it again:")
        };
        let mut remedies = vec![restart_remedy(text, Some(server.start_command.clone()))];
        if is_served && !was_stopped {
            remedies.push(remedy(
                "Only if its machine is permanently lost, add a new server and remove this one:",
                Some(format!("kvorum cluster remove --server {asked} --id {}", server.id)),
            ));
        }
        problem(title, &means, remedies)
    });
    all.collect()
}

fn servers(scene: &Observations<'_>) -> Vec<Found> {
    let mut all = Vec::new();
    for server in scene.servers {
        if server.has_other_topology {
            all.push(found(
                ProblemKind::TopologyDivergence,
                Level::Risk,
                format!("Servers {} and {} disagree about the topology", scene.me, server.id),
                None,
                "They may send different redirects and use different settings.",
                vec![remedy(
                    "Compare the status on each server. Empty the data directory of the one that disagrees \
                     with the majority:",
                    Some(format!("kvorum cluster status --server {}", server.peer)),
                )],
            ));
        }
        if let Some((port, count)) = server.slow.as_ref().filter(|(_, count)| *count >= MANY_SLOW) {
            all.push(found(
                ProblemKind::SlowCommands,
                Level::Advice,
                format!("Commands on server {} are slow", server.id),
                None,
                format!(
                    "{count} commands took 10 ms or longer within ten seconds. They delay other commands on \
                     the same shard."
                ),
                vec![remedy(
                    "List the slow commands and their clients:",
                    Some(redis_cli(port, "SLOWLOG GET 10")),
                )],
            ));
        }
    }
    all
}

fn long_read(server: &ServerRow) -> Option<Found> {
    let (port, read) = server.long_read.as_ref()?;
    let title = format!("A read on server {} takes long", server.id);
    let means = format!(
        "{} has had no reply for {} seconds. Other long reads of its shard may wait for it, but writes do not.",
        read.command, read.seconds
    );
    let text = "It stops when its client disconnects. When it has ended, the slow log names that client:";
    let remedies = vec![remedy(text, Some(redis_cli(port, "SLOWLOG GET 10")))];
    Some(found(ProblemKind::LongRead, Level::Advice, title, None, means, remedies))
}

fn connections(server: &ServerRow) -> Option<Found> {
    let (id, (connections, most)) = (server.id, server.fullest);
    // The last connections are for operators.
    let is_full = most > 0 && connections * 100 >= most * 99;
    let (title, remedy_text) = match (&server.leak, server.sentinel_leak) {
        (Some(_), _) => {
            (format!("A client is leaking connections to server {id}"), "Find the client and restart it:")
        }
        (None, true) => (
            format!("A client is leaking connections to the Sentinel port of server {id}"),
            "Find the client and restart it:",
        ),
        _ if is_full => {
            (format!("Server {id} has reached its connection limit"), "List the connections by client:")
        }
        _ if most > 0 && connections * 10 >= most * 9 => {
            (format!("Server {id} is close to its connection limit"), "List the connections by client:")
        }
        _ => return None,
    };
    let is_leak = server.leak.is_some() || server.sentinel_leak;
    let kind = if is_leak { ProblemKind::ConnectionLeak } else { ProblemKind::ConnectionLimit };
    let (level, effect) = match is_full {
        true => (Level::Bad, "New connections are refused."),
        false => (Level::Risk, "The last connections are reserved for clients that have few."),
    };
    let command = format!("kvorum clients --connect {}", server.leak.as_ref().unwrap_or(&server.address));
    let means = format!("Its busiest port uses {connections} of {most} connections. {effect}");
    Some(found(kind, level, title, None, means, vec![remedy(remedy_text, Some(command))]))
}

/// Settings of the whole cluster to which the servers' own sources give different values.
fn settings(scene: &Observations<'_>) -> Vec<Found> {
    let differing = SETTINGS.iter().filter_map(|setting| {
        let mut servers: BTreeMap<Option<&SettingValue>, BTreeSet<u64>> = BTreeMap::new();
        for server in scene.servers {
            if let Some(own) = &server.facts.settings {
                servers.entry(own.get(setting.name)).or_default().insert(server.id);
            }
        }
        let values = servers.iter().map(|(value, servers)| {
            let value = value.map_or_else(
                || "not set".to_owned(),
                |value| format!("\"{}\"", show_cluster_value(setting, value)),
            );
            format!("{}: {value}.", several("Server", servers))
        });
        let means =
            format!("{} The cluster uses the most recently changed value.", Vec::from_iter(values).join(" "));
        let remedies =
            vec![remedy("Configure the same value on all servers, and restart those that you change.", None)];
        (servers.len() > 1).then(|| {
            found(
                ProblemKind::SettingsDiffer,
                Level::Advice,
                format!("The servers' configurations differ in {}", setting.name),
                None,
                means,
                remedies,
            )
        })
    });
    differing.collect()
}

/// Servers that other machines can use without a password or a secret, and passwords that differ.
fn access(scene: &Observations<'_>) -> Vec<Found> {
    let mut all = Vec::new();
    let open: Vec<&ServerRow> =
        scene.servers.iter().filter(|server| !server.facts.exposures.is_empty()).collect();
    if let Some(first) = open.first() {
        let ids = open.iter().map(|server| server.id).collect();
        let remedies = first
            .facts
            .exposures
            .iter()
            .map(|exposure| remedy(format!("On server {}, {exposure}.", first.id), None));
        let means = "Anyone who can reach the ports can read and change all data. In a container, that \
                     depends on where they are published. See docs/deploy/security.md to secure the \
                     cluster without downtime.";
        all.push(found(
            ProblemKind::UnauthenticatedAccess,
            Level::Advice,
            format!("Unauthenticated access to {}", several("server", &ids)),
            None,
            means,
            remedies.collect(),
        ));
    }
    let mut passwords: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
    for server in scene.servers {
        if let Some(mark) = &server.facts.password_mark {
            passwords.entry(mark).or_default().insert(server.id);
        }
    }
    if passwords.len() > 1 {
        let groups = passwords.iter().map(|(mark, ids)| {
            format!("{}: {}.", several("Server", ids), if mark.is_empty() { "none" } else { "a password" })
        });
        let remedies = vec![remedy(
            "Configure the same password on all servers, and restart those that you change.",
            None,
        )];
        all.push(found(
            ProblemKind::SettingsDiffer,
            Level::Advice,
            "The servers' configurations differ in requirepass".to_owned(),
            None,
            groups.collect::<Vec<_>>().join(" "),
            remedies,
        ));
    }
    all
}

/// Scheduled backups that fail, and an import that has not ended.
fn transfers(scene: &Observations<'_>) -> Vec<Found> {
    let failures = scene.servers.iter().filter_map(|server| {
        let means = format!(
            "A restore would lose all writes since the last complete backup. Cause: {}",
            server.facts.backup_failure.as_ref()?
        );
        let remedies = vec![remedy(
            "Fix the cause, or correct the backup-to setting. The server retries within a minute.",
            None,
        )];
        Some(found(
            ProblemKind::BackupFailing,
            Level::Risk,
            format!("Backups are failing on server {}", server.id),
            None,
            means,
            remedies,
        ))
    });
    let local = scene.servers.iter().find(|server| server.id == scene.me);
    let import = scene.import.problem(local.map(|server| server.address.as_str()));
    failures.chain(import).collect()
}

/// A log archive that falls behind, and retention that fails.
fn backup_storage(scene: &Observations<'_>) -> Vec<Found> {
    let mut all = Vec::new();
    for server in scene.servers {
        if let Some(cause) = &server.facts.archive_failure {
            let title = format!("Log archiving is failing on server {}", server.id);
            let means = format!("Point-in-time recovery may not reach recent writes. Cause: {cause}");
            let text = "Fix the cause. The archive then catches up, or records a gap and takes a backup.";
            all.push(found(
                ProblemKind::ArchiveFailing,
                Level::Risk,
                title,
                None,
                means,
                vec![remedy(text, None)],
            ));
        }
        // While backups fail, both usually have the same cause.
        if let (Some(cause), None) = (&server.facts.retention_failure, &server.facts.backup_failure) {
            let title = format!("Backup retention is failing on server {}", server.id);
            let means =
                format!("Old backups are not deleted, so the backup location fills up. Cause: {cause}");
            let text = "Check the permissions to list and delete. The server retries within a minute.";
            all.push(found(
                ProblemKind::RetentionFailing,
                Level::Risk,
                title,
                None,
                means,
                vec![remedy(text, None)],
            ));
        }
    }
    all
}

/// With fewer slow commands in ten seconds, nothing is wrong.
const MANY_SLOW: u64 = 10;

/// The redis-cli invocation that sends `command` to a client address.
pub(crate) fn redis_cli(address: &str, command: &str) -> String {
    let (host, port) = address.rsplit_once(':').unwrap_or_default();
    format!("redis-cli -h {} -p {port} {command}", host.trim_matches(['[', ']']))
}

/// A remedy that restarts a server. Servers do not report their flags, which may contain passwords.
pub(super) fn restart_remedy(text: String, command: Option<String>) -> Remedy {
    let has_placeholder = |command: &str| [" FLAGS", " FILE", " NAME"].iter().any(|it| command.ends_with(it));
    if command.as_deref().is_some_and(has_placeholder) {
        remedy(format!("{}. Use the original command line.", text.trim_end_matches([':', '.'])), None)
    } else {
        remedy(text, command)
    }
}

fn replicas(scene: &Observations<'_>) -> Vec<Found> {
    let mut all = Vec::new();
    for (shard, replica) in
        scene.shards.iter().flat_map(|shard| shard.replicas.iter().map(move |one| (shard, one)))
    {
        let (id, server) = (shard.id, replica.server);
        if let Some(reason) = &replica.failed {
            let status =
                scene.servers.iter().find(|one| one.id == server).map_or("", |one| one.peer.as_str());
            let others =
                if shard.leaderless_since_ms.is_none() { "The other replicas serve the shard. " } else { "" };
            all.push(found(
                ProblemKind::ReplicaStopped,
                Level::Risk,
                format!("The replica of shard {id} on server {server} stopped"),
                None,
                format!("{others}Cause: {reason}"),
                vec![remedy(
                    "The cluster replaces it automatically if possible. Check the progress:",
                    Some(format!("kvorum cluster status --server {status}")),
                )],
            ));
        } else if replica.votes && replica.lag_entries.is_some_and(|lag| lag > LEVEL_ENTRIES) {
            all.push(found(
                ProblemKind::ReplicaBehind,
                Level::Risk,
                format!("The replica of shard {id} on server {server} is behind"),
                None,
                "The shard is available, but this replica cannot take over until it catches up.",
                vec![remedy("If it does not catch up, check the server's disk and network.", None)],
            ));
        }
    }
    all
}

/// A server that is up, but does not show that it does its part: it answers the others, confirms entries, and is ready.
fn unproven(scene: &Observations<'_>, server: &ServerRow) -> Option<Found> {
    let id = server.id;
    let own = || {
        scene
            .shards
            .iter()
            .filter_map(|shard| Some((shard, shard.replicas.iter().find(|one| one.server == id)?)))
    };
    let unconfirmed: BTreeSet<u64> = own()
        .filter(|(_, replica)| replica.is_unconfirmed && replica.failed.is_none())
        .map(|(shard, _)| shard.id.into())
        .collect();
    let is_explained = own().any(|(shard, replica)| {
        shard.leaderless_since_ms.is_some()
            || replica.failed.is_some()
            || replica.lag_entries.is_some_and(|lag| lag > LEVEL_ENTRIES)
    });
    let (kind, title, means, text) = if server.is_unreachable {
        (
            ProblemKind::ServerUnreachable,
            format!("Server {id} is unreachable on its peer port"),
            "It can reach the other servers, but they cannot connect to it. Its replicas may miss writes, \
             and then do not count towards a majority."
                .to_owned(),
            format!(
                "Check that the firewall allows {}, and check the bind, peer-bind and peer-host settings.",
                server.peer
            ),
        )
    } else if !unconfirmed.is_empty() {
        (
            ProblemKind::ReplicaStalled,
            format!("Server {id} is not acknowledging writes for {}", several("shard", &unconfirmed)),
            "Its replicas do not count towards a majority.".to_owned(),
            format!("Check its disk, and that the leaders can connect to {}.", server.peer),
        )
    } else if !server.facts.unready.is_empty() && !is_explained {
        (
            ProblemKind::ServerUnready,
            format!("Server {id} is not ready"),
            format!("/readyz reports: {}.", server.facts.unready.join("; ")),
            "Do not stop another server until it is ready. If the problem persists, check its log."
                .to_owned(),
        )
    } else {
        return None;
    };
    Some(found(kind, Level::Risk, title, None, means, vec![remedy(text, None)]))
}

/// A server to which clients may be sent in vain.
fn location(server: &ServerRow) -> Vec<Found> {
    let id = server.id;
    let dead = server.facts.announce_error.as_ref().map(|error| {
        let means = format!(
            "Clients are redirected to that address, but the server itself cannot connect to it: {error}."
        );
        let text = "Correct announce-host and announce-port, and restart the server. If only clients can \
                    reach the address, turn announce-check off.";
        found(
            ProblemKind::AnnouncedUnreachable,
            Level::Risk,
            format!("The announced address of server {id} is unreachable"),
            None,
            means,
            vec![remedy(text, None)],
        )
    });
    let unrecorded = server.facts.is_unrecorded.then(|| {
        let means = format!(
            "Clients are still redirected to {}, and replica placement is unchanged.",
            server.address
        );
        let text = "The topology is updated within seconds, unless the new ports overlap with another \
                    server's, the new peer address is unreachable, or zones require an upgrade that is not \
                    finished.";
        found(
            ProblemKind::AddressUnrecorded,
            Level::Risk,
            format!("The topology lacks the new address or zone of server {id}"),
            None,
            means,
            vec![remedy(text, None)],
        )
    });
    dead.into_iter().chain(unrecorded).collect()
}

fn crowded(zone: &str, groups: &[String]) -> Found {
    let means = format!("The loss of this zone would stop {}.", groups.join(", and "));
    let text = "Replicas are spread automatically. This requires running servers in at least three zones, \
                and at least three replicas.";
    found(
        ProblemKind::ZoneCrowded,
        Level::Advice,
        format!("Zone {zone} has too many voters"),
        None,
        means,
        vec![remedy(text, None)],
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::overview::ReplicaRow;

    fn cluster(up: [bool; 3]) -> (Vec<ServerRow>, Vec<ShardRow>) {
        let servers = (1..=3).zip(up).map(|(id, up)| ServerRow {
            id,
            address: format!("10.0.0.{id}:7100"),
            peer: format!("10.0.0.{id}:7198"),
            up,
            silent_since_ms: (!up).then_some(5_000),
            ..ServerRow::default()
        });
        let replica =
            |server| ReplicaRow { server, votes: true, lag_entries: Some(0), ..ReplicaRow::default() };
        let led = up.iter().filter(|up| **up).count() > 1;
        let shard = |id| ShardRow {
            id,
            leader: led.then(|| up.iter().position(|up| *up).map_or(0, |n| n as u64 + 1)),
            leaderless_since_ms: (!led).then_some(5_500),
            replicas: (1..=3).map(replica).collect(),
            ..ShardRow::default()
        };
        (servers.collect(), vec![shard(0), shard(1)])
    }

    fn found_in((servers, shards): &(Vec<ServerRow>, Vec<ShardRow>), stopped: &[u64]) -> Vec<Problem> {
        let stopped = stopped.iter().copied().collect();
        let scene = Observations {
            me: 1,
            servers,
            shards,
            hold_ms: 5_000,
            recovery: InPlaceRecovery::Possible,
            stopped: &stopped,
            crowded: &BTreeMap::new(),
            import: ImportState::Off,
            advice: &[],
            shortages: &[],
        };
        problems(&scene, 9_000, &mut FirstSeen::new())
    }

    #[test]
    fn a_healthy_cluster_has_no_problem() {
        assert_eq!(found_in(&cluster([true; 3]), &[]), []);
    }

    #[test]
    fn a_server_that_is_down_is_a_risk_and_has_its_commands() {
        let found = found_in(&cluster([true, false, true]), &[]);
        assert_eq!(found.len(), 1);
        assert_eq!(
            (found[0].level, found[0].title.as_str(), found[0].since_ms),
            (Level::Risk, "Server 2 is down", 5_000)
        );
        assert!(found[0].means.ends_with("One more server failure can cause an outage."), "{found:?}");
        let remove = found[0].remedies[1].command.as_deref();
        assert_eq!(remove, Some("kvorum cluster remove --server 10.0.0.1:7198 --id 2"));
        let found = found_in(&cluster([true, false, true]), &[2]);
        assert_eq!((found[0].title.as_str(), found[0].remedies.len()), ("Server 2 is stopped", 1));
    }

    #[test]
    fn a_lost_zone_a_shared_node_and_a_wrong_secret_are_one_problem_each() {
        let titles = |cluster: &_| Vec::from_iter(found_in(cluster, &[]).into_iter().map(|it| it.title));
        let mut zoned = cluster([true, false, true]);
        zoned.0[1].zone = Some("b".to_owned());
        zoned.0.push(ServerRow { id: 4, zone: Some("b".to_owned()), ..ServerRow::default() });
        assert_eq!(titles(&zoned), ["Zone b is down (servers 2 and 4)"]);

        let mut shared = cluster([true; 3]);
        for (server, node) in shared.0.iter_mut().zip(["a", "b", "a"]) {
            server.facts.node_name = Some(node.to_owned());
        }
        assert_eq!(titles(&shared), ["Servers 1 and 3 share node a"]);

        let mut rotated = cluster([true; 3]);
        for (server, rejected) in [(1, 1), (1, 3)] {
            rotated.0[server].rejected_peers.insert(rejected, String::new());
        }
        assert_eq!(titles(&rotated), ["The credentials of server 2 do not match those of servers 1 and 3"]);
    }

    #[test]
    fn shards_without_a_majority_come_first() {
        let found = found_in(&cluster([true, false, false]), &[]);
        let titles: Vec<&str> = found.iter().map(|problem| problem.title.as_str()).collect();
        assert_eq!(titles, ["Shards 0 and 1 have no leader", "Server 2 is down", "Server 3 is down"]);
        assert_eq!((found[0].level, found[0].since_ms), (Level::Bad, 5_500));
        assert!(found[0].remedies[0].text.contains("Start servers 2 and 3 again"), "{found:?}");
        assert_eq!(found[1].remedies.len(), 1, "no server is removed without a majority");
    }

    #[test]
    fn a_shard_that_lost_one_of_two_replicas_can_be_recovered() {
        let mut cluster = cluster([true, false, true]);
        cluster.1[0].replicas.pop();
        cluster.1[0].leaderless_since_ms = Some(5_500);
        let last = found_in(&cluster, &[]).remove(0).remedies.pop().unwrap();
        assert_eq!(last.command.unwrap(), "kvorum cluster recover-shard --server 10.0.0.1:7198 --shard 0");
    }

    #[test]
    fn servers_that_lost_their_data_are_not_to_be_started() {
        let mut cluster = cluster([true, false, false]);
        cluster.0[1].is_emptied = true;
        assert!(found_in(&cluster, &[])[0].remedies[0].text.contains("Start server 3 again"));
        cluster.0[2].is_emptied = true;
        let found = found_in(&cluster, &[]);
        assert!(found[0].means.ends_with("acknowledged writes may be lost."), "{found:?}");
        assert_eq!(found[0].remedies.len(), 1, "{found:?}");
        assert_eq!(found[1].title, "Server 2 has lost its data");
    }

    #[test]
    fn a_server_that_is_up_has_to_prove_its_health() {
        let mut cluster = cluster([true; 3]);
        cluster.0[0].facts.unready = vec!["shard 0: no leader is known".to_owned()];
        cluster.1[1].replicas[1].is_unconfirmed = true;
        cluster.0[2].is_unreachable = true;
        cluster.0[2].facts.is_unrecorded = true;
        let titles: Vec<String> = found_in(&cluster, &[]).into_iter().map(|problem| problem.title).collect();
        let wanted = [
            "Server 1 is not ready",
            "Server 2 is not acknowledging writes for shard 1",
            "Server 3 is unreachable on its peer port",
            "The topology lacks the new address or zone of server 3",
        ];
        assert_eq!(titles, wanted);
    }

    #[test]
    fn a_problem_keeps_its_beginning_until_it_is_over() {
        let mut cluster = cluster([true; 3]);
        cluster.0[0].disk_full = true;
        cluster.1[1].replicas[2].lag_entries = Some(5_000);
        let mut seen = FirstSeen::new();
        let stopped = BTreeSet::new();
        let mut look = |cluster: &(Vec<ServerRow>, Vec<ShardRow>), now| {
            let scene = Observations {
                me: 1,
                servers: &cluster.0,
                shards: &cluster.1,
                hold_ms: 5_000,
                recovery: InPlaceRecovery::Possible,
                stopped: &stopped,
                crowded: &BTreeMap::new(),
                import: ImportState::Off,
                advice: &[],
                shortages: &[],
            };
            problems(&scene, now, &mut seen)
                .into_iter()
                .map(|problem| (problem.title, problem.since_ms))
                .collect::<Vec<_>>()
        };
        let (disk, lag) = ("The disk of server 1 is full", "The replica of shard 1 on server 3 is behind");
        assert_eq!(look(&cluster, 100), [(disk.to_owned(), 100), (lag.to_owned(), 100)]);
        cluster.0[0].disk_full = false;
        assert_eq!(look(&cluster, 200), [(lag.to_owned(), 100)]);
        cluster.0[0].disk_full = true;
        assert_eq!(look(&cluster, 300)[0], (disk.to_owned(), 300));
    }

    #[test]
    fn remedies_show_only_commands_that_can_be_pasted() {
        assert_eq!(redis_cli("[::1]:7101", "PING"), "redis-cli -h ::1 -p 7101 PING");
        let restart = |command: &str| restart_remedy("Restart it:".to_owned(), Some(command.to_owned()));
        assert_eq!(restart("systemctl start kvorum").command.as_deref(), Some("systemctl start kvorum"));
        for command in ["kvorum server FLAGS", "kvorum server --config FILE", "docker start NAME"] {
            assert_eq!(restart(command), remedy("Restart it. Use the original command line.", None));
        }
    }
}
