//! A server does not stay open by mistake: where its password comes from, what it warns of, and who may read its files.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Result, ensure};
use kvorum_testkit::client::http;
use kvorum_testkit::cluster::{succeed, tls};
use kvorum_testkit::os::binary;
use kvorum_testkit::{Cluster, Connection, Shape, Value};

const WARNINGS: [&str; 2] = ["need no password", "controls the cluster"];

/// One server with these lines in its configuration, and the file `secret` beside that.
fn prepare(lines: &[&str], secret: &str) -> Result<Cluster> {
    let settings = lines.iter().map(|line| (*line).to_owned()).collect();
    let cluster =
        Cluster::prepare(binary::kvorum(), Shape { settings, ..Shape::standalone(1, "quorum-memory") })?;
    std::fs::write(cluster.server_dir(1).join("secret"), secret)?;
    Ok(cluster)
}

/// The log of a server with these variables, until it finds its port taken.
fn says(cluster: &Cluster, variables: &[(&str, &[u8])]) -> Result<String> {
    let _taken = std::net::TcpListener::bind(cluster.peer_addr(1))?;
    let mut server = cluster.kvorum(&["server", "--config"]);
    server.arg(cluster.server_dir(1).join("kvorum.toml"));
    server.envs(variables.iter().map(|(name, value)| (name, std::ffi::OsStr::from_bytes(value))));
    Ok(String::from_utf8(server.output()?.stderr)?)
}

fn readable_by_others(path: &Path) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            found.extend(readable_by_others(&entry.path())?);
        }
        if entry.metadata()?.permissions().mode() & 0o077 != 0 {
            found.push(entry.file_name().to_string_lossy().into_owned());
        }
    }
    found.sort();
    Ok(found)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_password_comes_from_a_file_and_the_data_are_the_owners() -> Result<()> {
    let mut cluster = prepare(&["requirepass-file = \"secret\""], "\u{feff}two words\r\nmore\n")?;
    cluster.spawn_founders().await?;
    succeed(&mut cluster.create())?;
    let saves = async |cluster: &mut Cluster| {
        let mut client = cluster.connect(1, 0).await?;
        ensure!(client.call(&["PING"]).await?.error().is_some_and(|error| error.starts_with("NOAUTH")));
        for command in [&["AUTH", "two words"][..], &["SET", "k", "v"], &["SAVE"]] {
            ensure!(client.call(command).await? == Value::ok(), "{command:?}");
        }
        Ok(())
    };
    cluster.wait("a client with the password saves a key", saves).await?;
    // The test has made these.
    let mut open = readable_by_others(&cluster.server_dir(1))?;
    open.retain(|name| name != "secret" && name != "log");
    ensure!(open.is_empty(), "{open:?}");
    Ok(())
}

#[test]
fn a_password_that_was_meant_is_never_off_without_a_word() -> Result<()> {
    let open = prepare(&[], "")?;
    let said = says(&open, &[("KVORUM_PASSWORD", b"x"), ("KVORUM_MAXMEMORY", b"1gb")])?;
    ensure!(said.contains("KVORUM_PASSWORD") && !said.contains("KVORUM_MAXMEMORY"), "{said}");
    let said = says(&open, &[("KVORUM_REQUIREPASS", b"p\xe4ss")])?;
    ensure!(said.contains("KVORUM_REQUIREPASS is not valid UTF-8"), "{said}");
    let file = open.server_dir(1).join("secret");
    let said = says(&open, &[("KVORUM_REQUIREPASS_FILE", file.as_os_str().as_bytes())])?;
    ensure!(said.contains("the first line must be 1 to 4096 bytes"), "{said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_server_says_so_in_its_log_and_its_console() -> Result<()> {
    let mut cluster = prepare(&["protected-mode = false", "peer-bind = \"0.0.0.0\""], "")?;
    let config = cluster.server_dir(1).join("kvorum.toml");
    std::fs::write(
        &config,
        std::fs::read_to_string(&config)?.replace("bind = \"127.0.0.1\"", "bind = \"0.0.0.0\""),
    )?;
    // Only a cluster whose upgrade is not finished can have an open peer port.
    cluster.set_program(1, &binary::at_level(cluster.dir(), 4)?);
    cluster.bring_up().await?;
    let warns = async |cluster: &mut Cluster, expected: [bool; 2]| {
        let shows = async |cluster: &mut Cluster| {
            let page = http::get(&cluster.http_addr(1), "/console/overview").await?.body;
            ensure!(
                page.contains("\"shards\":[{") && WARNINGS.map(|words| page.contains(words)) == expected,
                "{page}"
            );
            Ok(())
        };
        cluster.wait("the console names what is open", shows).await
    };
    warns(&mut cluster, [true, true]).await?;
    ensure!(WARNINGS.iter().all(|words| cluster.log(1).contains(words)));
    // A member of a cluster learns its users after its start.
    cluster.stop(1).await?;
    cluster.spawn(1)?;
    cluster.ready().await?;
    ensure!(WARNINGS.map(|words| cluster.log(1).matches(words).count()) == [2, 2], "{}", cluster.log(1));
    cluster.connect(1, 0).await?.call(&["CONFIG", "SET", "protected-mode", "yes"]).await?;
    warns(&mut cluster, [false, true]).await?;
    cluster.stop(1).await?;
    cluster.make_tls_files()?;
    cluster.configure(1, &[tls::SETTINGS[0], "requirepass = \"x\""])?;
    cluster.spawn(1)?;
    warns(&mut cluster, [false, false]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_peer_port_has_an_address_of_its_own() -> Result<()> {
    let mut cluster = prepare(&["peer-bind = \"127.0.0.7\""], "")?;
    cluster.spawn(1)?;
    let usual = cluster.peer_addr(1);
    let listens = async |_: &mut Cluster| {
        Ok(Connection::open(&usual.replace("127.0.0.1", "127.0.0.7")).await.map(drop)?)
    };
    cluster.wait("the peer port listens", listens).await?;
    ensure!(Connection::open(&usual).await.is_err());
    Ok(())
}
