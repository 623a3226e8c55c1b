//! Kvorum as a cache: it evicts at both limits, remembers what is hot through a failover, and shows its figures.
//!
//! `KVORUM_MEMORY_MB` is the kernel's limit for each server, in MiB.

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::client::http::{self, Exposition};
use kvorum_testkit::cluster::dev::Playground;
use kvorum_testkit::cluster::info_fields;
use kvorum_testkit::os::ports::PortBlock;
use kvorum_testkit::os::process::peak_resident_bytes;
use kvorum_testkit::wait::{self, Fatal};
use kvorum_testkit::{Cluster, Connection, Shape, Value};

use crate::suite::LONG_LEASE;

async fn page(cluster: &Cluster, number: u16, path: &str) -> Result<String> {
    Ok(http::get(&cluster.http_addr(number), path).await?.body)
}

pub(crate) async fn figure(connection: &mut Connection, name: &str) -> Result<u64> {
    Ok(info_fields(&connection.call(&["INFO"]).await?).get(name).context(name.to_owned())?.parse()?)
}

/// Runs a line for each number, which takes the place of `#`. No command may fail.
pub(crate) async fn each(
    connection: &mut Connection,
    numbers: std::ops::Range<u64>,
    line: &str,
) -> Result<Vec<Value>> {
    let requests: Vec<_> = numbers.map(|n| words(&line.replace('#', &n.to_string()))).collect();
    let replies = connection.pipeline(&requests).await?;
    let error = replies.iter().find_map(Value::error);
    ensure!(error.is_none(), "{error:?}");
    Ok(replies)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_keys_outlive_a_failover_and_the_console_has_the_figures() -> Result<()> {
    let settings = ["maxmemory = \"600kb\"", "maxmemory-policy = \"allkeys-lfu\""].map(str::to_owned).into();
    let mut cluster = Cluster::start(Shape { settings, ..Shape::standalone(3, "quorum-memory") }).await?;
    let leader = cluster.server_of(&cluster.leader(0).await?);
    let mut client = cluster.connect(leader, 0).await?;
    each(&mut client, 0..200, "SET hot# v").await?;
    each(&mut client, 0..200, "GET hot#").await?;
    let knows = async |cluster: &mut Cluster| {
        let reply = cluster.connect(leader % 3 + 1, 0).await?.call(&words("OBJECT FREQ hot199")).await?;
        ensure!(reply.integer() > Some(4) && reply != Value::Integer(5), "{reply}");
        Ok(())
    };
    // A counter loses one when a minute ends.
    client.call(&words("CONFIG SET lfu-decay-time 0")).await?;
    each(&mut client, 0..200, "GET hot#").await?;
    cluster.wait("a follower knows the uses of a key that is only read", knows).await?;
    cluster.kill(leader)?;
    cluster
        .wait("another server leads", async |cluster: &mut Cluster| cluster.leader(0).await.map(drop))
        .await?;
    let leader = cluster.server_of(&cluster.leader(0).await?);
    let mut client = cluster.connect(leader, 0).await?;

    // Plain writes, transactions and scripts all make room.
    let value = "x".repeat(100);
    each(&mut client, 0..5_000, &format!("SET cold# {value}")).await?;
    for n in 0..100 {
        let script = "for i = 1, 30 do redis.call('SET', ARGV[1] .. i, ARGV[2]) end return 1";
        assert_eq!(client.call(&["EVAL", script, "0", &format!("s{n}:"), &value]).await?, Value::Integer(1));
        let replies = client.pipeline(&["MULTI", &format!("SET t{n} {value}"), "EXEC"].map(words)).await?;
        assert_eq!(replies[2], Value::Array(vec![Value::ok()]));
    }
    let hot =
        each(&mut client, 0..200, "GET hot#").await?.iter().filter(|reply| **reply != Value::Null).count();
    ensure!(hot >= 195, "{hot} hot keys are left");
    let mut round = 0;
    let shows = async |cluster: &mut Cluster| {
        round += 1;
        each(&mut client, 0..10, &format!("SET more{round}:# {value}")).await?;
        each(&mut client, 195..205, "GET hot#").await?;
        let overview: serde_json::Value =
            serde_json::from_str(&page(cluster, leader, "/console/overview").await?)?;
        let (columns, rows) = (
            overview["columns"].as_array().context("columns")?,
            overview["rows"].as_array().context("rows")?,
        );
        let last = |name: &str| rows.last()?[columns.iter().position(|column| column == name)?].as_f64();
        let figures =
            ["hits", "misses", "gets", "sets", "evicted"].map(|name| last(&format!("{name}_per_second")));
        ensure!(
            figures.iter().all(|figure| *figure > Some(0.0)) && last("disk_free_bytes") > Some(0.0),
            "{:?}",
            rows.last()
        );
        ensure!(
            (Some(0.3)..Some(0.6)).contains(&last("hit_ratio"))
                && (Some(1e3)..Some(2e3)).contains(&last("keys"))
        );
        ensure!(
            last("limit_bytes") == Some(614_400.0) && (Some(6e5)..Some(6.3e5)).contains(&last("data_bytes"))
        );
        ensure!(!overview["problems"].to_string().contains("memory on shard"), "{}", overview["problems"]);
        Ok(())
    };
    cluster.wait("the console has the figures of a cache", shows).await?;
    ensure!(figure(&mut client, "evicted_keys").await? > 6_000);
    let are_equal = async |cluster: &mut Cluster| {
        let mut digests = Vec::new();
        for number in cluster.running() {
            digests.push(cluster.connect(number, 0).await?.call(&words("DEBUG DIGEST")).await?);
        }
        ensure!(digests[0] == digests[1] && digests[0].error().is_none(), "{digests:?}");
        Ok(())
    };
    cluster.wait("the replicas are equal", are_equal).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_that_runs_out_of_memory_is_a_problem_before_and_when_it_happens() -> Result<()> {
    let mut cluster = Cluster::start(Shape::standalone(1, "none")).await?;
    let mut client = cluster.connect(1, 0).await?;
    let metrics = page(&cluster, 1, "/metrics").await?;
    ensure!(
        metrics.contains("kvorum_errors_total{code=\"OOM\",shard=\"0\"} 0")
            || metrics.contains("code=\"OOM\"} 0")
    );
    client.call(&words("CONFIG SET maxmemory 11000 maxmemory-policy volatile-lru")).await?;
    for (bytes, title, is_full) in
        [(9_500, "Low memory on shard 0", 0.0), (1_000, "Out of memory on shard 0", 1.0)]
    {
        client.call(&["APPEND", "k", &"x".repeat(bytes)]).await?;
        let is_named = async |cluster: &mut Cluster| {
            ensure!(page(cluster, 1, "/console/overview").await?.contains(title));
            let metrics = Exposition::parse(&page(cluster, 1, "/metrics").await?)?;
            ensure!(
                metrics.value("kvorum_memory_full", &[]) == is_full
                    && metrics.value("kvorum_memory_can_evict", &[]) == 0.0
            );
            Ok(())
        };
        cluster.wait(title, is_named).await?;
    }
    ensure!(client.call(&words("SET other 1")).await?.error().is_some_and(|error| error.starts_with("OOM")));
    let is_timed = async |_: &mut Cluster| {
        ensure!(figure(&mut client, "current_eviction_exceeded_time").await? > 0);
        Ok(())
    };
    cluster.wait("INFO has the time above the limit", is_timed).await?;
    ensure!(page(&cluster, 1, "/metrics").await?.contains("le=\"30\""));
    client.call(&words("EXPIRE k 1000")).await?;
    assert_eq!(client.call(&words("SET other 1")).await?, Value::ok());
    assert_eq!(client.call(&words("EXISTS k")).await?, Value::Integer(0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_playground_takes_both_limits() -> Result<()> {
    let (dir, ports) = (tempfile::tempdir()?, PortBlock::take()?);
    let flags = format!(
        "--servers 1 --shards 1 --base-port {} --sentinel-port 0 --server-memory 64mb --maxmemory 1mb --maxmemory-policy allkeys-random",
        ports.base()
    );
    let playground = Playground::start(dir.path(), &flags.split(' ').collect::<Vec<_>>())?;
    let mut client = Connection::open(&format!("127.0.0.1:{}", ports.base())).await?;
    let info = info_fields(&client.call(&["INFO", "memory"]).await?);
    assert_eq!(
        ["server_memory", "maxmemory", "maxmemory_policy"].map(|name| info[name].as_str()),
        ["67108864", "1048576", "allkeys-random"]
    );
    ensure!(playground.interrupt()?.0.success());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_shard_that_was_filled_first_makes_room_for_the_others() -> Result<()> {
    let settings =
        ["maxmemory-policy = \"allkeys-lru\"", "server-memory = \"64mb\""].map(str::to_owned).into();
    let mut cluster =
        Cluster::start(Shape { servers: 1, durability: "none", settings, ..Shape::default() }).await?;
    let (mut first, mut last, value) =
        (cluster.connect(1, 0).await?, cluster.connect(1, 2).await?, "x".repeat(10_000));
    let mut round = 0;
    let is_full = async |_: &mut Cluster| {
        round += 1;
        each(&mut first, 0..500, &format!("SET {{b}}{round}:# {value}")).await?;
        ensure!(figure(&mut first, "used_memory_dataset").await? > 48_000_000);
        Ok(())
    };
    cluster.wait("one shard has all the memory", is_full).await?;
    for n in 0..20 {
        each(&mut last, 5 * n..5 * n + 5, &format!("SET {{a}}# {value}")).await?;
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    assert_eq!(stored_keys(&mut last).await?, 100);
    Ok(())
}

/// One server is away for a third of the time, and catches up by a snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_times_the_limit_is_written_under_a_limit_of_the_kernel() -> Result<()> {
    let number = |name: &str, usual: u64| std::env::var(name).map_or(Ok(usual), |number| number.parse());
    let (memory, value) =
        (number("KVORUM_MEMORY_MB", 256)? << 20, "x".repeat(number("KVORUM_VALUE_BYTES", 1000)? as usize));
    let settings = [
        "maxmemory-policy = \"allkeys-lru\"",
        "snapshot-log-bytes = \"16mb\"",
        "leader-balance = false",
        LONG_LEASE,
    ];
    let settings = settings.map(str::to_owned).into();
    let mut cluster =
        Cluster::start(Shape { settings, memory: Some(memory), ..Shape::standalone(3, "quorum-fsync") })
            .await?;
    let leader = cluster.server_of(&cluster.leader(0).await?);
    let (mut client, follower) = (cluster.connect(leader, 0).await?, leader % 3 + 1);
    let limit = async |cluster: &Cluster| {
        anyhow::Ok(
            Exposition::parse(&page(cluster, leader, "/metrics").await?)?
                .value("kvorum_memory_limit_bytes", &[]) as u64,
        )
    };
    wait::until("the leader knows the limit", async || {
        each(&mut client, 0..1, "SET first v").await.context(Fatal)?;
        ensure!(
            figure(&mut client, "used_memory_dataset").await? > 0
                && limit(&cluster).await? == memory / 4 * 3 - (32 << 20)
        );
        Ok(())
    })
    .await?;
    let (mut keys, line) = (0, format!("SET key:# {value}"));
    for third in 0..3 {
        match third {
            1 => cluster.kill(follower)?,
            2 => cluster.spawn(follower)?,
            _ => {}
        }
        while figure(&mut client, "evicted_keys").await? <= third * stored_keys(&mut client).await? {
            for _ in 0..10 {
                each(&mut client, keys..keys + 1_000, &line).await?;
                keys += 1_000;
            }
        }
    }
    cluster.caught_up().await?;
    ensure!(cluster.ended_by_themselves().is_empty());
    let metrics = Exposition::parse(&page(&cluster, leader, "/metrics").await?)?;
    let peaks = cluster.numbers().map(|number| peak_resident_bytes(cluster.pid(number).context("it runs")?));
    let peaks: Vec<u64> = peaks.collect::<Result<_>>()?;
    let (data, snapshots) = (
        figure(&mut client, "used_memory_dataset").await?,
        metrics.value("kvorum_snapshots_built_total", &[("shard", "0")]),
    );
    eprintln!(
        "cache: {keys} keys written, {data} bytes kept, {snapshots} snapshots; peaks {peaks:?} of {memory}"
    );
    ensure!(snapshots >= 3.0 && data > memory / 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_changed_cgroup_limit_is_noticed() -> Result<()> {
    let cluster = Cluster::start(Shape { memory: Some(256 << 20), ..Shape::standalone(1, "none") }).await?;
    let mut client = cluster.connect(1, 0).await?;
    for (mib, data_mib) in [(1024, 736), (256, 160)] {
        cluster.resize_memory(1, mib << 20)?;
        wait::until("the data limit follows", async || {
            ensure!(figure(&mut client, "server_memory_data_limit").await? == data_mib << 20);
            let metrics = Exposition::parse(&page(&cluster, 1, "/metrics").await?)?;
            ensure!(metrics.value("kvorum_memory_limit_bytes", &[]) as u64 == data_mib << 20);
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn stored_keys(client: &mut Connection) -> Result<u64> {
    Ok(client.call(&["DBSIZE"]).await?.integer().context("a number")?.unsigned_abs())
}
