//! The problems of shards, and of the meta group, that have fewer voters than the cluster wants, or would
//! have without a leaving server.

use super::kind::ProblemKind;
use super::overview::ServerRow;
use super::problems::{Found, Level, Remedy, found, remedy};
use crate::events::incidents::several;
use kvorum_cluster::spread::BlockedLeave;
use kvorum_cluster::{Shortage, ShortageCause};
use std::collections::{BTreeMap, BTreeSet};

/// One problem for all shards with the same shortage, and one for the meta group. `peer` is the address for commands.
pub(crate) fn problems(shortages: &[Shortage], servers: &[ServerRow], peer: &str) -> Vec<Found> {
    // A server that is down is a problem of its own.
    let is_explained = |cause| cause == ShortageCause::ServersDown && servers.iter().any(|server| !server.up);
    let mut alike: BTreeMap<_, BTreeSet<u64>> = BTreeMap::new();
    for &Shortage { shard, available, wanted, cause } in shortages.iter().filter(|it| !is_explained(it.cause))
    {
        let shards = alike.entry((shard.is_none(), available, wanted, cause)).or_default();
        shards.extend(shard.map(|shard| u64::from(shard.0)));
    }
    let problems = alike.into_iter().map(|((is_meta, available, wanted, cause), shards)| {
        let (title, means) = if cause == ShortageCause::NoMajority {
            let means =
                "Servers, shards, users and cluster-wide settings cannot change, and no replica is replaced.";
            ("The meta group has no majority".to_owned(), means)
        } else if is_meta {
            let means = "Changes to the topology and to cluster-wide settings tolerate fewer failures than \
                         configured.";
            (format!("The meta group has {available} of {wanted} voters"), means)
        } else {
            let verb = if shards.len() > 1 { "have" } else { "has" };
            let means = if available < 3 {
                "The failure of one more server can cause an outage."
            } else {
                "Fewer server failures are tolerated than configured."
            };
            (format!("{} {verb} {available} of {wanted} replicas", several("Shard", &shards)), means)
        };
        let kind = match cause {
            ShortageCause::NoMajority => ProblemKind::MetaNoQuorum,
            _ => ProblemKind::ReplicasMissing,
        };
        let accept = format!("kvorum cluster replicas --server {peer} --count {}", available.max(1));
        let remedies = if cause == ShortageCause::NoMajority && have_all_lost_data(servers) {
            let text = "The missing servers are running, but have lost their data. See \"The meta group lost its \
                        majority\" in docs/recover/disaster.md.";
            vec![remedy(text, None)]
        } else {
            remedies(cause, accept)
        };
        found(kind, Level::Risk, title, None, means, remedies)
    });
    problems.collect()
}

/// Whether servers are missing, and all of them run without their data.
fn have_all_lost_data(servers: &[ServerRow]) -> bool {
    servers.iter().any(|it| it.is_emptied) && servers.iter().all(|it| it.up || it.is_emptied)
}

/// One problem for each leaving server and cause.
pub(crate) fn blocked_leaves(blocked: &[BlockedLeave], peer: &str) -> Vec<Found> {
    let mut alike: BTreeMap<_, BTreeSet<u64>> = BTreeMap::new();
    for &BlockedLeave { server, shard, cause } in blocked {
        alike.entry((server, cause)).or_default().insert(shard.0.into());
    }
    let problems = alike.into_iter().map(|((server, cause), shards)| {
        let title = format!(
            "Server {server} cannot finish leaving: no server can take {}",
            several("shard", &shards)
        );
        let means = "Keep it running. The leave continues as soon as its replicas can move.";
        let accept = format!("kvorum cluster leave --server {peer} --id {server} --fewer-replicas");
        found(ProblemKind::LeaveBlocked, Level::Advice, title, None, means, remedies(cause, accept))
    });
    problems.collect()
}

/// `accept` is the command that accepts fewer replicas.
fn remedies(cause: ShortageCause, accept: String) -> Vec<Remedy> {
    match cause {
        ShortageCause::NoMajority | ShortageCause::ServersDown => {
            vec![remedy("Start the servers that are down, or check the network between the servers.", None)]
        }
        ShortageCause::Restoring => {
            vec![remedy("The cluster is restoring them. Do not stop any server until it finishes.", None)]
        }
        ShortageCause::NoCapacity => vec![remedy(
            "No server has the memory, disk space and port for another replica. Add memory (see \
             server-memory), free up disk space, or add a server with `kvorum cluster join`.",
            None,
        )],
        ShortageCause::NoServer => {
            vec![
                remedy(
                    "The cluster has too few servers. Start a missing seed or add a server with `kvorum cluster \
                     join`, and redundancy is restored automatically.",
                    None,
                ),
                remedy("Only if less redundancy is intended:", Some(accept)),
            ]
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_cluster::{ServerId, ShardId};

    #[test]
    fn a_blocked_leave_names_its_shards_and_its_cause() {
        let cause = ShortageCause::NoCapacity;
        let blocked = [0, 2].map(|shard| BlockedLeave { server: ServerId(3), shard: ShardId(shard), cause });
        let (problem, _) = &blocked_leaves(&blocked, "a:1")[0];
        assert_eq!(problem.title, "Server 3 cannot finish leaving: no server can take shards 0 and 2");
        assert!(problem.remedies[0].text.contains("memory, disk space"));
    }

    #[test]
    fn shortages_are_risks_unless_a_dead_server_explains_them() {
        let titles = |cause, up| {
            let groups = [Some(ShardId(0)), Some(ShardId(1)), None];
            let shortages = groups.map(|shard| Shortage { shard, available: 2, wanted: 3, cause });
            let found = problems(&shortages, &[ServerRow { up, ..ServerRow::default() }], "a:1");
            assert!(found.iter().all(|(problem, _)| problem.level == Level::Risk));
            found.into_iter().map(|(problem, _)| problem.title).collect::<Vec<_>>()
        };
        let both = ["Shards 0 and 1 have 2 of 3 replicas", "The meta group has 2 of 3 voters"];
        assert_eq!(titles(ShortageCause::NoServer, false), both);
        assert_eq!(titles(ShortageCause::ServersDown, true), both);
        assert_eq!(titles(ShortageCause::ServersDown, false), [""; 0]);
    }
}
