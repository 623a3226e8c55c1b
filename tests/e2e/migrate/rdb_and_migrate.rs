//! The server's part in moving data: `redis-cli --rdb`, MIGRATE and `import-mode`, beside a real Redis.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::redis::oracle::Redis;
use kvorum_testkit::wait;
use kvorum_testkit::{Cluster, Connection, Shape, Value};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

async fn say(connection: &mut Connection, line: &str) -> Result<String> {
    let reply = connection
        .call(&words(line).iter().map(|word| if word == "''" { &[][..] } else { word }).collect::<Vec<_>>())
        .await?;
    Ok(reply
        .error()
        .map(str::to_owned)
        .or(reply.integer().map(|n| n.to_string()))
        .or(reply.text())
        .unwrap_or_else(|| reply.to_string()))
}

async fn filled() -> Result<(Cluster, Connection)> {
    let cluster = Cluster::start(Shape::standalone(3, "quorum-fsync")).await?;
    let mut ours = Connection::open(&cluster.leader(0).await?).await?;
    let writes = "SET text v EX 1000, RPUSH list a 1, SADD set a b, ZADD scores 1.5 a, HSET hash f v, XADD stream 1-1 f v, \
                  XGROUP CREATE stream g 0, XREADGROUP GROUP g ann STREAMS stream >, SETRANGE large 3000000 end";
    for write in writes.split(", ") {
        assert_eq!(ours.call(&words(write)).await?.error(), None, "{write}");
    }
    Ok((cluster, ours))
}

fn port(addr: &str) -> &str {
    addr.rsplit(':').next().unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_loads_what_redis_cli_gets_from_any_replica() -> Result<()> {
    let (mut cluster, mut ours) = filled().await?;
    ours.call(&[
        "FUNCTION",
        "LOAD",
        "#!lua name=a\nredis.register_function('seven', function() return 7 end)",
    ])
    .await?;
    ours.pipeline(&[words("SELECT 9"), words("DEBUG POPULATE 30000"), words("SET gone v PX 1")]).await?;
    tokio::time::sleep(Duration::from_millis(5)).await;
    assert_eq!(say(&mut ours, "EXISTS gone").await?, "0");
    cluster.caught_up().await?;
    let (dir, digest) = (tempfile::tempdir()?, say(&mut ours, "DEBUG DIGEST").await?);
    let file = dir.path().join("dump.rdb");
    for addr in cluster.addrs() {
        succeed(Command::new("redis-cli").args(["-p", port(&addr), "--rdb"]).arg(&file))?;
        let redis = Redis::start(&["--dir", dir.path().to_str().context("a path")?])?;
        let mut theirs = Connection::open(&redis.addr()).await?;
        wait::until("Redis has loaded the file", async || theirs.call(&["DBSIZE"]).await.ok()?.integer())
            .await?;
        assert_eq!(
            (say(&mut theirs, "DEBUG DIGEST").await?, &*say(&mut theirs, "FCALL seven 0").await?),
            (digest.clone(), "7")
        );
    }

    // Without REPLCONF, the length comes first.
    let mut plain = tokio::net::TcpStream::connect(cluster.leader(0).await?).await?;
    let (mut reply, rdb) = (Vec::new(), std::fs::read(&file)?);
    plain.write_all(b"PING\r\nSYNC\r\n").await?;
    plain.read_to_end(&mut reply).await?;
    assert!(reply == [format!("+PONG\r\n${}\r\n", rdb.len()).as_bytes(), &rdb].concat());

    say(&mut ours, "HSETEX fields EX 1000 FIELDS 1 f v").await?;
    succeed(Command::new("redis-cli").args(["-p", port(&cluster.leader(0).await?), "--rdb"]).arg(&file))?;
    assert!(rdb.starts_with(b"REDIS0010") && std::fs::read(&file)?.starts_with(b"REDIS0012"));
    say(&mut ours, "REPLCONF listening-port 6380").await?;
    assert!(say(&mut ours, "SYNC").await?.contains("Redis cannot replicate from Kvorum"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn migrate_removes_only_what_the_target_has() -> Result<()> {
    let ((cluster, mut ours), redis) = (filled().await?, Redis::start(&[])?);
    let mut theirs = Connection::open(&redis.addr()).await?;
    theirs
        .pipeline(&[words("SELECT 2"), words("SET list other"), words("CONFIG SET requirepass keys")])
        .await?;
    let (to, digest) = (
        format!("MIGRATE 127.0.0.1 {}", redis.port()),
        say(&mut ours, "DEBUG DIGEST-VALUE text list set scores hash stream large").await?,
    );
    let steps = [
        (format!("{to} absent 2 60000"), "NOKEY"),
        (format!("{to} text 2 60000"), "ERR Target instance replied with error: NOAUTH"),
        (format!("{to} text 99 60000 AUTH keys"), "ERR Target instance replied with error: ERR DB index"),
        (format!("{to} text 2 60000 KEYS list"), "ERR When using MIGRATE KEYS option"),
        (format!("MIGRATE 127.0.0.1 {} text 2 60000", cluster.base_port(1) + 50), "IOERR"),
        (format!("{to} set 2 60000 COPY AUTH keys"), "OK"),
        (
            format!("EVAL return(redis.pcall(unpack(ARGV))) 0 {to} set 2 60000"),
            "ERR This Redis command is not allowed from script",
        ),
        ("DBSIZE".to_owned(), "7"),
        (
            format!("{to} '' 2 60000 AUTH2 default keys KEYS text list absent"),
            "ERR Target instance replied with error: BUSYKEY",
        ),
        ("EXISTS text list".to_owned(), "1"),
        (format!("{to} '' 2 60000 REPLACE AUTH keys KEYS list set scores hash stream large"), "OK"),
        ("DBSIZE".to_owned(), "0"),
    ];
    for (command, reply) in steps {
        let got = say(&mut ours, &command).await?;
        assert!(got.starts_with(reply), "{command}: {got}");
    }
    assert_eq!(say(&mut theirs, "DEBUG DIGEST-VALUE text list set scores hash stream large").await?, digest);
    assert!((900..=1000).contains(&say(&mut theirs, "TTL text").await?.parse::<u32>()?));

    // A write while the key is on its way reaches the target, too.
    say(&mut ours, "SET counter 1").await?;
    say(&mut theirs, "CLIENT PAUSE 60000 WRITE").await?;
    ours.send(&words(&format!("{to} counter 2 60000 AUTH keys"))).await?;
    wait::until("the target holds the write", async || {
        say(&mut theirs, "CLIENT LIST").await.is_ok_and(|list| list.contains("flags=b"))
    })
    .await?;
    assert_eq!(cluster.client().call(&words("INCR counter")).await.expect_ok().integer(), Some(2));
    say(&mut theirs, "CLIENT UNPAUSE").await?;
    assert_eq!(ours.receive().await?, Value::ok());
    assert_eq!(
        (&*say(&mut ours, "EXISTS counter").await?, &*say(&mut theirs, "GET counter").await?),
        ("0", "2")
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_import_mode_nothing_expires_and_nothing_is_evicted() -> Result<()> {
    let (mut cluster, mut ours) = filled().await?;
    let writes = "CONFIG SET import-mode yes, CONFIG SET maxmemory-policy allkeys-lru maxmemory 1mb, SET session v PXAT 1000, SET old v PX 1, \
                  HSETEX fields PXAT 1000 FIELDS 2 kept 1 old 1, INCR counter, PEXPIREAT counter 1000, SAVE";
    for write in writes.split(", ") {
        assert_eq!(ours.call(&words(write)).await?.error(), None, "{write}");
    }
    cluster.kill_together(&[1, 2, 3])?;
    cluster.spawn_founders().await?;
    cluster.ready().await?;
    let mut ours = Connection::open(&cluster.leader(0).await?).await?;
    let steps = [
        ("DBSIZE", "11"),
        ("PEXPIRETIME session", "1000"),
        ("INCR counter", "2"),
        ("HINCRBY fields kept 1", "2"),
        ("HSET fields kept 3", "0"),
        ("EXPIRE session 1000", "1"),
        ("CONFIG SET import-mode no maxmemory 0", "OK"),
        ("EXISTS old counter", "0"),
        ("HLEN fields", "1"),
        ("GET session", "v"),
    ];
    for (command, reply) in steps {
        assert_eq!(say(&mut ours, command).await?, reply, "{command}");
    }
    Ok(())
}
