//! The waits that a proxy saves: by witnesses, by overlapping rounds, and by its cache.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::client::http;
use kvorum_testkit::fault::{Fault, Nemesis};
use kvorum_testkit::wait::{TIMEOUT, until};
use kvorum_testkit::{Cluster, Connection, Proxy};

use super::super::sharded;
use super::{HOLD, log_in};

const HITS: &str = "kvorum_proxy_cache_hits_total";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_saves_waits_and_keeps_its_promises() -> Result<()> {
    let mut cluster = sharded(&[]).await?;
    let proxy = Proxy::start(&cluster, &[HOLD, "--cache-prefixes=e:,other:"]).await?;
    let mut client = proxy.connect().await?;
    until("witnesses confirm a read", async || {
        client.expect("GET plain => (nil)").await?;
        ensure!(metric(&proxy, "kvorum_endpoint_witnessed_batches_total").await? > 0);
        Ok(())
    })
    .await?;
    ensure!(metric(&proxy, HITS).await? == 0, "a key without the prefix was cached");
    a_shared_connection_keeps_its_order(&mut cluster, &proxy, &mut client).await?;
    every_kind_of_write_is_seen_at_once(&proxy, &mut client).await?;
    other_writes_and_expiry_are_seen(&cluster, &proxy, &mut client).await?;
    users_get_only_their_own_hits(&proxy, &mut client).await?;
    until("the console shows the hit ratio", async || {
        await_hit(&proxy, &mut client, "GET e:1 => ").await?;
        let overview = http::get(&cluster.http_addr(1), "/console/overview").await?.body;
        let overview: serde_json::Value = serde_json::from_str(&overview)?;
        let columns = overview["columns"].as_array().context("no columns")?;
        let column = columns.iter().position(|name| name == "proxy_hit_ratio").context("no such column")?;
        let rows = overview["rows"].as_array().context("no rows")?;
        ensure!(rows.iter().any(|row| row[column].as_f64() > Some(0.0)));
        Ok(())
    })
    .await
}

async fn metric(proxy: &Proxy, name: &str) -> Result<u64> {
    let text = http::get(&proxy.http_addr(), "/metrics").await?.body;
    Ok(text.lines().find_map(|line| line.strip_prefix(name)).context(name.to_owned())?.trim().parse()?)
}

/// Repeats a read until the cache answers it.
async fn await_hit(proxy: &Proxy, client: &mut Connection, line: &str) -> Result<()> {
    let (command, expected) = line.split_once(" => ").context("no expected reply")?;
    until(line, async || {
        let before = metric(proxy, HITS).await?;
        client.expect_reply(command, expected).await?;
        client.expect_reply(command, expected).await?;
        ensure!(metric(proxy, HITS).await? > before);
        Ok(())
    })
    .await
}

async fn a_shared_connection_keeps_its_order(
    cluster: &mut Cluster,
    proxy: &Proxy,
    client: &mut Connection,
) -> Result<()> {
    let exchange = [
        ("INCR {a}n", "(integer) 1"),
        ("EVAL return(redis.call('incr',KEYS[1])) 1 {a}n", "(integer) 2"),
        ("PING", "PONG"),
        ("MULTI", "OK"),
        ("INCR {a}n", "QUEUED"),
        ("EXEC", "[(integer) 3]"),
        ("GET {a}n", "3"),
        ("DEL {a}missing", "(integer) 0"),
        ("INCR {a}n", "(integer) 4"),
        ("EVALSHA 0000000000000000000000000000000000000000 1 {a}n", "NOSCRIPT"),
        ("INCR {a}n", "(integer) 5"),
        ("MGET {b}n {a}n", "5"),
        ("WATCH {a}n", "OK"),
        ("INCR {a}n", "(integer) 6"),
        ("MULTI", "OK"),
        ("INCR {a}n", "QUEUED"),
        ("EXEC", "(nil)"),
        ("GETDEL {a}n", "6"),
    ];
    cluster.inflict(&Fault::Delay(Duration::from_millis(10)))?;
    until("rounds overlap", async || {
        for (line, _) in exchange {
            client.send(&words(line)).await?;
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        for (line, part) in exchange {
            let reply = client.receive_within(TIMEOUT).await?.context("no reply")?;
            assert!(reply.to_string().contains(part), "{line}: {reply}");
        }
        ensure!(metric(proxy, "kvorum_endpoint_chained_batches_total").await? > 0);
        Ok(())
    })
    .await?;
    cluster.heal()
}

async fn every_kind_of_write_is_seen_at_once(proxy: &Proxy, reader: &mut Connection) -> Result<()> {
    let mut writer = proxy.connect().await?;
    let writes = [
        ("SET e:1 plain", "plain"),
        ("MULTI; SET e:1 queued; EXEC", "queued"),
        ("EVAL return(redis.call('set',KEYS[1],'scripted')) 1 e:1", "scripted"),
        ("MSET a 1 b 1 c 1 e:1 split", "split"),
        ("MULTI; DEL a; DEL b; DEL c; SET e:1 coordinated; EXEC", "coordinated"),
        ("EVAL redis.call('mset','a',1,'b',1,'c',1,'e:1','undeclared') 0", "undeclared"),
        ("FLUSHALL", "(nil)"),
        ("SET a renamed; RENAME a e:1", "renamed"),
    ];
    await_hit(proxy, reader, "GET e:1 => (nil)").await?;
    for (commands, value) in writes {
        for command in commands.split("; ") {
            let reply = writer.call_within(TIMEOUT, &words(command)).await?;
            ensure!(reply.error().is_none(), "{command}: {reply}");
        }
        reader.expect_reply("GET e:1", value).await?;
        await_hit(proxy, reader, &format!("GET e:1 => {value}")).await?;
    }
    writer.expect("HSET e:h f one => 1\nJSON.SET other:j $ [1] => OK").await?;
    for read in ["HGET e:h f => one", "HMGET e:h f => one", "HGETALL e:h => one", "JSON.GET other:j => [1]"] {
        await_hit(proxy, reader, read).await?;
    }
    await_hit(proxy, reader, "MGET e:1 e:2 e:3 => renamed").await?;
    writer.expect("SELECT 1; GET e:1 => (nil)").await
}

async fn other_writes_and_expiry_are_seen(
    cluster: &Cluster,
    proxy: &Proxy,
    client: &mut Connection,
) -> Result<()> {
    let bound = Duration::from_millis(500);
    cluster.connect_endpoint(1).await?.expect("SET e:1 elsewhere => OK").await?;
    tokio::time::sleep(bound).await;
    client.expect("GET e:1 => elsewhere").await?;
    await_hit(proxy, client, "GET e:1 => elsewhere").await?;
    client.expect("PEXPIRE e:1 100 => 1").await?;
    client.reply_to("GET e:1").await?;
    tokio::time::sleep(Duration::from_millis(110)).await;
    client.expect("GET e:1 => (nil)").await
}

async fn users_get_only_their_own_hits(proxy: &Proxy, admin: &mut Connection) -> Result<()> {
    admin.expect("ACL SETUSER app on >secret ~e:* +@all => OK").await?;
    admin.expect("ACL SETUSER untracked on >secret ~* +set => OK").await?;
    let mut app = log_in(proxy, "app secret").await?;
    await_hit(proxy, &mut app, "GET e:1 => (nil)").await?;
    let mut untracked = log_in(proxy, "untracked secret").await?;
    untracked.expect("SET e:1 quietly => OK\nGET e:1 => NOPERM").await?;
    app.expect("GET e:1 => quietly\nJSON.GET other:j => NOPERM").await?;
    admin.expect("ACL SETUSER untracked +get +client|tracking => OK").await?;
    await_hit(proxy, &mut untracked, "GET e:1 => quietly").await?;
    admin.expect("ACL SETUSER app resetkeys => OK").await?;
    app.expect("GET e:1 => NOPERM").await
}
