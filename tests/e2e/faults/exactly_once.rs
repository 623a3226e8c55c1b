//! Runs of the exactly-once test of `jepsen/`, in both modes, through an endpoint and through a proxy.
//!
//! Either all jepsen workloads or a multiplexer run alongside, and must see no error either. Both together are too
//! slow for an unoptimized build.

use std::time::Duration;

use kvorum_jepsen::{ExactlyOncePlan, Verdict, workload};
use kvorum_testkit::os::binary;
use kvorum_testkit::random::Random;
use kvorum_testkit::{Via, repetitions};

pub(crate) fn sharded(via: Via) -> ExactlyOncePlan {
    ExactlyOncePlan {
        via,
        is_standalone: false,
        faults: repetitions(8, 100),
        workloads: workload::ALL,
        has_multiplexer: false,
        pause: Duration::from_millis(25),
        hold_ms: Some(30_000),
        seed: Random::for_run("exactly_once").1,
        program: binary::kvorum().to_owned(),
        windows_proxy: None,
    }
}

fn multiplexed(via: Via) -> ExactlyOncePlan {
    ExactlyOncePlan { faults: repetitions(4, 100), workloads: &[], has_multiplexer: true, ..sharded(via) }
}

pub(crate) fn standalone(via: Via) -> ExactlyOncePlan {
    ExactlyOncePlan { is_standalone: true, ..multiplexed(via) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_endpoint_hides_failovers_of_a_sharded_cluster() {
    assert_eq!(sharded(Via::Endpoint).run().await, Verdict::Held);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_endpoint_hides_failovers_of_a_standalone_cluster() {
    assert_eq!(standalone(Via::Endpoint).run().await, Verdict::Held);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_proxy_hides_failovers_of_a_sharded_cluster() {
    assert_eq!(sharded(Via::Proxy).run().await, Verdict::Held);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_proxy_hides_failovers_of_a_standalone_cluster() {
    let plan = ExactlyOncePlan { faults: 100, ..standalone(Via::Proxy) };
    assert_eq!(plan.run().await, Verdict::Held);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_multiplexer_at_an_endpoint_notices_no_failover_or_migration() {
    assert_eq!(multiplexed(Via::Endpoint).run().await, Verdict::Held);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_multiplexer_at_a_proxy_notices_no_failover_or_migration() {
    assert_eq!(multiplexed(Via::Proxy).run().await, Verdict::Held);
}
