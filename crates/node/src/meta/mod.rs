//! The meta group, which replicates the topology: its replica on this server ([`group`]), and the requests that
//! change the topology ([`changes`]).
//!
//! Left out: acting on a new topology. The drivers in [`membership`](crate::membership) do that.

pub(crate) mod changes;
pub(crate) mod group;
pub(crate) mod old_levels;
pub(crate) mod replacements;
pub(crate) mod serving;
pub(crate) mod upgrade;
pub(crate) mod users;

use kvorum_cluster::Topology;
use kvorum_raft::Member;
use std::collections::BTreeMap;
use std::time::Duration;

/// How often the membership drivers check whether there is something to do.
pub(crate) const TURN: Duration = Duration::from_millis(200);

/// Time-out of one step of a membership change. The step is repeated after that.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// The members that a shard's group should have according to the topology.
pub(crate) fn members(topology: &Topology, shard: &kvorum_cluster::Shard) -> BTreeMap<u64, Member> {
    let members = shard.members().filter_map(|replica| {
        let server = topology.server(replica.server)?;
        Some((replica.id.0, Member { server: server.id.0, addr: server.peer_addr() }))
    });
    members.collect()
}
