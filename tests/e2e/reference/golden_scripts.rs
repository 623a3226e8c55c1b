//! Every golden script over TCP, in RESP2 and RESP3, on a cluster and on Redis 8.6.
//!
//! | scripts | Kvorum | Redis |
//! |---|---|---|
//! | `crates/keyspace/tests/scripts` | the leader of three servers in standalone mode (and the bare keyspace, by that crate's tests) | a single one |
//! | `tests/scripts/connection`, `…/server`, `…/transactions`, `…/blocking`, `…/pubsub` | the same | the same |
//! | `tests/scripts/cluster` | the leader of the first of two shards | the first of two nodes of a cluster |
//!
//! The scripts of standalone mode also run through a follower's endpoint and a proxy, and in RESP2 through the
//! leader's endpoint and a unix socket, and then in a pinned database of three shards. Those of a cluster do not: they describe the redirects of data ports.
//!
//! In RESP2 both servers must give the replies of the script. In RESP3 Kvorum must give the same replies as Redis, with the same types.
//! `KVORUM_SCRIPT=part-of-a-name` plays only some scripts. `UPDATE_SCRIPTS=1` writes Redis's replies into the scripts below `tests/scripts`, except
//! for replies that are marked as different.

use anyhow::{Context, Result, ensure};
use kvorum_testkit::golden::{play_on_both, play_pinned, play_through};
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::{Cluster, Proxy, Shape, Via};
use tokio::task::JoinSet;

pub(crate) const STANDALONE: [&str; 6] = [
    "crates/keyspace/tests/scripts",
    "tests/scripts/connection",
    "tests/scripts/server",
    "tests/scripts/transactions",
    "tests/scripts/blocking",
    "tests/scripts/pubsub",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripts_hold_on_three_servers_that_look_like_one_redis() -> Result<()> {
    // Some scripts read a TTL to the second, which a slow fsync would change.
    let cluster = Cluster::start(Shape::standalone(3, "quorum-memory")).await?;
    let redis = Redis::reference(&[])?;
    play_on_both(&STANDALONE, &cluster.leader(0).await?, &redis.addr())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripts_hold_on_a_cluster() -> Result<()> {
    let cluster = Cluster::start(Shape { shards: 2, ..Shape::default() }).await?;
    let nodes = Redis::cluster()?;
    play_on_both(&["tests/scripts/cluster"], &cluster.leader(0).await?, &nodes[0].addr())
}

/// The scripts mostly wait, so each endpoint gets its own cluster and all run at the same time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripts_hold_through_endpoints_and_the_proxy() -> Result<()> {
    let mut clusters = Vec::new();
    for _ in 0..4 {
        clusters.push(crate::suite::with_steady_endpoints().await?);
    }
    let [local, _, _] = clusters[0].leader_endpoints().await?;
    let [_, remote, _] = clusters[1].leader_endpoints().await?;
    let [_, _, socket] = clusters[2].leader_endpoints().await?;
    let proxy = Proxy::start(&clusters[3], &[]).await?;
    let mut runs = JoinSet::new();
    for (name, addr) in [("the leader's endpoint", local), ("the unix socket", socket)] {
        runs.spawn_blocking(move || play_through(Via::Endpoint, &STANDALONE, &addr, None).context(name));
    }
    for (via, addr) in [(Via::Endpoint, remote), (Via::Proxy, proxy.addr())] {
        let redis = Redis::reference(&[])?;
        runs.spawn_blocking(move || {
            play_through(via, &STANDALONE, &addr, Some(&redis.addr())).context(via.name())
        });
    }
    join(runs).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripts_hold_through_endpoints_and_the_proxy_in_a_pinned_database() -> Result<()> {
    let clusters = [crate::suite::with_steady_shards().await?, crate::suite::with_steady_shards().await?];
    let endpoint = clusters[0].leader_port(1);
    let proxy = Proxy::start(&clusters[1], &[]).await?;
    let addr = proxy.addr();
    let redis = Redis::reference(&[])?;
    let mut runs = JoinSet::new();
    runs.spawn_blocking(move || play_pinned(Via::Endpoint, &STANDALONE, &endpoint, None).context("endpoint"));
    runs.spawn_blocking(move || {
        play_pinned(Via::Proxy, &STANDALONE, &addr, Some(&redis.addr())).context("proxy")
    });
    join(runs).await
}

async fn join(runs: JoinSet<Result<()>>) -> Result<()> {
    let errors = runs.join_all().await.into_iter().filter_map(Result::err);
    let errors: Vec<String> = errors.map(|error| format!("{error:#}")).collect();
    ensure!(errors.is_empty(), "{}", errors.join("\n\n"));
    Ok(())
}
