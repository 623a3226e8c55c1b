//! Sessions, a cache and counters in one cluster that fills up.

use std::ops::Range;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::http::{self, Exposition};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::{Cluster, Connection, Proxy, Shape};

use super::eviction::{each, figure};
use crate::suite::operate::backup::{backup, prepare, restore};
use crate::suite::operate::reshard::operate;
use crate::suite::recover::restore::pinned::connect;

const POLICIES: &str = "database-maxmemory-policy = \"0=allkeys-lfu\"";

fn shape(base: Shape, settings: &[&str]) -> Shape {
    let settings = [settings, &[POLICIES, "failover-hold-ms = 30000"]].concat();
    Shape { settings: settings.into_iter().map(str::to_owned).collect(), leader_ports: true, ..base }
}

/// Writes keys of about 10 kB. No write may fail.
async fn write(connection: &mut Connection, prefix: &str, numbers: Range<u64>) -> Result<()> {
    let line = format!("SET {prefix}:# {} EX 1200", "x".repeat(10_000));
    for first in numbers.clone().step_by(50) {
        each(connection, first..numbers.end.min(first + 50), &line)
            .await
            .with_context(|| format!("{prefix}:{first}"))?;
    }
    Ok(())
}

async fn keys(connection: &mut Connection) -> Result<u64> {
    Ok(connection.run("DBSIZE").await?.integer().context("a number")?.unsigned_abs())
}

async fn page(cluster: &Cluster, path: &str) -> Result<String> {
    Ok(http::get(&cluster.http_addr(1), path).await?.body)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operators_see_each_database_and_a_conversion_and_a_restore_keep_its_limits() -> Result<()> {
    let mut cluster = Cluster::start(shape(Shape::standalone(1, "quorum-fsync"), &[])).await?;
    let mut cache = connect(&cluster, 1, 0).await?;
    let mut store = connect(&cluster, 1, 1).await?;
    cache
        .expect(
            "CONFIG SET database-maxmemory 1=lots => database 1:
             CONFIG SET database-maxmemory-policy 16=noeviction => a number from 0 to 15
             CONFIG SET database-maxmemory-policy 1=noeviction,1=allkeys-lru => duplicate database 1
             CONFIG SET database-maxmemory `1=1mb, 0=200kb` => OK
             CONFIG GET database-maxmemory => 0=204800,1=1048576",
        )
        .await?;
    write(&mut cache, "entry", 0..100).await?;
    write(&mut store, "session", 0..92).await?;
    cache.expect("GET absent; INFO memory => maxmemory_policy:allkeys-lfu").await?;
    let warns = async |cluster: &mut Cluster| {
        let overview = page(cluster, "/console/overview").await?;
        ensure!(
            overview.contains("Database 1 is near its quota") && !overview.contains("Database 0"),
            "{overview}"
        );
        let metrics = Exposition::parse(&page(cluster, "/metrics").await?)?;
        let of = |name, db| metrics.value(name, &[("db", db)]);
        ensure!(of("kvorum_db_used_bytes", "0") <= of("kvorum_db_quota_bytes", "0"));
        ensure!(of("kvorum_db_evicted_keys_total", "0") >= 80.0);
        ensure!(of("kvorum_db_misses_total", "0") >= 1.0 && of("kvorum_db_misses_total", "1") == 0.0);
        ensure!(of("kvorum_db_protected_bytes", "1") == of("kvorum_db_used_bytes", "1"));
        Ok(())
    };
    cluster.wait("the console warns of the protected database", warns).await?;
    let rejection =
        format!("{:#}", write(&mut store, "session", 92..120).await.expect_err("the quota holds"));
    ensure!(rejection.contains("database-maxmemory"), "{rejection}");
    write(&mut cache, "entry", 100..110).await?;
    let shows = async |cluster: &mut Cluster| {
        let output = cluster.kvorum(&["cluster", "status", "--server", &cluster.peer_addr(1)]).output()?;
        let status = String::from_utf8(output.stdout)?;
        let parts = ["quota per shard", "allkeys-lfu", "0.0%", "Database 1 has reached its quota"];
        ensure!(parts.iter().all(|part| status.contains(part)), "{status}");
        Ok(())
    };
    cluster.wait("the status shows the databases", shows).await?;

    let file = cluster.dir().join("all.rdb");
    succeed(cluster.kvorum(&["export", "--from", &cluster.addr(1, 0), "--to"]).arg(&file))?;
    store.expect("CONFIG SET database-maxmemory 0=200kb,1=1mb,2=100kb => OK").await?;
    let mut import =
        cluster.kvorum(&["import", "--dry-run", "--db", "1:2", "--to", &cluster.addr(1, 0), "--from"]);
    let refusal = format!("{:#}", succeed(import.arg(&file)).expect_err("the sessions exceed that quota"));
    ensure!(refusal.contains("database 2 needs"), "{refusal}");

    operate(&cluster, "convert --yes")?;
    let dir = tempfile::tempdir()?;
    succeed(&mut backup(&cluster, 1, dir.path()))?;
    let mut restored = prepare(Shape { servers: 1, shards: 1, leader_ports: true, ..Shape::default() })?;
    succeed(&mut restore(dir.path(), &restored, &[1], ""))?;
    crate::suite::operate::backup::start(&mut restored).await?;
    let proxy = Proxy::start(&restored, &[]).await?;
    for addr in [cluster.leader_port(1), restored.leader_port(1), proxy.addr()] {
        let script = "INFO memory => maxmemory_policy:allkeys-lfu
            SELECT 1; INFO memory => maxmemory_policy:noeviction
            INFO memory => database_maxmemory:1048576
            SET further 1 => database-maxmemory";
        Connection::open(&addr).await?.expect(script).await.with_context(|| addr.clone())?;
    }
    Ok(())
}

/// The sessions live on one shard, and take most of the memory from the caches of the others.
async fn sessions_take_the_server(mut cluster: Cluster) -> Result<()> {
    let mut cache = connect(&cluster, 1, 0).await?;
    let mut store = connect(&cluster, 1, 1).await?;
    let fitting = figure(&mut cluster.connect(1, 0).await?, "server_memory_data_limit").await? / 10_700;
    write(&mut cache, "entry", 0..fitting * 5 / 4).await?;
    ensure!(keys(&mut cache).await? > fitting * 3 / 4, "the cache gets the free memory");
    write(&mut store, "session", 0..fitting / 4).await?;
    // Until they have arrived, the server holds them twice.
    operate(&cluster, "move-db 1 --to 0 --allow-eviction")?;
    write(&mut cache, "again", 0..fitting / 4).await?;
    let sessions = fitting * 4 / 5;
    write(&mut store, "session", fitting / 4..sessions).await?;
    write(&mut cache, "later", 0..fitting / 4).await?;
    assert_eq!(keys(&mut store).await?, sessions);

    write(&mut store, "session", sessions..fitting * 5 / 4).await.expect_err("the sessions do not fit");
    let is_empty = async |_: &mut Cluster| {
        let left = keys(&mut cache).await?;
        ensure!(left == 0, "{left} entries are left");
        Ok(())
    };
    cluster.wait("a session is rejected only when the caches have to give up everything", is_empty).await?;
    ensure!(keys(&mut store).await? > fitting * 9 / 10);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_displace_the_caches_of_other_shards() -> Result<()> {
    let base = Shape { servers: 1, durability: "none", ..Shape::default() };
    sessions_take_the_server(Cluster::start(shape(base, &["server-memory = \"64mb\""])).await?).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn under_a_cgroup_limit_sessions_displace_the_caches_on_three_servers() -> Result<()> {
    sessions_take_the_server(
        Cluster::start(shape(Shape { memory: Some(256 << 20), ..Shape::default() }, &[])).await?,
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_outlive_failovers_and_migrations_beside_a_full_cache() -> Result<()> {
    for limit in ["maxmemory = \"8mb\"", "server-memory = \"64mb\""] {
        let mut cluster = Cluster::start(shape(Shape::default(), &[limit])).await?;
        let proxy = Proxy::start(&cluster, &["--failover-hold-ms", "30000"]).await?;
        let mut cache = proxy.connect().await?;
        let mut store = proxy.connect().await?;
        store.expect("SELECT 1 => OK").await?;
        write(&mut cache, "entry", 0..7000).await?;
        let steps = ["kill", "move-db 1 --to 0", "add-shard", "move-db 1 --to 3", "kill"];
        for (round, step) in (0..).zip(steps) {
            if step == "kill" {
                let leader = cluster.server_of(&cluster.leader(round as u16 % 3).await?);
                cluster.kill(leader)?;
                write(&mut cache, "without", 0..500).await?;
                cluster.spawn(leader)?;
                cluster.ready().await?;
            } else {
                operate(&cluster, &format!("{step} --allow-eviction"))?;
            }
            write(&mut store, "session", 100 * round..100 * (round + 1)).await.context(step)?;
            write(&mut cache, &format!("round{round}"), 0..1500).await.context(step)?;
            assert_eq!(keys(&mut store).await?, 100 * (round + 1), "{limit}: {step}");
        }
    }
    Ok(())
}
