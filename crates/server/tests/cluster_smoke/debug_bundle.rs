//! `kvorum debug bundle`.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::{Shape, wait};
use serde_json::Value;

use crate::support::{admin, leader, standalone, start};

/// Each word with `planted` takes another way towards a log, a setting, a metric or the status.
const COMMANDS: [&str; 17] = [
    "CONFIG SET slowlog-log-slower-than 0 lfu-log-factor 17",
    "SET planted-key planted-value",
    "HSET planted-hash planted-field planted-value",
    "INCR planted-hash",
    "EVAL redis.log(redis.LOG_WARNING,KEYS[1],redis.call('GET',KEYS[1])) 1 planted-key",
    "EVAL return{err='PLANTED'} 0",
    "DEBUG LOG planted-message",
    "DEBUG OBJECT planted-key",
    "PLANTED-COMMAND planted-argument",
    "PUBLISH planted-channel planted-message",
    "MIGRATE 127.0.0.1 0 planted-key 0 x AUTH planted-password",
    "ACL SETUSER app on >planted-password ~planted-*",
    "AUTH planted-user planted-password",
    "AUTH app planted-wrong",
    "CONFIG SET requirepass planted-password",
    "AUTH planted-password",
    "CONFIG SET maxclients 777",
];

#[tokio::test]
async fn a_bundle_describes_each_server_without_keys_values_or_secrets() -> Result<()> {
    let mut cluster =
        start(Shape { settings: vec![r#"log-level = "debug""#.to_owned()], ..standalone() }).await?;
    let served = cluster.server_of(&cluster.leader(0).await?);
    let mut client = leader(&cluster).await?;
    for line in COMMANDS {
        client.call(&words(line)).await?;
    }
    let config = cluster.dir().join(format!("server-{served}/kvorum.toml"));
    std::fs::write(&config, std::fs::read_to_string(&config)? + "planted-password = 1\n")?;
    succeed(
        Command::new("/bin/sh").args(["-c", &format!("kill -HUP {}", cluster.pid(served).context("pid")?)]),
    )?;
    wait::until("the reload fails", async || {
        ensure!(cluster.log(served).contains("reload failed"));
        Ok(())
    })
    .await?;
    let killed = served % 3 + 1;
    cluster.kill(killed)?;
    ensure!(
        admin(&cluster, "debug bundle --to bundle.json --pass planted-password")?
            .contains("Wrote bundle.json")
    );
    let refusal = admin(&cluster, "debug bundle --to bundle.json --pass planted-password").unwrap_err();
    ensure!(format!("{refusal:#}").contains("cannot create bundle.json"), "{refusal:#}");
    // As in the image, nothing can be created in the working directory, and there is no temporary one.
    let mut in_image =
        cluster.kvorum(&["debug", "bundle", "--to", "b.json", "--server", &cluster.peer_addr(served)]);
    in_image.current_dir("/dev/fd").env("TMPDIR", "/nonexistent").env("KVORUM_DIR", cluster.dir());
    in_image.env("KVORUM_REQUIREPASS", "planted-password");
    let elsewhere = cluster.dir().join("b.json");
    ensure!(
        succeed(&mut in_image)?.contains(&format!("Wrote {}", elsewhere.display())) && elsewhere.exists()
    );

    let text = std::fs::read_to_string(cluster.dir().join("bundle.json"))?;
    assert_eq!(text.lines().find(|line| line.to_lowercase().contains("planted")), None);
    let bundle: Value = serde_json::from_str(&text)?;
    assert_eq!(bundle["status"]["mode"], "standalone");
    let of_server = |number: u16| &bundle["servers"][usize::from(number) - 1];
    assert!(of_server(killed)["error"].is_string(), "{}", of_server(killed));
    let server = of_server(served);
    assert_eq!([&server["settings"]["maxclients"], &server["settings"]["requirepass"]], ["777", "(omitted)"]);
    assert_eq!(server["cluster_settings"]["lfu-log-factor"], "17");
    for (part, expected) in [
        ("log", "script log message text=(omitted)"),
        ("log", "command=ACL"),
        ("log", "authentication failed address=127.0.0.1"),
        ("metrics", "kvorum_db_used_bytes"),
        ("history", "commands_per_second"),
    ] {
        assert!(server[part].to_string().contains(expected), "{expected}: {}", server[part]);
    }
    wait::until("the status names the dead server", async || {
        ensure!(admin(&cluster, "debug bundle --to - --pass planted-password")?.contains("server-down"));
        Ok(())
    })
    .await
}
