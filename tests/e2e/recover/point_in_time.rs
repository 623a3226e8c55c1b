//! Point-in-time recovery from the log archive of a running cluster.

use std::ops::RangeInclusive;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::Timeouts;
use kvorum_testkit::client::connection::words;
use kvorum_testkit::cluster::dev::Playground;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::fault::reshard::Resharder;
use kvorum_testkit::os::{binary, ports::PortBlock};
use kvorum_testkit::random::Random;
use kvorum_testkit::{Client, Cluster, Connection, Outcome, Shape, Value, wait};

use crate::suite::operate::backup::{prepare, restore, start};

/// Clients that each write in sequence. Half of them use endpoints.
const WRITERS: usize = 6;

/// The keys that a writer visits in turn. They are spread over the shards.
const KEYS: usize = 16;

/// The most writes that the archive may lack.
const LOSS_MS: u64 = 10_000;

/// When a write was first sent, and when it was acknowledged.
struct TimedWrite {
    sent_ms: u64,
    acknowledged_ms: u64,
}

pub(crate) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is set").as_millis() as u64
}

/// The time that follows `label` in a command's output.
pub(crate) fn time_after(text: &str, label: &str) -> Result<u64> {
    let time = text.split_once(label).and_then(|(_, rest)| rest.split_inclusive('Z').next());
    let time = time.with_context(|| format!("no {label:?} in {text}"))?;
    Ok(chrono::DateTime::parse_from_rfc3339(time)?.timestamp_millis().try_into()?)
}

fn listing(place: &Path) -> Result<String> {
    succeed(Command::new(binary::kvorum()).args(["restore", "--list", "--from"]).arg(place))
}

fn recoverable_ranges(place: &Path) -> Result<Vec<RangeInclusive<u64>>> {
    let listing = listing(place)?;
    let lines = listing.lines().filter(|line| line.contains("Recoverable"));
    lines.map(|line| Ok(time_after(line, " from ")?..=time_after(line, " to ")?)).collect()
}

fn archive_end_ms(place: &Path) -> Result<u64> {
    Ok(*recoverable_ranges(place)?.last().context("nothing is recoverable")?.end())
}

/// Waits until the archive has a mark after this moment. Writes keep it from slowing down to its idle pace.
pub(crate) async fn archived(cluster: &Cluster, place: &Path) -> Result<()> {
    let wanted_ms = now_ms();
    let mut client = cluster.client();
    wait::until("the archive has caught up", async || -> Result<()> {
        let _ = client.call(&["INCR", "activity"]).await;
        ensure!(archive_end_ms(place)? > wanted_ms, "{}", listing(place)?);
        Ok(())
    })
    .await
}

async fn archiving_cluster(place: &Path, interval_seconds: u32) -> Result<Cluster> {
    let settings = vec![
        format!("backup-to = {place:?}"),
        format!("backup-interval = {interval_seconds}"),
        "backup-keep = 1000".to_owned(),
        "backup-log = true".to_owned(),
    ];
    let cluster = Cluster::start(Shape { settings, leader_ports: true, ..Shape::default() }).await?;
    archived(&cluster, place).await?;
    Ok(cluster)
}

/// Each write sets a bit of its own, so it can be retried, and no later write hides its loss.
async fn write_in_sequence(mut client: Client, writer: usize, stop: Arc<AtomicBool>) -> Vec<TimedWrite> {
    let mut writes = Vec::new();
    let mut sent_ms = now_ms();
    while !stop.load(Ordering::Relaxed) {
        let command = words(&format!("SETBIT {writer}:{} {} 1", writes.len() % KEYS, writes.len() / KEYS));
        if matches!(client.call(&command).await, Outcome::Ok(reply) if reply.integer().is_some()) {
            writes.push(TimedWrite { sent_ms, acknowledged_ms: now_ms() });
            sent_ms = now_ms();
        }
    }
    writes.push(TimedWrite { sent_ms, acknowledged_ms: u64::MAX });
    writes
}

/// The number of a writer's writes that a cluster has. Fails unless they are exactly the first ones.
async fn restored_writes(client: &mut Client, writer: usize) -> Result<usize> {
    let mut present = 0;
    let mut first_absent = usize::MAX;
    for key in 0..KEYS {
        let name = format!("{writer}:{key}");
        present += client.call(&["BITCOUNT", &name]).await.expect_ok().integer().context("a count")? as usize;
        let clear = client.call(&["BITPOS", &name, "0"]).await.expect_ok().integer().context("a position")?;
        first_absent = first_absent.min(clear as usize * KEYS + key);
    }
    ensure!(present == first_absent, "writer {writer} has {present} writes, but not write {first_absent}");
    Ok(present)
}

/// Restores a server, checks that it has the writes before the reported time and none after it, and returns that time.
async fn check_restore(
    place: &Path,
    server: &mut Cluster,
    at: &str,
    writers: &[Vec<TimedWrite>],
) -> Result<u64> {
    let said = succeed(&mut restore(
        place,
        server,
        &[1],
        &format!("--at {at} --mode standalone --durability none"),
    ))?;
    let reached_ms = time_after(&said, "Reached ")?;
    start(server).await?;
    let mut client = server.client();
    for (writer, writes) in writers.iter().enumerate() {
        let restored = restored_writes(&mut client, writer).await.context(said.clone())?;
        let acknowledged = writes.partition_point(|write| write.acknowledged_ms < reached_ms);
        let sent = writes.partition_point(|write| write.sent_ms <= reached_ms);
        ensure!(
            (acknowledged..=sent).contains(&restored),
            "writer {writer} has {restored} writes, not {acknowledged} to {sent}: {said}"
        );
    }
    server.kill(1)?;
    server.wipe(1)?;
    Ok(reached_ms)
}

/// Adds and removes a shard, and then kills leaders while slots migrate. Returns the number of migrations.
async fn disturb(cluster: &mut Cluster, place: &Path, kills: u64, random: &mut Random) -> Result<u64> {
    for change in ["add-shard", "remove-shard --shard 3"] {
        succeed(
            cluster.kvorum(&["cluster"]).args(change.split(' ')).args(["--server", &cluster.peer_addr(1)]),
        )?;
        archived(cluster, place).await?;
    }
    let resharder = Resharder::start(cluster.addrs(), random.fork()).await?;
    for kill in 0..kills {
        tokio::time::sleep(Duration::from_millis(random.below(2000))).await;
        let leader =
            wait::until("the shard has a leader", async || cluster.leader((kill % 3) as u16).await).await?;
        let victim = cluster.server_of(&leader);
        cluster.kill(victim)?;
        archived(cluster, place).await?;
        cluster.spawn(victim)?;
        cluster.caught_up().await?;
    }
    Ok(resharder.migrations())
}

/// `KVORUM_RESTORES=50` is the full proof. Only that form checks durations, which needs an idle machine.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_to_random_times_are_consistent_under_faults() -> Result<()> {
    let requested: Option<u64> =
        std::env::var("KVORUM_RESTORES").ok().map(|number| number.parse()).transpose()?;
    let restores = requested.unwrap_or(5);
    let (mut random, _) = Random::for_run("point_in_time");
    let dir = tempfile::tempdir()?;
    let place = dir.path();
    let mut cluster = archiving_cluster(place, 10).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let mut tasks = Vec::new();
    for writer in 0..WRITERS {
        let endpoints = cluster.numbers().map(|number| cluster.leader_port(number));
        let client =
            if writer % 2 == 0 { cluster.client() } else { Client::new(endpoints).without_discovery() };
        let client =
            client.with_timeouts(Timeouts { command: Duration::from_secs(1), ..Timeouts::default() });
        tasks.push(tokio::spawn(write_in_sequence(client, writer, Arc::clone(&stop))));
    }
    let began_ms = now_ms();
    let kills = restores.div_ceil(5);
    let migrations = disturb(&mut cluster, place, kills, &mut random).await?;
    let mut lag_ms = 0;
    for _ in 0..restores {
        tokio::time::sleep(Duration::from_millis(300)).await;
        lag_ms = lag_ms.max(now_ms().saturating_sub(archive_end_ms(place)?));
    }
    cluster.kill_together(&[1, 2, 3])?;
    let killed_ms = now_ms();
    stop.store(true, Ordering::Relaxed);
    let mut writers = Vec::new();
    for task in tasks {
        writers.push(task.await?);
    }
    ensure!(writers.iter().all(|writes| writes.len() > KEYS), "a writer made no progress");

    drop(cluster);

    let mut server = prepare(Shape::standalone(1, "none"))?;
    let lost_ms = killed_ms - check_restore(place, &mut server, "latest", &writers).await?;
    let ranges = recoverable_ranges(place)?;
    let times = std::iter::repeat_with(|| began_ms + random.below(killed_ms - began_ms));
    let mut distance_ms = 0;
    for at_ms in
        times.filter(|at_ms| ranges.iter().any(|range| range.contains(at_ms))).take(restores as usize)
    {
        let reached_ms = check_restore(place, &mut server, &at_ms.to_string(), &writers).await?;
        distance_ms = distance_ms.max(at_ms.checked_sub(reached_ms).context("the restore went too far")?);
    }
    let writes: usize = writers.iter().map(Vec::len).sum();
    eprintln!(
        "{restores} consistent restores across {writes} writes, {kills} leader kills and {migrations} slot migrations\n\
         furthest from the requested time: {distance_ms} ms; highest archive lag without faults: {lag_ms} ms; \
         lost with all servers: {lost_ms} ms"
    );
    if requested.is_some() {
        ensure!(ranges.len() == 1, "the archive has a gap: {}", listing(place)?);
        ensure!(migrations > 0, "no slots migrated");
        ensure!(
            distance_ms.max(lag_ms).max(lost_ms) <= LOSS_MS,
            "more than {LOSS_MS} ms of writes are missing"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_listed_time_undoes_a_flush() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let place = dir.path().join("backups");
    let cluster = archiving_cluster(&place, 3600).await?;
    let mut endpoint = cluster.connect_endpoint(1).await?;
    archived(&cluster, &place).await?;
    for key in ["a", "b", "c"] {
        assert_eq!(endpoint.call(&["SET", key, "kept"]).await?, Value::ok());
    }
    archived(&cluster, &place).await?;
    let verify = || succeed(cluster.kvorum(&["restore", "--verify", "--from"]).arg(&place));
    let verified = verify()?;
    assert!(
        verified.contains("Replayed") && verified.contains("keys: 4"),
        "archived writes are missing: {verified}"
    );
    assert_eq!(endpoint.call(&["FLUSHALL"]).await?, Value::ok());
    let mut leader = Connection::open(&cluster.leader(0).await?).await?;
    leader.pipeline(&["SET b 1", "MULTI", "FLUSHDB", "EXEC", "SET b 2"].map(words)).await?;
    assert_eq!(leader.call(&["EVAL", "return redis.call('flushdb')", "0"]).await?, Value::ok());
    archived(&cluster, &place).await?;
    let listing = listing(&place)?;
    assert_eq!(listing.matches("FLUSHDB of database 0").count(), 2, "{listing}");
    let line = listing.lines().find(|line| line.contains("FLUSHALL")).context(listing.clone())?;
    let before = line.split_once("(shards: 3); before it: --at ").context(listing.clone())?.1;
    let undecided = format!("{:#}", verify().expect_err("a flush follows the backup"));
    assert!(undecided.contains(&format!("add --at {before}")), "{undecided}");

    succeed(cluster.kvorum(&["import", "--at", before, "--to", &cluster.addr(1, 0), "--from"]).arg(&place))?;
    let ports = PortBlock::take()?;
    let arguments = format!("--restore backups --at {before} --sentinel-port 0 --base-port {}", ports.base());
    let playground = Playground::start(dir.path(), &arguments.split(' ').collect::<Vec<_>>())?;
    for mut client in [cluster.client(), Client::new([format!("127.0.0.1:{}", ports.base())])] {
        for key in ["a", "b", "c"] {
            assert_eq!(client.call(&["GET", key]).await.expect_ok(), Value::bulk("kept"));
        }
    }
    playground.interrupt()?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_archive_of_0_3_is_replayed() -> Result<()> {
    replay_released("archive-format-1.tar.gz").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_archive_of_0_4_is_replayed_with_its_cross_slot_requests_and_databases() -> Result<()> {
    let server = replay_released("ffd3d35-archive.tar.gz").await?;
    let mut client = server.connect(1, 0).await?;
    assert_eq!(client.call(&["GET", "{a}across"]).await?, Value::bulk("4"));
    assert_eq!(client.call(&["GET", "{b}across"]).await?, Value::bulk("5"));
    client.call(&["SELECT", "3"]).await?;
    assert_eq!(client.call(&["GET", "pinned"]).await?, Value::bulk("6"));
    Ok(())
}

/// The marks hold the checksums that the recording version computed, so any change in how its entries apply fails.
async fn replay_released(file: &str) -> Result<Cluster> {
    let dir = tempfile::tempdir()?;
    let fixture = binary::workspace().join("tests/released").join(file);
    succeed(Command::new("tar").arg("-xzf").arg(fixture).current_dir(&dir))?;
    let place = dir.path().join("backups");
    ensure!(listing(&place)?.contains("FLUSHALL at"));
    let mut server = prepare(Shape::standalone(1, "none"))?;
    succeed(&mut restore(&place, &server, &[1], "--at latest --mode standalone --durability none"))?;
    start(&mut server).await?;
    let reply =
        server.connect(1, 0).await?.call(&["MGET", "before", "endpoint", "transaction", "last"]).await?;
    let values: Vec<_> =
        reply.items().context("values")?.iter().map(|value| value.text().unwrap_or_default()).collect();
    assert_eq!(values, ["", "1", "2", "3"]);
    Ok(server)
}
