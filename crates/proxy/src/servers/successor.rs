//! Decides when a proxy leaves its cluster for one that was restored or recovered from it.
//!
//! Contract: the search sends no password. Leaving cannot be undone, so any doubt keeps the proxy where it is.

use crate::Shared;
use futures::future::join_all;
use kvorum_cluster::Address;
use kvorum_connection::command::proxy_protocol::for_proxy::Status;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tracing::warn;

/// The pause between two searches.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// A cluster must lack a majority for this long, so that a stall of the network does not count as its loss.
const LEAST_OUTAGE: Duration = Duration::from_secs(3);

/// A server that has answered.
#[derive(Clone, Debug)]
struct Sighting {
    address: Address,
    is_seed: bool,
    cluster_id: String,
    /// Whether it is part of a majority of its cluster.
    has_majority: bool,
    /// The Unix time as of which it has the data of the proxy's cluster; `None` if that is no ancestor.
    inherited_until_ms: Option<u64>,
}

/// What a proxy knows when it decides.
struct Situation<'a> {
    cluster_id: &'a str,
    /// The clusters that the proxy has left.
    predecessors: &'a [String],
    is_pinned: bool,
    /// For how long no server of its cluster has been seen in a majority.
    outage: Duration,
    sightings: &'a [Sighting],
}

#[derive(Debug)]
enum Decision<'a> {
    /// With the reason against each server of another cluster.
    Stay(Vec<(&'a Sighting, Refusal)>),
    Switch(&'a Sighting),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
enum Refusal {
    #[error("its lineage does not name the proxy's cluster; restart the proxy to use it")]
    Unrelated,
    #[error("the proxy has left it for its successor; stop its servers")]
    Predecessor,
    #[error("it is a successor, but --follow-successor is off; restart the proxy to use it")]
    Pinned,
    #[error("it is a successor, but this address is not among the proxy's seeds")]
    NotSeed,
    #[error("it is a successor, but this server is demoted or not part of a majority")]
    Partitioned,
    #[error("it is a successor, but the proxy's cluster had a majority within the last {LEAST_OUTAGE:?}")]
    NotLost,
    #[error("it is a successor, but so is another cluster at the seeds; stop one of them")]
    Ambiguous,
}

fn decide<'a>(situation: &Situation<'a>) -> Decision<'a> {
    let (own, others): (Vec<_>, Vec<_>) =
        situation.sightings.iter().partition(|server| server.cluster_id == situation.cluster_id);
    let is_lost = situation.outage >= LEAST_OUTAGE && !own.iter().any(|server| server.has_majority);
    let objection = |server: &Sighting| match server {
        _ if situation.predecessors.contains(&server.cluster_id) => Some(Refusal::Predecessor),
        Sighting { inherited_until_ms: None, .. } => Some(Refusal::Unrelated),
        _ if situation.is_pinned => Some(Refusal::Pinned),
        Sighting { is_seed: false, .. } => Some(Refusal::NotSeed),
        Sighting { has_majority: false, .. } => Some(Refusal::Partitioned),
        _ => (!is_lost).then_some(Refusal::NotLost),
    };
    let mut candidates = others.iter().copied().filter(|server| objection(server).is_none());
    match candidates.next() {
        Some(first) if candidates.all(|other| other.cluster_id == first.cluster_id) => {
            Decision::Switch(first)
        }
        _ => {
            let refuse = |server| (server, objection(server).unwrap_or(Refusal::Ambiguous));
            Decision::Stay(others.into_iter().map(refuse).collect())
        }
    }
}

/// Whether a server shows that its cluster can still serve. A demoted one counts like one without a majority.
fn has_majority(status: &Status) -> bool {
    !status.is_partitioned && !status.is_demoted
}

/// Returns the ID of the cluster to switch to. Until then, it keeps [`Shared::refusals`] current.
pub(crate) async fn await_successor(shared: &Shared, predecessors: &[String], is_pinned: bool) -> String {
    let mut lost_at: Option<Instant> = None;
    loop {
        sleep(SEARCH_INTERVAL).await;
        let Some(cluster_id) = shared.servers.cluster_id().filter(|_| !follows_majority(shared)) else {
            lost_at = None;
            shared.refusals.lock().clear();
            continue;
        };
        let sightings = survey(shared, cluster_id).await;
        let has_returned = follows_majority(shared)
            || sightings.iter().any(|server| server.cluster_id == cluster_id && server.has_majority);
        lost_at = (!has_returned).then(|| lost_at.unwrap_or_else(Instant::now));
        let outage = lost_at.map_or(Duration::ZERO, |at| at.elapsed());
        match decide(&Situation { cluster_id, predecessors, is_pinned, outage, sightings: &sightings }) {
            Decision::Stay(refusals) => report(shared, &refusals),
            Decision::Switch(server) => {
                warn!(
                    from = cluster_id,
                    to = server.cluster_id,
                    seed = %server.address,
                    data_as_of_ms = server.inherited_until_ms,
                    clients = shared.port.clients.len(),
                    "switching to the cluster's successor; disconnecting all clients, because its data may be older"
                );
                return server.cluster_id.clone();
            }
        }
    }
}

/// Whether an open connection leads to a majority. A full server answers on those, but refuses new ones.
fn follows_majority(shared: &Shared) -> bool {
    if shared.contact.lock().as_ref().is_ok_and(|status| status.is_demoted) {
        return false;
    }
    let is_in_contact = shared.contact.lock().as_ref().is_ok_and(has_majority);
    is_in_contact || shared.accounts.all().iter().any(|account| account.followed.borrow().has_majority())
}

/// Asks all members and seeds for their status.
async fn survey(shared: &Shared, cluster_id: &str) -> Vec<Sighting> {
    let servers = &shared.servers;
    let ask = async |address| {
        let connection = servers.open(address).await.ok()?;
        let status = connection.status;
        Some(Sighting {
            is_seed: servers.is_seed(&connection.address),
            address: connection.address,
            has_majority: has_majority(&status),
            inherited_until_ms: status.lineage.inherited_until_ms(cluster_id),
            cluster_id: status.cluster_id,
        })
    };
    join_all(servers.candidates().into_iter().map(ask)).await.into_iter().flatten().collect()
}

fn report(shared: &Shared, refusals: &[(&Sighting, Refusal)]) {
    let line = |(server, refusal): &(&Sighting, Refusal)| {
        format!("{}: refusing cluster {}: {refusal}", server.address, server.cluster_id.escape_debug())
    };
    let mut lines: Vec<String> = refusals.iter().map(line).collect();
    lines.sort();
    let known = &mut *shared.refusals.lock();
    if lines.iter().any(|line| !known.contains(line)) {
        warn!(reasons = lines.join("; "), "not switching to another cluster");
    }
    *known = lines;
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A seed in a majority. Clusters whose names begin with "heir" descend from "own".
    fn seed(cluster_id: &str) -> Sighting {
        Sighting {
            address: Address::new(cluster_id, 7100),
            is_seed: true,
            cluster_id: cluster_id.to_owned(),
            has_majority: true,
            inherited_until_ms: cluster_id.starts_with("heir").then_some(1),
        }
    }

    fn partitioned(cluster_id: &str) -> Sighting {
        Sighting { has_majority: false, ..seed(cluster_id) }
    }

    fn member(cluster_id: &str) -> Sighting {
        Sighting { is_seed: false, ..seed(cluster_id) }
    }

    fn lost(sightings: &[Sighting]) -> Situation<'_> {
        Situation { cluster_id: "own", predecessors: &[], is_pinned: false, outage: LEAST_OUTAGE, sightings }
    }

    fn outcome<'a>(situation: &Situation<'a>) -> Result<&'a str, Vec<Refusal>> {
        match decide(situation) {
            Decision::Switch(server) => Ok(&server.cluster_id),
            Decision::Stay(refusals) => Err(refusals.into_iter().map(|(_, refusal)| refusal).collect()),
        }
    }

    #[test]
    fn a_successor_at_a_seed_replaces_a_lost_cluster() {
        for sightings in [
            vec![seed("heir")],
            vec![seed("heir"), seed("heir"), member("heir")],
            vec![partitioned("own"), seed("stranger"), seed("heir")],
            vec![partitioned("heir-2"), member("heir-3"), seed("heir")],
        ] {
            assert_eq!(outcome(&lost(&sightings)), Ok("heir"), "{sightings:?}");
        }
    }

    #[test]
    fn every_other_cluster_is_refused_with_its_reason() {
        for (sightings, refusals) in [
            (vec![], vec![]),
            (vec![partitioned("own")], vec![]),
            (vec![seed("stranger")], vec![Refusal::Unrelated]),
            (vec![member("heir")], vec![Refusal::NotSeed]),
            (vec![partitioned("heir")], vec![Refusal::Partitioned]),
            (vec![seed("heir"), partitioned("own"), member("own")], vec![Refusal::NotLost]),
            (vec![seed("heir"), seed("heir-2")], vec![Refusal::Ambiguous; 2]),
        ] {
            assert_eq!(outcome(&lost(&sightings)), Err(refusals), "{sightings:?}");
        }
    }

    #[test]
    fn nobody_is_advised_to_return_to_a_predecessor() {
        let sightings = [seed("left")];
        let situation = Situation { predecessors: &["left".to_owned()], ..lost(&sightings) };
        assert_eq!(outcome(&situation), Err(vec![Refusal::Predecessor]));
    }

    #[test]
    fn a_short_outage_or_the_setting_keeps_the_cluster() {
        let sightings = [seed("heir")];
        let recent = Situation { outage: LEAST_OUTAGE / 2, ..lost(&sightings) };
        assert_eq!(outcome(&recent), Err(vec![Refusal::NotLost]));
        let pinned = Situation { is_pinned: true, ..lost(&sightings) };
        assert_eq!(outcome(&pinned), Err(vec![Refusal::Pinned]));
    }
}
