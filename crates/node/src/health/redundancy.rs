//! The groups that lack voters, as this server sees them.

use crate::health::placement::Placement;
use crate::shard::registry::Shards;
use kvorum_cluster::{ObservedGroups, ShardId, Shortage, View};
use kvorum_raft::metrics::Metrics;

/// See [`kvorum_cluster::Topology::shortages`].
pub(crate) fn shortages(view: &View, shards: &Shards, placement: &Placement) -> Vec<Shortage> {
    // A replica that is joining or has left knows only past voters.
    let voters = |shard: ShardId| {
        let here = shards.get(shard).filter(|here| here.group().is_committed_voter())?;
        Some(here.group().voter_sets())
    };
    view.topology.shortages(&ObservedGroups {
        unheard: &view.outage.servers,
        meta_voters: &shards.meta_group().map(|group| group.voter_sets()).unwrap_or_default(),
        voters: &voters,
        fits: &placement.fits(),
    })
}

/// Reports the wanted replica count, and what each group of the cluster lacks.
pub(crate) fn report(view: &View, shortages: &[Shortage], out: &mut dyn Metrics) {
    let wanted = view.topology.replica_target();
    out.gauge("kvorum_replicas_wanted", "Target number of replicas per shard.", &[], wanted.into());
    for shard in view.topology.shards.iter().map(|shard| Some(shard.id)).chain([None]) {
        let shortage = shortages.iter().find(|shortage| shortage.shard == shard);
        let label = shard.map_or_else(|| "meta".to_owned(), |shard| shard.0.to_string());
        out.gauge(
            "kvorum_replicas_missing",
            "Voters of the group that are down, are still being copied, or have no server.",
            &[("shard", label.as_str())],
            shortage.map_or(0, |shortage| shortage.wanted - shortage.available) as f64,
        );
    }
}
