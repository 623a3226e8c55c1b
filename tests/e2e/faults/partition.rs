//! A leader and half of the clients are cut off from the other servers. The servers have proxies between them, or run in network
//! namespaces, where the kernel drops packets.
//!
//! `kvorum_testkit::workload::trial` describes the conditions that must hold. During a one-way cut some data still flow, so the other servers notice
//! the broken leader only when a keep-alive fails.

use std::time::Duration;

use anyhow::Result;
use kvorum_testkit::random::Random;
use kvorum_testkit::workload::trial::{cut_off, harm};
use kvorum_testkit::{Cluster, Fault, Network, Shape};

async fn cluster(network: Network) -> Result<Cluster> {
    let settings = vec!["failover-hold-ms = 1000".to_owned(), "write-timeout-ms = 2000".to_owned()];
    Cluster::start(Shape { settings, network, ..Shape::default() }).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_in_the_minority() -> Result<()> {
    let (mut random, _) = Random::for_run("partition");
    let mut cluster = cluster(Network::Proxied).await?;
    cut_off(&mut cluster, "partition", |map, n| Fault::split(map, &[n]), &mut random).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_behind_a_one_way_partition_in_each_direction() -> Result<()> {
    let (mut random, _) = Random::for_run("partition_one_way");
    let mut cluster = cluster(Network::Proxied).await?;
    cut_off(&mut cluster, "partition_mute", Fault::mute, &mut random).await?;
    cut_off(&mut cluster, "partition_deaf", Fault::deafen, &mut random).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_links_and_connections_that_break() -> Result<()> {
    let (mut random, _) = Random::for_run("partition_links");
    let mut cluster = cluster(Network::Proxied).await?;
    let faults: [fn(&_, u16) -> Fault; 4] = [
        |_, _| Fault::Delay(Duration::from_millis(30)),
        |_, _| Fault::Reset,
        |_, victim| Fault::Freeze(victim),
        |_, victim| Fault::Kill(victim),
    ];
    harm(&mut cluster, "partition_links", &faults, Duration::from_secs(2), &mut random).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_namespaces_a_leader_in_the_minority() -> Result<()> {
    let (mut random, _) = Random::for_run("namespaces_partition");
    let mut cluster = cluster(Network::Namespaces).await?;
    cut_off(&mut cluster, "namespaces_partition", |map, n| Fault::split(map, &[n]), &mut random).await?;
    cut_off(&mut cluster, "namespaces_mute", Fault::mute, &mut random).await?;
    cut_off(&mut cluster, "namespaces_deaf", Fault::deafen, &mut random).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_namespaces_killed_frozen_and_on_a_lossy_network() -> Result<()> {
    let (mut random, _) = Random::for_run("namespaces_harm");
    let mut cluster = cluster(Network::Namespaces).await?;
    let faults: [fn(&_, u16) -> Fault; 4] = [
        |_, victim| Fault::Kill(victim),
        |_, victim| Fault::Freeze(victim),
        |_, _| Fault::Lose(10),
        |_, victim| Fault::Kill(victim),
    ];
    harm(&mut cluster, "namespaces_harm", &faults, Duration::from_secs(2), &mut random).await
}
