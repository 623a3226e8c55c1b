//! Runs twenty thousand random commands on three servers in standalone mode and on Redis 8.6. The replies must
//! be equal. So must the replies and messages in random conversations of two connections.
//!
//! `KVORUM_COMMANDS` and `KVORUM_CONVERSATIONS` set their numbers for each endpoint. `KVORUM_SEED=n` repeats a run.

use anyhow::{Context, Result, ensure};
use kvorum_testkit::cluster::LENIENT_SELECT;
use kvorum_testkit::differential::{self, Pair, Scope};
use kvorum_testkit::random::Random;
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::wait::Fatal;
use kvorum_testkit::{Cluster, Proxy, Shape, repetitions};

const COMMANDS: u64 = 20_000;

/// Random commands include a SELECT that fails.
async fn start(mut shape: Shape) -> Result<Cluster> {
    shape.settings.push(LENIENT_SELECT.to_owned());
    Cluster::start(shape).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_commands_are_answered_as_redis_does() -> Result<()> {
    let cluster = start(Shape::standalone(3, "quorum-memory")).await?;
    let runtime = tokio::runtime::Handle::current();
    compare_commands(COMMANDS, Scope::Standalone, || {
        tokio::task::block_in_place(|| runtime.block_on(cluster.leader(0)))
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_commands_go_through_an_endpoint_and_the_proxy() -> Result<()> {
    let cluster = crate::suite::with_steady_endpoints().await?;
    compare_at_endpoints(&cluster, cluster.follower_of(0).await?, Scope::Standalone).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_commands_go_through_an_endpoint_and_the_proxy_in_a_pinned_database() -> Result<()> {
    compare_at_endpoints(&crate::suite::with_steady_shards().await?, 1, Scope::Pinned).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_commands_go_through_an_endpoint_and_the_proxy_across_shards() -> Result<()> {
    let cluster = crate::suite::with_steady_shards().await?;
    compare_at_endpoints(&cluster, 1, Scope::Sharded).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_pipelines_across_shards_fit_an_order_on_redis() -> Result<()> {
    let cluster = crate::suite::with_steady_shards().await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    let redis = Redis::reference(&[])?;
    let (_, seed) = Random::for_run("differential");
    for ours in [cluster.leader_port(1), proxy.addr()] {
        let pair = Pair { ours, redis: redis.addr(), scope: Scope::Sharded };
        tokio::task::block_in_place(|| differential::compare_pipelines(&pair, seed, repetitions(100, 2000)))?;
    }
    Ok(())
}

async fn compare_at_endpoints(cluster: &Cluster, server: u16, scope: Scope) -> Result<()> {
    let count = match std::env::var("KVORUM_COMMANDS") {
        Ok(count) => count.parse()?,
        Err(_) => repetitions(COMMANDS / 2, COMMANDS),
    };
    let proxy = Proxy::start(cluster, &[]).await?;
    for (name, addr) in [("endpoint", cluster.leader_port(server)), ("proxy", proxy.addr())] {
        // A second lookup means that an error has revealed a failover.
        let mut addr = Some(addr);
        let find = || addr.take().context("a command found no leader").context(Fatal);
        compare_commands(count, scope, find).context(name)?;
    }
    Ok(())
}

/// `leader` returns the address to test, at first and after each failover.
fn compare_commands(count: u64, scope: Scope, mut leader: impl FnMut() -> Result<String>) -> Result<()> {
    let (_, seed) = Random::for_run("differential");
    let redis = Redis::reference(&[])?;
    let pair = Pair { ours: leader()?, redis: redis.addr(), scope };
    let found = tokio::task::block_in_place(|| differential::run(pair, seed, count, 5, leader))?;
    eprintln!(
        "{} commands, {} exchanged dumps, {} interrupted",
        found.commands, found.dumps, found.interrupted
    );
    ensure!(found.missing.is_empty(), "commands that are not there: {:?}", found.missing);
    ensure!(found.dumps > 0, "no DUMP was exchanged");
    ensure!(
        found.differences.is_empty(),
        "{} differences\n\n{}",
        found.differences.len(),
        found.differences.join("\n\n")
    );
    Ok(())
}

/// Compares conversations on each endpoint with Redis. Every endpoint gets different ones.
fn converse_on(endpoints: &[String], leaders: &[String], default_count: u64) -> Result<()> {
    let (count, first_seed) = match std::env::var("KVORUM_CONVERSATIONS") {
        Ok(count) => (count.parse()?, Random::for_run("differential").1),
        Err(_) => (default_count, 1),
    };
    let redis = Redis::reference(&[])?;
    for (seed, endpoint) in (first_seed..).zip(endpoints) {
        let scope = if leaders.len() > 1 { Scope::Sharded } else { Scope::Standalone };
        let pair = Pair { ours: endpoint.clone(), redis: redis.addr(), scope };
        let differences = tokio::task::block_in_place(|| differential::converse(&pair, leaders, seed, count))
            .map_err(|error| error.context(format!("{endpoint}, seed {first_seed}")))?;
        ensure!(differences.is_empty(), "{endpoint}, seed {first_seed}\n\n{}", differences.join("\n\n"));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_conversations_go_as_with_redis() -> Result<()> {
    let cluster = start(Shape::standalone(1, "quorum-memory")).await?;
    converse_on(&[cluster.leader(0).await?], &[], 25)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_conversations_go_through_endpoints_and_the_proxy() -> Result<()> {
    let mut shape = crate::suite::steady_endpoints();
    // Each thread has its own link, and nothing shows when the invalidations on another link have arrived.
    shape.settings.push("threads = 1".to_owned());
    let cluster = start(shape).await?;
    let proxy = Proxy::start(&cluster, &["--endpoint-strict-select=false"]).await?;
    let leader = cluster.leader(0).await?;
    converse_on(&[&cluster.leader_endpoints().await?[..], &[proxy.addr()]].concat(), &[leader], 8)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_conversations_go_through_an_endpoint_and_the_proxy_across_shards() -> Result<()> {
    let mut shape = Shape { servers: 1, shards: 3, mode: "cluster", ..crate::suite::steady_endpoints() };
    shape.settings.push("threads = 1".to_owned());
    let cluster = start(shape).await?;
    let proxy = Proxy::start(&cluster, &["--endpoint-strict-select=false"]).await?;
    let mut leaders = Vec::new();
    for shard in 0..3 {
        leaders.push(cluster.leader(shard).await?);
    }
    converse_on(&[cluster.leader_port(1), proxy.addr()], &leaders, 6)
}

#[test]
fn the_oracle_keeps_its_data_through_a_restart() -> Result<()> {
    for arguments in [&["--save", "3600", "1"][..], &["--appendonly", "yes"]] {
        let mut redis = Redis::start(arguments)?;
        assert!(redis.start_again("k", 3).is_err(), "it runs already");
        assert_eq!(redis.connect()?.call(&["SET", "k", "abc"])?.render(), "OK");
        redis.stop()?;
        redis.start_again("k", 3)?;
    }
    Ok(())
}

#[test]
fn each_master_of_an_oracle_cluster_has_a_replica() -> Result<()> {
    let nodes = Redis::cluster_of(2, 1, &[])?;
    for (master, replica) in [(0, 2), (1, 3)] {
        let info = nodes[replica].connect()?.call(&["INFO", "replication"])?.text().unwrap_or_default();
        assert!(info.contains(&format!("master_port:{}\r", nodes[master].port())), "{info}");
    }
    Ok(())
}
