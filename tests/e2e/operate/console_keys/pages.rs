//! The pages of keys and values: that they are complete, also under faults, and what they cost.

use std::cell::Cell;

use kvorum_testkit::Value;
use kvorum_testkit::client::migrate_slots;
use kvorum_testkit::client::slots::slot_of;
use kvorum_testkit::cluster::{info_fields, succeed};

use super::*;

/// Creates `count` keys, and returns their sorted names.
async fn fill(cluster: &Cluster, count: usize) -> Result<Vec<String>> {
    let keys: Vec<_> = (0..count).map(|n| format!("key:{n:07}")).collect();
    let mut client = cluster.connect_endpoint(1).await?;
    run(&mut client, keys.iter().map(|key| format!("SET {key} v"))).await?;
    Ok(keys)
}

/// Retries unless all pages claim to be complete, because a busy machine causes elections.
async fn available_pages(api: &Api, path: &str) -> Result<Vec<Json>> {
    wait::until("all shards are available", async || {
        let pages = api.pages(path).await?;
        ensure!(items(&pages, "unavailable_shards").next().is_none());
        Ok(pages)
    })
    .await
}

/// Migrates a key's slot, also if the reply to the request is lost.
async fn migrate(cluster: &Cluster, key: &str, to: u16) -> Result<()> {
    let slot = slot_of(key.as_bytes());
    wait::until("the slot has migrated", async || {
        let from = cluster.shard_of_key(key).await?;
        if from != to {
            migrate_slots(&cluster.leader(from).await?, &cluster.leader(to).await?, (slot, slot)).await?;
        }
        ensure!(from == to, "shard {from} still owns it");
        Ok(())
    })
    .await
}

/// Each row of a value, with its cells joined by spaces.
fn rows(pages: &[Json]) -> Vec<String> {
    let rows = items(pages, "rows").filter_map(Json::as_array);
    rows.map(|row| row.iter().filter_map(|cell| cell["text"].as_str()).collect::<Vec<_>>().join(" "))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_type_is_paged_completely_without_counting_as_a_use() -> Result<()> {
    const LENGTH: usize = 2000;
    let (_cluster, mut admin, api) = standalone().await?;
    run(&mut admin, ["CONFIG SET maxmemory-policy allkeys-lfu lfu-log-factor 0 lfu-decay-time 0"]).await?;
    for (kind, write, row) in [
        ("hash", "HSET new f# v#", "f# v#"),
        ("set", "SADD new m#", "m#"),
        ("list", "RPUSH new e#", "# e#"),
        ("zset", "ZADD new #.5 m#", "# m# #.5"),
        ("stream", "XADD new #-1 a # b 2", "#-1 a # b 2"),
        ("TSDB-TYPE", "TS.ADD new # -#.5", "# -#.5"),
        ("string", "APPEND new €€€€€€€€€", ""),
    ] {
        let numbered = |text: &'static str| (0..LENGTH).map(move |n| text.replace('#', &n.to_string()));
        run(&mut admin, numbered(write)).await?;
        // A copy starts with a low LFU counter.
        run(&mut admin, [&format!("COPY new {kind}"), &format!("EXPIRE {kind} 9000"), "DEL new"]).await?;
        let frequency = admin.call(&["OBJECT", "FREQ", kind]).await?;
        assert!(frequency.integer().is_some_and(|uses| uses < 100), "{frequency}");

        assert_eq!(names(&api.pages(&format!("keys?type={kind}")).await?), [kind]);
        let pages = api.pages(&format!("value?key={kind}")).await?;
        assert_eq!(admin.call(&["OBJECT", "FREQ", kind]).await?, frequency, "{kind}");
        assert!(pages.len() > 1, "{kind}");
        assert_eq!(pages[0]["type"], kind);
        assert!(pages[0]["ttl_ms"].as_i64().is_some_and(|ms| (9001..=9_000_000).contains(&ms)));
        assert_eq!(pages[0]["bytes"].as_i64(), admin.call(&["MEMORY", "USAGE", kind]).await?.integer());
        let mut shown = rows(&pages);
        let mut expected: Vec<_> = numbered(row).collect();
        match kind {
            "string" => {
                assert_eq!(shown.concat(), "€".repeat(9 * LENGTH));
                continue;
            }
            "hash" | "set" => {
                shown.sort();
                expected.sort();
            }
            "stream" | "TSDB-TYPE" => expected.reverse(),
            _ => {}
        }
        assert_eq!(shown, expected);
        assert_eq!(pages[0]["length"], LENGTH);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documents_filters_and_sketches_have_views_that_need_their_commands() -> Result<()> {
    let (_cluster, mut admin, api) = standalone().await?;
    let document = json!({ "ids": Vec::from_iter(u64::MAX - 1000..u64::MAX), "name": "é" });
    run(
        &mut admin,
        [
            &format!("JSON.SET ReJSON-RL $ {document}"),
            "BF.MADD MBbloom-- a b",
            "CF.ADD MBbloomCF a",
            "CMS.INITBYDIM CMSk-TYPE 20 3",
            "CMS.INCRBY CMSk-TYPE a 7",
            "TOPK.RESERVE TopK-TYPE 200 2000 7 0.9",
            "TDIGEST.CREATE TDIS-TYPE",
            "TDIGEST.ADD TDIS-TYPE 1 2.5 9",
        ],
    )
    .await?;
    run(&mut admin, (0..150).map(|rank| format!("TOPK.INCRBY TopK-TYPE i{rank} {}", 150 - rank))).await?;
    let ranking: Vec<_> = (0..150).map(|rank| format!("{rank} i{rank} {}", 150 - rank)).collect();
    for (kind, command, page_count, length, text) in [
        ("ReJSON-RL", "json.get", 2, document.to_string().len(), format!("{document:#}").as_str()),
        ("MBbloom--", "bf.info", 1, 2, "Capacity 100"),
        ("MBbloomCF", "cf.info", 1, 1, "Bucket size 2"),
        ("CMSk-TYPE", "cms.info", 1, 7, "width 20\ndepth 3"),
        ("TopK-TYPE", "topk.list", 2, 150, ranking.join("\n").as_str()),
        ("TDIS-TYPE", "tdigest.quantile", 1, 3, "\n0.5 2.5\n"),
    ] {
        assert_eq!(names(&api.pages(&format!("keys?type={kind}")).await?), [kind]);
        let path = format!("value?key={kind}");
        let pages = api.pages(&path).await?;
        assert_eq!((pages.len(), &pages[0]["length"]), (page_count, &json!(length)), "{kind}");
        assert!(rows(&pages).join("\n").contains(text), "{pages:?}");

        run(&mut admin, [format!("ACL SETUSER app reset on >pw %R~* +type +{command}")]).await?;
        assert_eq!(rows(&api.user("app").pages(&path).await?), rows(&pages));
        run(&mut admin, [format!("ACL SETUSER app +@read -{command}")]).await?;
        api.user("app").expect(&path, 403, "NOPERM").await?;
    }
    assert_eq!(api.get("value?key=TopK-TYPE").await?["labels"][0], json!(["k", "200"]));

    run(&mut admin, [format!("JSON.SET large $ \"{}\"", "x".repeat(16 << 20))]).await?;
    api.expect("value?key=large", 422, "16 MiB").await?;
    assert_eq!(api.get("details").await?["keys"]["big"][0]["kind"], "ReJSON-RL");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_listed_name_opens_its_key_in_its_database() -> Result<()> {
    let (_cluster, mut admin, api) = standalone().await?;
    run(&mut admin, [&format!("SET {} v", "k".repeat(2049)), "SELECT 3"]).await?;
    let keys: [&[u8]; 6] = [b"", b"\xff\0\r\n", br"\xff", b"a +&=%2f?#", "ключ".as_bytes(), &[b'k'; 2048]];
    for (number, key) in keys.into_iter().enumerate() {
        assert_eq!(admin.call(&[b"SET", key, &[0xfe, number as u8]]).await?, Value::ok());
    }
    let mut values = BTreeSet::new();
    for name in names(&api.pages("keys?db=3").await?) {
        values.extend(rows(&api.pages(&format!("value?db=3&key={}", encode(name))).await?));
    }
    assert_eq!(values, (0..keys.len()).map(|number| format!(r"\xfe\x0{number}")).collect());
    assert_eq!(names(&api.pages("keys?db=3&match=%5Cxff*").await?), [r"\xff\x00\x0d\x0a"]);
    let pages = api.pages("keys?").await?;
    assert_eq!(names(&pages), ["k".repeat(2048)]);
    assert_eq!(pages[0]["keys"][0]["truncated"], true);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_elements_shorten_the_page() -> Result<()> {
    let (_cluster, mut admin, api) = standalone().await?;
    let large = "x".repeat(100_000);
    run(&mut admin, (0..10).map(|_| format!("RPUSH even {large}"))).await?;
    assert!(rows(&[api.get("value?key=even").await?]) == [format!("0 {large}"), format!("1 {large}")]);

    let skewed =
        format!("RPUSH skewed {} a {}{}", "x".repeat(2 << 20), "x".repeat(17 << 20), " a".repeat(1000));
    run(&mut admin, [skewed]).await?;
    let page = api.get("value?key=skewed").await?;
    assert_eq!(page["next"], "1");
    assert_eq!(page["rows"][0][1]["omitted_bytes"], (1 << 20) + 1);
    api.expect("value?key=skewed&cursor=2", 422, "16 MiB").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_key_is_listed_once_through_migrations_and_a_failover() -> Result<()> {
    let mut cluster = Cluster::start(Shape { leader_ports: true, ..Shape::default() }).await?;
    let keys = fill(&cluster, 600).await?;
    let api = Api::new(&cluster, 1);
    let all = available_pages(&api, "keys?").await?;
    let first = all[0].clone();
    let listed = first["keys"][0]["key"].as_str().context("a key")?.to_owned();
    let unlisted = items(&all, "keys").last().and_then(|key| key["key"].as_str()).context("a key")?;
    let has_migrated = Cell::new(false);
    let migrating = async {
        migrate(&cluster, &listed, 2).await?;
        migrate(&cluster, unlisted, 0).await?;
        has_migrated.set(true);
        anyhow::Ok(())
    };
    let browsing = async {
        while !has_migrated.get() {
            assert_eq!(names(&available_pages(&api, "keys?").await?), keys);
            assert_eq!(rows(&available_pages(&api, &format!("value?key={listed}")).await?), ["v"]);
        }
        anyhow::Ok(())
    };
    tokio::try_join!(migrating, browsing)?;

    let dead = cluster.leader_of(1).await?;
    cluster.kill(dead)?;
    cluster.ready().await?;
    let cursor = first["next"].as_str().context("a second page")?;
    let mut pages =
        available_pages(&Api::new(&cluster, dead % 3 + 1), &format!("keys?cursor={cursor}")).await?;
    pages.push(first);
    assert_eq!(names(&pages), keys);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remote_shards_are_listed_and_a_lost_one_is_named() -> Result<()> {
    let mut cluster = Cluster::prepare(binary::kvorum(), Shape { leader_ports: true, ..Shape::default() })?;
    cluster.spawn_founders().await?;
    let servers = [1, 2, 3].map(|number| cluster.peer_addr(number)).join(",");
    succeed(&mut cluster.kvorum(&[
        "cluster",
        "create",
        "--shards",
        "3",
        "--replicas",
        "1",
        "--servers",
        &servers,
    ]))?;
    let keys = wait::until("all shards accept writes", async || fill(&cluster, 400).await).await?;
    let api = Api::new(&cluster, 1);
    assert_eq!(names(&available_pages(&api, "keys?").await?), keys);

    let port = &api.get("connect").await?["seeds"][1]["port"];
    let lost = Connection::open(&format!("127.0.0.1:{port}")).await?.call(&["KEYS", "*"]).await?;
    let lost: Vec<_> = lost.items().context("keys")?.iter().filter_map(Value::text).collect();
    cluster.kill(2)?;
    let pages = wait::until("the scan completes", async || api.pages("keys?").await).await?;
    assert_eq!(names(&pages), keys.iter().filter(|key| !lost.contains(key)).collect::<Vec<_>>());
    assert_eq!(items(&pages, "unavailable_shards").collect::<Vec<_>>(), [&json!(1)]);
    let pinned = wait::until("database 1 is skipped", async || api.pages("keys?db=1").await).await?;
    assert_eq!(items(&pinned, "unavailable_shards").collect::<Vec<_>>(), [&json!(1)]);
    api.expect(&format!("value?key={}", lost[0]), 503, "CLUSTERDOWN").await.map(drop)
}

/// The number of commands that the endpoint has run, except INFO.
async fn commands(client: &mut Connection) -> Result<u64> {
    let mut stats = info_fields(&client.call(&["INFO", "commandstats"]).await?);
    stats.remove("cmdstat_info");
    Ok(stats
        .values()
        .filter_map(|line| line.strip_prefix("calls=")?.split(',').next()?.parse::<u64>().ok())
        .sum())
}

/// Without a filter, SCAN returns every key that it examines. With one, its cursor shows how far it went.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_page_costs_the_same_with_ten_times_the_keys() -> Result<()> {
    let most: usize = std::env::var("KVORUM_KEYS").map_or(Ok(50_000), |keys| keys.parse())?;
    for count in [most / 10, most] {
        let shape = Shape { servers: 1, durability: "none", leader_ports: true, ..Shape::default() };
        let cluster = Cluster::start(shape).await?;
        let keys = fill(&cluster, count).await?;
        let api = Api::new(&cluster, 1);
        let mut client = cluster.connect_endpoint(1).await?;
        let before = commands(&mut client).await?;
        let page = api.get("keys").await?;
        let bytes = page.to_string().len();
        let examined = names(&[page]).len() as u64;
        // SCAN exceeds COUNT when the last keys share a cursor.
        assert!((100..=102).contains(&examined), "{examined}");
        let cost = wait::until("INFO counts one SCAN, and three commands per key", async || {
            let cost = commands(&mut client).await? - before;
            ensure!(cost == 1 + 3 * examined, "{cost} commands");
            Ok(cost)
        })
        .await?;

        let progress = api.get("keys?match=nothing*").await?["progress"].as_f64().context("progress")?;
        let slots = keys.iter().map(|key| slot_of(key.as_bytes()));
        let searched = slots.filter(|slot| f64::from(*slot) < progress * 16384.0).count();
        assert!((1..25_000).contains(&searched), "{searched}");
        eprintln!(
            "{count} keys: the first page examines {examined} keys with {cost} commands and has {bytes} bytes; a search without matches examines {searched} keys"
        );
    }
    Ok(())
}
