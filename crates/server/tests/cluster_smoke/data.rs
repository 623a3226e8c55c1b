//! Commands, and the state that they replicate.

use anyhow::Result;
use kvorum_testkit::golden::play_on;
use kvorum_testkit::{Value, wait};

use crate::support::{call, expect, kill_leader, leader, sharded, standalone, start};

#[tokio::test]
async fn golden_scripts_of_connections_and_the_server_pass() -> Result<()> {
    let cluster = start(standalone()).await?;
    play_on(&["tests/scripts/connection", "tests/scripts/server"], &cluster.leader(0).await?)
}

#[tokio::test]
async fn golden_scripts_of_transactions_blocking_commands_and_pubsub_pass() -> Result<()> {
    let cluster = start(standalone()).await?;
    let directories = ["tests/scripts/transactions", "tests/scripts/blocking", "tests/scripts/pubsub"];
    play_on(&directories, &cluster.leader(0).await?)
}

#[tokio::test]
async fn golden_scripts_of_cluster_mode_pass() -> Result<()> {
    let cluster = start(sharded()).await?;
    play_on(&["tests/scripts/cluster"], &cluster.leader(0).await?)
}

#[tokio::test]
async fn every_type_ttls_and_script_effects_survive_a_failover() -> Result<()> {
    let mut cluster = start(standalone()).await?;
    let writes = [
        ("SET session ann EXAT 4102444800", "OK"),
        ("SET brief value PX 1", "OK"),
        ("HSET hash name ann", "(integer) 1"),
        ("RPUSH list a b", "(integer) 2"),
        ("SADD set a", "(integer) 1"),
        ("ZADD sorted 2 b 1 a", "(integer) 2"),
        ("XADD stream 1-1 job a", r#""1-1""#),
        ("XGROUP CREATE stream workers 0", "OK"),
        ("XREADGROUP GROUP workers one STREAMS stream >", r#"[["stream", [["1-1", ["job", "a"]]]]]"#),
        ("TS.CREATE clicks", "OK"),
        ("TS.CREATE sums", "OK"),
        ("TS.CREATERULE clicks sums AGGREGATION sum 10", "OK"),
        ("TS.MADD clicks 1 2 clicks 2 3", "[(integer) 1, (integer) 2]"),
        ("EVAL return(redis.call('INCRBY',KEYS[1],7)) 1 counter", "(integer) 7"),
    ];
    expect(&mut leader(&cluster).await?, &writes).await?;
    kill_leader(&mut cluster).await?;
    let after_failover = [
        ("EXPIRETIME session", "(integer) 4102444800"),
        ("HGET hash name", r#""ann""#),
        ("LRANGE list 0 -1", r#"["a", "b"]"#),
        ("SMEMBERS set", r#"["a"]"#),
        ("ZRANGE sorted 0 -1", r#"["a", "b"]"#),
        ("XACK stream workers 1-1", "(integer) 1"),
        ("TS.ADD clicks 10 1", "(integer) 10"),
        ("TS.RANGE sums - +", "[[(integer) 0, 5]]"),
        ("GET counter", r#""7""#),
    ];
    let mut successor = leader(&cluster).await?;
    expect(&mut successor, &after_failover).await?;
    wait::until("the key expires", async || expect(&mut successor, &[("EXISTS brief", "(integer) 0")]).await)
        .await
}

#[tokio::test]
async fn all_replicas_of_a_cache_evict_the_same_keys() -> Result<()> {
    let cluster = start(standalone()).await?;
    let mut cache = leader(&cluster).await?;
    expect(&mut cache, &[("CONFIG SET maxmemory 1mb maxmemory-policy allkeys-lru", "OK")]).await?;
    let value = "v".repeat(32 << 10);
    for n in 0..100 {
        assert_eq!(cache.call(&["SET", &format!("key:{n}"), &value]).await?, Value::ok());
    }
    let keys = cache.call(&["DBSIZE"]).await?;
    assert!(matches!(keys, Value::Integer(8..=33)), "{keys}");
    for number in cluster.numbers() {
        let mut replica = cluster.connect(number, 0).await?;
        wait::until("the replica equals the leader", async || {
            expect(&mut replica, &[("DEBUG DIGEST", &call(&mut cache, "DEBUG DIGEST").await?)]).await
        })
        .await?;
    }
    Ok(())
}
