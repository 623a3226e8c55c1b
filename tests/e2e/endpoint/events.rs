//! Keyspace notifications, client tracking and MONITOR at endpoints and through the proxy.

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::wait::TIMEOUT;
use kvorum_testkit::{Cluster, Connection, Fault, Nemesis, Proxy, Value};

use super::{call, sharded};

/// Long enough that a busy machine causes no election, which would invalidate all keys.
const STABLE_LEADERS: &str = "election-timeout-max-ms = 3000";

/// All strings of a reply or message, separated by spaces. A null is `_`.
fn flatten(value: &Value) -> String {
    match value {
        Value::Array(items) => items.iter().map(flatten).collect::<Vec<_>>().join(" "),
        Value::Null => "_".to_owned(),
        Value::Integer(number) => number.to_string(),
        other => other.text().unwrap_or_else(|| other.to_string()),
    }
}

async fn next(connection: &mut Connection) -> Result<String> {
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn notifications_and_monitor_cover_the_cluster_once() -> Result<()> {
    let cluster = sharded(&[STABLE_LEADERS, "notify-keyspace-events = \"E$xm\""]).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    let keys = key_of_each_shard(&cluster, "key").await?;
    let mut subscribers = [cluster.connect_endpoint(1).await?, proxy.connect().await?];
    for subscriber in &mut subscribers {
        say(subscriber, "PSUBSCRIBE __keyevent@0__:*", "1").await?;
    }
    let mut writer = cluster.connect_endpoint(2).await?;
    for change in ["none", "transfer", "migration"] {
        match change {
            "transfer" => cluster.transfer(0, cluster.follower_of(0).await?).await?,
            "migration" => cluster.migrate_key(&keys[1], 2).await?,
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
        let reply = call(&mut proxied, command).await?;
        ensure!(reply.error().is_some_and(|error| error.starts_with("NOPERM")), "{command}: {reply}");
    }
    Ok(())
}

async fn check_tracking_modes(cluster: &Cluster, addr: &str, prefix: &str) -> Result<()> {
    let mut plain = tracking_client(addr, "").await?;
    let mut scripted = tracking_client(addr, "").await?;
    let mut opting = tracking_client(addr, "OPTIN").await?;
    let mut broadcast = tracking_client(addr, &format!("BCAST NOLOOP PREFIX {prefix}")).await?;
    for key in key_of_each_shard(cluster, prefix).await? {
        let invalidation = format!("invalidate {key}");
        let get = format!("GET {key}");
        say(&mut plain, &get, "_").await?;
        say(&mut scripted, &format!("EVAL return(redis.call('get',ARGV[1])) 1 {{{key}}} {key}"), "_").await?;
        say(&mut opting, "CLIENT CACHING YES", "OK").await?;
        say(&mut opting, &get, "_").await?;
        run_directly(cluster, &format!("SET {key} 1")).await;
        for client in [&mut plain, &mut scripted, &mut opting, &mut broadcast] {
            expect(client, &invalidation).await?;
        }

        say(&mut opting, &get, "1").await?;
        say(&mut broadcast, &format!("INCR {key}"), "2").await?;
        for client in [&mut plain, &mut opting, &mut broadcast] {
            say(client, &get, "2").await?;
            say(client, "PING", "PONG").await?;
        }
        say(&mut plain, &format!("INCR {key}"), "3").await?;
        // The invalidation has left with the reply, so it precedes any later one.
        say(&mut plain, "PING", &invalidation).await?;
        expect(&mut plain, "PONG").await?;
        expect(&mut broadcast, &invalidation).await?;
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

async fn check_redirection(cluster: &Cluster, from: &str, to: &str, key: &str) -> Result<()> {
    let mut receiver = Connection::open(to).await?;
    let id = call(&mut receiver, "CLIENT ID").await?.integer().context("no ID")?;
    say(&mut receiver, "SUBSCRIBE __redis__:invalidate", "1").await?;
    let mut reader = tracking_client(from, &format!("REDIRECT {id}")).await?;
    ensure!(
        call(&mut reader, &format!("CLIENT TRACKING ON REDIRECT {}", id + 9999)).await?.error().is_some()
    );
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
    check_eviction(&endpoint).await?;

    let key = cluster.key_on(0, "failover").await?;
    let mut clients = [tracking_client(&endpoint, "BCAST").await?, tracking_client(&sidecar, "BCAST").await?];
    cluster.inflict(&Fault::Kill(leader))?;
    for client in &mut clients {
        expect(client, "invalidate _").await?;
        // A write is reported by name, or covered by the flush that follows resubscription.
        let mut message = "invalidate _".to_owned();
        while message == "invalidate _" {
            cluster.leader_of(0).await?;
            run_directly(&cluster, &format!("SET {key} 1")).await;
            message = next(client).await?;
        }
        ensure!(message == format!("invalidate {key}"), "{message}");
    }
    Ok(())
}
