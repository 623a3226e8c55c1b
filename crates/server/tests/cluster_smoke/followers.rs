//! Reads and scripts on the port of a follower.

use anyhow::Result;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::{Cluster, Connection, Value};

use crate::support::{expect, leader, standalone, start};

const READ_ONLY: &str = "(error) READONLY You can't write against a read only replica.";

/// A cluster in this mode, and connections to its leader and to a follower.
async fn connect(mode: &str) -> Result<(Cluster, Connection, Connection)> {
    let mut shape = standalone();
    shape.settings.push(format!("follower-reads = \"{mode}\""));
    let mut cluster = start(shape).await?;
    cluster.caught_up().await?;
    let follower = cluster.connect(cluster.server_of(&cluster.leader(0).await?) % 3 + 1, 0).await?;
    let leader = leader(&cluster).await?;
    Ok((cluster, leader, follower))
}

#[tokio::test]
async fn a_follower_shows_every_acknowledged_write() -> Result<()> {
    let (_cluster, mut leader, mut follower) = connect("fresh").await?;
    for n in 1..=30 {
        expect(&mut leader, &[("INCR n", &format!("(integer) {n}"))]).await?;
        expect(&mut follower, &[("GET n", &format!("\"{n}\""))]).await?;
    }
    Ok(())
}

#[tokio::test]
async fn scripts_are_current_also_on_a_follower_with_local_reads() -> Result<()> {
    let (_cluster, mut leader, mut follower) = connect("local").await?;
    for n in 0..20 {
        let sha = follower.call(&["SCRIPT", "LOAD", &format!("return {n}")]).await?.text().unwrap();
        assert_eq!(follower.call(&["EVALSHA_RO", &sha, "0"]).await?, Value::Integer(n));
        let exists = format!("SCRIPT EXISTS {sha}");
        expect(&mut follower, &[("SCRIPT FLUSH", "OK"), (&exists, "[(integer) 0]")]).await?;

        expect(&mut leader, &[(&format!("SET lock{n} mine"), "OK")]).await?;
        let unlock =
            format!("EVAL return(redis.call('GET',KEYS[1]))and(redis.call('DEL',KEYS[1])) 1 lock{n}");
        expect(&mut follower, &[("MULTI", "OK"), (&unlock, "QUEUED")]).await?;
        let reply = follower.call(&["EXEC"]).await?;
        assert!(reply.error().is_some_and(|text| text.contains("READONLY")), "{reply}");
    }
    let library = "#!lua name=l\nlocal function one() return 1 end redis.register_function('may_write', one) \
                   redis.register_function{function_name='reads', flags={'no-writes'}, callback=one}";
    assert_eq!(leader.call(&["FUNCTION", "LOAD", library]).await?, Value::bulk("l"));
    expect(&mut leader, &[("WAIT 2 0", "(integer) 2")]).await?;
    expect(&mut follower, &[("FCALL reads 0", "(integer) 1"), ("FCALL may_write 0", READ_ONLY)]).await
}

#[tokio::test]
async fn wait_counts_replicas_on_a_former_leader() -> Result<()> {
    let (cluster, mut former, mut follower) = connect("local").await?;
    let rejected = follower.call(&["WAIT", "1", "0"]).await?;
    assert!(rejected.error().is_some_and(|text| text.contains("replica instances")), "{rejected}");
    let mut handover =
        cluster.kvorum(&["cluster", "handover", "--shard", "0", "--server", &cluster.peer_addr(1)]);
    let handover = tokio::task::spawn_blocking(move || succeed(&mut handover));
    // A former leader closes idle connections.
    while !handover.is_finished() {
        expect(&mut former, &[("GET k", "(nil)")]).await?;
    }
    handover.await??;
    let exchanges =
        [("SET k v", "OK"), ("WAIT 2 0", "(integer) 2"), ("WAITAOF 1 2 0", "[(integer) 1, (integer) 2]")];
    expect(&mut former, &exchanges).await?;
    assert!(former.call(&["WAIT", "3", "50"]).await?.integer().is_some_and(|count| count < 3));
    Ok(())
}
