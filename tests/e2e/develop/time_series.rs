//! Time series with redis-py, and beside the other features of a cluster.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::os::binary::{self, workspace};
use kvorum_testkit::{Cluster, Connection, Fault, Nemesis, Shape, Value};

use crate::suite::operate::backup::{backup, prepare, restore, start};
use crate::suite::operate::reshard::{is_shown, operate};

fn python(file: &str, arguments: [&str; 2]) -> Result<String> {
    succeed(Command::new(binary::python()?).arg(workspace().join(file)).args(arguments))
}

/// All texts and numbers of a reply, with blanks between them.
fn flat(reply: &Value) -> String {
    match reply {
        Value::Array(items) => {
            items.iter().map(flat).filter(|text| !text.is_empty()).collect::<Vec<_>>().join(" ")
        }
        Value::Integer(number) => number.to_string(),
        Value::Error(text) => text.clone(),
        other => other.text().unwrap_or_default(),
    }
}

/// Sends the commands between semicolons, and returns the last reply.
async fn say(connection: &mut Connection, lines: &str) -> Result<String> {
    let replies = connection.pipeline(&lines.split("; ").map(words).collect::<Vec<_>>()).await?;
    Ok(flat(replies.last().context("a reply")?))
}

/// A cluster with the series `b`, `c` and `a` in the shards 0, 1 and 2.
async fn filled(shape: Shape) -> Result<(Cluster, Connection)> {
    let cluster = Cluster::start(shape).await?;
    for key in ["a", "b", "c"] {
        cluster
            .client()
            .call(&words(&format!("TS.ADD {key} 1 2 LABELS all yes name {key}")))
            .await
            .expect_ok();
    }
    let leader = Connection::open(&cluster.leader(0).await?).await?;
    Ok((cluster, leader))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_py_and_users_work_in_both_modes() -> Result<()> {
    for shape in [Shape::default(), Shape::standalone(3, "quorum-fsync")] {
        let (cluster, mut client) = filled(shape).await?;
        let (mode, client) = (cluster.shape().mode, &mut client);
        assert_eq!(
            say(client, "MODULE LIST").await?,
            "name timeseries ver 81000 path args name ReJSON ver 80800 path args name bf ver 80800 path args"
        );
        say(client, "ACL SETUSER ann on >word %R~a ~b %W~c +@timeseries +eval +multi +exec; AUTH ann word")
            .await?;
        for line in ["TS.QUERYINDEX all=yes", "TS.QUERYLABELS VALUES name"] {
            assert_eq!(say(client, line).await?, "a b");
        }
        for line in
            ["MULTI; TS.QUERYINDEX all=yes; EXEC", "EVAL return(redis.call('TS.QUERYINDEX','all=yes')) 0"]
        {
            let reply = say(client, line).await?;
            ensure!(
                if mode == "cluster" {
                    reply.contains("cannot run in a transaction")
                } else {
                    reply == "a b"
                },
                "{reply}"
            );
        }
        ensure!(say(client, "TS.ADD a 5 5").await?.starts_with("NOPERM"));
        assert_eq!(say(client, "MULTI; TS.ADD b 2 3; EVAL return(redis.call('TS.ADD','b',3,4)) 1 b; EXEC; TS.MRANGE - + FILTER name=b").await?, "b 1 2 2 3 3 4");
        python("tests/compat/redis_py_series.py", [mode, &cluster.leader(0).await?])?;
    }
    Ok(())
}

/// Runs the example through one server, and checks its totals and its plot.
fn run_campaigns(cluster: &Cluster, server: u16) -> Result<()> {
    let plot = cluster.dir().join("clicks.svg");
    let said =
        python("examples/campaigns/campaigns.py", [&cluster.addr(server, 0), &plot.to_string_lossy()])?;
    let sums: Vec<&str> = said.lines().last().unwrap_or_default().split(' ').collect();
    ensure!(sums[0] == sums[2] && std::fs::read_to_string(plot)?.contains("scarves"), "{said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_example_works_through_any_server_in_standalone_mode() -> Result<()> {
    let cluster = Cluster::start(Shape::standalone(3, "quorum-fsync")).await?;
    cluster.numbers().try_for_each(|server| run_campaigns(&cluster, server))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn series_and_rules_outlive_a_move_a_restart_and_a_restore() -> Result<()> {
    const ALL: &str = "TS.MRANGE - + LATEST WITHLABELS FILTER per=(minute,hour)";
    let (mut cluster, mut source) = filled(Shape::default()).await?;
    run_campaigns(&cluster, 1)?;

    say(&mut source, "TS.CREATE {b}sum LABELS per hour; TS.CREATERULE b {b}sum AGGREGATION sum 10; DEBUG POPULATE 4000 {b} 100").await?;
    operate(&cluster, "move-slots --slots 0-5000 --to 1 --bandwidth 150k --no-wait")?;
    is_shown(&mut cluster, "Migrating ").await?;
    assert_eq!(say(&mut source, "TS.MADD b 11 5 b 25 1 b 12 2; TS.GET {b}sum").await?, "10 7");
    let expected = say(&mut source, ALL).await?;
    ensure!(expected.contains("{b}sum per hour 10 7 20 1 "));
    operate(&cluster, "moves --wait")?;
    for server in cluster.numbers() {
        ensure!(say(&mut cluster.connect(server, 2).await?, ALL).await? == expected);
    }
    assert_eq!(say(&mut cluster.connect(1, 1).await?, "SAVE").await?, "OK");
    cluster.kill_together(&[1, 2, 3])?;
    start(&mut cluster).await?;
    ensure!(say(&mut cluster.connect(1, 0).await?, ALL).await? == expected);

    let file = cluster.dir().join("dump.rdb");
    let mut command = cluster.kvorum(&["export", "--from", &cluster.addr(1, 0), "--to"]);
    ensure!(succeed(command.arg(&file))?.contains("Wrote 4,022 keys"));
    let export = command.args(["--skip-unsupported", "--replace"]).output()?;
    ensure!(String::from_utf8(export.stderr)?.contains("{boots}:clicks:hour"));
    ensure!(String::from_utf8(export.stdout)?.contains("Skipped 22 keys"));
    ensure!(succeed(Command::new("redis-check-rdb").arg(file))?.contains("4000 keys read"));

    let (place, mut restored) = (cluster.dir().join("backups"), prepare(Shape::default())?);
    succeed(&mut backup(&cluster, 1, &place))?;
    succeed(&mut restore(&place, &restored, &[1, 2, 3], ""))?;
    start(&mut restored).await?;
    ensure!(say(&mut restored.connect(1, 0).await?, ALL).await? == expected);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_search_waits_for_a_failover_and_fails_without_a_shard() -> Result<()> {
    let (mut cluster, _) = filled(Shape::default()).await?;
    let mut client = cluster.connect(1, 0).await?;
    cluster.inflict(&Fault::Freeze(2))?;
    assert_eq!(say(&mut client, "TS.QUERYINDEX all=yes").await?, "a b c");
    cluster.kill(2)?;
    say(&mut client, "CONFIG SET failover-hold-ms 300").await?;
    cluster.kill(3)?;
    let reply = say(&mut client, "TS.QUERYINDEX all=yes").await?;
    ensure!(reply.starts_with("CLUSTERDOWN shard"), "{reply}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn series_notify_expire_and_are_evicted() -> Result<()> {
    let (cluster, mut client) = filled(Shape::standalone(1, "quorum-fsync")).await?;
    let mut subscriber = cluster.connect(1, 0).await?;
    say(
        &mut subscriber,
        "CONFIG SET notify-keyspace-events Kdxe; SUBSCRIBE __keyspace@0__:a __keyspace@0__:b",
    )
    .await?;
    subscriber.receive().await?;
    say(&mut client, "DEL c; TS.CREATERULE a b AGGREGATION sum 5; TS.ADD a 7 1; TS.INCRBY a 1; PEXPIRE a 1")
        .await?;
    for event in [
        "a ts.createrule:src",
        "b ts.createrule:dest",
        "a ts.add",
        "b ts.add:dest",
        "a ts.incrby",
        "a expired",
    ] {
        assert_eq!(flat(&subscriber.receive().await?), format!("message __keyspace@0__:{event}"));
    }
    assert_eq!(say(&mut client, "TS.QUERYINDEX all=yes").await?, "b");
    say(&mut client, "CONFIG SET maxmemory 100 maxmemory-policy allkeys-lru").await?;
    assert_eq!(flat(&subscriber.receive().await?), "message __keyspace@0__:b evicted");
    assert_eq!(say(&mut client, "TS.QUERYINDEX all=yes").await?, "");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_clients_write_during_a_long_range() -> Result<()> {
    let (cluster, mut writer) = filled(Shape::standalone(1, "quorum-memory")).await?;
    let samples: String = (2..50_000).map(|time| format!(" a {time} 1")).collect();
    say(&mut writer, &format!("TS.MADD{samples}")).await?;
    let query = format!("TS.NRANGE 1000 {}- + FILTER_BY_VALUE 2 2", "a ".repeat(1000));
    let mut reader = cluster.connect(1, 0).await?;
    let long = tokio::spawn(async move { say(&mut reader, &query).await });
    let mut writes = 0;
    while !long.is_finished() {
        say(&mut writer, "TS.INCRBY b 1").await?;
        writes += 1;
    }
    ensure!(long.await??.starts_with("1 2 2 ") && writes > 20, "{writes} writes");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_settings_reach_every_shard_and_outlive_a_restart_and_a_restore() -> Result<()> {
    /// Creates one series with each hash tag, and checks its destination.
    async fn check(cluster: &Cluster, name: &str) -> Result<()> {
        let mut client = cluster.client();
        for tag in ["a", "b", "c"] {
            for time in [1, 1, 2000] {
                client
                    .call(&words(&format!("TS.ADD {{{tag}}}{name} {time} 2 LABELS name {name}")))
                    .await
                    .expect_ok();
            }
        }
        let query = format!("TS.MGET FILTER name={name} aggregation=MAX time_bucket=1000");
        let expected = ["a", "b", "c"].map(|tag| format!("{{{tag}}}{name}_MAX_1000 0 4")).join(" ");
        assert_eq!(say(&mut cluster.connect(1, 0).await?, &query).await?, expected);
        Ok(())
    }

    let settings = vec!["ts-duplicate-policy = 'SUM'".to_owned()];
    let (mut cluster, mut client) = filled(Shape { settings, ..Shape::default() }).await?;
    // Each server answers when its own replicas have the value.
    for server in cluster.numbers() {
        let line = format!("CONFIG SET ts-compaction-policy MAX:1000m:{server}d");
        assert_eq!(say(&mut cluster.connect(server, 0).await?, &line).await?, "OK");
    }
    ensure!(say(&mut client, "DEL b; TS.ADD b 1 1").await?.contains("needs a hash tag"));
    check(&cluster, "first").await?;

    assert_eq!(say(&mut client, "SAVE").await?, "OK");
    cluster.kill_together(&[1, 2, 3])?;
    start(&mut cluster).await?;
    check(&cluster, "restarted").await?;

    let place = cluster.dir().join("backups");
    let mut restored = prepare(Shape::default())?;
    succeed(&mut backup(&cluster, 1, &place))?;
    succeed(&mut restore(&place, &restored, &[1, 2, 3], ""))?;
    start(&mut restored).await?;
    let shown = say(&mut restored.connect(2, 0).await?, "CONFIG GET ts-compaction-policy").await?;
    assert_eq!(shown, "ts-compaction-policy max:1s:3d");
    check(&restored, "restored").await
}
