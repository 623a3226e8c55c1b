//! A proxy's clients in INFO, SLOWLOG, ACL LOG, MONITOR, the metrics and the console.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::http::{self, Exposition};
use kvorum_testkit::cluster::NO_CROSS_SLOT;
use kvorum_testkit::cluster::info_fields;
use kvorum_testkit::{Cluster, Connection, Proxy, Shape, Value, wait};

use super::super::{sharded, start};
use super::{HOLD, log_in};

const SCRIPT: &str = "NOSUCHCOMMAND => unknown command
    GET => wrong number
    RENAME a b => CROSSSLOT
    MULTI => OK
    SET k => wrong number
    EXEC => EXECABORT
    MULTI => OK
    INCR n => QUEUED
    CONFIG GET timeout => QUEUED
    EXEC => timeout
    PING => PONG
    ECHO a b => wrong number
    SELECT x => not an integer
    SELECT 0 => OK
    LLEN n => WRONGTYPE
    CONFIG GET timeout => timeout
    CONFIG SET nosuch 1 => ERR
    SLOWLOG GET x => ERR
    PUBLISH news x => 0
    LASTSAVE => integer
    AUTH app wrong => WRONGPASS
    HELLO 2 AUTH app secret => standalone
    GET other => NOPERM
    CONFIG GET timeout => NOPERM";

/// The counters that a script adds, without times. The administrator is connected to the same kind of port.
async fn counted(admin: &mut Connection, client: &mut Connection) -> Result<BTreeMap<String, String>> {
    admin.expect("CONFIG RESETSTAT => OK").await?;
    client.expect(SCRIPT).await?;
    counters(admin).await
}

async fn counters(admin: &mut Connection) -> Result<BTreeMap<String, String>> {
    let fields = info_fields(&admin.run("INFO all").await?);
    ensure!(fields["endpoint_stale_shards"] == "0", "a server was slow");
    let mut counters = BTreeMap::new();
    for (name, value) in fields {
        // The observer's own commands, and those that a proxy sends for itself.
        let is_noise =
            ["info", "resetstat", "auth", "attach", "link", "publisher", "propagation", "rejected-select"]
                .iter()
                .any(|noise| name.ends_with(noise) && !name.starts_with("acl_"));
        if name.starts_with("latency_percentiles") && !is_noise {
            counters.insert(name, String::new());
        } else if ["cmdstat", "errorstat", "total_error", "acl_"].iter().any(|it| name.starts_with(it))
            && !is_noise
        {
            let counts: Vec<_> = value.split(',').filter(|pair| !pair.starts_with("usec")).collect();
            counters.insert(name, counts.join(","));
        }
    }
    Ok(counters)
}

async fn sum_of_servers(cluster: &Cluster, name: &str, label: (&str, &str)) -> Result<f64> {
    let mut sum = 0.0;
    for number in cluster.numbers() {
        let metrics = Exposition::parse(&http::get(&cluster.http_addr(number), "/metrics").await?.body)?;
        sum += metrics.try_value(name, &[("shard", "endpoint"), label]).unwrap_or(0.0);
    }
    Ok(sum)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_counts_exactly_like_an_endpoint() -> Result<()> {
    let cluster = sharded(&[NO_CROSS_SLOT]).await?;
    let proxy = Proxy::start(&cluster, &[HOLD]).await?;
    let mut direct = cluster.connect_endpoint(1).await?;
    direct.expect("ACL SETUSER app on >secret ~n +@all -@admin => OK").await?;
    let expected = wait::until("all servers answer INFO", async || {
        counted(&mut direct, &mut cluster.connect_endpoint(1).await?).await
    })
    .await?;
    assert_eq!(expected["total_error_replies"], "13", "{expected:#?}");

    // The proxy reports before it forwards RESETSTAT and INFO.
    let mut admin = proxy.connect().await?;
    admin.expect("PING => PONG").await?;
    let proxied = wait::until("all servers answer INFO", async || {
        counted(&mut admin, &mut proxy.connect().await?).await
    })
    .await?;
    assert_eq!(proxied, expected);

    // It also reports by itself.
    admin.expect("RENAME a b => CROSSSLOT").await?;
    wait::until("the servers' metrics have both errors", async || {
        let errors = sum_of_servers(&cluster, "kvorum_crossslot_errors_total", ("command", "rename")).await?;
        ensure!(errors == 2.0, "{errors}");
        Ok(())
    })
    .await?;
    let details = http::get(&cluster.http_addr(2), "/console/details").await?.body;
    ensure!(details.contains(r#""NOSUCHCOMMAND":1"#), "{details}");
    // Its own metrics keep everything that its clients have received.
    let metrics = Exposition::parse(&http::get(&proxy.http_addr(), "/metrics").await?.body)?;
    ensure!(metrics.value("kvorum_error_replies_total", &[("shard", "endpoint")]) >= 14.0);
    Ok(())
}

/// The address and the name of each slow log entry that has this argument.
async fn slow_senders(admin: &mut Connection, argument: &str) -> Result<Vec<String>> {
    let log = admin.run("SLOWLOG GET -1").await?;
    let entries = log.items().context("SLOWLOG GET")?.iter().filter_map(Value::items);
    let found = entries.filter(|entry| entry[3].to_string().contains(argument));
    Ok(found.map(|entry| format!("{} {}", entry[4], entry[5]).replace('"', "")).collect())
}

async fn field_of(client: &mut Connection, name: &str) -> Result<String> {
    let info = client.run("CLIENT INFO").await?.text().context("CLIENT INFO")?;
    Ok(info.split(' ').find_map(|field| field.strip_prefix(name)).context("a missing field")?.to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_and_the_console_name_the_client() -> Result<()> {
    let cluster = start(Shape::standalone(1, "none"), &["slowlog-log-slower-than = 0"]).await?;
    let proxy = Proxy::start(&cluster, &[HOLD]).await?;
    let mut admin = cluster.connect_endpoint(1).await?;
    admin.expect("ACL SETUSER app on >secret ~app:* +@all => OK").await?;
    let mut client = log_in(&proxy, "app secret").await?;
    client.expect("CLIENT SETNAME shop => OK\nSELECT 1 => OK").await?;
    admin.expect("ACL SETUSER app -select => OK").await?;
    let address = field_of(&mut client, "addr=").await?;
    let id = field_of(&mut client, "id=").await?;
    let mut monitors = [cluster.connect_endpoint(1).await?, proxy.connect().await?];
    for monitor in &mut monitors {
        monitor.expect("MONITOR => OK").await?;
    }

    // A data command, one that a server runs, and one that it passes on to the leader. None needs SELECT.
    for (command, argument) in [
        ("GET app:1 => (nil)", "app:1"),
        ("PUBSUB CHANNELS none => []", "none"),
        ("LASTSAVE => integer", "LASTSAVE"),
    ] {
        client.expect(command).await?;
        assert_eq!(slow_senders(&mut admin, argument).await?, [format!("{address} shop")], "{command}");
    }
    client.expect("GET app:last => (nil)").await?;
    for monitor in &mut monitors {
        let mut lines = String::new();
        while !lines.contains("app:last") {
            lines += &monitor.next_reply().await?;
        }
        for command in ["\"GET\" \"app:1\"", "\"PUBSUB\""] {
            ensure!(lines.contains(&format!("[1 {address}] {command}")), "{command}: {lines}");
            ensure!(lines.matches(command).count() == 1, "{command}: {lines}");
        }
    }

    // The proxy, a leader and a login deny these.
    for denied in [
        "GET other => NOPERM",
        "EVAL return(redis.call('get','other')) 0 => ACL",
        "AUTH app wrong => WRONGPASS",
    ] {
        client.expect(denied).await?;
        let entry = admin.reply_to("ACL LOG 1").await?;
        for part in [&format!("id={id} addr={address} "), " name=shop ", " proxy=127.0.0.1:"] {
            ensure!(entry.contains(part), "{denied}: {entry}");
        }
    }
    client.expect("MIGRATE 127.0.0.1 1 app:1 0 1 => 'select'").await?;
    client.expect("LATENCY HISTOGRAM select get => \"select\", [\"calls\", (integer) 1,").await?;

    let details = http::get(&cluster.http_addr(1), "/console/details").await?.body;
    for key in ["name", "client"] {
        let row = format!(r#""{key}":"shop","address":"127.0.0.1","proxy":"127.0.0.1""#);
        ensure!(details.contains(&row), "{key}: {details}");
    }
    wait::until("the server counts both clients of the proxy", async || {
        let metrics = Exposition::parse(&http::get(&cluster.http_addr(1), "/metrics").await?.body)?;
        ensure!(metrics.value("kvorum_proxied_clients", &[]) == 2.0);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_claimed_address_is_only_a_label() -> Result<()> {
    let settings = ["slowlog-log-slower-than = 0", "enable-debug-command = 'local'"];
    let cluster = start(Shape::standalone(1, "none"), &settings).await?;
    let mut admin = cluster.connect_endpoint(1).await?;
    let mut forger = cluster.connect(1, 0).await?;
    let real = field_of(&mut forger, "addr=").await?;

    // Failed logins add up for the real address, from which their delay follows.
    for host in 1..=4 {
        forger.expect(&format!("KVORUM FOR 1 192.0.2.{host}:5 x AUTH nobody wrong => WRONGPASS")).await?;
    }
    admin.expect(&format!("ACL LOG 1 => addr=192.0.2.4:5 \nACL LOG 1 => proxy={real}")).await?;
    forger
        .expect(
            "KVORUM REPORT {} => requires KVORUM ATTACH
        KVORUM FOR 1 192.0.2.1:5 x RUN 0 2 0 1 INFO => requires KVORUM ATTACH
        KVORUM ATTACH => OK
        KVORUM FOR 1 example.com:5 x RUN 0 2 0 1 INFO => invalid client address
        KVORUM FOR 1 192.0.2.1:5 x GET a b => syntax error
        KVORUM FOR 1 127.0.0.1:5 x RUN 0 2 0 1 DEBUG SLEEP 0 => DEBUG command not allowed
        KVORUM REPORT [] x => wrong number
        KVORUM REPORT 7 => malformed report
        KVORUM FOR 1 192.0.2.1:5 x RUN 0 2 0 1 CONFIG SET timeout 77 => OK
        KVORUM FOR 1 192.0.2.1:5 x RUN 0 2 0 1 LATENCY RESET => 0
        ECHO unclaimed => unclaimed
        CONFIG SET maxclients-per-name 1 => OK
        CLIENT SETNAME x => OK",
        )
        .await?;
    let oversized = forger.call(&["KVORUM", "REPORT", &" ".repeat((1 << 20) + 1)]).await?;
    assert_eq!(oversized.error(), Some("ERR the report exceeds 1 MiB"));
    assert_eq!(slow_senders(&mut admin, "\"77\"").await?, ["192.0.2.1:5 x"]);
    assert_eq!(slow_senders(&mut admin, "unclaimed").await?, [format!("{real} ")]);
    wait::until("the log has only the real address", async || {
        let log = cluster.log(1);
        for (record, address) in
            [("timeout 77", &*real), ("LATENCY RESET", &*real), ("failures=4", "127.0.0.1")]
        {
            let lines: Vec<_> = log.lines().filter(|line| line.contains(record)).collect();
            let has_address = |line: &&str| line.contains(&format!("address={address}"));
            ensure!(!lines.is_empty() && lines.iter().all(has_address), "{record}: {log}");
        }
        ensure!(!log.contains("192.0.2."), "{log}");
        Ok(())
    })
    .await
}
