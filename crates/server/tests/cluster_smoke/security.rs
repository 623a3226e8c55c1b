//! TLS and ACL users.

use anyhow::Result;
use kvorum_testkit::cluster::{succeed, tls};
use kvorum_testkit::{Cluster, Connection, Shape, wait};

use crate::support::{call, expect, kill_leader, leader, prepare, standalone};

fn prepare_with_tls() -> Result<Cluster> {
    let settings = tls::SETTINGS.into_iter().chain(["tls = \"optional\""]).map(str::to_owned).collect();
    let cluster = prepare(Shape { settings, ..standalone() })?;
    cluster.make_tls_files()?;
    Ok(cluster)
}

#[tokio::test]
async fn tls_and_permissions_apply_after_a_failover() -> Result<()> {
    let mut cluster = prepare_with_tls()?;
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
    let mut cluster = prepare_with_tls()?;
    cluster.spawn(1)?;
    cluster.listens(1).await?;
    // The server has read the secret, and has not yet checked it for changes.
    cluster.freeze(1)?;
    succeed(cluster.kvorum(&["secret", "--rotate", "add"]).arg(cluster.tls_file("secret")))?;
    cluster.thaw(1)?;
    let reloads = || cluster.log(1).matches("count for new connections").count();
    wait::until("the server logs the new secret", async || reloads() == 1).await
}
