//! Runs twenty thousand random commands on three servers in standalone mode and on a real Redis. The replies must
//! be equal. So must the replies and messages in random conversations of two connections; `KVORUM_CONVERSATIONS` is their number.
//!
//! `cargo xtask fuzz differential` runs more of them. `KVORUM_SEED=n` repeats a run.

use anyhow::{Result, ensure};
use kvorum_testkit::differential::{self, Pair};
use kvorum_testkit::random::Random;
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::{Cluster, Shape};

const COMMANDS: u64 = 20_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_commands_are_answered_as_redis_does() -> Result<()> {
    let (_, seed) = Random::for_run("differential");
    let cluster = Cluster::start(Shape::standalone(3, "quorum-memory")).await?;
    let redis = Redis::start(&[])?;
    let pair = Pair { ours: cluster.leader(0).await?, redis: redis.addr() };
    let runtime = tokio::runtime::Handle::current();
    let leader = || tokio::task::block_in_place(|| runtime.block_on(cluster.leader(0)));
    let found = tokio::task::block_in_place(|| differential::run(pair, seed, COMMANDS, 5, leader))?;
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
fn converse_on(endpoints: &[String], default_count: u64) -> Result<()> {
    let (count, first_seed) = match std::env::var("KVORUM_CONVERSATIONS") {
        Ok(count) => (count.parse()?, Random::for_run("differential").1),
        Err(_) => (default_count, 1),
    };
    let redis = Redis::up_to_7_4()?;
    for (seed, endpoint) in (first_seed..).zip(endpoints) {
        let pair = Pair { ours: endpoint.clone(), redis: redis.addr() };
        let differences = tokio::task::block_in_place(|| differential::converse(&pair, seed, count))?;
        ensure!(differences.is_empty(), "{endpoint}, seed {first_seed}\n\n{}", differences.join("\n\n"));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_conversations_go_as_with_redis() -> Result<()> {
    let cluster = Cluster::start(Shape::standalone(1, "quorum-memory")).await?;
    converse_on(&[cluster.leader(0).await?], 25)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_conversations_go_through_leader_ports_and_the_unix_socket() -> Result<()> {
    let settings = ["leader-balance = false", "election-timeout-max-ms = 3000"].map(str::to_owned).into();
    let shape = Shape { settings, ..Shape::standalone(3, "quorum-memory") };
    let cluster = Cluster::start(shape.with_leader_endpoints()).await?;
    converse_on(&cluster.leader_endpoints().await?, 8)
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
