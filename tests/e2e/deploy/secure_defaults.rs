//! With default settings, nothing leaks through a port, and no server serves wrong data. Needs root, to act as another
//! user and from another machine.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::client::http;
use kvorum_testkit::cluster::{REMOTE_SETTINGS, succeed, tls};
use kvorum_testkit::os::binary;
use kvorum_testkit::{Cluster, Connection, Network, Proxy, Shape, wait};

use crate::suite::upgrade::released;
use crate::suite::upgrade::rolling_upgrade::restart_with_this_version;

const PASSWORD: &str = "a-long-password";

fn stranger(arguments: &[&str]) -> Result<String> {
    let script = binary::workspace().join("tests/deploy/stranger.py");
    succeed(Command::new(binary::python()?).arg(script).args(arguments))
}

/// `kvorum cluster …` at server 1.
fn admin(cluster: &Cluster, line: &str) -> Result<String> {
    succeed(cluster.kvorum(&["cluster"]).args(line.split(' ')).args(["--server", &cluster.peer_addr(1)]))
}

#[track_caller]
fn assert_fails(outcome: Result<String>, cure: &str) {
    let error = format!("{:#}", outcome.expect_err(cure));
    // The first line has the command.
    assert!(error.split_once('\n').is_some_and(|(_, said)| said.contains(cure)), "{error}");
}

/// Runs commands that are separated by semicolons, and checks the last reply.
async fn expect(client: &mut Connection, commands: &str, expected: &str) -> Result<()> {
    let replies = client.pipeline(&Vec::from_iter(commands.split("; ").map(words))).await?;
    let last = replies.last().context("a reply")?.to_string();
    ensure!(last.contains(expected), "{commands}: {last}");
    Ok(())
}

fn edit_settings(cluster: &Cluster, number: u16, old: &str, new: &str) -> Result<()> {
    let file = cluster.server_dir(number).join("kvorum.toml");
    Ok(std::fs::write(&file, std::fs::read_to_string(&file)?.replace(old, new))?)
}

#[test]
fn no_port_serves_a_stranger_once_a_password_is_set() -> Result<()> {
    eprint!("{}", stranger(&["deployments", &binary::kvorum().display().to_string()])?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_password_from_config_set_covers_the_peer_ports_of_a_local_cluster() -> Result<()> {
    let shape = Shape { spares: 1, ..Shape::standalone(3, "quorum-fsync") };
    let mut cluster = Cluster::start(shape.with_leader_endpoints()).await?;
    let mut client = cluster.connect_endpoint(1).await?;
    expect(&mut client, "SET k v; ACL SETUSER app on >pw ~* +@all -@admin", "OK").await?;
    expect(&mut client, &format!("CONFIG SET requirepass {PASSWORD}"), "OK").await?;
    let status = format!("status --pass {PASSWORD}");
    assert_fails(admin(&cluster, "status"), "KVORUM_REQUIREPASS");
    assert_fails(admin(&cluster, "status --pass wrong"), "wrong password");
    assert_fails(admin(&cluster, "status --user app --pass pw"), "no administrator");
    let url = format!("redis://:{PASSWORD}@{}", cluster.addr(1, 0));
    succeed(&mut cluster.kvorum(&["cluster", "upgrade", "--server", &url]))?;
    let mut backup = cluster.kvorum(&["backup", "--server", &cluster.peer_addr(1), "--to"]);
    backup.arg(cluster.dir().join("backups"));
    assert_fails(succeed(&mut backup), "KVORUM_REQUIREPASS");
    succeed(backup.env("KVORUM_REQUIREPASS", PASSWORD))?;

    cluster.configure(4, &[&format!("seeds = \"{}\"", cluster.peer_addr(1))])?;
    cluster.spawn(4)?;
    wait::until("the join is rejected", async || cluster.log(4).contains("has a password")).await?;
    cluster.stop(4).await?;
    cluster.configure(4, &[&format!("requirepass = \"{PASSWORD}\"")])?;
    cluster.spawn(4)?;
    wait::until("it has joined", async || cluster.log(4).contains("joined the seeds' cluster")).await?;

    // Another user at a member's port gets nothing, whereas the member rejoins without knowing the password.
    cluster.kill(3)?;
    stranger(&["listen", &(cluster.base_port(3) + 98).to_string()])?;
    cluster.wipe(3)?;
    cluster.spawn(3)?;
    wait::until("the emptied server serves", async || {
        expect(&mut cluster.connect_endpoint(3).await?, &format!("AUTH {PASSWORD}; GET k"), "v").await
    })
    .await?;
    wait::until("the cluster is well", async || admin(&cluster, &status).map(drop)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_on_several_machines_get_level_5_only_with_a_secret() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let shape = Shape { network: Network::Namespaces, ..Shape::standalone(2, "quorum-fsync") };
    let mut cluster = Cluster::prepare(binary::kvorum(), shape)?;
    let absent = "# The secret comes later.";
    for number in cluster.numbers() {
        edit_settings(&cluster, number, tls::SETTINGS[0], absent)?;
    }
    cluster.spawn_founders().await?;
    assert_fails(succeed(&mut cluster.create()), "set cluster-secret-file");

    cluster.stop(2).await?;
    cluster.set_program(2, &binary::at_level(dir.path(), 4)?);
    cluster.spawn(2)?;
    cluster.listens(2).await?;
    succeed(&mut cluster.create())?;
    cluster.ready().await?;
    restart_with_this_version(&mut cluster, 2).await?;
    assert_fails(admin(&cluster, "upgrade --finish"), "set cluster-secret-file");

    let without_secret = |cluster: &Cluster| {
        succeed(Command::new(binary::kvorum()).args([
            "cluster",
            "upgrade",
            "--server",
            &cluster.peer_addr(1),
        ]))
    };
    for number in cluster.numbers() {
        without_secret(&cluster)?;
        edit_settings(&cluster, number, absent, tls::SETTINGS[0])?;
        restart_with_this_version(&mut cluster, number).await?;
    }
    wait::until("the cluster secures itself", async || without_secret(&cluster).is_err()).await?;
    wait::until("the upgrade finishes", async || admin(&cluster, "upgrade --finish").map(drop)).await?;

    cluster.stop(1).await?;
    edit_settings(&cluster, 1, tls::SETTINGS[0], absent)?;
    std::fs::remove_file(cluster.server_dir(1).join("secured.json"))?;
    cluster.spawn(1)?;
    ensure!(!cluster.exit_of(1).await?.success() && cluster.log(1).contains("need a cluster secret"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_server_refuses_other_machines() -> Result<()> {
    let shape = Shape { network: Network::Namespaces, ..Shape::standalone(1, "none") };
    let mut cluster = Cluster::prepare(binary::kvorum(), shape)?;
    edit_settings(&cluster, 1, &REMOTE_SETTINGS.join("\n"), "standalone = true")?;
    cluster.spawn(1)?;
    wait::until("protected mode refuses a client", async || {
        let refusal = cluster.connect(1, 0).await?.receive().await?.to_string();
        ensure!(refusal.contains("DENIED"), "{refusal}");
        Ok(())
    })
    .await?;
    assert_fails(admin(&cluster, "status"), "serves only its own machine");
    let proxy = Proxy::start(&cluster, &[]).await?;
    wait::until("a remote proxy names the cause", async || {
        http::get(&proxy.http_addr(), "/readyz").await.is_ok_and(|page| page.body.contains("protected mode"))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standalone_server_neither_grows_nor_competes_with_its_former_cluster() -> Result<()> {
    let shape = Shape { spares: 2, ..Shape::standalone(1, "quorum-fsync") };
    let mut cluster = Cluster::prepare(binary::kvorum(), shape.with_leader_endpoints())?;
    cluster.configure(1, &["standalone = true"])?;
    cluster.spawn(1)?;
    cluster.ready().await?;
    let join =
        |cluster: &Cluster, number| admin(cluster, &format!("join --new {}", cluster.peer_addr(number)));
    cluster.spawn(2)?;
    cluster.listens(2).await?;
    assert_fails(join(&cluster, 2), "standalone = false");
    cluster.stop(2).await?;

    edit_settings(&cluster, 1, "standalone = true", "standalone = false")?;
    restart_with_this_version(&mut cluster, 1).await?;
    for number in [2, 3] {
        cluster.spawn(number)?;
        cluster.listens(number).await?;
        join(&cluster, number)?;
        wait::until("the new server serves", async || {
            expect(&mut cluster.connect_endpoint(number).await?, "SET orders 1000", "OK").await
        })
        .await?;
    }
    cluster.freeze(2)?;
    cluster.freeze(3)?;
    cluster.kill(1)?;
    cluster.wipe(1)?;
    edit_settings(&cluster, 1, "standalone = false", "standalone = true")?;
    cluster.spawn(1)?;
    let at_founder = async |cluster: &Cluster, commands: &str, expected: &str| {
        expect(&mut cluster.connect(1, 0).await?, commands, expected).await?;
        expect(&mut cluster.connect_endpoint(1).await?, commands, expected).await
    };
    wait::until("an empty cluster serves", async || at_founder(&cluster, "GET orders", "(nil)").await)
        .await?;
    cluster.thaw(2)?;
    wait::until("it stops serving", async || at_founder(&cluster, "GET orders", "older cluster").await)
        .await?;
    for commands in ["INCR orders", "EVAL return 0", "MULTI; INCR orders; EXEC"] {
        at_founder(&cluster, commands, "CLUSTERDOWN").await?;
    }
    assert_eq!(http::get(&cluster.http_addr(1), "/readyz").await?.status, 503);
    let mut backup = cluster.kvorum(&["backup", "--server", &cluster.peer_addr(1), "--to"]);
    succeed(backup.arg(cluster.dir().join("backups"))).map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_ignores_a_rejected_select_reaches_no_data() -> Result<()> {
    let cluster = Cluster::start(Shape::standalone(1, "none").with_leader_endpoints()).await?;
    let proxy = Proxy::start(&cluster, &[]).await?;
    for mut client in
        [cluster.connect(1, 0).await?, cluster.connect_endpoint(1).await?, proxy.connect().await?]
    {
        expect(&mut client, "CLIENT SETNAME payroll; SET k own; SELECT 20", "out of range").await?;
        for commands in
            ["SET k other", "GET k", "EVAL return 0", "KEYS *", "BLPOP list 1", "MIGRATE 127.0.0.1 1 k 0 1"]
        {
            expect(&mut client, commands, "the last SELECT").await?;
        }
        expect(&mut client, "MULTI; SET k other; EXEC; SELECT 0; GET k", "own").await?;
        expect(
            &mut client,
            "ACL SETUSER app on >pw ~* +@all -select; AUTH app pw; SELECT 1; GET k",
            "the last",
        )
        .await?;
        expect(&mut client, "SELECT 0; GET k", "own").await?;
    }
    let names_client = async |headers: &str| -> Result<bool> {
        let request = format!(
            "GET /console/overview HTTP/1.1\r\nHost: localhost\r\n{headers}Connection: close\r\n\r\n"
        );
        let page = http::send(&cluster.http_addr(1), request.as_bytes()).await?.body;
        ensure!(page.contains("select-rejected"), "{page}");
        Ok(page.contains("payroll"))
    };
    assert!(names_client("").await?);
    expect(&mut cluster.connect(1, 0).await?, &format!("CONFIG SET requirepass {PASSWORD}"), "OK").await?;
    assert!(names_client(&format!("X-Kvorum-Password: {PASSWORD}\r\n")).await?);
    assert!(!names_client("").await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgraded_cluster_becomes_like_a_new_one() -> Result<()> {
    let cluster = released::cluster_with_one_database().await?;
    let mut client = cluster.connect_endpoint(1).await?;
    expect(&mut client, "MSET a 1 b 2; RENAME a b", "CROSSSLOT").await?;
    expect(&mut client, "CONFIG GET adaptive-failover-hold", "no").await?;
    expect(&mut client, "CLIENT SETNAME cache; SELECT 1", "upgrade --finish").await?;

    assert_fails(admin(&cluster, "upgrade --finish"), "name=cache");
    assert_eq!(cluster.status()?["level"], 4);
    // The command that ends the open peer port does not itself need the password.
    expect(&mut client, &format!("CONFIG SET requirepass {PASSWORD}"), "OK").await?;
    let said = admin(&cluster, "upgrade --finish --yes")?;
    assert!(said.contains("cross-slot, adaptive-failover-hold and databases 1 to 15 are enabled"), "{said}");
    expect(&mut client, "SELECT 1; SET a 3", "OK").await?;
    expect(&mut client, "SELECT 0; RENAME a b; GET b", "1").await?;
    expect(&mut client, "CONFIG GET adaptive-failover-hold", "yes").await
}
