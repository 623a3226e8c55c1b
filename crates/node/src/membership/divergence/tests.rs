//! Comparison of topologies. `node::tests::divergence` tests whole servers with corrupt data.

use super::Checks;
use kvorum_cluster::ServerId;
use kvorum_proto::admin::TopologyNote;

#[test]
fn topologies_are_compared_at_the_same_version() {
    let (checks, server) = (Checks::default(), ServerId(2));
    let note = |version, checksum| TopologyNote { version, checksum };
    let differs = || checks.0.lock().other_topology.contains(&server);
    assert!(!checks.compare_topology(server, note(4, 1), note(5, 2)) && !differs(), "it is only behind");
    assert!(checks.compare_topology(server, note(5, 1), note(5, 2)) && differs());
    assert!(!checks.compare_topology(server, note(5, 1), note(5, 2)) && differs(), "told once");
    assert!(!checks.compare_topology(server, note(6, 3), note(6, 3)) && !differs());
}
