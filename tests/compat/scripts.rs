//! Every golden script over TCP, in RESP2 and RESP3, on a cluster and on a real Redis.
//!
//! | scripts | Kvorum | Redis |
//! |---|---|---|
//! | `crates/keyspace/tests/scripts` | the leader of three servers in standalone mode (and the bare keyspace, by that crate's tests) | a single one |
//! | `tests/scripts/connection`, `…/server`, `…/transactions`, `…/blocking`, `…/pubsub` | the same | the same |
//! | `tests/scripts/cluster` | the leader of the first of two shards | the first of two nodes of a cluster |
//!
//! In RESP2 both servers must give the replies of the script. In RESP3 Kvorum must give the same replies as Redis, with the same types.
//! `KVORUM_SCRIPT=part-of-a-name` plays only some scripts. `UPDATE_SCRIPTS=1` writes Redis's replies into the scripts below `tests/scripts`, except
//! for replies that are marked as different.

use anyhow::Result;
use kvorum_testkit::golden::play_on_both;
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::{Cluster, Shape};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripts_hold_on_three_servers_that_look_like_one_redis() -> Result<()> {
    // Some scripts read a TTL to the second, which a slow fsync would change.
    let cluster = Cluster::start(Shape::standalone(3, "quorum-memory")).await?;
    let redis = Redis::start(&[])?;
    let folders = [
        "crates/keyspace/tests/scripts",
        "tests/scripts/connection",
        "tests/scripts/server",
        "tests/scripts/transactions",
        "tests/scripts/blocking",
        "tests/scripts/pubsub",
    ];
    play_on_both(&folders, &cluster.leader(0).await?, &redis.addr())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripts_hold_on_a_cluster() -> Result<()> {
    let cluster = Cluster::start(Shape { shards: 2, ..Shape::default() }).await?;
    let nodes = Redis::cluster()?;
    play_on_both(&["tests/scripts/cluster"], &cluster.leader(0).await?, &nodes[0].addr())
}
