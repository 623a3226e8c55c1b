//! Keyspace notifications, client tracking and MONITOR at endpoints and through the proxy.

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::client::slots::slot_of;
use kvorum_testkit::wait::TIMEOUT;
use kvorum_testkit::{Cluster, Connection, Fault, Nemesis, Proxy, Shape, Value};

use super::{sharded, start};
use crate::suite::operate::reshard::operate;

/// Long enough that a busy machine causes no election, which would invalidate all keys.
pub(super) const STABLE_LEADERS: &str = "election-timeout-max-ms = 3000";

/// All strings of a reply or message, separated by spaces. A null is `_`.
pub(super) fn flatten(value: &Value) -> String {
    match value {
        Value::Array(items) => items.iter().map(flatten).collect::<Vec<_>>().join(" "),
        Value::Null => "_".to_owned(),
        Value::Integer(number) => number.to_string(),
        other => other.text().unwrap_or_else(|| other.to_string()),
    }
}

pub(super) async fn next(connection: &mut Connection) -> Result<String> {
    Ok(flatten(&connection.receive_within(TIMEOUT).await?.context("no message")?))
}

async fn expect(connection: &mut Connection, ending: &str) -> Result<()> {
    let message = next(connection).await.with_context(|| format!("waiting for {ending:?}"))?;
    ensure!(message.ends_with(ending), "expected {ending:?}, got {message:?}");
    Ok(())
}

async fn say(connection: &mut Connection, command: &str, reply: &str) -> Result<()> {
    connection.send(&words(command)).await?;
    expect(connection, reply).await.with_context(|| command.to_owned())
}

async fn key_of_each_shard(cluster: &Cluster, prefix: &str) -> Result<[String; 3]> {
    Ok([cluster.key_on(0, prefix).await?, cluster.key_on(1, prefix).await?, cluster.key_on(2, prefix).await?])
}

/// Runs a command on the data port of the key's leader.
async fn run_directly(cluster: &Cluster, command: &str) {
    cluster.client().call(&words(command)).await.expect_ok();
}

async fn tracking_client(addr: &str, options: &str) -> Result<Connection> {
    let mut client = Connection::open(addr).await?;
    client.hello3().await?;
    say(&mut client, format!("CLIENT TRACKING ON {options}").trim_end(), "OK").await?;
    Ok(client)
}

/// A write is reported by name, or covered by the flush that follows resubscription.
async fn write_until_invalidated(cluster: &Cluster, client: &mut Connection, key: &str) -> Result<()> {
    let mut message = "invalidate _".to_owned();
    while message == "invalidate _" {
        cluster.leader_of(0).await?;
        run_directly(cluster, &format!("SET {key} 1")).await;
        message = next(client).await?;
    }
    ensure!(message == format!("invalidate {key}"), "{message}");
    Ok(())
}

/// A subscription covers the commands that are pipelined between its start and its end.
async fn check_pipelined_subscriptions(mut client: Connection, name: &str, keys: &[String]) -> Result<()> {
    let events = "__keyevent@0__:set";
    let script = "return(redis.call('publish',ARGV[1],KEYS[1]))";
    client.hello3().await?;
    for key in keys.iter().cycle().take(15) {
        for (channel, pipeline) in [
            (events, format!("SUBSCRIBE {events} {name}\r\nSET {key} 1\r\n")),
            (name, format!("EVAL \"{script}\" 1 {key} {name}\r\nUNSUBSCRIBE\r\n")),
        ] {
            client.send_raw(pipeline.as_bytes()).await?;
            let mut received = Vec::new();
            // Two confirmations, the reply and the message.
            for _ in 0..4 {
                received.push(next(&mut client).await.with_context(|| pipeline.clone())?);
            }
            ensure!(received.contains(&format!("message {channel} {key}")), "{received:?}");
        }
    }
    say(&mut client, &format!("DEL {}", keys.join(" ")), "3").await
}

/// Evicts all keys of the cluster, which must be `keys`.
async fn check_evicted_keys(
    mut subscriber: Connection,
    admin: &mut Connection,
    keys: &[String],
) -> Result<()> {
    say(&mut subscriber, "SUBSCRIBE __keyevent@0__:evicted", "1").await?;
    say(admin, "CONFIG SET maxmemory-policy allkeys-random maxmemory 1", "OK").await?;
    let mut evicted = Vec::new();
    for _ in keys {
        evicted.push(next(&mut subscriber).await?.replace("message __keyevent@0__:evicted ", ""));
    }
    ensure!(keys.iter().all(|key| evicted.contains(key)), "{evicted:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn notifications_and_monitor_cover_the_cluster_once() -> Result<()> {
    // The simulated network has no route from the proxy to a new shard.
    let cluster = start(Shape::default(), &[STABLE_LEADERS, "notify-keyspace-events = \"E$xme\""]).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    let keys = key_of_each_shard(&cluster, "key").await?;
    let mut subscribers = [cluster.connect_endpoint(1).await?, proxy.connect().await?];
    for subscriber in &mut subscribers {
        say(subscriber, "PSUBSCRIBE __keyevent@0__:*", "1").await?;
    }
    let mut writer = cluster.connect_endpoint(2).await?;
    // It is in the slot that moves to the new shard.
    let tracked = format!("{{{}}}tracked", keys[2]);
    let mut tracker = tracking_client(&proxy.addr(), &format!("BCAST PREFIX {tracked}")).await?;
    for change in ["none", "new shard", "transfer", "migration"] {
        match change {
            "transfer" => cluster.transfer(0, cluster.follower_of(0).await?).await?,
            "migration" => cluster.migrate_key(&keys[1], 2).await?,
            "new shard" => {
                operate(&cluster, "add-shard --empty")?;
                operate(&cluster, &format!("move-slots --slots {} --to 3", slot_of(keys[2].as_bytes())))?;
            }
            _ => {}
        }
        for key in &keys {
            say(&mut writer, &format!("GET {key}"), "_").await?;
            run_directly(&cluster, &format!("SET {key} 1 PX 20")).await;
            for subscriber in &mut subscribers {
                for event in ["keymiss", "set", "expired"] {
                    expect(subscriber, &format!(":{event} {key}")).await.context(change)?;
                }
            }
        }
    }
    for subscriber in &mut subscribers {
        say(subscriber, "PUNSUBSCRIBE", "0").await?;
    }
    for (subscriber, prefix) in subscribers.into_iter().zip(["endpoint", "proxy"]) {
        check_pipelined_subscriptions(subscriber, prefix, &keys).await.context(prefix)?;
    }
    write_until_invalidated(&cluster, &mut tracker, &tracked).await?;
    say(&mut writer, &format!("DEL {tracked}"), "1").await?;

    let mut monitors = [cluster.connect_endpoint(3).await?, proxy.connect().await?];
    for monitor in &mut monitors {
        say(monitor, "MONITOR", "OK").await?;
    }
    let mut proxied = proxy.connect().await?;
    for key in &keys {
        for way in ["direct", "endpoint", "proxy"] {
            let command = format!("SET {key} {way}");
            match way {
                "direct" => run_directly(&cluster, &command).await,
                "endpoint" => say(&mut writer, &command, "OK").await?,
                _ => say(&mut proxied, &command, "OK").await?,
            }
            for monitor in &mut monitors {
                let mut line = String::new();
                while !line.contains("\"SET\"") {
                    line = next(monitor).await?;
                }
                ensure!(line.ends_with(&format!("\"{key}\" \"{way}\"")), "{command}: {line}");
            }
        }
    }

    say(&mut writer, "ACL SETUSER reader on >secret ~* +@read", "OK").await?;
    say(&mut proxied, "AUTH reader secret", "OK").await?;
    for command in ["MONITOR", "PSUBSCRIBE *", "CLIENT TRACKING ON BCAST"] {
        let reply = proxied.run(command).await?;
        ensure!(reply.error().is_some_and(|error| error.starts_with("NOPERM")), "{command}: {reply}");
    }
    check_evicted_keys(cluster.connect_endpoint(1).await?, &mut writer, &keys).await
}

async fn check_tracking_modes(cluster: &Cluster, addr: &str, prefix: &str) -> Result<()> {
    let mut plain = tracking_client(addr, "").await?;
    let mut scripted = tracking_client(addr, "").await?;
    let mut opting = tracking_client(addr, "OPTIN").await?;
    let mut declining = tracking_client(addr, "OPTOUT").await?;
    let mut broadcast = tracking_client(addr, &format!("BCAST NOLOOP PREFIX {prefix}")).await?;
    for key in key_of_each_shard(cluster, prefix).await? {
        let invalidation = format!("invalidate {key}");
        let get = format!("GET {key}");
        say(&mut plain, &get, "_").await?;
        say(&mut scripted, &format!("EVAL return(redis.call('get',ARGV[1])) 1 {{{key}}} {key}"), "_").await?;
        say(&mut opting, "CLIENT CACHING YES", "OK").await?;
        say(&mut opting, &get, "_").await?;
        say(&mut declining, "CLIENT CACHING NO", "OK").await?;
        say(&mut declining, &get, "_").await?;
        run_directly(cluster, &format!("SET {key} 1")).await;
        for client in [&mut plain, &mut scripted, &mut opting, &mut broadcast] {
            expect(client, &invalidation).await?;
        }

        say(&mut opting, &get, "1").await?;
        say(&mut broadcast, &format!("INCR {key}"), "2").await?;
        for client in [&mut plain, &mut opting, &mut declining, &mut broadcast] {
            say(client, &get, "2").await?;
            say(client, "PING", "PONG").await?;
        }
        say(&mut plain, &format!("INCR {key}"), "3").await?;
        // The invalidation has left with the reply, so it precedes any later one.
        say(&mut plain, "PING", &invalidation).await?;
        expect(&mut plain, "PONG").await?;
        expect(&mut broadcast, &invalidation).await?;
        expect(&mut declining, &invalidation).await?;
    }
    Ok(())
}

/// A key that is evicted from the table while its read waits for the next round is invalidated after the reply.
async fn check_eviction(addr: &str) -> Result<()> {
    let mut client = tracking_client(addr, "").await?;
    say(&mut client, "CONFIG SET tracking-table-max-keys 1", "OK").await?;
    client.send_raw(b"INCR evicting\r\nCLIENT NO-TOUCH ON\r\nEXISTS {e}a {e}b\r\n").await?;
    for expected in ["1", "OK", "0", "invalidate {e}a"] {
        expect(&mut client, expected).await?;
    }
    Ok(())
}

/// A proxy's client that may no longer track learns no more key names, and must not cache what it reads.
async fn check_revocation(cluster: &Cluster, proxy: &Proxy) -> Result<()> {
    let mut client = proxy.connect().await?;
    say(&mut client, "ACL SETUSER cache on >secret ~* +@all", "OK").await?;
    say(&mut client, "AUTH cache secret", "OK").await?;
    client.hello3().await?;
    say(&mut client, "CLIENT TRACKING ON BCAST", "OK").await?;
    // The leader of the key has applied the change when it replies.
    let mut leader = cluster.connect(cluster.leader_of(0).await?, 0).await?;
    let key = cluster.key_on(0, "revoked").await?;
    say(&mut leader, "ACL SETUSER cache -client|tracking", "OK").await?;
    say(&mut leader, &format!("SET {key} value"), "OK").await?;
    expect(&mut client, "invalidate _").await?;
    client.send(&["GET", &key]).await?;
    let mut message = next(&mut client).await?;
    while message == "invalidate _" {
        message = next(&mut client).await?;
    }
    ensure!(message == "value", "{message}");
    expect(&mut client, "invalidate _").await
}

async fn check_redirection(cluster: &Cluster, from: &str, to: &str, key: &str) -> Result<()> {
    let mut receiver = Connection::open(to).await?;
    let id = receiver.run("CLIENT ID").await?.integer().context("no ID")?;
    say(&mut receiver, "SUBSCRIBE __redis__:invalidate", "1").await?;
    let mut reader = tracking_client(from, &format!("REDIRECT {id}")).await?;
    ensure!(reader.run(&format!("CLIENT TRACKING ON REDIRECT {}", id + 9999)).await?.error().is_some());
    say(&mut reader, &format!("GET {key}"), "_").await?;
    run_directly(cluster, &format!("SET {key} 1")).await;
    expect(&mut receiver, &format!("message __redis__:invalidate {key}")).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tracking_covers_the_cluster_and_follows_new_leaders() -> Result<()> {
    let mut cluster = sharded(&[STABLE_LEADERS]).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    let leader = cluster.leader_of(0).await?;
    let endpoint = cluster.leader_port(cluster.follower_of(0).await?);
    let sidecar = proxy.addr();
    check_tracking_modes(&cluster, &endpoint, "endpoint").await.context("endpoint")?;
    check_redirection(&cluster, &endpoint, &cluster.leader_port(leader), "remote").await?;
    check_tracking_modes(&cluster, &sidecar, "proxy").await.context("proxy")?;
    check_redirection(&cluster, &sidecar, &sidecar, "local").await?;
    check_revocation(&cluster, &proxy).await?;
    check_eviction(&endpoint).await?;

    let key = cluster.key_on(0, "failover").await?;
    let mut clients = [tracking_client(&endpoint, "BCAST").await?, tracking_client(&sidecar, "BCAST").await?];
    // The pause holds this read until the leader dies, so it is resent.
    let mut opting = tracking_client(&endpoint, "OPTIN").await?;
    say(&mut cluster.connect(leader, 0).await?, "CLIENT PAUSE 60000 ALL", "OK").await?;
    opting.send_raw(format!("CLIENT CACHING YES\r\nEXISTS {key}\r\n").as_bytes()).await?;
    expect(&mut opting, "OK").await?;
    cluster.inflict(&Fault::Kill(leader))?;
    while next(&mut opting).await? != "0" {}
    for client in &mut clients {
        expect(client, "invalidate _").await?;
        write_until_invalidated(&cluster, client, &key).await?;
    }
    ensure!(next(&mut opting).await?.starts_with("invalidate"), "the resent read stays cached");
    Ok(())
}
