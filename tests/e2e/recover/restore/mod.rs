//! Restores of unusual states, the choice between clusters, and the setting `restore-from`.

mod cross_slot;
pub(crate) mod pinned;

use std::path::Path;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::client::http;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::{Cluster, Connection, Shape, Value};
use serde_json::Value as Json;

use crate::suite::operate::backup::{backup, library, prepare, refusal, restore, start, whole};

fn operate(cluster: &Cluster, line: &str) -> Result<String> {
    succeed(cluster.kvorum(&["cluster"]).args(line.split(' ')).args(["--server", &cluster.peer_addr(1)]))
}

async fn call(cluster: &Cluster, line: &str) -> Value {
    cluster.client().call(&words(line)).await.expect_ok()
}

/// Takes a backup, and returns its manifest.
fn back_up(cluster: &Cluster, place: &Path) -> Result<Json> {
    succeed(&mut backup(cluster, cluster.running()[0], place))?;
    let folder = whole(place).pop().context("a backup")?;
    let mut file: Json = serde_json::from_slice(&std::fs::read(folder.join("manifest.json"))?)?;
    Ok(file["backup"].take())
}

fn lose_volumes(cluster: &mut Cluster) -> Result<()> {
    cluster.kill_together(&cluster.running())?;
    cluster.numbers().try_for_each(|number| cluster.wipe(number))
}

async fn await_log(cluster: &mut Cluster, number: u16, text: &str) -> Result<()> {
    cluster
        .wait(text, async |cluster| cluster.log(number).contains(text).then_some(()).context("not logged"))
        .await
}

async fn await_readyz(cluster: &mut Cluster, number: u16, status: u16, text: &str) -> Result<()> {
    let answers = async |cluster: &mut Cluster| {
        let response = http::get(&cluster.http_addr(number), "/readyz").await?;
        ensure!(response.status == status && response.body.contains(text), "{}", response.body);
        Ok(())
    };
    cluster.wait("/readyz answers", answers).await
}

async fn start_all(cluster: &mut Cluster) -> Result<()> {
    cluster.spawn_founders().await?;
    for number in cluster.numbers() {
        await_readyz(cluster, number, 200, "").await?;
    }
    Ok(())
}

fn configure_seeds(cluster: &Cluster, seeds: &[u16]) -> Result<()> {
    let seeds: Vec<String> = seeds.iter().map(|seed| cluster.peer_addr(*seed)).collect();
    let line = format!("seeds = {:?}", seeds.join(","));
    cluster.numbers().try_for_each(|number| cluster.configure(number, &[&line, "bootstrap = \"cluster\""]))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shard_ids_slots_placement_functions_and_changed_limits_are_kept() -> Result<()> {
    let place = tempfile::tempdir()?;
    let place = place.path();
    let settings = vec!["maxmemory = \"1mb\"".to_owned()];
    let mut cluster = prepare(Shape { servers: 2, shards: 4, settings, ..Shape::default() })?;
    cluster.spawn_founders().await?;
    let peers = format!("{},{}", cluster.peer_addr(1), cluster.peer_addr(2));
    succeed(&mut cluster.kvorum(&["cluster", "create", "--shards=4", "--replicas=1", "--servers", &peers]))?;
    // Shard 1 is gone, and shard 2 has no slots. The keys b and c have the slots 3300 and 7365.
    for line in ["move-slots --slots 4096-12287 --to 3", "remove-shard --shard 1"] {
        cluster.wait(line, async |cluster| operate(cluster, line).map(drop)).await?;
    }
    call(&cluster, "CONFIG SET maxmemory 4mb").await;
    call(&cluster, "SETRANGE b 2500000 end").await;
    call(&cluster, "SETRANGE c 2500000 end").await;
    for (server, shard) in [(1, 0), (1, 2), (2, 3)] {
        let load = ["FUNCTION", "LOAD", &library(shard.into())];
        assert_eq!(cluster.connect(server, shard).await?.call(&load).await?, Value::bulk("shop"));
    }
    // Above the configured value, and below the size of the data.
    call(&cluster, "CONFIG SET maxmemory 2mb").await;
    let before = back_up(&cluster, place)?;
    lose_volumes(&mut cluster)?;

    assert!(succeed(&mut restore(place, &cluster, &[2, 1], ""))?.contains("value of 2097152 applies"));
    start_all(&mut cluster).await?;
    let after = back_up(&cluster, &cluster.dir().join("after"))?;
    for field in ["placement", "replicas", "settings"] {
        assert_eq!(after[field], before[field], "{field}");
    }
    for (position, id) in [0, 2, 3].into_iter().enumerate() {
        assert_eq!(after["shards"][position]["shard"], id);
        assert_eq!(after["shards"][position]["slots"], before["shards"][position]["slots"]);
    }
    assert_eq!(call(&cluster, "STRLEN c").await.integer(), Some(2_500_003));
    assert_eq!(cluster.connect(1, 2).await?.call(&words("FCALL answer 0")).await?.integer(), Some(2));

    let mut merged = prepare(Shape::standalone(1, "quorum-fsync"))?;
    let merge = |flags: &str| restore(place, &merged, &[1], &format!("--mode standalone {flags}"));
    assert!(refusal(&mut merge("")).contains("maxmemory is 2097152"));
    assert!(refusal(&mut merge("--ignore-memory")).contains("--functions-from SHARD"));
    assert!(refusal(&mut merge("--functions-from 1")).contains("no shard 1"));
    succeed(&mut merge("--ignore-memory --functions-from 3"))?;
    start(&mut merged).await?;
    assert_eq!(call(&merged, "DEL b c").await.integer(), Some(2));
    assert_eq!(call(&merged, "FCALL answer 0").await.integer(), Some(3));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_mode_drops_compaction_rules_only_with_a_flag() -> Result<()> {
    let old = Cluster::start(Shape::standalone(1, "none")).await?;
    let place = old.dir().join("backups");
    for source in ["clicks", "{tagged}", "ended"] {
        for line in ["TS.CREATE #", "TS.CREATE #:sum", "TS.CREATERULE # #:sum AGGREGATION sum 10"] {
            assert_eq!(call(&old, &line.replace('#', source)).await, Value::ok());
        }
    }
    call(&old, "DEL ended:sum").await;
    back_up(&old, &place)?;
    let mut new = prepare(Shape { servers: 1, ..Shape::default() })?;
    succeed(&mut restore(&place, &new, &[1], "--verify"))?;
    let said = refusal(&mut restore(&place, &new, &[1], "--mode cluster"));
    assert!(said.contains("\"clicks\" -> \"clicks:sum\"") && said.matches("->").count() == 1, "{said}");
    assert!(succeed(&mut restore(&place, &new, &[1], "--mode cluster --drop-rules"))?.contains("clicks:sum"));
    start(&mut new).await?;
    assert!(call(&new, "TS.INFO {tagged}").await.to_string().contains(":sum"));
    assert!(!call(&new, "TS.INFO clicks").await.to_string().contains(":sum"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unrelated_cluster_stops_every_restore_until_it_is_retired() -> Result<()> {
    let mut cluster = Cluster::start(Shape::standalone(1, "quorum-fsync")).await?;
    let place = cluster.dir().join("backups");
    call(&cluster, "SET kept 1").await;
    let wanted = back_up(&cluster, &place)?["cluster_id"].as_str().context("an ID")?.to_owned();
    lose_volumes(&mut cluster)?;
    cluster.bring_up().await?;
    let empty = back_up(&cluster, &place)?["cluster_id"].as_str().context("an ID")?.to_owned();
    lose_volumes(&mut cluster)?;
    let said = refusal(&mut restore(&place, &cluster, &[1], ""));
    assert!(said.contains(&wanted) && said.contains(&empty), "{said}");
    let flags = format!("--verify --cluster {}", &wanted[..8]);
    assert!(succeed(&mut restore(&place, &cluster, &[], &flags))?.contains("keys: 1,"));

    let mounted = cluster.dir().join("mounted");
    std::fs::create_dir(&mounted)?;
    cluster.configure(1, &["standalone = true", &format!("restore-from = {mounted:?}")])?;
    let mut fails_with = async |why: &str| {
        cluster.spawn(1)?;
        ensure!(
            cluster.exit_of(1).await?.code() == Some(1) && cluster.log(1).contains(why),
            "{}",
            cluster.log(1)
        );
        Ok(())
    };
    fails_with("no complete backup found").await?;
    std::fs::rename(&place, &mounted)?;
    fails_with("the latest successor is unclear").await?;
    assert!(
        refusal(backup(&cluster, 1, &mounted).args(["--delete-cluster", &empty])).contains("not retired")
    );
    succeed(backup(&cluster, 1, &mounted).args(["--retire-cluster", &empty]))?;
    start_all(&mut cluster).await?;
    assert_eq!(call(&cluster, "GET kept").await, Value::bulk("1"));
    succeed(backup(&cluster, 1, &mounted).args(["--delete-cluster", &empty]))?;
    assert_eq!(whole(&mounted).len(), 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seeds_restore_the_latest_successor_after_each_loss_of_all_volumes() -> Result<()> {
    let settings = vec!["hash-max-listpack-entries = 11".to_owned()];
    let mut cluster = Cluster::start(Shape { settings, ..Shape::default() }).await?;
    let place = cluster.dir().join("backups");
    call(&cluster, "INCR losses").await;
    call(&cluster, "CONFIG SET hash-max-listpack-entries 77").await;
    back_up(&cluster, &place)?;
    lose_volumes(&mut cluster)?;

    let setting = format!("restore-from = {place:?}");
    configure_seeds(&cluster, &[1, 2, 3])?;
    cluster.configure(3, &[&setting])?;
    cluster.spawn_founders().await?;
    for number in cluster.numbers() {
        await_log(&mut cluster, number, "restore-from is set on some seeds").await?;
    }
    assert!(refusal(&mut cluster.create()).contains("has restore-from set"));
    cluster.kill_together(&[1, 2, 3])?;
    cluster.configure(1, &[&setting])?;
    cluster.configure(2, &[&setting, "maxmemory = \"1gb\""])?;
    cluster.spawn_founders().await?;
    await_log(&mut cluster, 1, "restored different data").await?;
    cluster.kill_together(&[1, 2, 3])?;
    for number in [1, 3] {
        cluster.configure(number, &["maxmemory = \"1gb\""])?;
    }

    // All die while they switch to the restored data.
    cluster.spawn_founders().await?;
    await_log(&mut cluster, 1, "starting again").await?;
    cluster.kill_together(&[1, 2, 3])?;
    for losses in 1..=3 {
        start_all(&mut cluster).await?;
        cluster.kill(losses)?;
        cluster.ready().await?;
        assert_eq!(call(&cluster, "INCR losses").await.integer(), Some(i64::from(losses) + 1));
        assert_eq!(back_up(&cluster, &place)?["settings"]["hash-max-listpack-entries"], 77);
        assert!(!cluster.server_dir(1).join("staged-restore").exists());
        lose_volumes(&mut cluster)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_get_loading_until_the_server_has_a_cluster() -> Result<()> {
    let mut cluster = prepare(Shape { servers: 2, leader_ports: true, ..Shape::default() })?;
    configure_seeds(&cluster, &[1, 2])?;
    let setting = format!("restore-from = {:?}", cluster.dir().join("backups"));
    cluster.configure(2, &[&setting, "failover-hold-ms = 100"])?;
    cluster.spawn(2)?;
    let addresses = [cluster.addr(2, 0), cluster.leader_port(2)];
    let ask = async |address: &str, line: &str| {
        anyhow::Ok(Connection::open(address).await?.call(&words(line)).await?.to_string())
    };
    cluster.wait("the ports are open", async |_| ask(&addresses[0], "PING").await.map(drop)).await?;
    for address in &addresses {
        for line in ["GET a", "SET a 1", "DBSIZE", "SCAN 0", "AUTH ann pw"] {
            let reply = ask(address, line).await?;
            assert!(reply.contains("LOADING"), "{line} at {address}: {reply}");
        }
    }
    assert!(ask(&addresses[0], "INFO persistence").await?.contains("loading:1"));
    let mut export = cluster.kvorum(&["export", "--from", &addresses[1], "--to"]);
    let said = refusal(export.arg(cluster.dir().join("dump.rdb")));
    assert!(said.contains("no cluster yet"), "{said}");
    // A failed liveness check would restart the restore.
    assert!(ask(&addresses[0], "PING").await?.contains("PONG"));

    cluster.spawn(1)?;
    let peer = cluster.peer_addr(1);
    let create = ["cluster", "create", "--servers", &peer];
    cluster
        .wait("the other seed has a cluster", async |cluster| succeed(&mut cluster.kvorum(&create)).map(drop))
        .await?;
    let serves = async |_: &mut Cluster| {
        ask(&addresses[1], "SET a 1").await?.contains("OK").then_some(()).context("rejected")
    };
    cluster.wait("the server has joined it", serves).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn too_few_seeds_are_unready_until_other_servers_have_the_data() -> Result<()> {
    let mut cluster = Cluster::start(Shape::default()).await?;
    let place = cluster.dir().join("backups");
    call(&cluster, "SET kept 1").await;
    back_up(&cluster, &place)?;
    lose_volumes(&mut cluster)?;
    configure_seeds(&cluster, &[1, 2])?;
    for seed in [1, 2] {
        cluster.configure(seed, &[&format!("restore-from = {place:?}")])?;
        cluster.spawn(seed)?;
    }
    await_readyz(&mut cluster, 1, 503, "not replicated yet").await?;
    cluster.spawn(3)?;
    await_readyz(&mut cluster, 1, 200, "").await?;
    assert_eq!(call(&cluster, "GET kept").await, Value::bulk("1"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_from_includes_the_log_archive_of_each_generation() -> Result<()> {
    let place = tempfile::tempdir()?;
    let place = place.path();
    let settings = vec![format!("backup-to = {place:?}"), "backup-log = true".to_owned()];
    let mut cluster = Cluster::start(Shape { settings, ..Shape::standalone(1, "quorum-fsync") }).await?;
    cluster.configure(1, &["standalone = true", &format!("restore-from = {place:?}")])?;
    for keys in 1..=2 {
        let flags = format!(
            "--verify --at latest --cluster {}",
            cluster.status()?["cluster_id"].as_str().context("an ID")?
        );
        let verify = |cluster: &Cluster| succeed(&mut restore(place, cluster, &[], &flags));
        cluster.wait("the first backup exists", async |cluster| verify(cluster).map(drop)).await?;
        call(&cluster, &format!("SET {keys} archived")).await;
        let has_key = async |cluster: &mut Cluster| {
            verify(cluster)?.contains(&format!("keys: {keys},")).then_some(()).context("not yet")
        };
        cluster.wait("the write is archived", has_key).await?;
        lose_volumes(&mut cluster)?;
        start_all(&mut cluster).await?;
        assert_eq!(call(&cluster, "EXISTS 1 2").await.integer(), Some(keys));
    }
    Ok(())
}
