//! Backups of a running cluster, and new clusters from them.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::client::http::{self, Exposition};
use kvorum_testkit::client::{Client, Outcome};
use kvorum_testkit::cluster::dev::{Playground, kvorum};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::os::{binary, ports::PortBlock};
use kvorum_testkit::random::Random;
use kvorum_testkit::repetitions;
use kvorum_testkit::{Cluster, Connection, Shape, Value};

/// A hash tag in each of three shards.
const TAGS: [&str; 3] = ["{b}", "{c}", "{a}"];

/// A write of each type, and the read that shows all of its key.
const DATA: [(&str, &str); 8] = [
    ("SET # text PXAT 4102444800000", "PEXPIRETIME #"),
    ("APPEND # more", "GET #"),
    ("RPUSH # a 1 b", "LRANGE # 0 -1"),
    ("SADD # 3 1 2", "SMEMBERS #"),
    ("ZADD # 1.5 a 2 b", "ZRANGE # 0 -1 WITHSCORES"),
    ("HSETEX # PXAT 4102444800000 FIELDS 1 f v", "HPEXPIRETIME # FIELDS 1 f"),
    ("XADD # 5-1 f v", "XRANGE # - +"),
    ("XGROUP CREATE # readers 7-7 MKSTREAM", "XINFO GROUPS #"),
];

pub(crate) fn library(reply: u32) -> String {
    format!("#!lua name=shop\nredis.register_function('answer', function() return {reply} end)")
}

fn commands(
    which: fn(&(&'static str, &'static str)) -> &'static str,
) -> impl Iterator<Item = (String, Vec<bytes::Bytes>)> {
    (0..400).map(move |n| {
        (format!("key:{n}"), words(&which(&DATA[n % DATA.len()]).replace('#', &format!("key:{n}"))))
    })
}

/// Writes keys, a function, a setting and a user. Returns the replies to the reads of the keys.
async fn fill(cluster: &Cluster) -> Result<Vec<Value>> {
    let mut client = cluster.client();
    for (key, write) in commands(|data| data.0) {
        ensure!(client.call_on(&key, &write).await.expect_ok().error().is_none(), "{write:?}");
    }
    for tag in TAGS {
        assert_eq!(
            client.call_on(tag, &["FUNCTION", "LOAD", "REPLACE", &library(42)]).await.expect_ok(),
            Value::bulk("shop")
        );
    }
    for command in ["CONFIG SET hash-max-listpack-entries 77", "ACL SETUSER ann on >pw ~key:* +get"] {
        assert_eq!(client.call_on("", &words(command)).await.expect_ok(), Value::ok());
    }
    Ok(read(&mut client).await)
}

async fn read(client: &mut Client) -> Vec<Value> {
    let mut replies = Vec::new();
    for (key, read) in commands(|data| data.1) {
        replies.push(client.call_on(&key, &read).await.expect_ok());
    }
    replies
}

async fn assert_filled(mut client: Client, expected: &[Value]) {
    assert_eq!(read(&mut client).await, expected);
    for tag in TAGS {
        assert_eq!(client.call_on(tag, &["FCALL", "answer", "1", tag]).await.expect_ok().integer(), Some(42));
    }
    assert!(
        client
            .call_on("", &words("CONFIG GET hash-max-listpack-entries"))
            .await
            .expect_ok()
            .to_string()
            .contains("77")
    );
    assert_eq!(client.call_on("", &words("ACL DRYRUN ann GET key:1")).await.expect_ok(), Value::ok());
}

pub(crate) fn backup(cluster: &Cluster, server: u16, to: &Path) -> Command {
    let mut command = cluster.kvorum(&["backup", "--server", &cluster.peer_addr(server), "--to"]);
    command.arg(to);
    command
}

/// The command that restores these servers of a prepared cluster.
pub(crate) fn restore(from: &Path, to: &Cluster, servers: &[u16], flags: &str) -> Command {
    let mut command = to.kvorum(&["restore", "--from"]);
    command.arg(from).args(flags.split_ascii_whitespace());
    servers
        .iter()
        .for_each(|number| _ = command.arg("--config").arg(to.server_dir(*number).join("kvorum.toml")));
    command
}

pub(crate) fn prepare(shape: Shape) -> Result<Cluster> {
    Cluster::prepare(binary::kvorum(), shape)
}

pub(crate) async fn start(cluster: &mut Cluster) -> Result<()> {
    cluster.spawn_founders().await?;
    cluster.ready().await
}

/// The message of a command that must fail.
pub(crate) fn refusal(command: &mut Command) -> String {
    let output = command.output().expect("the program starts");
    assert_eq!(output.status.code(), Some(1), "{command:?}: {output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// The folders of whole backups, the oldest first.
pub(crate) fn whole(place: &Path) -> Vec<PathBuf> {
    let folders = std::fs::read_dir(place).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut whole: Vec<_> = folders.filter(|folder| folder.join("manifest.json").exists()).collect();
    whole.sort();
    whole
}

/// `KVORUM_BACKUPS=100` is the full proof.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_backup_under_faults_has_a_later_increment_without_the_earlier_one() -> Result<()> {
    const CHAINS: usize = 8;
    let backups: usize =
        std::env::var("KVORUM_BACKUPS").map_or(Ok(repetitions(4, 12)), |number| number.parse())?;
    let (mut random, _) = Random::for_run("backups");
    let (mut cluster, place) = (Cluster::start(Shape::default()).await?, tempfile::tempdir()?);
    let stop = Arc::new(AtomicBool::new(false));
    let writers = (0..CHAINS).map(|chain| {
        let (mut client, stop) = (cluster.client(), Arc::clone(&stop));
        tokio::spawn(async move {
            for (count, tag) in (1..)
                .flat_map(|count: u64| TAGS.map(|tag| (count, tag)))
                .take_while(|_| !stop.load(Ordering::Relaxed))
            {
                // With GT, an increment can be repeated until its outcome is known.
                while !matches!(
                    client.call(&words(&format!("ZADD {tag}{chain} GT {count} count"))).await,
                    Outcome::Ok(_)
                ) {}
            }
        })
    });
    let writers: Vec<_> = writers.collect();
    for round in 0..backups {
        let asked = 1 + random.below(3) as u16;
        let victim = 1 + (asked + random.below(2) as u16) % 3;
        let mut command = backup(&cluster, asked, place.path());
        let running = tokio::task::spawn_blocking(move || succeed(&mut command));
        tokio::time::sleep(Duration::from_millis(random.below(15))).await;
        match round % 4 {
            0 => cluster.kill(victim)?,
            1 => cluster.handover(random.below(3) as u16)?,
            _ => {
                cluster.freeze(victim)?;
                tokio::time::sleep(Duration::from_millis(random.below(if round % 4 == 2 {
                    150
                } else {
                    900
                })))
                .await;
                cluster.thaw(victim)?;
            }
        }
        running.await??;
        if round % 4 == 0 {
            cluster.spawn(victim)?;
        }
        cluster.caught_up().await?;
    }
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await?;
    }
    drop(cluster);

    let (mut restored, mut totals) = (prepare(Shape::standalone(1, "none"))?, Vec::new());
    for folder in whole(place.path()) {
        succeed(&mut restore(&folder, &restored, &[1], "--mode standalone --durability none"))?;
        start(&mut restored).await?;
        let (mut client, mut counts) = (restored.client(), Vec::new());
        for key in (0..CHAINS).flat_map(|chain| TAGS.map(|tag| format!("{tag}{chain}"))) {
            counts.push(
                client
                    .call(&["ZSCORE", &key, "count"])
                    .await
                    .expect_ok()
                    .text()
                    .map_or(Ok(0), |count| count.parse::<u64>())?,
            );
        }
        for [first, second, third] in counts.as_chunks().0 {
            assert!(
                first >= second && second >= third && third + 1 >= *first,
                "{}: {counts:?}",
                folder.display()
            );
        }
        totals.push(counts.iter().sum::<u64>());
        restored.kill(1)?;
        restored.wipe(1)?;
    }
    assert!(totals.len() == backups && totals.is_sorted() && totals.first() < totals.last(), "{totals:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_undoes_a_flushall_in_five_shards_in_one_and_in_a_playground() -> Result<()> {
    let (cluster, dir) = (Cluster::start(Shape::default()).await?, tempfile::tempdir()?);
    let (expected, place) = (fill(&cluster).await?, dir.path().join("backups"));
    assert!(succeed(&mut backup(&cluster, 2, &place))?.contains("keys: 400,"));
    for shard in 0..3 {
        assert_eq!(
            Connection::open(&cluster.leader(shard).await?).await?.call(&["FLUSHALL"]).await?,
            Value::ok()
        );
    }
    succeed(&mut backup(&cluster, 1, &place))?;
    let listed = succeed(cluster.kvorum(&["restore", "--list", "--from"]).arg(&place))?;
    let rows: Vec<Vec<&str>> =
        listed.lines().skip(1).map(|line| line.split_ascii_whitespace().collect()).collect();
    assert_eq!([rows[0][3], rows[1][3]], ["400", "0"], "{listed}");
    let before = Path::new(rows[0][5]);
    drop(cluster);

    // Each server restores its own directory, with the command that the first one prints.
    let mut five = prepare(Shape { shards: 5, ..Shape::default() })?;
    let peers = five.numbers().map(|number| five.peer_addr(number)).collect::<Vec<_>>().join(",");
    let said = succeed(&mut restore(before, &five, &[1], &format!("--shards 5 --servers {peers}")))?;
    let flags = said
        .split_once(" --servers")
        .and_then(|(_, rest)| rest.split_once("--config FILE"))
        .context(said.clone())?
        .0;
    for number in [2, 3] {
        succeed(&mut restore(before, &five, &[number], &format!("--servers {}", flags.replace('\'', ""))))?;
    }
    start(&mut five).await?;
    assert_filled(five.client(), &expected).await;
    five.caught_up().await?;
    five.kill(1)?;
    five.ready().await?;
    assert_filled(five.client(), &expected).await;
    assert_eq!(five.client().call(&words("INCR new")).await.expect_ok().integer(), Some(1));
    drop(five);

    // Servers that join get the replicas that the old cluster had.
    let mut one = prepare(Shape { spares: 2, ..Shape::standalone(1, "quorum-fsync") })?;
    succeed(&mut restore(before, &one, &[1], "--mode standalone"))?;
    start(&mut one).await?;
    assert_filled(one.client(), &expected).await;
    for number in [2, 3] {
        one.spawn(number)?;
        one.listens(number).await?;
        succeed(&mut one.kvorum(&[
            "cluster",
            "join",
            "--server",
            &one.peer_addr(1),
            "--new",
            &one.peer_addr(number),
        ]))?;
    }
    let has_three = |status: serde_json::Value| {
        status["shards"][0]["replicas"].as_array().is_some_and(|replicas| replicas.len() == 3)
    };
    one.wait("the shard has three replicas", async |one| {
        one.status().map(has_three)?.then_some(()).context("fewer")
    })
    .await?;
    drop(one);

    let ports = PortBlock::take()?;
    let arguments =
        format!("--restore {} --shards 2 --sentinel-port 0 --base-port {}", before.display(), ports.base());
    let arguments: Vec<&str> = arguments.split(' ').collect();
    let playground = Playground::start(dir.path(), &arguments)?;
    assert_filled(Client::new([format!("127.0.0.1:{}", ports.base())]), &expected).await;
    playground.interrupt()?;
    let (code, said) = kvorum(dir.path(), &[&["dev"], &arguments[..]].concat())?;
    assert!(code == 1 && said.contains("a restore never overwrites"), "{said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_and_a_shape_that_cannot_hold_the_data_are_refused_before_anything_is_written() -> Result<()> {
    let (cluster, dir) = (Cluster::start(Shape::default()).await?, tempfile::tempdir()?);
    let (mut client, place) = (cluster.client(), dir.path());
    let new = prepare(Shape::standalone(1, "quorum-fsync"))?;
    let refuses = |from: &Path, flags: &str, why: &str| {
        let said = refusal(&mut restore(from, &new, &[1], flags));
        assert!(said.contains(why), "{said}");
        assert_eq!(std::fs::read_dir(new.server_dir(1)).unwrap().count(), 1, "{why}");
    };
    for (reply, tag) in (1..).zip(TAGS) {
        client.call(&["SETRANGE", tag, "5000000", "end"]).await.expect_ok();
        client.call_on(tag, &["FUNCTION", "LOAD", &library(reply)]).await.expect_ok();
    }
    client.call_on("", &words("CONFIG SET maxmemory 8mb")).await.expect_ok();
    succeed(&mut backup(&cluster, 1, place))?;
    assert!(succeed(&mut restore(place, &new, &[1], "--verify"))?.contains("fits the new cluster"));
    refuses(place, "--shards 1", "maxmemory is 8388608");
    refuses(place, "--shards 99", "a server can host at most 98");
    assert!(refusal(&mut restore(place, &cluster, &[1], "")).contains("a restore never overwrites"));
    new.configure(1, &["maxmemory = 0"])?;
    refuses(place, "--shards 1", "different functions");

    let folder = &whole(place)[0];
    let (file, manifest) = (folder.join("shard-1.snapshot"), folder.join("manifest.json"));
    let mut bytes = std::fs::read(&file)?;
    new.configure(1, &["server-memory = \"10mb\""])?;
    refuses(place, "", "server-memory leaves");
    // The data of a full server can be a tenth above its limit, which is three quarters of the setting.
    let said = refusal(&mut restore(place, &new, &[1], ""));
    let data: u64 = said.split_once("would have ").unwrap().1.split(' ').next().unwrap().parse()?;
    let config = new.server_dir(1).join("kvorum.toml");
    let setting = format!("\"{}\"", data * 10 / 11 * 4 / 3);
    std::fs::write(&config, std::fs::read_to_string(&config)?.replace("\"10mb\"", &setting))?;
    assert!(succeed(&mut restore(place, &new, &[1], "--verify"))?.contains("fits the new cluster"));
    bytes[4_500_000] ^= 1;
    std::fs::write(&file, &bytes)?;
    refuses(place, "", "shard-1.snapshot is corrupt");
    assert!(refusal(&mut restore(place, &new, &[], "--verify")).contains("from offset 4194304"));
    std::fs::write(&file, &bytes[..1000])?;
    refuses(place, "", "shard-1.snapshot ends at offset 1000");
    std::fs::write(&manifest, std::fs::read_to_string(&manifest)?.replace("8388608", "8388609"))?;
    refuses(place, "", "manifest.json: corrupt manifest");
    std::fs::remove_file(&manifest)?;
    [place, folder].iter().for_each(|from| refuses(from, "", "no complete backup found"));

    let plain = Cluster::start(Shape::standalone(1, "quorum-fsync")).await?;
    assert!(refusal(&mut backup(&plain, 1, &file)).contains("Not a directory"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_schedule_keeps_its_number_survives_a_failover_and_shows_its_state() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (disk, place) = (dir.path().join("disk"), dir.path().join("disk/backups"));
    std::fs::write(&disk, "a file is in the way")?;
    let settings = vec![
        format!("backup-to = {place:?}"),
        "backup-interval = 1".to_owned(),
        "backup-keep = 2".to_owned(),
    ];
    let mut cluster = Cluster::start(Shape { settings, ..Shape::default() }).await?;
    let overview = async |cluster: &Cluster| -> Result<serde_json::Value> {
        Ok(serde_json::from_str(
            &http::get(&cluster.http_addr(cluster.running()[0]), "/console/overview").await?.body,
        )?)
    };
    let fails = |overview: serde_json::Value| overview["problems"].to_string().contains("Not a directory");
    cluster
        .wait("the failure shows", async |cluster| {
            fails(overview(cluster).await?).then_some(()).context("not yet")
        })
        .await?;
    assert!(overview(&cluster).await?["backup_ms"].is_null());
    std::fs::remove_file(&disk)?;
    succeed(&mut backup(&cluster, 1, &place))?;
    let is_scheduled = |folder: &PathBuf| folder.to_string_lossy().ends_with("-scheduled");

    // One of them leads the meta group.
    for victim in 1..=3 {
        cluster.kill(victim)?;
        let killed_ms = overview(&cluster).await?["now_ms"].as_f64().context("a time")?;
        let goes_on = async |cluster: &mut Cluster| {
            let metrics = Exposition::parse(
                &http::get(&cluster.http_addr(cluster.running()[0]), "/metrics").await?.body,
            )?;
            ensure!(
                metrics.value("kvorum_backup_timestamp_seconds", &[]) * 1000.0 > killed_ms,
                "no new backup"
            );
            let (scheduled, others): (Vec<_>, Vec<_>) = whole(&place).into_iter().partition(is_scheduled);
            ensure!((scheduled.len(), others.len()) == (2, 1), "{scheduled:?} {others:?}");
            let overview = overview(cluster).await?;
            ensure!(overview["backup_ms"].as_f64() > Some(killed_ms) && !fails(overview), "the console lags");
            Ok(())
        };
        cluster.wait("the schedule goes on", goes_on).await?;
        cluster.spawn(victim)?;
        cluster.caught_up().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_works_before_an_upgrade_is_finished() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = Cluster::start_program(&binary::at_level(dir.path(), 4)?, Shape::default()).await?;
    cluster.client().call(&["SET", "kept", "1"]).await.expect_ok();
    cluster.client().call_on("kept", &["FUNCTION", "LOAD", &library(42)]).await.expect_ok();
    cluster.stop(3).await?;
    cluster.set_program(3, binary::kvorum());
    cluster.spawn(3)?;
    cluster.caught_up().await?;
    let place = dir.path().join("backups");
    succeed(&mut backup(&cluster, 3, &place))?;
    assert_eq!(cluster.status()?["level"], 4);
    let mut restored = prepare(Shape::standalone(1, "quorum-fsync"))?;
    succeed(&mut restore(&place, &restored, &[1], "--mode standalone"))?;
    for _ in 0..2 {
        start(&mut restored).await?;
        assert_eq!(restored.client().call(&["GET", "kept"]).await.expect_ok(), Value::bulk("1"));
        assert_eq!(
            restored.client().call(&words("FCALL answer 1 kept")).await.expect_ok().integer(),
            Some(42)
        );
        assert_eq!(restored.connect(1, 0).await?.call(&["SAVE"]).await?, Value::ok());
        restored.kill(1)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_has_the_password_of_its_configuration_and_no_import() -> Result<()> {
    let (old, place) = (Cluster::start(Shape::standalone(1, "none")).await?, tempfile::tempdir()?);
    let writes = [
        "CONFIG SET import-mode yes cross-slot atomic",
        "SET expired v PXAT 1000",
        "CONFIG SET requirepass old",
    ];
    old.connect(1, 0).await?.pipeline(&writes.map(words)).await?;
    assert!(
        succeed(backup(&old, 1, place.path()).args(["--pass", "old"]))?.contains("An import was in progress")
    );
    for (line, valid, invalid) in [("", "old", "new"), ("requirepass = \"new\"", "new", "old")] {
        let mut new = prepare(Shape::standalone(1, "none"))?;
        succeed(&mut restore(place.path(), &new, &[1], ""))?;
        new.configure(1, &[line])?;
        new.spawn_founders().await?;
        let admits = async |new: &mut Cluster| {
            let requests = [
                format!("AUTH {invalid}"),
                format!("AUTH {valid}"),
                "EXISTS expired".to_owned(),
                "CONFIG GET cross-slot".to_owned(),
            ];
            let replies = new.connect(1, 0).await?.pipeline(&requests.map(|request| words(&request))).await?;
            ensure!(replies[0].error().is_some() && replies[2].integer() == Some(0), "{replies:?}");
            ensure!(replies[3].to_string() == r#"["cross-slot", "atomic"]"#, "{replies:?}");
            Ok(())
        };
        new.wait("the password counts", admits).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_of_format_1_is_restored() -> Result<()> {
    let written_now = fill(&Cluster::start(Shape::standalone(1, "none")).await?).await?;
    let mut restored = prepare(Shape::default())?;
    succeed(&mut restore(
        &binary::workspace().join("tests/released/backup-format-1"),
        &restored,
        &[1, 2, 3],
        "",
    ))?;
    start(&mut restored).await?;
    assert_filled(restored.client(), &written_now).await;
    let hold = restored.connect(1, 0).await?.call(&["CONFIG", "GET", "adaptive-failover-hold"]).await?;
    assert_eq!(hold.to_string(), r#"["adaptive-failover-hold", "yes"]"#);
    let cross_slot = restored.connect(1, 0).await?.call(&["CONFIG", "GET", "cross-slot"]).await?;
    assert_eq!(cross_slot.to_string(), r#"["cross-slot", "yes"]"#);
    Ok(())
}
