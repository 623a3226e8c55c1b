//! Messages are neither reordered nor repeated when a proxy changes servers.

use anyhow::{Result, ensure};
use kvorum_testkit::{Cluster, Connection, Fault, Nemesis, Proxy, wait};

use super::super::standalone;
use super::{HOLD, KEEPS_SUBSCRIBERS, SERVER_KEEPS_SUBSCRIBERS, home_server};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resumed_server_delivers_no_overtaken_message() -> Result<()> {
    let mut cluster = standalone(&[]).await?;
    let proxy = Proxy::start_with_seeds(&cluster, &[cluster.addr(1, 0)], &[HOLD]).await?;
    let mut publisher = proxy.connect().await?;
    let home = home_server(&cluster, &mut publisher).await?;
    let mut subscriber = cluster.connect(home % 3 + 1, 0).await?;
    subscriber.expect("SUBSCRIBE news => (integer) 1").await?;

    // The second message stays in the paused server's socket.
    publisher.run("PUBLISH other first").await?;
    cluster.inflict(&Fault::Freeze(home))?;
    publisher.run("PUBLISH news second").await?;
    publisher.run("PUBLISH news third").await?;
    while !subscriber.next_reply().await?.contains("third") {}

    cluster.heal()?;
    cluster.ready().await?;
    cluster.connect(home, 0).await?.run("PUBLISH news last").await?;
    expect_message(&mut subscriber, "last").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_and_restored_subscriptions_drop_old_messages() -> Result<()> {
    let mut cluster = standalone(&[SERVER_KEEPS_SUBSCRIBERS]).await?;
    let proxy = Proxy::start_with_seeds(&cluster, &[cluster.addr(1, 0)], &[HOLD, KEEPS_SUBSCRIBERS]).await?;
    let mut subscriber = proxy.connect().await?;
    subscriber.expect("SUBSCRIBE news => (integer) 1").await?;
    publish_numbered(&cluster, 1, &[5]).await?;
    expect_message(&mut subscriber, "5").await?;
    publish_numbered(&cluster, 2, &[4, 6]).await?;
    expect_message(&mut subscriber, "6").await?;

    // Like a lagging server, a restarted one does not know what the subscriber has received.
    for number in 1..=3 {
        cluster.inflict(&Fault::Kill(number))?;
    }
    cluster.heal()?;
    cluster.ready().await?;
    let mut client = proxy.connect().await?;
    wait::until("the subscription is restored", async || {
        client.expect("PUBSUB NUMSUB news => (integer) 1").await
    })
    .await?;
    publish_numbered(&cluster, home_server(&cluster, &mut client).await?, &[6, 7]).await?;
    expect_message(&mut subscriber, "7").await
}

/// Publishes as a proxy does. Each message is its own sequence number.
async fn publish_numbered(cluster: &Cluster, server: u16, sequences: &[u64]) -> Result<()> {
    let mut connection = cluster.connect(server, 0).await?;
    connection.expect("KVORUM PUBLISHER token 0 => requires KVORUM ATTACH\nKVORUM ATTACH => OK").await?;
    for sequence in sequences {
        connection.expect(&format!("KVORUM PUBLISHER token {sequence} => OK")).await?;
        connection.expect(&format!("PUBLISH news {sequence} => (integer)")).await?;
    }
    Ok(())
}

async fn expect_message(subscriber: &mut Connection, text: &str) -> Result<()> {
    let message = subscriber.next_reply().await?;
    ensure!(message == format!("[\"message\", \"news\", \"{text}\"]"), "expected {text}, got {message}");
    Ok(())
}
