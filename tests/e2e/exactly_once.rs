//! Short runs of the exactly-once test of `jepsen/`, in both modes, through an endpoint and through a proxy.
//!
//! In cluster mode, all jepsen workloads run alongside, and must see no error either.

use std::time::Duration;

use kvorum_jepsen::{ExactlyOncePlan, Verdict, workload};
use kvorum_testkit::os::binary;
use kvorum_testkit::random::Random;
use kvorum_testkit::{Via, repetitions};

fn sharded(via: Via) -> ExactlyOncePlan {
    ExactlyOncePlan {
        via,
        is_standalone: false,
        faults: repetitions(8, 100),
        workloads: workload::ALL,
        pause: Duration::from_millis(25),
        hold_ms: Some(30_000),
        seed: Random::for_run("exactly_once").1,
        program: binary::kvorum().to_owned(),
    }
}

fn standalone(via: Via) -> ExactlyOncePlan {
    ExactlyOncePlan { is_standalone: true, faults: repetitions(4, 100), workloads: &[], ..sharded(via) }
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
    assert_eq!(standalone(Via::Proxy).run().await, Verdict::Held);
}
