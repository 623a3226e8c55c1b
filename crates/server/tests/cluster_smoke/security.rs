//! TLS and ACL users.

use anyhow::Result;
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::{succeed, tls};
use kvorum_testkit::{Cluster, Connection, Shape, wait};

use crate::support::{admin, call, expect, kill_leader, leader, prepare, standalone, start};

fn prepare_with_tls(servers: u16) -> Result<Cluster> {
    let settings = tls::SETTINGS.into_iter().chain(["tls = \"optional\""]).map(str::to_owned).collect();
    let cluster = prepare(Shape { servers, settings, ..standalone() })?;
    cluster.make_tls_files()?;
    Ok(cluster)
}

#[tokio::test]
async fn tls_and_permissions_apply_after_a_failover() -> Result<()> {
    let mut cluster = prepare_with_tls(3)?;
    cluster.bring_up().await?;
    expect(&mut leader(&cluster).await?, &[("ACL SETUSER app on >pw ~app:* +@all", "OK")]).await?;
    kill_leader(&mut cluster).await?;
    let addr = cluster.leader(0).await?;
    let mut app = cluster.connect_tls(&addr, None).await?;
    expect(&mut app, &[("CONFIG SET tls required", "OK"), ("AUTH app pw", "OK"), ("SET app:1 v", "OK")])
        .await?;
    assert!(call(&mut app, "SET other v").await?.contains("NOPERM"));
    assert!(call(&mut Connection::open(&addr).await?, "PING").await?.contains("DENIED"));
    Ok(())
}

/// An operator waits for this log line before the next step of a rotation.
#[tokio::test]
async fn a_secret_rotated_right_after_the_start_is_logged() -> Result<()> {
    let mut cluster = prepare_with_tls(3)?;
    cluster.spawn(1)?;
    cluster.listens(1).await?;
    // The server has read the secret, and has not yet checked it for changes.
    cluster.freeze(1)?;
    succeed(cluster.kvorum(&["secret", "--rotate", "add"]).arg(cluster.tls_file("secret")))?;
    cluster.thaw(1)?;
    let reloads = || cluster.log(1).matches("reloaded the TLS files").count();
    wait::until("the server logs the new secret", async || reloads() == 1).await
}

#[tokio::test]
async fn restored_and_recovered_clusters_require_their_secret() -> Result<()> {
    let mut cluster = prepare_with_tls(1)?;
    cluster.bring_up().await?;
    admin(&cluster, "backup --to backups")?;
    let dir = cluster.server_dir(1);
    let config = dir.join("kvorum.toml");
    for (old, line) in
        [("lost", "restore --from backups"), ("old", "cluster recover --data old --accept-data-loss")]
    {
        cluster.stop(1).await?;
        let old = cluster.dir().join(old);
        std::fs::rename(&dir, &old)?;
        std::fs::create_dir(&dir)?;
        std::fs::copy(old.join("kvorum.toml"), &config)?;
        succeed(
            cluster.kvorum(&[]).args(line.split(' ')).arg("--config").arg(&config).current_dir(cluster.dir()),
        )?;
        cluster.spawn(1)?;
        cluster.ready().await?;
        let mut status = cluster.kvorum(&["cluster", "status", "--json", "--server", &cluster.peer_addr(1)]);
        succeed(&mut status)?;
        assert!(succeed(status.env_remove("KVORUM_CLUSTER_SECRET_FILE")).is_err(), "{line}");
        assert!(dir.join("secured.json").exists(), "{line}");
    }
    Ok(())
}

#[tokio::test]
async fn a_server_with_a_secret_and_no_cluster_rejects_anonymous_administration() -> Result<()> {
    let mut cluster = prepare_with_tls(2)?;
    cluster.configure(2, &["requirepass = \"pw\""])?;
    cluster.spawn_founders().await?;
    let connect =
        async |server| wait::until("the port is open", async || cluster.connect(server, 0).await).await;
    let mut anonymous = connect(1).await?;
    expect(&mut anonymous, &[("PING", "PONG"), ("AUTH default anything", "OK")]).await?;
    let mut sentinel = Connection::open(&cluster.sentinel_addr(1)).await?;
    expect(&mut sentinel, &[("SENTINEL MASTERS", "[]")]).await?;
    assert!(call(&mut sentinel, "SHUTDOWN").await?.contains("NOPERM"));
    for line in ["CONFIG SET maxclients 77", "CONFIG REWRITE", "DEBUG SLEEP 0", "MONITOR", "SHUTDOWN"] {
        assert!(call(&mut anonymous, line).await?.contains("NOPERM"), "{line}");
    }
    expect(&mut connect(2).await?, &[("AUTH pw", "OK"), ("CONFIG SET maxclients 77", "OK")]).await
}

#[tokio::test]
async fn a_deleted_user_changes_nothing_through_a_server_that_was_paused() -> Result<()> {
    let mut cluster = start(standalone()).await?;
    let leader_addr = cluster.leader(0).await?;
    let paused = if cluster.server_of(&leader_addr) == 3 { 2 } else { 3 };
    let mut operator = leader(&cluster).await?;
    expect(&mut operator, &[("ACL SETUSER ann on >pw ~* +@all", "OK"), ("ACL SETUSER bob", "OK")]).await?;
    let mut attempts = Vec::new();
    for (addr, line) in [
        (cluster.addr(paused, 0), "ACL SETUSER ann on >pw +@all"),
        (cluster.addr(paused, 0), "ACL DELUSER ann bob"),
        (cluster.addr(paused, 0), "CONFIG SET maxmemory 1gb"),
        (cluster.sentinel_addr(paused), "SENTINEL FAILOVER mymaster"),
    ] {
        let mut connection = Connection::open(&addr).await?;
        expect(&mut connection, &[("AUTH ann pw", "OK")]).await?;
        attempts.push((connection, line));
    }
    cluster.freeze(paused)?;
    // Otherwise the deletion would already wait in the paused server's socket.
    wait::until("the paused server is down", async || {
        anyhow::ensure!(cluster.status_of(1)?["servers"][usize::from(paused) - 1]["up"] == false);
        Ok(())
    })
    .await?;
    expect(&mut operator, &[("ACL DELUSER ann", "(integer) 1")]).await?;
    for (connection, line) in &mut attempts {
        connection.send(&words(line)).await?;
    }
    cluster.thaw(paused)?;
    for (connection, line) in &mut attempts {
        // The connection may close before the error is sent.
        while let Ok(reply) = connection.receive_within(wait::TIMEOUT).await {
            let reply = reply.expect("the client is disconnected");
            assert!(reply.to_string().starts_with("(error)"), "{line}: {reply}");
        }
    }
    assert_eq!(cluster.leader(0).await?, leader_addr);
    let unchanged =
        [("ACL USERS", r#"["bob", "default"]"#), ("CONFIG GET maxmemory", r#"["maxmemory", "0"]"#)];
    expect(&mut operator, &unchanged).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_records_keep_their_released_log_target() -> Result<()> {
    let settings = vec![r#"log-format = "json""#.to_owned()];
    let cluster = start(Shape { settings, ..Shape::standalone(1, "none") }).await?;
    cluster.connect(1, 0).await?.call(&["CONFIG", "RESETSTAT"]).await?;
    let log = cluster.log(1);
    assert!(log.contains(r#""target":"kvorum::command::audit""#), "{log}");
    assert!(log.contains(r#""target":"kvorum_node::admin::audit""#), "{log}");
    Ok(())
}
