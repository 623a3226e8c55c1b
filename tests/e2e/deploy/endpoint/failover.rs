//! Single failovers and link failures. The suite `exactly_once` injects series of them under load.

use anyhow::{Result, bail};
use kvorum_testkit::fault::SIDECAR;
use kvorum_testkit::{Fault, Nemesis, Proxy, Shape, Value, wait};

use super::{sharded, standalone, start};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_connection_outlives_each_kind_of_failover() -> Result<()> {
    for is_sharded in [false, true] {
        let mut cluster = if is_sharded { sharded(&[]).await? } else { standalone(&[]).await? };
        let increment = format!("INCR {}", cluster.key_on(0, "counter").await?);
        let mut client = cluster.connect_endpoint(1).await?;
        let faults = [Fault::split(cluster.map(), &[2]), Fault::Freeze(2), Fault::Kill(2)];
        for (round, fault) in (1..).zip(faults) {
            cluster.heal()?;
            cluster.transfer(0, 2).await?;
            assert_eq!(client.run(&increment).await?, Value::Integer(2 * round - 1));
            cluster.inflict(&fault)?;
            assert_eq!(client.run(&increment).await?, Value::Integer(2 * round), "{fault:?}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reply_that_is_lost_with_its_link_is_recovered() -> Result<()> {
    let mut cluster = standalone(&[]).await?;
    let proxy = Proxy::start(&cluster, &["--failover-hold-ms=30000"]).await?;
    for (party, mut client) in [(SIDECAR, proxy.connect().await?), (1, cluster.connect_endpoint(1).await?)] {
        let key = format!("counter:{party}");
        cluster.transfer(0, 2).await?;
        assert_eq!(client.call(&["INCR", &key]).await?, Value::Integer(1));
        let mut observer = cluster.connect(2, 0).await?;
        cluster.inflict(&Fault::Cut(vec![(2, party)]))?;
        client.send(&["INCR", &key]).await?;
        let has_run =
            async || observer.call(&["GET", &key]).await.is_ok_and(|value| value == Value::bulk("2"));
        wait::until("the increment has run", has_run).await?;
        cluster.inflict(&Fault::Reset)?;
        cluster.heal()?;
        assert_eq!(client.receive().await?, Value::Integer(2));
        assert_eq!(client.call(&["INCR", &key]).await?, Value::Integer(3));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_leader_that_cannot_reach_its_successor_disconnects_its_clients() -> Result<()> {
    let mut cluster = standalone(&[]).await?;
    cluster.transfer(0, 1).await?;
    let mut client = cluster.connect(1, 0).await?;
    client.run("CONFIG SET failover-hold-ms 1000").await?;
    // With an incomplete request, the client is never closed for being idle.
    client.send_raw(b"INCR").await?;
    cluster.transfer(0, 2).await?;
    cluster.inflict(&Fault::Cut(vec![(1, 2), (2, 1)]))?;
    for _ in 0..10 {
        if client.send_raw(b" counter\r\nINCR").await.is_err() || client.receive().await.is_err() {
            return Ok(());
        }
    }
    bail!("the client is still connected")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxies_learn_whether_the_cluster_has_the_adaptive_hold() -> Result<()> {
    let cluster = start(Shape::standalone(1, "none"), &[]).await?;
    let mut client = cluster.connect(1, 0).await?;
    for is_on in [true, false] {
        let status = client.run("KVORUM STATUS").await?;
        let json = status.items().and_then(|items| items.get(1)?.text()).unwrap_or_default();
        assert!(json.contains(&format!(r#""adaptive_hold":{is_on}"#)), "{status}");
        assert_eq!(client.run("CONFIG SET adaptive-failover-hold no").await?, Value::ok());
    }
    Ok(())
}
