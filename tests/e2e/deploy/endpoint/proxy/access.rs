//! Users, passwords and TLS.

use anyhow::{Result, ensure};
use kvorum_testkit::client::http;
use kvorum_testkit::cluster::tls;
use kvorum_testkit::os::binary;
use kvorum_testkit::{Cluster, Proxy, Shape, wait};

use super::super::start;
use super::{HOLD, await_http, expect_closed, log_in};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_behave_as_on_a_server() -> Result<()> {
    let mut cluster = start(Shape::standalone(1, "quorum-fsync"), &[]).await?;
    cluster.connect(1, 0).await?.expect("CONFIG SET requirepass hunter0 => OK\nCONFIG REWRITE => OK").await?;
    let proxy = Proxy::start(&cluster, &[HOLD, "--log-level=trace"]).await?;
    await_http(&proxy, "/readyz", 200, "ok").await?;
    let mut direct = cluster.connect(1, 0).await?;
    direct
        .expect(
            r#"KVORUM STATUS => \"access\":null
        KVORUM RUN 0 2 0 1 INFO => NOAUTH
        AUTH hunter0 => OK
        KVORUM RUN 0 2 0 1 INFO => requires KVORUM ATTACH
        ACL SETUSER app on >hunter1 ~app:* +@all -@admin => OK"#,
        )
        .await?;

    cluster
        .connect(1, 0)
        .await?
        .expect(
            "KVORUM ATTACH => NOAUTH
        AUTH app hunter1 => OK
        KVORUM ATTACH => OK
        KVORUM FOR 1 127.0.0.1:1 app RUN 0 2 0 1 CONFIG SET requirepass hunter3 => NOPERM
        KVORUM CHECK 0 ACL SETUSER app >hunter3 => NOPERM
        KVORUM FOR 1 127.0.0.1:1 app RUN 0 2 0 1 GET app:1 => does not accept",
        )
        .await?;

    let mut app = proxy.connect().await?;
    app.expect(
        "GET app:1 => NOAUTH
        AUTH app hunter9 => WRONGPASS
        HELLO 2 AUTH app hunter1 SETNAME worker => standalone
        SET app:1 v => OK
        CONFIG GET requirepass => NOPERM
        SUBSCRIBE news => NOPERM
        MULTI => OK
        GET other => NOPERM
        EXEC => EXECABORT
        AUTH default hunter1 => WRONGPASS
        ACL WHOAMI => app",
    )
    .await?;
    direct.expect("ACL LOG => \"other\"\nACL SETUSER app ~other resetpass >hunter2 => OK").await?;
    app.expect("GET other => (nil)\nINFO server => redis_version\nAUTH app hunter1 => WRONGPASS").await?;
    // One login with the new password lets the older connection survive a restart.
    log_in(&proxy, "app hunter2").await?;
    cluster.kill(1)?;
    cluster.spawn(1)?;
    app.expect("GET app:1 => \"v\"").await?;

    let mut admin = log_in(&proxy, "hunter0").await?;
    wait::until("proxied clients are listed", async || admin.expect("CLIENT LIST => name=worker").await)
        .await?;
    admin
        .expect(
            r#"DEBUG SLEEP 0 => DEBUG command not allowed
        SHUTDOWN => (error) ERR
        MULTI => OK
        CONFIG GET requirepass => QUEUED
        SET k v => QUEUED
        EXEC => [["requirepass", "hunter0"], OK]
        ACL DELUSER app => (integer) 1"#,
        )
        .await?;
    expect_closed(&mut app).await?;
    admin.send_raw(b"CLIENT REPLY SKIP\r\nINFO\r\nECHO next\r\n").await?;
    assert_eq!(admin.next_reply().await?, "\"next\"");
    admin.hello3().await?;
    admin.expect(r#"CONFIG GET timeout => {"timeout": "0"}"#).await?;

    drop(admin);
    await_http(&proxy, "/metrics", 200, "\nkvorum_proxy_users 0").await?;
    let mut direct = cluster.connect(1, 0).await?;
    direct.expect("AUTH hunter0 => OK").await?;
    // The other connection is the one that determines readiness.
    wait::until("the links end", async || {
        let metrics = http::get(&cluster.http_addr(1), "/metrics").await?.body;
        ensure!(
            http::Exposition::parse(&metrics)?.value("kvorum_connected_clients", &[("shard", "0")]) == 2.0
        );
        Ok(())
    })
    .await?;

    // A trusted address is exempt from this limit, but the logins of its proxy's clients are not.
    direct.expect("CONFIG SET maxclients-per-address 1 => OK").await?;
    let mut verifier = cluster.connect(1, 0).await?;
    verifier.expect("PING => NOAUTH\nKVORUM STATUS => maxclients-per-address").await?;
    expect_closed(&mut verifier).await?;
    ensure!(!(proxy.log() + &cluster.log(1)).contains("hunter"), "a log contains a password");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_protects_both_sides_and_a_renewed_certificate_is_used() -> Result<()> {
    let settings = [&tls::SETTINGS[..], &["tls = 'optional'", "tls-ca-cert-file = '../tls/ca.crt'"]].concat();
    let settings = settings.into_iter().map(str::to_owned).collect();
    let mut cluster = Cluster::prepare(binary::kvorum(), Shape { settings, ..Shape::standalone(1, "none") })?;
    let authority = cluster.make_tls_files()?;
    cluster.bring_up().await?;
    cluster.connect(1, 0).await?.expect("CONFIG SET tls required => OK").await?;
    await_http(&Proxy::start(&cluster, &[]).await?, "/readyz", 503, "set --upstream-tls").await?;

    cluster.issue(&authority, "proxy", true)?;
    let files = [
        ("tls-cert-file", "server.crt"),
        ("tls-key-file", "server.key"),
        ("upstream-cacert", "ca.crt"),
        ("upstream-cert", "proxy.crt"),
        ("upstream-key", "proxy.key"),
    ];
    let files = files.map(|(flag, name)| format!("--{flag}={}", cluster.tls_file(name).display()));
    let flags: Vec<&str> = files.iter().map(String::as_str).chain([HOLD, "--tls=optional"]).collect();
    let proxy = Proxy::start(&cluster, &flags).await?;
    await_http(&proxy, "/readyz", 503, &cluster.addr(1, 0)).await?;
    cluster.issue(&authority, "proxy", false)?;
    cluster.connect_tls(&proxy.addr(), None).await?.expect("INCR n => (integer) 1").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_rejection_does_not_undo_a_later_login() -> Result<()> {
    const CREATE: &str = "ACL SETUSER returning on >hunter1 ~* &* +@all => OK";
    let cluster = start(Shape::standalone(1, "quorum-fsync"), &[]).await?;
    let proxy = Proxy::start(&cluster, &[HOLD]).await?;
    let mut direct = cluster.connect(1, 0).await?;
    direct.expect(CREATE).await?;
    log_in(&proxy, "returning hunter1").await?.expect("SET k v => OK").await?;

    // After these failures, the server delays each rejection by a second.
    let mut guessers = Vec::new();
    for _ in 0..25 {
        let mut guesser = cluster.connect(1, 0).await?;
        guesser.send_raw(b"AUTH nobody wrong\r\n").await?;
        guessers.push(guesser);
    }
    for guesser in &mut guessers {
        assert!(guesser.next_reply().await?.contains("WRONGPASS"));
    }

    direct.expect("ACL DELUSER returning => (integer) 1").await?;
    wait::until("the proxy tries the old password", async || direct.expect("ACL LOG => returning").await)
        .await?;
    direct.expect(CREATE).await?;
    let mut client = log_in(&proxy, "returning hunter1").await?;
    // This rejection arrives after that of the proxy.
    direct.expect("AUTH nobody wrong => WRONGPASS").await?;
    client.expect("GET k => \"v\"").await
}
