//! Invalidations and keyspace notifications on every kind of connection.

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::tls;
use kvorum_testkit::{Connection, Shape, wait};
use tokio::net::UnixStream;

use crate::support::{call, expect, leader, prepare, standalone, start};

async fn expect_next(connection: &mut Connection, expected: &str) -> Result<()> {
    let next = connection.receive_within(wait::TIMEOUT).await?;
    let next = next.with_context(|| format!("timed out waiting for {expected}"))?.to_string();
    ensure!(next == expected, "expected {expected}, got {next}");
    Ok(())
}

async fn track(connection: &mut Connection) -> Result<()> {
    connection.hello3().await?;
    expect(connection, &[("CLIENT TRACKING ON", "OK")]).await
}

#[tokio::test]
async fn every_endpoint_delivers_invalidations_and_notifications() -> Result<()> {
    let settings = tls::SETTINGS.into_iter().chain(["tls = \"optional\""]).map(str::to_owned).collect();
    let mut cluster = prepare(Shape { settings, ..standalone().with_leader_endpoints() })?;
    cluster.make_tls_files()?;
    cluster.bring_up().await?;
    let mut writer = leader(&cluster).await?;
    expect(&mut writer, &[("CONFIG SET notify-keyspace-events KA", "OK"), ("SET k 1", "OK")]).await?;

    let mut clients = Vec::new();
    let data_ports: Vec<String> =
        cluster.numbers().map(|number| format!("127.0.0.1:{}", cluster.base_port(number))).collect();
    for (number, data_port) in cluster.numbers().zip(&data_ports) {
        let mut replica = cluster.connect(number, 0).await?;
        let caught_up = [
            ("CONFIG GET notify-keyspace-events", r#"["notify-keyspace-events", "AK"]"#),
            ("GET k", r#""1""#),
        ];
        wait::until("the server has caught up", async || expect(&mut replica, &caught_up).await).await?;
        for addr in [data_port.clone(), cluster.leader_port(number)] {
            clients.push((format!("{addr} with TLS"), cluster.connect_tls(&addr, None).await?));
            clients.push((addr.clone(), Connection::open(&addr).await?));
        }
        let path = cluster.unix_socket(number);
        clients.push((path.clone(), Connection::over(UnixStream::connect(path).await?)));
    }
    for (_, client) in &mut clients {
        track(client).await?;
        call(client, "SUBSCRIBE __keyspace@0__:k").await?;
    }
    // The scripts do not declare their key.
    for (read, write) in [
        ("GET k", "INCR k"),
        ("EVAL_RO return(redis.call('GET','k')) 0", "MULTI; INCR k; EXEC"),
        ("MULTI; EVAL return(redis.call('GET','k')) 0; EXEC", "EVAL return(redis.call('INCR','k')) 0"),
    ] {
        let pipeline = |commands: &str| commands.split("; ").map(words).collect::<Vec<_>>();
        for (endpoint, client) in &mut clients {
            let replies = client.pipeline(&pipeline(read)).await?;
            ensure!(replies.iter().all(|reply| reply.error().is_none()), "{endpoint}: {replies:?}");
        }
        writer.pipeline(&pipeline(write)).await?;
        for (endpoint, client) in &mut clients {
            let expected = [r#"["invalidate", ["k"]]"#, r#"["message", "__keyspace@0__:k", "incrby"]"#];
            let mut messages = Vec::new();
            for _ in expected {
                messages.extend(client.receive_within(wait::TIMEOUT).await?.map(|push| push.to_string()));
            }
            // Only a data port orders the two. They reach an endpoint over different connections.
            if !data_ports.iter().any(|port| endpoint.starts_with(port.as_str())) {
                messages.sort();
            }
            assert_eq!(messages, expected, "{endpoint}: {read}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn blocked_clients_and_scripts_that_write_get_invalidations() -> Result<()> {
    let cluster = start(Shape::standalone(1, "quorum-fsync")).await?;
    let mut writer = leader(&cluster).await?;
    let mut client = leader(&cluster).await?;
    track(&mut client).await?;
    call(&mut client, "EVAL redis.call('SET','other',redis.call('EXISTS','k')) 0").await?;
    call(&mut writer, "SET k 1").await?;
    expect_next(&mut client, r#"["invalidate", ["k"]]"#).await?;

    client.send(&words("XREAD BLOCK 0 STREAMS s 0")).await?;
    wait::until("the client is blocked", async || {
        ensure!(call(&mut writer, "INFO clients").await?.contains("blocked_clients:1"));
        Ok(())
    })
    .await?;
    call(&mut writer, "XADD s 1-1 a b").await?;
    let mut received = [client.receive().await?.to_string(), client.receive().await?.to_string()];
    received.sort_by_key(|frame| frame.contains("1-1"));
    assert_eq!(received[0], r#"["invalidate", ["s"]]"#);
    // The reply has the stream after the first change, so the key is still tracked.
    call(&mut writer, "XADD s 2-1 a b").await?;
    expect_next(&mut client, r#"["invalidate", ["s"]]"#).await
}

/// The expected events were compared with Redis 8.8, because Redis 7.0 lacks some of the commands.
#[tokio::test]
async fn commands_send_the_events_of_redis() -> Result<()> {
    let cluster = start(Shape::standalone(1, "quorum-fsync")).await?;
    let mut writer = leader(&cluster).await?;
    let mut subscriber = leader(&cluster).await?;
    expect(&mut writer, &[("CONFIG SET notify-keyspace-events KAm", "OK")]).await?;
    call(&mut subscriber, "SUBSCRIBE __keyspace@0__:k").await?;
    for (command, events) in [
        ("LMOVE k k LEFT RIGHT", ""),
        ("RPUSH k a", "rpush"),
        ("LMOVE k k LEFT RIGHT", "rpush lpop"),
        ("RPOPLPUSH k k", "lpush rpop"),
        ("EVAL redis.call('RESTORE','k',1,redis.call('DUMP','k'),'ABSTTL','REPLACE') 0", "del"),
        ("PFMERGE other k", "keymiss"),
        ("XACK k g 1", "keymiss"),
        ("XCLAIM k g c 0 1", "keymiss"),
        ("XAUTOCLAIM k g c 0 0", "keymiss"),
        ("XREADGROUP GROUP g c STREAMS k >", "keymiss"),
        ("XACKDEL k g IDS 1 1", "keymiss"),
        ("XADD k 1 a b", "xadd"),
        ("XADD k 2 a b", "xadd"),
        ("XDELEX k IDS 1 9", ""),
        ("XDELEX k IDS 1 1", "xdel"),
        ("XGROUP CREATE k g 0", "xgroup-create"),
        ("XREADGROUP GROUP g c STREAMS k >", "xgroup-createconsumer"),
        ("XACKDEL k g IDS 1 2", "xdel"),
        ("SET k 1 EX 5000", "set expire"),
        ("MSETEX 1 k 2 KEEPTTL", "set"),
        ("SET k 1 PXAT 1", "set expire expired"),
        ("MSETEX 1 k 1 PXAT 1", "expire set expired"),
        ("EVAL redis.call('SET','k',1,'PXAT',1) 0", "set expire expired"),
        ("XREAD STREAMS k 0", "keymiss keymiss"),
        ("XREAD BLOCK 1 STREAMS k 0", "keymiss keymiss"),
    ] {
        call(&mut writer, command).await?;
        call(&mut writer, "PUBLISH __keyspace@0__:k end").await?;
        for event in events.split_whitespace().chain(["end"]) {
            let message = format!(r#"["message", "__keyspace@0__:k", "{event}"]"#);
            expect_next(&mut subscriber, &message).await.context(command)?;
        }
    }
    Ok(())
}
