//! Small forms of `cargo xtask bench capacity` and of the life-cycle test under memory limits.

use anyhow::Result;
use kvorum_jepsen::{Verdict, lifecycle};
use kvorum_testkit::os::binary;
use kvorum_testkit::random::Random;
use kvorum_testkit::workload::capacity;
use kvorum_testkit::workload::dataset::Dataset;
use kvorum_testkit::{Cluster, Shape};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_servers_survive_churn_a_catch_up_and_a_backup() -> Result<()> {
    let settings = vec!["election-timeout-max-ms = 3000".to_owned(), "leader-balance = false".to_owned()];
    let shape = Shape { settings, memory: Some(256 << 20), ..Shape::standalone(3, "quorum-fsync") };
    let result = capacity::of_cluster(&mut Cluster::start(shape).await?, Dataset::Sessions).await?;
    assert!(result.keys >= 55_000, "{} sessions", result.keys);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nearly_full_servers_keep_the_life_cycle_invariants() {
    let seed = Random::for_run("capacity").1;
    let testing =
        lifecycle::on_processes(binary::kvorum(), seed, lifecycle::Length::Episodes(1), Some(160 << 20));
    assert_eq!(testing.await, Verdict::Held);
}
