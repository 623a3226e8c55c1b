//! A client opens connections and never closes them. It must be refused before it has taken all connections, other clients must
//! continue, and `kvorum clients` must name it. `cargo xtask bench leak` measures the effect on an established client.

use std::net::SocketAddr;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::{info_fields, succeed};
use kvorum_testkit::wait::{self, TIMEOUT};
use kvorum_testkit::workload::storm::{Established, leak, many_files};
use kvorum_testkit::{Cluster, Connection, Shape, Value, os::binary};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

const MAXCLIENTS: usize = 300;

async fn start(settings: &[&str]) -> Result<Cluster> {
    many_files()?;
    let lines = [format!("maxclients = {MAXCLIENTS}")];
    let settings = lines.into_iter().chain(settings.iter().map(|line| (*line).to_owned())).collect();
    Cluster::start(Shape { settings, ..Shape::standalone(1, "none") }).await
}

/// A working client, and another connection that stays open as long.
async fn establish(addr: &str) -> Result<(Established, Connection)> {
    let established = Established::start(addr)?;
    let mut connection = Connection::open(addr).await?;
    wait::until("the client has written", async || {
        connection.call(&["EXISTS", "established"]).await.is_ok_and(|reply| reply == Value::Integer(1))
    })
    .await?;
    Ok((established, connection))
}

/// Connects from another address of this machine; returns the error reply if the connection was refused.
async fn connect_from(host: &str, addr: &str) -> Result<Result<TcpStream, String>> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(format!("{host}:0").parse()?)?;
    let mut stream = socket.connect(addr.parse::<SocketAddr>()?).await?;
    // The server may send the refusal before the request.
    let _ = stream.write_all(b"PING\r\n").await;
    let mut reply = [0; 256];
    let read = tokio::time::timeout(TIMEOUT, stream.read(&mut reply)).await;
    let text = String::from_utf8_lossy(&reply[..read.context("no reply")??]).into_owned();
    Ok(if text == "+PONG\r\n" { Ok(stream) } else { Err(text) })
}

/// Opens connections from an address until one is refused; returns them and the reason.
async fn leak_from(host: &str, addr: &str) -> Result<(Vec<TcpStream>, String)> {
    let mut connections = Vec::new();
    while connections.len() <= MAXCLIENTS {
        match connect_from(host, addr).await? {
            Ok(stream) => connections.push(stream),
            Err(why) => return Ok((connections, why)),
        }
    }
    bail!("{host} may have any number of connections")
}

/// The findings of `kvorum clients`.
fn findings(addr: &str) -> Result<Vec<serde_json::Value>> {
    let mut command = Command::new(binary::kvorum());
    command.args(["clients", "--json", "--measure-ms", "100", "--connect", addr]);
    let report: serde_json::Value = serde_json::from_str(&succeed(&mut command)?)?;
    Ok(report["findings"].as_array().context("findings")?.clone())
}

async fn refused(addr: &str, reason: &str) -> Result<f64> {
    let (host, port) = addr.rsplit_once(':').context("an address")?;
    let http = format!("{host}:{}", port.parse::<u16>()? + 99);
    let body = kvorum_testkit::client::http::get(&http, "/metrics").await?.body;
    let scrape = kvorum_testkit::client::http::Exposition::parse(&body)?;
    Ok(scrape.value("kvorum_client_connections_refused_total", &[("reason", reason)]))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_name_has_so_many_connections() -> Result<()> {
    let cluster = start(&["maxclients-per-name = \"40%\""]).await?;
    let addr = cluster.addr(1, 0);
    let (established, _operator) = establish(&addr).await?;
    let leaked = leak(&addr, "web", MAXCLIENTS).await?;
    assert_eq!(leaked.connections.len(), MAXCLIENTS * 40 / 100);
    assert_eq!(leaked.refusal, "ERR max number of clients of this name reached (maxclients-per-name)");
    // Neither further attempts nor HELLO avoid the limit.
    for command in [&["CLIENT", "SETNAME", "web"][..], &["HELLO", "3", "SETNAME", "web"]] {
        let mut connection = Connection::open(&addr).await?;
        let reply = connection.call(command).await?;
        ensure!(reply.error().is_some_and(|error| error.contains("maxclients-per-name")), "{reply}");
        ensure!(connection.receive().await.is_err(), "who is refused stays");
    }
    assert_eq!(refused(&addr, "name").await?, 3.0);
    // Clients with another name or without one can still connect.
    let mut other = Connection::open(&addr).await?;
    assert_eq!(other.call(&["CLIENT", "SETNAME", "job"]).await?, Value::ok());
    let mut nameless = Connection::open(&addr).await?;
    assert_eq!(nameless.call(&["SET", "k", "v"]).await?, Value::ok());
    // `kvorum clients` names the leaking client.
    let found = findings(&addr)?;
    let leak = found.iter().find(|finding| finding["kind"] == "leak").context("no leak is found")?;
    ensure!(leak["name"] == "web" && leak["address"] == "127.0.0.1", "{leak}");
    ensure!(leak["text"].as_str().is_some_and(|text| text.contains("'web'")), "{leak}");
    // The accepted connections still work.
    let mut connections = leaked.connections;
    for connection in &mut connections {
        assert_eq!(connection.call(&["GET", "k"]).await?, Value::bulk("v"));
    }
    established.p99_ms().await?;
    // After closing connections, the client can connect again.
    connections.truncate(10);
    wait::until("the name is accepted again", async || {
        let reply = Connection::open(&addr).await?.call(&["CLIENT", "SETNAME", "web"]).await?;
        ensure!(reply == Value::ok(), "{reply}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_address_has_so_many_connections() -> Result<()> {
    let cluster = start(&["maxclients-per-address = 100", "trusted-addresses = \"127.0.0.1\""]).await?;
    let addr = cluster.addr(1, 0);
    let (established, mut operator) = establish(&addr).await?;
    let (leaked, why) = leak_from("127.0.0.2", &addr).await?;
    assert_eq!(leaked.len(), 100);
    assert_eq!(why, "-ERR max number of clients of this address reached (maxclients-per-address)\r\n");
    assert_eq!(refused(&addr, "address").await?, 1.0);
    ensure!(connect_from("127.0.0.3", &addr).await?.is_ok(), "another address is refused, too");
    let found = findings(&addr)?;
    let leak = found.iter().find(|finding| finding["kind"] == "leak").context("no leak is found")?;
    ensure!(leak["address"] == "127.0.0.2", "{leak}");
    // An operator can raise the limit during the leak.
    assert_eq!(operator.call(&["CONFIG", "SET", "maxclients-per-address", "110"]).await?, Value::ok());
    let (more, _) = leak_from("127.0.0.2", &addr).await?;
    assert_eq!(more.len(), 10);
    // The operator can also close the connections.
    let mut ended = 0;
    let list = operator.call(&["CLIENT", "LIST"]).await?.text().context("a list")?;
    for line in list.lines().filter(|line| line.contains(" addr=127.0.0.2:")) {
        let id = line.split(' ').find_map(|field| field.strip_prefix("id=")).context("an id")?;
        assert_eq!(operator.call(&["CLIENT", "KILL", "ID", id]).await?, Value::Integer(1));
        ended += 1;
    }
    assert_eq!(ended, 110);
    for mut stream in leaked.into_iter().chain(more) {
        let end = tokio::time::timeout(TIMEOUT, stream.read(&mut [0; 16])).await?;
        ensure!(!matches!(end, Ok(1..)), "an ended connection says something");
    }
    established.p99_ms().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_connections_are_taken_but_for_those_of_operators() -> Result<()> {
    let cluster = start(&["trusted-addresses = \"127.0.0.1\"", "maxclients-fair-reserve = 0"]).await?;
    let addr = cluster.addr(1, 0);
    let (established, _operator) = establish(&addr).await?;
    let (leaked, why) = leak_from("127.0.0.2", &addr).await?;
    assert_eq!(why, "-ERR max number of clients reached\r\n");
    let mut another = Connection::open(&addr).await?;
    let info = info_fields(&another.call(&["INFO"]).await?);
    let field =
        |name: &str| info.get(name).and_then(|text| text.parse::<usize>().ok()).context(name.to_owned());
    // The leak, the established client and the operator use all connections except the reserved 1 %.
    assert_eq!(field("connected_clients")?, leaked.len() + 3);
    assert_eq!(leaked.len() + 2, MAXCLIENTS - MAXCLIENTS / 100);
    ensure!(field("rejected_connections")? >= 1, "nobody was refused");
    assert_eq!(refused(&addr, "maxclients").await?, 1.0);
    let found = findings(&addr)?;
    ensure!(
        found.iter().any(|finding| finding["kind"] == "leak" && finding["address"] == "127.0.0.2"),
        "{found:?}"
    );
    established.p99_ms().await?;
    // After the leak has ended, all clients can connect again.
    drop(leaked);
    wait::until("a client is accepted", async || matches!(connect_from("127.0.0.3", &addr).await, Ok(Ok(_))))
        .await
}

/// Connects as a multiplexer of StackExchange.Redis does: one connection for commands and one that subscribes, with a handshake and keep-alives.
/// It gives no name to a Sentinel.
async fn multiplexer(host: &str, name: Option<&str>, addr: &str) -> Option<[Connection; 2]> {
    let connect = async |first: &str| {
        let mut connection = Connection::over(connect_from(host, addr).await.ok()?.ok()?);
        let naming = name.map(|name| format!("CLIENT SETNAME {name}"));
        let requests: Vec<_> =
            naming.as_deref().into_iter().chain([first]).chain(["PING"; 12]).map(words).collect();
        let replies = connection.pipeline(&requests).await.ok()?;
        replies.iter().all(|reply| reply.error().is_none()).then_some(connection)
    };
    Some([connect("INFO replication").await?, connect("SUBSCRIBE __Booksleeve_MasterChanged").await?])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_the_default_settings_a_web_app_connects_beside_leaks() -> Result<()> {
    let (function, web) = (Some("function"), Some("web"));
    let scenes = [
        ("the web app has the name of the leak", vec![("127.0.0.2", function)], function),
        ("two programs leak", vec![("127.0.0.2", function), ("127.0.0.3", Some("other"))], web),
        ("the leak is at the Sentinel port", vec![("127.0.0.2", None)], None),
    ];
    for (scene, leaks, name) in scenes {
        let cluster = start(&[]).await?;
        let addr = if name.is_some() { cluster.addr(1, 0) } else { cluster.sentinel_addr(1) };
        let mut leaked = Vec::new();
        for (host, name) in leaks.iter().cycle().take(MAXCLIENTS) {
            leaked.extend(multiplexer(host, *name, &addr).await);
        }
        ensure!((120..MAXCLIENTS / 2).contains(&leaked.len()), "{scene}: {} leaked", leaked.len());
        let _web = multiplexer("127.0.0.9", name, &addr).await.context(scene)?;
        let found = findings(&cluster.addr(1, 0))?;
        let leaking = found.iter().filter(|finding| finding["kind"] == "leak");
        let mut named: Vec<_> = leaking.filter_map(|finding| finding["address"].as_str()).collect();
        named.sort_unstable();
        assert_eq!(named, leaks.iter().map(|(host, _)| *host).collect::<Vec<_>>(), "{scene}: {found:?}");
        let (console, mut cluster) = (cluster.http_addr(1), cluster);
        let is_named = async |_: &mut Cluster| {
            let overview = kvorum_testkit::client::http::get(&console, "/console/overview").await?.body;
            ensure!(overview.contains("A client is leaking connections"), "{overview}");
            Ok(())
        };
        cluster.wait(scene, is_named).await?;
    }
    Ok(())
}
