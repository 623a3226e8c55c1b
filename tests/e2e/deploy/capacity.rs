//! Small forms of `cargo xtask bench capacity` and of the life-cycle test under memory limits.

use anyhow::Result;
use kvorum_jepsen::{Verdict, lifecycle};
use kvorum_testkit::os::binary;
use kvorum_testkit::random::Random;
use kvorum_testkit::workload::capacity;
use kvorum_testkit::workload::dataset::Dataset;
use kvorum_testkit::{Cluster, Shape};

use crate::suite::reference::eviction::{each, figure};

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_memory_beside_the_data_limits_connections() -> Result<()> {
    kvorum_testkit::workload::storm::many_files()?;
    let mut cluster =
        Cluster::start(Shape { memory: Some(128 << 20), ..Shape::standalone(1, "none") }).await?;
    let mut client = cluster.connect(1, 0).await?;
    each(&mut client, 0..900, "SETRANGE k# 65000 x").await?;
    let is_measured = async |_: &mut Cluster| {
        anyhow::ensure!(figure(&mut client, "server_memory_data").await? >= 900 * 65_000);
        Ok(())
    };
    cluster.wait("the data is measured", is_measured).await?;
    let mut idle = Vec::new();
    loop {
        let mut connection = cluster.connect(1, 0).await?;
        if let Some(error) = connection.call(&["PING"]).await?.error() {
            assert_eq!(error, "ERR max number of clients reached (the server's memory)");
            break;
        }
        idle.push(connection);
    }
    assert!((2_000..2_400).contains(&idle.len()), "{} connections", idle.len());
    Ok(())
}
