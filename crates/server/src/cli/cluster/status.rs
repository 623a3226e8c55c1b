//! `kvorum cluster status`: prints the state of a cluster as tables or as JSON.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use anyhow::{Context, Result};
use kvorum_cluster::{Address, ServerState};
use kvorum_node::Build;

use super::args::StatusArgs;
use super::health::{self, Health};
use super::overview::Overview;
use crate::cli::access::Admin;
use crate::cli::output::{columns, databases, print};
use crate::cli::{sites, standby};

pub(super) async fn run(admin: &Admin, args: &StatusArgs) -> Result<()> {
    let status = match admin.connect(&args.server).await?.status_with_problems().await {
        Err(_) if standby::status::is_standby(admin, &args.server).await => {
            return standby::status::run(admin, &args.server, args.json).await;
        }
        Err(error) => return Err(sites::if_blocked(admin, &args.server).await.unwrap_or(error.into())),
        Ok(status) => status,
    };
    let overview = Overview::from(status);
    if args.json {
        // Programs read the health from its field, and released ones take any other exit code for a failure to ask.
        return print(&(serde_json::to_string_pretty(&overview).context("writing JSON")? + "\n"));
    }
    print(&(table(&overview) + &health::report(&overview.problems)))?;
    if overview.health == Health::Well { Ok(()) } else { Err(overview.health.into()) }
}

fn table(overview: &Overview) -> String {
    let Overview { cluster_id, mode, durability, topology_version, servers, shards, to_do, upgrade, .. } =
        overview;
    let read_modes: BTreeSet<&str> =
        servers.iter().filter_map(|server| server.read_mode.as_deref()).collect();
    let mut text =
        format!("cluster {cluster_id}: {mode} mode, {durability}, topology version {topology_version}");
    if !read_modes.is_empty() {
        let _ = write!(text, ", {} reads", Vec::from_iter(read_modes).join(" and "));
    }
    text.push_str("\n\n");
    let rows = servers.iter().map(|s| {
        let up = match (s.up, s.disk_full) {
            (true, true) => "up, disk full",
            (true, false) => "up",
            (false, _) => "down",
        };
        let state = match s.tenure {
            ServerState::Settled => up.to_owned(),
            ServerState::Settling => format!("{up}, rebalancing"),
            ServerState::Leaving => format!("{up}, leaving"),
            ServerState::LeavingWithFewer => format!("{up}, leaving with fewer replicas"),
            ServerState::Away => format!("{up}, replacing its replicas"),
            ServerState::Gone => format!("{up}, removed"),
        };
        let version = s.build.as_ref().map_or("-".to_owned(), Build::to_string);
        let zone = s.zone.clone().unwrap_or_else(|| "-".to_owned());
        [s.id.to_string(), Address::new(&s.host, s.base_port).into(), state, version, s.peer.clone(), zone]
            .to_vec()
    });
    let has_zones = servers.iter().any(|server| server.zone.is_some());
    let headings = ["server", "address", "state", "version", "peer address", "zone"];
    columns(&mut text, &headings[..5 + usize::from(has_zones)], rows.collect());
    text.push('\n');
    let number = |n: Option<u64>| n.map_or("-".to_owned(), |n| n.to_string());
    let mut rows = Vec::new();
    for shard in shards {
        for (i, replica) in shard.replicas.iter().enumerate() {
            let first = |text: String| if i == 0 { text } else { String::new() };
            rows.push(vec![
                first(shard.id.to_string()),
                first(if shard.slots.is_empty() { "-".to_owned() } else { shard.slots.clone() }),
                first(shard.term.to_string()),
                replica.addr.clone(),
                replica.role.clone(),
                number(replica.applied),
                number(replica.lag),
            ]);
        }
    }
    columns(&mut text, &["shard", "slots", "term", "replica", "role", "applied", "lag"], rows);
    databases(&mut text, &overview.databases, &overview.database_sizes);
    text.push_str(&super::placement::describe(&overview.choices));
    for line in to_do.iter().chain(upgrade) {
        let _ = write!(text, "\n{line}");
    }
    if !to_do.is_empty() || upgrade.is_some() {
        text.push('\n');
    }
    for shard in shards {
        for replica in &shard.replicas {
            if let Some(why) = &replica.failed {
                let what = if replica.role == "distrusted" { "was not started" } else { "stopped" };
                let _ = write!(text, "\n{} of shard {} {what}: {why}\n", replica.addr, shard.id);
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::cluster::overview::ShardRow;
    use kvorum_cluster::{Durability, Mode};
    use kvorum_node::{ClusterStatus, DatabaseStatus, Databases, ReplicaStatus, ShardStatus};

    fn replica(replica: u64, role: &str, applied: u64) -> ReplicaStatus {
        ReplicaStatus {
            shard: 1,
            replica,
            server: replica,
            role: role.to_owned(),
            term: 4,
            last: applied,
            committed: applied,
            applied,
            failed: None,
            level: 2,
            port_offset: None,
        }
    }

    fn status() -> ClusterStatus {
        let server = |id: u64, up| kvorum_node::ServerStatus {
            id,
            peer: format!("inner-{id}:7198"),
            host: format!("10.0.0.{id}"),
            base_port: 7100,
            up,
            tenure: ServerState::Settled,
            disk_full: false,
            read_mode: None,
            standalone: false,
            zone: None,
            build: up.then(|| Build { version: "0.2.0".to_owned(), commit: "0a1b2c3".to_owned(), level: 2 }),
        };
        ClusterStatus {
            cluster_id: "c0ffee".to_owned(),
            topology_version: 7,
            mode: Mode::Cluster,
            durability: Durability::QuorumFsync,
            servers: vec![server(1, true), server(2, true), server(3, false)],
            shards: vec![ShardStatus {
                id: 1,
                slots: "5461-10922".to_owned(),
                leader: Some(2),
                term: 4,
                leader_address: Some("10.0.0.2:7101".to_owned()),
                replicas: vec![
                    replica(1, "follower", 95),
                    replica(2, "leader", 100),
                    replica(3, "unreachable", 0),
                ],
            }],
            databases: Databases::default(),
            to_do: Vec::new(),
            choices: Default::default(),
            wanted_replicas: None,
            level: 2,
            upgrade: None,
            problems: None,
            rejected_selects: Vec::new(),
            database_sizes: Vec::new(),
        }
    }

    #[test]
    fn the_table_shows_servers_and_replicas_with_their_lag() {
        assert_eq!(
            table(&Overview::from(status())),
            "\
cluster c0ffee: cluster mode, quorum-fsync, topology version 7

server  address        state  version          peer address
1       10.0.0.1:7100  up     0.2.0 (0a1b2c3)  inner-1:7198
2       10.0.0.2:7100  up     0.2.0 (0a1b2c3)  inner-2:7198
3       10.0.0.3:7100  down   -                inner-3:7198

shard  slots       term  replica        role         applied  lag
1      5461-10922  4     10.0.0.1:7101  follower     95       5
                         10.0.0.2:7101  leader       100      0
                         10.0.0.3:7101  unreachable  -        -
"
        );
    }

    #[test]
    fn the_table_shows_a_shard_without_slots_at_the_ports_of_its_replicas() {
        let mut status = status();
        status.shards[0].slots.clear();
        status.shards[0].replicas[0].port_offset = Some(40);
        let text = table(&Overview::from(status));
        assert!(text.contains("1      -      4     10.0.0.1:7140  follower"), "{text}");
    }

    #[test]
    fn the_table_shows_leaving_servers_and_pending_moves() {
        let mut status = status();
        status.servers[0].tenure = ServerState::Leaving;
        status.servers[1].disk_full = true;
        status.to_do = vec!["replica 1 of shard 1 is waiting to leave server 1".to_owned()];
        let text = table(&Overview::from(status));
        assert!(text.contains("1       10.0.0.1:7100  up, leaving  "), "{text}");
        assert!(text.contains("2       10.0.0.2:7100  up, disk full  "), "{text}");
        assert!(text.ends_with("\n\nreplica 1 of shard 1 is waiting to leave server 1\n"), "{text}");
    }

    #[test]
    fn the_table_shows_the_databases_that_may_have_keys() {
        let database =
            |db, keys: Option<u64>| DatabaseStatus { db, shard: 1, keys, bytes: keys.map(|n| n * 100) };
        let databases = Databases(vec![database(1, Some(120_000)), database(2, Some(0)), database(3, None)]);
        let text = table(&Overview::from(ClusterStatus { databases, ..status() }));
        let expected =
            "\n\ndatabase  shard  keys    data\n1         1      120000  12 MB\n3         1      -       -\n";
        assert!(text.ends_with(expected), "{text}");
    }

    #[test]
    fn a_leader_that_was_replaced_is_not_shown_as_leader() {
        let mut status = status();
        status.shards[0].replicas[0].role = "leader".to_owned();
        let overview = Overview::from(status);
        assert_eq!(overview.shards[0].leader_addr(), Some("10.0.0.2:7101"));
        assert_eq!(overview.shards[0].replicas[0].role, "deposed");
    }

    #[test]
    fn the_transfer_target_is_the_named_follower_or_the_one_that_lags_least() {
        let mut shard = Overview::from(status()).shards.remove(0);
        let transfer_target = |shard: &ShardRow, to| shard.transfer_target(to).map(|replica| replica.id).ok();
        assert_eq!(transfer_target(&shard, None), Some(1));
        assert_eq!(transfer_target(&shard, Some("10.0.0.3:7101")), Some(3));
        assert_eq!(transfer_target(&shard, Some("10.0.0.9:7101")), None);
        shard.replicas[0].role = "unreachable".to_owned();
        assert_eq!(transfer_target(&shard, None), None);
    }

    #[test]
    fn a_log_in_doubt_shows_why() {
        let mut status = status();
        let replica = &mut status.shards[0].replicas[0];
        replica.role = "distrusted".to_owned();
        replica.failed = Some("the machine went down".to_owned());
        let text = table(&Overview::from(status));
        assert!(text.contains("distrusted"), "{text}");
        assert!(
            text.ends_with("\n10.0.0.1:7101 of shard 1 was not started: the machine went down\n"),
            "{text}"
        );
    }

    #[test]
    fn a_stopped_replica_shows_why() {
        let mut status = status();
        status.shards[0].replicas[0].failed = Some("log write failed".to_owned());
        let text = table(&Overview::from(status));
        assert!(text.contains("failed"), "{text}");
        assert!(text.ends_with("\n10.0.0.1:7101 of shard 1 stopped: log write failed\n"), "{text}");
    }
}
