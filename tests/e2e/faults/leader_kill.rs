//! Kills a leader with kill -9 while eight clients write. No acknowledged write may be lost, writes must resume, and
//! the killed server must return and catch up.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::cluster_slots;
use kvorum_testkit::random::Random;
use kvorum_testkit::wait::{self, Fatal, TIMEOUT};
use kvorum_testkit::workload::{Writers, read_back};
use kvorum_testkit::{Cluster, Fault, Nemesis, Network, Shape, Value};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_the_death_of_a_leader() -> Result<()> {
    let (mut random, _) = Random::for_run("leader_kill");
    let mut cluster = Cluster::start(Shape::default()).await?;
    let shard = random.below(3) as u16;
    let (leader, slots) = (cluster.leader(shard).await?, cluster.slots_of(shard).await?);
    let victim = cluster.server_of(&leader);

    // All writers use the shard whose leader is killed.
    let in_shard = move |slot| slots.iter().any(|&(first, last)| (first..=last).contains(&slot));
    let writers = Writers::start_in("kill", 8, || cluster.client(), &mut random, in_shard);
    writers.progress(500).await;
    let killed_at = Instant::now();
    cluster.kill(victim)?;
    writers.progress(500).await;
    let written = writers.stop().await;

    let pause = written.resumed_after(killed_at).unwrap_or(Duration::MAX);
    eprintln!(
        "leader_kill: writes resumed after {pause:?}; {} acknowledged, {} unknown, {} refused",
        written.ledger.acknowledged(),
        written.ledger.unknown(),
        written.ledger.refused()
    );

    let audit = written.ledger.audit(&read_back(&mut cluster.client(), &written.ledger).await);
    assert!(audit.is_clean(), "with the killed server away: {audit}");

    cluster.spawn(victim)?;
    cluster.ready().await?;
    cluster.caught_up().await?;
    wait::until("all replicas are shown as connected", async || {
        let nodes =
            cluster.connect(1, 0).await?.call(&["CLUSTER", "NODES"]).await?.text().unwrap_or_default();
        ensure!(nodes.lines().filter(|line| line.contains(" connected")).count() == 9, "{nodes}");
        ensure!(!nodes.contains("fail"), "{nodes}");
        Ok(())
    })
    .await?;
    let audit = written.ledger.audit(&read_back(&mut cluster.client(), &written.ledger).await);
    assert!(audit.is_clean(), "with the killed server back: {audit}");
    Ok(())
}

/// One shard whose lease outlasts every wait, so that only closed connections can cause an election.
fn with_long_lease() -> Shape {
    let lease_ms = 2 * TIMEOUT.as_millis();
    let settings = vec![
        format!("election-timeout-max-ms = {lease_ms}"),
        format!("stale-read-limit-ms = {lease_ms}"),
        "leader-balance = false".to_owned(),
        "close-on-promotion = false".to_owned(),
    ];
    Shape { shards: 1, settings, ..Shape::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_act_on_closed_connections_and_a_false_hint_gives_no_stale_read() -> Result<()> {
    for is_killed in [true, false] {
        let network = if is_killed { Network::Direct } else { Network::Proxied };
        let mut cluster = Cluster::start(Shape { network, ..with_long_lease() }).await?;
        let victim = cluster.server_of(&cluster.leader(0).await?);
        let mut old = cluster.connect(victim, 0).await?;
        assert_eq!(old.call(&["SET", "key", "old"]).await?, Value::ok());
        cluster.inflict(&Fault::Freeze(victim))?;
        tokio::time::sleep(Duration::from_millis(500)).await;
        cluster.heal()?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(old.call(&["GET", "key"]).await?.text().as_deref(), Some("old"), "a slow leader stays");

        let began = Instant::now();
        if is_killed {
            cluster.kill(victim)?;
        } else {
            cluster.inflict(&Fault::split(cluster.map(), &[victim]))?;
            cluster.inflict(&Fault::Reset)?;
        }
        let mut others =
            [cluster.connect(victim % 3 + 1, 0).await?, cluster.connect((victim + 1) % 3 + 1, 0).await?];
        wait::until("another server accepts a write", async || {
            others.swap(0, 1);
            let reply = others[0].call(&["SET", "key", "new"]).await.context(Fatal)?;
            ensure!(reply == Value::ok(), "{reply}");
            Ok(())
        })
        .await?;
        eprintln!("leader_kill: a new leader after {:?}", began.elapsed());
        if !is_killed {
            let read = old.call_within(Duration::from_millis(500), &["GET", "key"]).await;
            assert!(read.as_ref().map_or(true, |reply| reply.error().is_some()), "{read:?}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_map_of_slots_waits_a_moment_for_the_successor_of_a_dead_leader() -> Result<()> {
    let mut cluster = Cluster::start(with_long_lease()).await?;
    let dead = cluster.leader(0).await?;
    let victim = cluster.server_of(&dead);
    let mut client = cluster.connect(victim % 3 + 1, 0).await?;
    tokio::time::sleep(Duration::from_secs(1)).await;
    // No election can end yet.
    cluster.inflict(&Fault::Freeze((victim + 1) % 3 + 1))?;
    cluster.kill(victim)?;
    wait::until("the reply is held", async || {
        let asked = Instant::now();
        assert_eq!(cluster_slots(&mut client).await?[0].leader, dead);
        ensure!(asked.elapsed() >= Duration::from_millis(250));
        Ok(())
    })
    .await?;
    cluster.heal()?;
    wait::until("the map names the successor", async || {
        cluster_slots(&mut client).await.is_ok_and(|ranges| ranges[0].leader != dead)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_leadership_is_handed_to_a_server_that_has_just_died() -> Result<()> {
    let mut cluster = Cluster::start(Shape { mode: "standalone", ..with_long_lease() }).await?;
    let leader = cluster.server_of(&cluster.leader(0).await?);
    let (mut client, dead) = (cluster.connect(leader, 0).await?, cluster.addr(leader % 3 + 1, 0));
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.kill(leader % 3 + 1)?;
    tokio::time::sleep(Duration::from_millis(200)).await;
    let (host, port) = dead.rsplit_once(':').unwrap();
    let reply = client.call(&["FAILOVER", "TO", host, port]).await?;
    assert!(reply.to_string().contains("target replica is not online"), "{reply}");
    assert_eq!(client.call(&["SET", "key", "value"]).await?, Value::ok());
    Ok(())
}
