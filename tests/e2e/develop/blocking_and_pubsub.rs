//! Clients that wait for elements and messages, on a cluster of real processes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::wait;
use kvorum_testkit::{Cluster, Connection, Shape, Value};

/// Sends a blocking command and returns when the server shows the client as blocked.
async fn wait_for(addr: &str, argv: &[&str]) -> Result<(Connection, String)> {
    let mut waiting = Connection::open(addr).await?;
    let id = waiting.call(&["CLIENT", "ID"]).await?.integer().context("an id")?.to_string();
    waiting.send(argv).await?;
    let mut other = Connection::open(addr).await?;
    shows(&mut other, &format!("CLIENT LIST ID {id}"), "flags=b").await?;
    Ok((waiting, id))
}

/// Waits until the reply to a command contains this text.
async fn shows(connection: &mut Connection, command: &str, text: &str) -> Result<()> {
    wait::until(&format!("{command} shows {text}"), async || {
        let reply = connection.call(&words(command)).await?.to_string();
        ensure!(reply.contains(text), "{reply}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waits_end_by_time_by_command_and_with_the_client() -> Result<()> {
    let cluster = Cluster::start(Shape::standalone(3, "quorum-fsync")).await?;
    let leader = cluster.leader(0).await?;
    let mut client = Connection::open(&leader).await?;
    let began = Instant::now();
    assert_eq!(client.call(&["BLPOP", "a", "0.3"]).await?, Value::Null);
    ensure!(began.elapsed() >= Duration::from_millis(300), "{:?}", began.elapsed());

    for (how, expected) in [
        ("TIMEOUT", Value::Null),
        ("ERROR", Value::Error("UNBLOCKED client unblocked via CLIENT UNBLOCK".to_owned())),
    ] {
        let (mut waiting, id) = wait_for(&leader, &["BLPOP", "a", "0"]).await?;
        assert_eq!(client.call(&["CLIENT", "UNBLOCK", &id, how]).await?, Value::Integer(1));
        assert_eq!(waiting.receive().await?, expected);
        assert_eq!(waiting.call(&["PING"]).await?, Value::Status("PONG".into()));
    }

    // A client that has left gets no element.
    let (waiting, id) = wait_for(&leader, &["BLPOP", "a", "0"]).await?;
    shows(&mut client, "INFO clients", "total_blocking_keys:1").await?;
    drop(waiting);
    shows(&mut client, &format!("CLIENT LIST ID {id}"), r#""""#).await?;
    shows(&mut client, "INFO clients", "total_blocking_keys:0").await?;
    assert_eq!(client.call(&["RPUSH", "a", "x"]).await?, Value::Integer(1));
    assert_eq!(client.call(&["LLEN", "a"]).await?, Value::Integer(1));
    Ok(())
}

/// A blocked command continues at the next leader in standalone mode, and is redirected in cluster mode.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_client_follows_a_leader_transfer() -> Result<()> {
    let mut standalone = Cluster::start(Shape::standalone(3, "quorum-fsync")).await?;
    let first = standalone.leader(0).await?;
    let (mut waiting, _) = wait_for(&first, &["BLPOP", "a", "600"]).await?;
    waiting.send(&["SET", "behind", "1"]).await?;
    standalone.handover(0)?;
    standalone.ready().await?;
    let second = standalone.leader(0).await?;
    ensure!(first != second, "{first} still leads");
    let mut client = Connection::open(&second).await?;
    shows(&mut client, "INFO clients", "total_blocking_keys:1").await?;
    assert_eq!(client.call(&["EXISTS", "behind"]).await?, Value::Integer(0));
    assert_eq!(client.call(&["RPUSH", "a", "x"]).await?, Value::Integer(1));
    assert_eq!(waiting.receive().await?, Value::Array(vec![Value::bulk("a"), Value::bulk("x")]));
    assert_eq!(waiting.receive().await?, Value::ok());
    assert_eq!(client.call(&["LLEN", "a"]).await?, Value::Integer(0));

    let mut cluster = Cluster::start(Shape::default()).await?;
    let first = cluster.leader(0).await?;
    let key = kvorum_testkit::client::slots::key_in("q", 0, |slot| slot < 100);
    let (mut waiting, _) = wait_for(&first, &["BLPOP", &key, "0"]).await?;
    cluster.handover(0)?;
    cluster.ready().await?;
    let reply = waiting.receive().await?;
    let second = cluster.leader(0).await?;
    ensure!(
        reply.error().is_some_and(|error| error.starts_with("MOVED") && error.ends_with(&second)),
        "{reply:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_reach_the_subscribers_of_all_servers_in_order() -> Result<()> {
    const MESSAGES: usize = 3000;
    let cluster = Cluster::start(Shape::default()).await?;
    let mut subscribers = Vec::new();
    for addr in cluster.addrs() {
        let mut subscriber = Connection::open(&addr).await?;
        subscriber.call(&["SUBSCRIBE", "news"]).await?;
        subscribers.push(subscriber);
    }
    let mut publisher = Connection::open(&cluster.addr(1, 0)).await?;
    for number in 0..MESSAGES {
        publisher.send(&["PUBLISH", "news", &number.to_string()]).await?;
        publisher.receive().await?;
    }
    for subscriber in &mut subscribers {
        for number in 0..MESSAGES {
            let message = subscriber.receive().await?;
            let expected = ["message", "news", &number.to_string()].map(Value::bulk);
            assert_eq!(message.items(), Some(&expected[..]));
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_field_is_announced() -> Result<()> {
    let cluster = Cluster::start(Shape::standalone(1, "none")).await?;
    let (mut client, mut listener) = (cluster.connect(1, 0).await?, cluster.connect(1, 0).await?);
    listener.call(&words("SUBSCRIBE __keyevent@0__:hexpired")).await?;
    let requests =
        ["CONFIG SET notify-keyspace-events Eh", "HSET cart a 1 b 2", "HPEXPIRE cart 20 FIELDS 1 a"];
    client.pipeline(&requests.map(words)).await?;
    assert_eq!(listener.receive().await?.items().map(|items| items[2].clone()), Some(Value::bulk("cart")));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_of_writes_holds_messages() -> Result<()> {
    let cluster = Cluster::start(Shape::standalone(1, "none")).await?;
    let (mut client, mut operator) = (cluster.connect(1, 0).await?, cluster.connect(1, 0).await?);
    operator.call(&words("CLIENT PAUSE 60000 WRITE")).await?;
    client.send(&words("PUBLISH room hi")).await?;
    shows(&mut operator, "INFO clients", "blocked_clients:1").await?;
    operator.call(&words("CLIENT UNPAUSE")).await?;
    assert_eq!(client.receive().await?, Value::Integer(0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_unblock_reaches_a_command_that_is_not_in_the_log_yet() -> Result<()> {
    let cluster = Cluster::start(Shape::standalone(1, "none")).await?;
    let mut admin = cluster.connect(1, 0).await?;
    let mut script = cluster.connect(1, 0).await?;
    let mut worker = cluster.connect(1, 0).await?;
    let id = worker.call(&["CLIENT", "ID"]).await?.integer().context("no client ID")?.to_string();
    admin.call(&words("CONFIG SET busy-reply-threshold 60000")).await?;
    // The script keeps later writes out of the log.
    script.send(&["EVAL", "redis.call('SET', 'k', 1) while true do end", "0"]).await?;
    shows(&mut admin, "CLIENT LIST", "cmd=eval").await?;
    worker.send(&["BLPOP", "jobs", "0"]).await?;
    shows(&mut admin, "CLIENT LIST", "cmd=blpop").await?;
    let unblocked = admin.call(&["CLIENT", "UNBLOCK", &id, "ERROR"]).await?;
    assert_eq!(unblocked.integer(), Some(1));
    shows(&mut admin, "SCRIPT KILL", "OK").await?;
    assert!(
        worker.receive_within(wait::TIMEOUT).await?.context("no reply")?.to_string().contains("UNBLOCKED")
    );
    Ok(())
}
