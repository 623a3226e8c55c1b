//! An application that leaks connections to its proxies takes nothing that other applications need.

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::{Connection, Proxy, Shape, wait};

use super::super::start;
use super::{HOLD, log_in};

/// What StackExchange.Redis needs in order to connect, and a write.
const HANDSHAKE: &str = "CLIENT SETNAME web => OK
    CONFIG GET databases => databases
    INFO replication => role:master
    SET visited yes => OK";

/// Opens connections with one name, and runs a script on each.
async fn leak(proxy: &Proxy, name: &str, count: usize, script: &str) -> Result<Vec<Connection>> {
    let mut leaked = Vec::new();
    for _ in 0..count {
        let mut connection = proxy.connect().await?;
        connection.expect(&format!("CLIENT SETNAME {name} => OK\n{script}")).await?;
        leaked.push(connection);
    }
    Ok(leaked)
}

async fn connections_received(direct: &mut Connection) -> Result<u64> {
    let info = kvorum_testkit::cluster::info_fields(&direct.run("INFO stats").await?);
    Ok(info.get("total_connections_received").context("no count")?.parse()?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_state_of_a_client_takes_a_server_connection() -> Result<()> {
    let cluster = start(Shape::standalone(1, "quorum-memory"), &["maxclients = 30"]).await?;
    let mut proxies = Vec::new();
    let mut leaked = Vec::new();
    let mut monitors = Vec::new();
    for _ in 0..2 {
        let proxy = Proxy::start(&cluster, &["--failover-hold-ms=5000"]).await?;
        for script in ["SUBSCRIBE news => news", "WATCH k => OK", "CLIENT TRACKING on => OK\nGET k => nil"] {
            leaked.extend(leak(&proxy, "job", 40, script).await?);
        }
        for mut blocked in leak(&proxy, "job", 40, "PING => PONG").await? {
            blocked.send(&words("BLPOP jobs 0")).await?;
            leaked.push(blocked);
        }
        monitors.extend(leak(&proxy, "job", 40, "MONITOR => OK").await?);
        proxies.push(proxy);
    }
    for proxy in &proxies {
        let script = format!("{HANDSHAKE}\nPUBLISH news hello => (integer) 80\nSUBSCRIBE other => other");
        proxy.connect().await?.expect(&script).await?;
    }
    for monitor in &mut monitors {
        while !monitor.next_reply().await?.contains("visited") {}
    }

    monitors.clear();
    let mut endpoint = cluster.connect_endpoint(1).await?;
    wait::until("the shared monitors end", async || {
        let list = endpoint.reply_to("CLIENT LIST TYPE proxy").await?;
        ensure!(!list.contains("flags=O"), "{list}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_monitor_does_not_admit_a_user_that_has_lost_the_permission() -> Result<()> {
    let cluster = start(Shape::standalone(1, "none"), &[]).await?;
    let proxy = Proxy::start(&cluster, &[HOLD]).await?;
    let mut direct = cluster.connect(1, 0).await?;
    direct.expect("ACL SETUSER app on >secret ~* +@all => OK").await?;
    let mut first = log_in(&proxy, "app secret").await?;
    let mut second = log_in(&proxy, "app secret").await?;
    first.expect("MONITOR => OK").await?;
    direct.expect("ACL SETUSER app -monitor => OK").await?;
    second.expect("MONITOR => NOPERM\nSET k v => OK\nGET k => \"v\"").await?;
    while !first.next_reply().await?.contains("SET") {}
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_burst_of_logins_and_server_commands_takes_turns() -> Result<()> {
    const CLIENTS: usize = 200;
    let cluster = start(Shape::standalone(1, "none"), &[]).await?;
    let proxy = Proxy::start(&cluster, &[HOLD]).await?;
    let mut direct = cluster.connect(1, 0).await?;
    direct.expect("ACL SETUSER app on >secret ~* +@all => OK").await?;
    let mut leaked = leak(&proxy, "job", CLIENTS, "PING => PONG").await?;
    for (command, reply) in [("AUTH app secret", "OK"), ("CONFIG GET databases", "databases")] {
        let before = connections_received(&mut direct).await?;
        // No connection becomes free before all clients have asked.
        direct.expect("CLIENT PAUSE 300 ALL => OK").await?;
        for client in &mut leaked {
            client.send(&words(command)).await?;
        }
        for client in &mut leaked {
            ensure!(client.next_reply().await?.contains(reply), "{command}");
        }
        let opened = connections_received(&mut direct).await? - before;
        ensure!(opened < CLIENTS as u64 / 4, "{command}: {opened} connections");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_report_has_the_limit_and_the_connections_of_each_port() -> Result<()> {
    let cluster = start(Shape::standalone(1, "none"), &["maxclients = 60"]).await?;
    let proxy = Proxy::start(&cluster, &[HOLD, "--maxclients=160"]).await?;
    let _leaked = leak(&proxy, "job", 100, "INFO clients => kvorum_connection_limit:60").await?;
    for asked in [cluster.addr(1, 0), proxy.addr()] {
        let report =
            succeed(&mut cluster.kvorum(&["clients", "--json", "--measure-ms=1", "--connect", &asked]))?;
        let report: serde_json::Value = serde_json::from_str(&report)?;
        let row = |name: &str| {
            let mut rows = report["nodes"].as_array()?.iter();
            let row =
                rows.find(|row| row["address"].as_str().is_some_and(|address| address.contains(name)))?;
            Some((row["connections"].as_u64()?, row["maxclients"].as_u64()?))
        };
        ensure!(row(&proxy.addr()) == Some((100, 160)), "{report}");
        ensure!(matches!(row("(endpoint)"), Some((2..=10, 60))), "{report}");
        let findings = report["findings"].as_array().context("no findings")?;
        ensure!(findings.iter().all(|finding| finding["kind"] == "leak"), "{report}");
    }
    for (asked, lists_proxies) in [(cluster.addr(1, 0), false), (cluster.leader_port(1), true)] {
        let report =
            succeed(&mut cluster.kvorum(&["clients", "--only", "--measure-ms=1", "--connect", &asked]))?;
        ensure!(report.contains(" job ") == lists_proxies, "{report}");
    }
    Ok(())
}
