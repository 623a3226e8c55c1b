//! Advice about databases: clients that need one of their own or cannot select it, and pinned databases that are
//! outgrowing their shards. Pure.

use super::kind::ProblemKind;
use super::memory::higher_limits;
use super::overview::{Report, ServerRow, ShardRow};
use super::problems::{Found, Level, Remedy, found, remedy};
use kvorum_cluster::{CrossSlot, Mode, Topology};
use kvorum_config::MIB;
use kvorum_frontend::PortSnapshot;
use kvorum_node::{DatabaseStatus, Databases};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A CROSSSLOT error is reported for this long.
const CROSS_SLOT_SHOWN_FOR: Duration = Duration::from_secs(600);

/// Finds out whether an endpoint or its proxies have returned CROSSSLOT lately.
#[derive(Default)]
pub(crate) struct CrossSlotWatch {
    count: u64,
    last: Option<Instant>,
}

impl CrossSlotWatch {
    pub(crate) fn poll(&mut self, endpoint: Option<PortSnapshot>) -> bool {
        let causes = endpoint.iter().flat_map(|stats| &stats.error_causes);
        let count = causes.filter(|(code, _)| code == "CROSSSLOT").map(|(_, count)| count).sum();
        if crate::samples::growth(count, std::mem::replace(&mut self.count, count)) > 0 {
            self.last = Some(Instant::now());
        }
        self.last.is_some_and(|last| last.elapsed() < CROSS_SLOT_SHOWN_FOR)
    }
}

/// Advice about rejected commands. `peer` is the address of a server for `kvorum cluster`.
pub(crate) fn clients(topology: &Topology, reports: &BTreeMap<u64, Report>, peer: &str) -> Vec<Found> {
    let enable = (topology.mode == Mode::Cluster && !topology.has_pinned_databases()).then(|| {
        let command = format!("kvorum cluster upgrade --finish --server {peer}");
        remedy(
            "This cluster has only database 0. Finishing the upgrade adds databases 1 to 15:",
            Some(command),
        )
    });
    let select = reports.values().find_map(|report| report.rejected_select.as_deref());
    let mut all = Vec::from_iter(select.map(|client| rejected_select(client, enable.clone())));
    if reports.values().any(|report| report.has_cross_slot_errors) {
        all.push(cross_slot(topology, enable));
    }
    all
}

fn rejected_select(client: &str, enable: Option<Remedy>) -> Found {
    let means = format!(
        "The client ({client}) may have ignored the error. Its data commands fail until a SELECT succeeds; with \
         endpoint-strict-select off, they use another database instead."
    );
    let range =
        "Configure a database from 0 to 15 in the client, and allow its user +select and that database.";
    let remedies = vec![enable.unwrap_or_else(|| remedy(range, None))];
    let title = "A client's SELECT was rejected".to_owned();
    found(ProblemKind::SelectRejected, Level::Advice, title, None, means, remedies)
}

fn cross_slot(topology: &Topology, enable: Option<Remedy>) -> Found {
    let means = "In database 0, the keys of a transaction, a script or a command such as RENAME must share a hash slot. \
                 The log of the proxy or server names the commands.";
    let text = "Add a database number to the application's URL, as in redis://HOST/1: databases 1 to 15 have no \
                such limit, and start empty. Or give the keys the same hash tag, such as {app}.";
    let switch_on = (topology.cross_slot() == CrossSlot::No).then(|| {
        remedy(
            "Or let endpoints and proxies run such commands, more slowly: CONFIG SET cross-slot yes.",
            None,
        )
    });
    let remedies = enable.into_iter().chain([remedy(text, None)]).chain(switch_on).collect();
    let title = "A client's commands were rejected with CROSSSLOT".to_owned();
    found(ProblemKind::CrossSlot, Level::Advice, title, None, means, remedies)
}

/// The databases that have at least half of the data of a shard that is three quarters full and cannot evict.
pub(crate) fn outgrowing(
    databases: &Databases,
    servers: &[ServerRow],
    shards: &[ShardRow],
    peer: &str,
) -> Vec<Found> {
    let problem = |&DatabaseStatus { db, shard: id, bytes, .. }: &DatabaseStatus| {
        let shard = shards.iter().find(|shard| shard.id == id)?;
        let data = shard.data.filter(|data| !data.can_evict)?;
        let limit = data.limit.filter(|limit| data.bytes >= limit - limit / 4)?;
        // On a full server, even a tiny shard is near its limit.
        let largest = shards.iter().filter_map(|shard| shard.data).map(|data| data.bytes).max()?;
        let bytes = bytes.filter(|bytes| 2 * bytes >= data.bytes && 10 * bytes >= largest)?;
        let (unit, name) = if limit < 10 * MIB { (1024, "KiB") } else { (MIB, "MiB") };
        let means = format!(
            "It has {} {name}, and shard {id} uses {} of {} {name}. A database cannot be split over shards. At the \
             limit, its writes fail with OOM.",
            bytes / unit,
            data.bytes / unit,
            limit / unit
        );
        let mut remedies = Vec::new();
        // A migration frees no memory on servers that host every shard.
        let has_other_room = data.limited_by_maxmemory || servers.len() > shard.replicas.len();
        if has_other_room && bytes < data.bytes - data.bytes / 10 {
            let command = if shards.len() > 1 { "rebalance --slots" } else { "add-shard" };
            let command = format!("kvorum cluster {command} --server {peer}");
            remedies.push(remedy("Migrate the shard's other data:", Some(command)));
        }
        remedies.extend(higher_limits([shard].into_iter(), servers));
        remedies.push(remedy("Or move some of its keys to database 0, which is sharded.", None));
        let title = format!("Database {db} is outgrowing shard {id}");
        Some(found(ProblemKind::DatabaseOutgrowing, Level::Advice, title, None, means, remedies))
    };
    databases.used().filter_map(problem).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_node::Occupancy;

    /// The commands that are advised for a database on a shard with a `maxmemory` of 100 MiB.
    fn advice(database_mib: u64, shard_mib: u64, can_evict: bool) -> Option<Vec<String>> {
        let data = Occupancy {
            bytes: shard_mib * MIB,
            limit: Some(100 * MIB),
            can_evict,
            limited_by_maxmemory: true,
            ..Occupancy::default()
        };
        let shards = [0, 1].map(|id| ShardRow { id, data: Some(data), ..ShardRow::default() });
        let server = ServerRow { up: true, address: "a:1".to_owned(), ..ServerRow::default() };
        let database = DatabaseStatus { db: 4, shard: 1, keys: Some(1), bytes: Some(database_mib * MIB) };
        let (problem, _) = outgrowing(&Databases(vec![database]), &[server], &shards, "a:2").pop()?;
        assert_eq!(problem.title, "Database 4 is outgrowing shard 1");
        Some(problem.remedies.into_iter().filter_map(|remedy| remedy.command).collect())
    }

    #[test]
    fn a_database_that_fills_its_shard_is_named_with_the_steps_that_help() {
        let raise = "redis-cli -h a -p 1 CONFIG SET maxmemory 150mb";
        assert_eq!(advice(50, 75, false).unwrap(), ["kvorum cluster rebalance --slots --server a:2", raise]);
        assert_eq!(advice(74, 75, false).unwrap(), [raise]);
        assert_eq!([advice(74, 74, false), advice(30, 80, false), advice(99, 99, true)], [None, None, None]);
    }
}
