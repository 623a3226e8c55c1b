//! What operators see of pinned databases, and what they do with them. Of three new shards, shard 0 has databases
//! 3 and 14, shard 1 has 1 and 4, and shard 2 has 2.

use std::io::Read;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::http::{self, Exposition};
use kvorum_testkit::cluster::NO_CROSS_SLOT;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::{Cluster, Connection, Shape, wait};
use serde_json::{Value as Json, json};

use super::{is_shown, leader_ids, operate, redis_cli, refusal, reshard};
use crate::suite::LONG_LEASE;
use crate::suite::operate::console_keys::{Api, names};

fn shape(servers: u16) -> Shape {
    let settings =
        [LONG_LEASE, "leader-balance = false", "failover-hold-ms = 30000"].map(str::to_owned).into();
    Shape { servers, durability: "quorum-memory", settings, ..Shape::default() }.with_leader_endpoints()
}

pub(super) async fn run(client: &mut Connection, lines: &str) -> Result<String> {
    let mut reply = String::new();
    for line in lines.split("; ") {
        reply = client.reply_to(line).await?;
        ensure!(!reply.contains("(error)"), "{line}: {reply}");
    }
    Ok(reply)
}

/// Selects a database, and stores keys of a megabyte there.
async fn fill(client: &mut Connection, db: u16, keys: usize) -> Result<()> {
    run(client, &format!("SELECT {db}")).await?;
    for key in 0..keys {
        run(client, &format!("SETRANGE key:{key} 999999 x")).await?;
    }
    Ok(())
}

async fn assert_keys(client: &mut Connection, expected: &[(u16, usize)]) -> Result<()> {
    for (db, keys) in expected {
        assert_eq!(
            run(client, &format!("SELECT {db}; DBSIZE")).await?,
            format!("(integer) {keys}"),
            "in {db}"
        );
    }
    Ok(())
}

/// The number, the shard and the keys of each database that is not empty.
fn placement(report: &Json) -> Json {
    let used = report["databases"].as_array().into_iter().flatten().filter(|it| it["keys"] != 0);
    used.map(|it| json!([it["db"], it["shard"], it["keys"]])).collect()
}

/// Compares without regard to the width of columns.
#[track_caller]
pub(super) fn assert_has(text: &str, part: &str) {
    assert!(Vec::from_iter(text.split_whitespace()).join(" ").contains(part), "no `{part}` in:\n{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn databases_are_shown_and_moved() -> Result<()> {
    let mut shape = shape(3);
    shape.settings.push(NO_CROSS_SLOT.to_owned());
    let mut cluster = Cluster::start(shape).await?;
    let client = &mut cluster.connect_endpoint(1).await?;
    ensure!(client.reply_to("RENAME a b").await?.contains("CROSSSLOT"));
    let leader = cluster.leader_of(1).await?;
    let owner = &mut cluster.connect(leader, 1).await?;
    run(owner, "CONFIG SET cluster-slot-stats-enabled yes").await?;
    run(client, "SET plain v; SELECT 4; MSET a 1 b 2").await?;
    let home_slot = owner.reply_to("CLUSTER SLOT-STATS SLOTSRANGE 6007 6007").await?;
    assert_has(&home_slot, r#""key-count", (integer) 2"#);
    assert_has(&home_slot, r#""network-bytes-out", (integer) 5"#);
    fill(client, 2, 3).await?;
    fill(client, 1, 8).await?;
    let expected = json!([[1, 1, 8], [2, 2, 3], [4, 1, 2]]);
    assert_eq!(placement(&cluster.status()?), expected);
    check_monitoring(&cluster, &expected).await?;
    is_shown(&mut cluster, "redis://HOST/1").await?;

    assert_has(&operate(&cluster, "add-shard --dry-run")?, "unbalanced: database 1 accounts for");
    run(client, "CONFIG SET maxmemory 10000000").await?;
    is_shown(&mut cluster, "Database 1 is outgrowing shard 1").await?;
    for (line, limit) in [("move-db 1 --to 2", 10_000_000), ("remove-shard --shard 1", 6_000_000)] {
        run(client, &format!("CONFIG SET maxmemory {limit}")).await?;
        assert_has(&refusal(&cluster, line), "The slots include database 1, which has 8");
    }
    run(client, "CONFIG SET maxmemory 0").await?;
    assert_has(&refusal(&cluster, "move-db 0 --to 1"), "database 0 is sharded");
    assert_has(&refusal(&cluster, "move-db 16 --to 1"), "from 1 to 15");
    assert_has(&refusal(&cluster, "move-db 1 --to 9"), "no shard 9");
    assert_has(&refusal(&cluster, "move-db 1 --to 9"), "moving database 1");

    assert_has(&operate(&cluster, "move-db 1 --to 0 --bandwidth 10k --no-wait")?, "9284 with database 1 8");
    assert_has(&operate(&cluster, "moves")?, "1 0 9284 with database 1");
    assert_has(&cluster.status()?["to_do"].to_string(), "to shard 0 with database 1");
    is_shown(&mut cluster, "Migrating slot 9284 with database 1 from shard 1 to shard 0").await?;
    is_shown(&mut cluster, r#""slot_count":1,"databases":[1]"#).await?;
    let mut waiting = cluster.kvorum(&["cluster", "moves", "--wait", "--server", &cluster.peer_addr(1)]);
    let mut waiting = waiting.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    // It has seen the migration once it prints the list.
    waiting.stdout.as_mut().context("no output")?.read_exact(&mut [0])?;
    assert_has(&operate(&cluster, "moves --cancel")?, "with database 1 were not migrated");
    let failure = String::from_utf8(waiting.wait_with_output()?.stderr)?;
    assert_has(&failure, "with database 1 were not migrated, and their keys remain");
    for _ in 0..2 {
        assert_has(&operate(&cluster, "move-db 4 --to 2")?, "database 4 is on shard 2");
    }
    assert_has(&operate(&cluster, "remove-shard --shard 2")?, "with database");
    assert_eq!(placement(&cluster.status()?)[1], json!([2, 0, 3]), "apart from database 1");
    assert_keys(client, &[(0, 1), (1, 8), (2, 3), (4, 2)]).await
}

async fn check_monitoring(cluster: &Cluster, expected: &Json) -> Result<()> {
    let api = Api::new(cluster, 1);
    wait::until("the console and top show the databases", async || {
        let overview = api.get("overview").await?;
        ensure!(placement(&overview) == *expected, "{}", overview["databases"]);
        Ok(())
    })
    .await?;
    let top = succeed(&mut cluster.kvorum(&["top", "--once", "--server", &cluster.http_addr(1)]))?;
    let status = cluster.kvorum(&["cluster", "status", "--server", &cluster.peer_addr(1)]).output()?.stdout;
    for text in [top, String::from_utf8(status)?] {
        assert_has(&text, "database shard keys data 1 1 8 8");
    }

    let leader = cluster.http_addr(cluster.leader_of(1).await?);
    let metrics = Exposition::parse(&http::get(&leader, "/metrics").await?.body)?;
    let of_database = |name, db| metrics.value(name, &[("shard", "1"), ("db", db)]);
    assert_eq!(of_database("kvorum_db_keys", "1") as u64, 8);
    let sum: f64 = ["0", "1", "4"].map(|db| of_database("kvorum_db_used_bytes", db)).iter().sum();
    assert_eq!(sum as u64, metrics.value("kvorum_memory_used_bytes", &[("shard", "1")]) as u64);

    let pages = api.pages("keys?db=4").await?;
    assert_eq!((names(&pages), &pages[0]["databases"]), (vec!["a", "b"], &json!(16)));
    assert_eq!(api.get("value?db=4&key=b").await?["rows"][0].to_string().matches("\"2\"").count(), 1);
    let details = api.get("details").await?;
    let big = details["keys"]["big"].as_array().context("big keys")?;
    assert_eq!([1, 2].map(|db| big.iter().filter(|key| key["db"] == db).count()), [8, 3]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_database_is_limited_by_the_memory_of_its_shard() -> Result<()> {
    let cluster = Cluster::start(shape(1)).await?;
    let client = &mut cluster.connect_endpoint(1).await?;
    run(client, "CONFIG SET maxmemory 500000; SELECT 1").await?;
    let set = |key: usize| format!("SET key:{key} {}", "x".repeat(20_000));
    let mut stored = 0;
    while !client.reply_to(&set(stored)).await?.contains("OOM") {
        stored += 1;
        ensure!(stored < 30, "the limit does not apply");
    }
    ensure!(stored > 15, "only {stored} keys fit");
    ensure!(client.reply_to("SELECT 4").await? == "OK" && client.reply_to(&set(0)).await?.contains("OOM"));
    run(client, &format!("SELECT 2; {}", set(0))).await?;

    run(client, "CONFIG SET maxmemory-policy allkeys-lru; SELECT 1").await?;
    for key in 100..200 {
        run(client, &set(key)).await?;
    }
    wait::until("keys are evicted", async || {
        let database = cluster.status()?["databases"][0].clone();
        ensure!(
            database["bytes"].as_u64().is_some_and(|bytes| (300_000..=500_000).contains(&bytes)),
            "{database}"
        );
        Ok(())
    })
    .await?;
    assert_keys(client, &[(2, 1)]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_cli_takes_a_database_along_with_its_empty_home_slot() -> Result<()> {
    let cluster = Cluster::start(shape(3)).await?;
    let client = &mut cluster.connect_endpoint(1).await?;
    run(client, "SELECT 14; MSET a 1 b 2 c 3").await?;
    let ids = leader_ids(&cluster, 3).await?;
    let is_on = |shard: u16| {
        let found = placement(&cluster.status()?);
        ensure!(found == json!([[14, shard, 3]]), "{found}");
        Ok(())
    };
    // redis-cli takes the lowest slots of a shard.
    operate(&cluster, "move-slots --slots 0-545 --to 2")?;
    reshard(&cluster, &ids[0], &ids[1], 1)?;
    wait::until("redis-cli has moved the database", async || is_on(1)).await?;
    assert_has(&redis_cli(&cluster, "check", "")?, "All 16384 slots covered");
    ensure!(redis_cli(&cluster, "del-node", &ids[1]).is_err());

    let mut owner = Connection::open(&cluster.leader(1).await?).await?;
    for line in ["CLUSTER DELSLOTS 546", "CLUSTER FLUSHSLOTS", "CLUSTER RESET HARD"] {
        assert_has(&owner.reply_to(line).await?, "(error)");
    }
    run(&mut owner, &format!("CLUSTER MIGRATESLOTS SLOTSRANGE 546 546 NODE {}", ids[2])).await?;
    wait::until("MIGRATESLOTS has moved the database", async || is_on(2)).await?;
    let mut importer = Connection::open(&cluster.leader(0).await?).await?;
    wait::until("IMPORT starts", async || {
        run(&mut importer, "CLUSTER MIGRATION IMPORT 546 546").await.map(drop)
    })
    .await?;
    wait::until("IMPORT has moved the database", async || is_on(0)).await?;
    assert_keys(client, &[(14, 3), (0, 0)]).await
}
