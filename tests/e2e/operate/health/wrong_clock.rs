//! A server whose clock was two hours ahead, and has been corrected.

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::{Cluster, Shape, Value, wait};

async fn call(cluster: &Cluster, line: &str) -> Result<Value> {
    cluster.connect_endpoint(1).await?.run(line).await
}

fn operate(cluster: &Cluster, line: &str) -> Result<String> {
    let line = line.replace("PEER", &cluster.peer_addr(1)).replace("DATA", &cluster.addr(1, 0));
    succeed(cluster.kvorum(&[]).args(line.split(' ')).current_dir(cluster.dir()))
}

async fn restart(cluster: &mut Cluster, offset_ms: i64) -> Result<()> {
    cluster.stop(1).await?;
    cluster.set_clock(1, offset_ms);
    cluster.spawn(1)?;
    cluster.ready().await
}

async fn until_reported(cluster: &Cluster, is_ahead: bool) -> Result<()> {
    let matches = |status| super::problem_in(&status, "shard-clock-ahead").is_ok() == is_ahead;
    wait::until("the status shows the clock", async || cluster.status().is_ok_and(matches)).await
}

/// The reply is a number of seconds, which may have fallen while the test ran.
async fn assert_seconds(cluster: &Cluster, line: &str, expected: i64) -> Result<()> {
    let reply = call(cluster, line).await?;
    let seconds = reply.items().map_or(&reply, |items| &items[0]).integer().context(reply.to_string())?;
    assert!((expected - 600..=expected + 1).contains(&seconds), "{line}: {seconds}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn absolute_ttls_and_imports_fail_until_the_correction() -> Result<()> {
    let mut cluster = Cluster::start(Shape::standalone(1, "quorum-fsync").with_leader_endpoints()).await?;
    restart(&mut cluster, 7_200_000).await?;
    assert_eq!(call(&cluster, "SET relative v EX 3000").await?, Value::ok());
    restart(&mut cluster, 0).await?;
    assert_seconds(&cluster, "TTL relative", 3000).await?;
    // An import relies on INFO before it flushes, so the first answer must be right.
    assert!(call(&cluster, "INFO server").await?.to_string().contains("kvorum_clock_ahead_ms:7"));
    until_reported(&cluster, true).await?;

    let at = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() + 1800;
    let rdb =
        [&b"REDIS0009\xfe\x00\xfc"[..], &(at * 1000).to_le_bytes(), b"\x00\x08imported\x01v\xff", &[0; 8]];
    std::fs::write(cluster.dir().join("dump.rdb"), rdb.concat())?;
    let import = "import --from dump.rdb --to DATA --flush";
    let writes = [
        (format!("SET a v EXAT {at}"), "TTL a"),
        (format!("PEXPIREAT relative {at}000"), "TTL relative"),
        (format!("HSETEX h EXAT {at} FIELDS 1 f v"), "HTTL h FIELDS 1 f"),
        (format!("EVAL return(redis.call('SET','s','v','EXAT',{at})) 0"), "TTL s"),
    ];
    for (write, _) in &writes {
        let reply = call(&cluster, write).await?;
        assert!(reply.error().is_some_and(|error| error.contains("clock")), "{write}: {reply}");
    }
    assert_eq!(call(&cluster, &format!("HSETEX other EX 9 FIELDS 1 exat {at}")).await?, Value::Integer(1));
    let correct = "cluster correct-clock --server PEER";
    let error = operate(&cluster, import).unwrap_err();
    assert!(format!("{error:#}").contains("ahead"), "{error:#}");
    assert_seconds(&cluster, "TTL relative", 3000).await?;

    wait::until(correct, async || operate(&cluster, correct)).await?;
    until_reported(&cluster, false).await?;
    call(&cluster, "SAVE").await?;
    restart(&mut cluster, 0).await?;
    assert_seconds(&cluster, "TTL relative", 3000).await?;
    for (write, read) in &writes {
        call(&cluster, write).await?;
        assert_seconds(&cluster, read, 1800).await?;
    }
    assert_eq!(call(&cluster, "EXPIRETIME a").await?.integer(), Some(at.cast_signed()));
    operate(&cluster, "backup --server PEER --to backups")?;
    operate(&cluster, import)?;
    assert_seconds(&cluster, "TTL imported", 1800).await?;
    operate(&cluster, "import --from backups --to DATA --flush")?;
    for (_, read) in &writes {
        assert_seconds(&cluster, read, 1800).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_with_a_future_date_is_kept_and_ordered_by_its_log_position() -> Result<()> {
    let mut cluster = Cluster::start(Shape::standalone(1, "quorum-fsync").with_leader_endpoints()).await?;
    let backups = cluster.dir().join("backups");
    let mut listings = Vec::new();
    for (offset_ms, value) in [(7_200_000, "first"), (0, "second"), (0, "third")] {
        restart(&mut cluster, offset_ms).await?;
        call(&cluster, &format!("SET balance {value}")).await?;
        operate(&cluster, "backup --server PEER --to backups --keep 2")?;
        operate(&cluster, "import --from backups --to DATA --flush")?;
        assert_eq!(call(&cluster, "GET balance").await?, Value::bulk(value));
        listings.push(Vec::from_iter(backups.read_dir()?.flatten().map(|entry| entry.file_name())));
        if value == "first" {
            // A damaged old backup must not make the others unusable.
            std::fs::remove_file(backups.join(&listings[0][0]).join("shard-0.snapshot"))?;
        }
    }
    let kept = listings.iter().map(|names| (names.len(), names.contains(&listings[0][0])));
    assert_eq!(Vec::from_iter(kept), [(1, true), (2, true), (2, false)]);
    Ok(())
}
