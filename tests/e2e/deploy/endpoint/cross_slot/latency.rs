//! A script of many calls, on a network with delays.

use std::time::Duration;

use anyhow::Result;
use kvorum_testkit::Nemesis;
use kvorum_testkit::fault::Fault;

use super::super::sharded;

const LOCKS: usize = 500;
const RENEW: &str = "local n=0;for _,lock in ipairs(KEYS)do if(redis.call('HGET',lock,'owner'))then \
                     n=n+redis.call('PEXPIRE',lock,600000)end end return(n)";

/// If each call took a round trip, the script would exceed its time limit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_script_renews_locks_on_distant_shards() -> Result<()> {
    let mut cluster = sharded(&[]).await?;
    for shard in 0..3 {
        cluster.transfer(shard, shard + 1).await?;
    }
    let client = &mut cluster.connect_endpoint(2).await?;
    let locks: Vec<_> = (0..LOCKS).map(|n| format!("order:{n}")).collect();
    client
        .pipeline(&Vec::from_iter(locks.iter().map(|lock| super::words(&format!("HSET {lock} owner 1")))))
        .await?;
    cluster.inflict(&Fault::Delay(Duration::from_micros(2500)))?;
    client.expect(&format!("EVAL `{RENEW}` {LOCKS} {} => (integer) {LOCKS}", locks.join(" "))).await?;
    client.expect("PERSIST order:0 => (integer) 1").await
}
