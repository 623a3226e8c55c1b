//! The problems of shards, and of the meta group, that have fewer voters than the cluster wants.

use super::incidents::several;
use super::overview::ServerRow;
use super::problems::{Found, Level, Remedy, found, remedy};
use kvorum_cluster::{Shortage, ShortageCause};
use std::collections::{BTreeMap, BTreeSet};

/// One problem for all shards with the same shortage, and one for the meta group. `peer` is the address for commands.
pub(super) fn problems(shortages: &[Shortage], servers: &[ServerRow], peer: &str) -> Vec<Found> {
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
            let means =
                "Changes of the topology and of cluster-wide settings tolerate fewer failures than wanted.";
            (format!("The meta group has {available} of {wanted} voters"), means)
        } else {
            let verb = if shards.len() > 1 { "have" } else { "has" };
            let means = if available < 3 {
                "The failure of one more server can cause an outage."
            } else {
                "Fewer server failures are tolerated than wanted."
            };
            (format!("{} {verb} {available} of {wanted} replicas", several("Shard", &shards)), means)
        };
        found(Level::Risk, title, None, means, remedies(cause, available, peer))
    });
    problems.collect()
}

fn remedies(cause: ShortageCause, available: usize, peer: &str) -> Vec<Remedy> {
    let join = Some(format!("kvorum cluster join --server {peer} --new NEWHOST:PEERPORT"));
    match cause {
        ShortageCause::NoMajority | ShortageCause::ServersDown => {
            vec![remedy("Start the servers that are down, or check the network between the servers.", None)]
        }
        ShortageCause::Restoring => {
            vec![remedy("The cluster is restoring them. Stop no server meanwhile.", None)]
        }
        ShortageCause::NoCapacity => vec![remedy(
            "No server has the memory, disk space and port for another replica. Raise server-memory, free disk \
             space, or add a server:",
            join,
        )],
        ShortageCause::NoServer => {
            let accept = format!("kvorum cluster replicas --server {peer} --count {}", available.max(1));
            vec![
                remedy(
                    "The cluster has too few servers. Add one, and redundancy is restored automatically:",
                    join,
                ),
                remedy("Only if less redundancy is intended:", Some(accept)),
            ]
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_cluster::ShardId;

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
