//! Slots move and shards come and go, while clients work.

pub(crate) mod convert;
mod databases;

use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::client::http;
use kvorum_testkit::cluster::{info_fields, succeed};
use kvorum_testkit::{Cluster, Connection, Shape, Value, wait};

use crate::suite::develop::handover::under_load;
use crate::suite::operate::backup::{backup, prepare, restore, start};
use crate::suite::recover::disaster_recovery::recover;

/// Runs `kvorum cluster` with these words.
pub(crate) fn operate(cluster: &Cluster, line: &str) -> Result<String> {
    succeed(cluster.kvorum(&["cluster"]).args(line.split(' ')).args(["--server", &cluster.peer_addr(1)]))
}

fn refusal(cluster: &Cluster, line: &str) -> String {
    format!("{:#}", operate(cluster, line).expect_err(line))
}

fn redis_cli(cluster: &Cluster, command: &str, flags: &str) -> Result<String> {
    succeed(
        Command::new("redis-cli")
            .args(["--cluster", command, &cluster.addr(1, 0)])
            .args(flags.split_whitespace()),
    )
}

fn reshard(cluster: &Cluster, from: &str, to: &str, slots: u16) -> Result<()> {
    let flags = format!("--cluster-from {from} --cluster-to {to} --cluster-slots {slots} --cluster-yes");
    redis_cli(cluster, "reshard", &flags).map(drop)
}

/// The node ids of the leaders of the first shards.
async fn leader_ids(cluster: &Cluster, shards: u16) -> Result<Vec<String>> {
    let mut ids = Vec::new();
    for shard in 0..shards {
        let mut leader = Connection::open(&cluster.leader(shard).await?).await?;
        ids.push(leader.call(&["CLUSTER", "MYID"]).await?.text().context("an id")?);
    }
    Ok(ids)
}

/// Waits until the console has this text.
pub(crate) async fn is_shown(cluster: &mut Cluster, text: &str) -> Result<()> {
    let page = cluster.http_addr(1);
    let is_shown = async |_: &mut Cluster| {
        let overview = http::get(&page, "/console/overview").await?.body;
        ensure!(overview.contains(text), "{overview}");
        Ok(())
    };
    cluster.wait(text, is_shown).await
}

/// Checks the keys that `DEBUG POPULATE` has made in the slot of `{b}`.
async fn assert_populated(cluster: &Cluster, keys: i64) {
    let count =
        cluster.client().call_on("{b}", &words("EVAL return(#redis.call('KEYS','{b}:*')) 1 {b}")).await;
    assert_eq!(count.expect_ok().integer(), Some(keys));
}

async fn populated(keys: i64) -> Result<Cluster> {
    let cluster = Cluster::start(Shape::default()).await?;
    let reply = cluster.client().call_on("{b}", &words(&format!("DEBUG POPULATE {keys} {{b}} 100"))).await;
    assert_eq!(reply.expect_ok(), Value::ok());
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_three_shards_to_six_and_back_without_an_error() -> Result<()> {
    let cluster = populated(100).await?;
    under_load(&cluster, 1, |_| {
        ensure!(operate(&cluster, "add-shard --count 3 --dry-run")?.contains("no changes made"));
        operate(&cluster, "add-shard --count 3")?;
        ensure!(redis_cli(&cluster, "check", "")?.contains("keys in 6 masters"));
        (0..3).try_for_each(|n| operate(&cluster, &format!("remove-shard --shard {}", 5 - n)).map(drop))
    })?;
    ensure!(redis_cli(&cluster, "check", "")?.contains("keys in 3 masters"));
    assert_populated(&cluster, 100).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_cli_reshards_checks_and_fixes() -> Result<()> {
    let cluster = populated(100).await?;
    let ids = leader_ids(&cluster, 2).await?;
    under_load(&cluster, 1, |_| {
        reshard(&cluster, &ids[0], &ids[1], 20)?;
        ensure!(redis_cli(&cluster, "check", "")?.contains("5441 slots"));
        redis_cli(&cluster, "rebalance", "--cluster-threshold 0.01").map(drop)
    })?;
    let said = redis_cli(&cluster, "fix", "")?;
    ensure!(said.contains("All 16384 slots covered") && !said.contains("5441 slots"), "{said}");
    Ok(())
}

/// redis-cli moves one slot at a time. `KVORUM_SLOTS=2730` gives each new shard its whole share.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_cli_fills_three_new_shards_and_empties_them() -> Result<()> {
    let slots: u16 = std::env::var("KVORUM_SLOTS").map_or(Ok(8), |number| number.parse())?;
    let mut cluster = populated(100).await?;
    operate(&cluster, "add-shard --count 3 --empty")?;
    is_shown(&mut cluster, "Shard 5 has no slots").await?;
    let mut ids = leader_ids(&cluster, 3).await?;
    let nodes = cluster.connect(1, 0).await?.call(&["CLUSTER", "NODES"]).await?.text().context("nodes")?;
    let empty = nodes.lines().filter(|node| node.contains("master") && node.ends_with("connected"));
    ids.extend(empty.filter_map(|node| Some(node.split(' ').next()?.to_owned())));
    ensure!(ids.len() == 6, "{nodes}");
    under_load(&cluster, 1, |_| {
        (0..3).try_for_each(|n| reshard(&cluster, &ids[n], &ids[n + 3], slots))?;
        ensure!(redis_cli(&cluster, "check", "")?.matches(&format!("| {slots} slots")).count() >= 3);
        (0..3).try_for_each(|n| reshard(&cluster, &ids[n + 3], &ids[n], slots))?;
        ensure!(redis_cli(&cluster, "check", "")?.matches("| 0 slots").count() == 3);
        (3..6).try_for_each(|n| operate(&cluster, &format!("remove-shard --shard {n}")).map(drop))
    })?;
    assert_populated(&cluster, 100).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_outlives_its_command_and_a_backup_or_a_recovery_during_it_has_all_keys() -> Result<()> {
    let mut cluster = populated(5000).await?;
    let slow_move = |cluster: &Cluster, to: &str| {
        let mut command = cluster.kvorum(&["cluster", "move-slots", "--slots", "3300", "--to", to]);
        command.args(["--bandwidth", "100k", "--server", &cluster.peer_addr(1)]).stdout(Stdio::null()).spawn()
    };
    cluster.client().call(&words("SET {b}brief v PX 1500")).await.expect_ok();
    let mut command = slow_move(&cluster, "1")?;
    is_shown(&mut cluster, "Migrating slot 3300").await?;
    command.kill()?;
    command.wait()?;
    let place = cluster.dir().join("backups");
    succeed(&mut backup(&cluster, 1, &place))?;
    operate(&cluster, "moves --wait")?;
    ensure!(cluster.slots_of(1).await?.contains(&(3300, 3300)));
    assert_eq!(cluster.client().call(&["EXISTS", "{b}brief"]).await.expect_ok().integer(), Some(0));

    let mut restored = prepare(Shape::default())?;
    succeed(&mut restore(&place, &restored, &[1, 2, 3], ""))?;
    start(&mut restored).await?;
    assert_populated(&restored, 5000).await;
    drop(restored);

    let mut command = slow_move(&cluster, "2")?;
    is_shown(&mut cluster, "Migrating slot 3300").await?;
    cluster.kill_together(&[1, 2, 3])?;
    command.kill()?;
    command.wait()?;
    recover(&cluster, 1)?;
    cluster.spawn(1)?;
    cluster.ready().await?;
    assert_populated(&cluster, 5000).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_follow_a_slot_that_moves_during_a_failover() -> Result<()> {
    let mut cluster = populated(5000).await?;
    let source = cluster.leader(0).await?;
    let library = "#!lua name=a\nredis.register_function('seven', function() return 7 end)";
    let mut other = Connection::open(&source).await?;
    other.call(&["FUNCTION", "LOAD", library]).await?;
    other.reply_to("SET {b}dies v PXAT 4102444800000").await?;
    let (mut waiter, mut subscriber) = (Connection::open(&source).await?, Connection::open(&source).await?);
    waiter.send(&words("BLPOP {b}list 0")).await?;
    subscriber.reply_to("SSUBSCRIBE {b}news").await?;
    other.reply_to("WATCH {b}dies").await?;
    let mut cache = Connection::open(&source).await?;
    cache.hello3().await?;
    for line in ["CLIENT TRACKING ON", "GET {b}dies"] {
        cache.reply_to(line).await?;
    }

    // A slow move is shown, keeps an export away, and can be cancelled.
    operate(&cluster, "move-slots --slots 3300 --to 1 --bandwidth 10k --no-wait")?;
    is_shown(&mut cluster, "Migrating slot 3300 from shard 0 to shard 1").await?;
    let export =
        succeed(cluster.kvorum(&["export", "--from", &source, "--to"]).arg(cluster.dir().join("dump.rdb")));
    ensure!(export.is_err_and(|error| format!("{error:#}").contains("slot migration in progress")));
    ensure!(operate(&cluster, "moves --cancel")?.contains("1 slots were not migrated"));
    assert_populated(&cluster, 5000).await;

    operate(&cluster, "move-slots --slots 3300 --to 1")?;
    ensure!(waiter.receive().await?.to_string().contains("MOVED 3300"));
    ensure!(subscriber.receive().await?.to_string().contains("sunsubscribe"));
    ensure!(cache.receive().await?.to_string() == r#"["invalidate", ["{b}dies"]]"#);
    ensure!(cache.receive().await?.to_string() == r#"["invalidate", (nil)]"#);
    ensure!(cache.reply_to("GET {b}dies").await?.contains("MOVED 3300"));
    cache.reply_to("MULTI").await?;
    ensure!(cache.reply_to("SET {b}dies late").await?.contains("MOVED 3300"));

    // The watched key changes at another shard, and comes back.
    cluster.client().call_on("{b}", &words("SET {b}dies w KEEPTTL")).await.expect_ok();
    operate(&cluster, "move-slots --slots 3300 --to 0")?;
    other.reply_to("MULTI").await?;
    other.reply_to("SET {b}dies late").await?;
    let reply = other.call(&["EXEC"]).await?;
    assert_eq!(reply, Value::Null);
    assert_eq!(cluster.client().call(&["GET", "{b}dies"]).await.expect_ok(), Value::bulk("w"));
    operate(&cluster, "move-slots --slots 3300 --to 1")?;
    let mut client = cluster.client();
    assert_eq!(client.call_on("{b}", &words("FCALL seven 1 {b}")).await.expect_ok().integer(), Some(7));
    let stats =
        client.call_on("{b}", &words("CLUSTER SLOT-STATS ORDERBY key-count LIMIT 1")).await.expect_ok();
    ensure!(stats.to_string().contains("3300") && stats.to_string().contains("5001"), "{stats}");

    // The leader of the source dies during the copy.
    let victim = cluster.server_of(&cluster.leader(1).await?);
    operate(&cluster, "move-slots --slots 3300 --to 2 --bandwidth 300k --no-wait")?;
    cluster.kill(victim)?;
    cluster.spawn(victim)?;
    cluster.ready().await?;
    operate(&cluster, "moves --wait")?;
    ensure!(cluster.slots_of(2).await?.contains(&(3300, 3300)));
    assert_populated(&cluster, 5000).await;
    let deadline = cluster.client().call(&["PEXPIRETIME", "{b}dies"]).await.expect_ok();
    assert_eq!(deadline.integer(), Some(4_102_444_800_000));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_whose_server_dies_reports_an_unknown_outcome() -> Result<()> {
    for (line, logged) in
        [("add-shard --empty", "add-shard --count 1 --empty"), ("replicas --count 2", "replicas --count 2")]
    {
        let mut cluster = populated(1).await?;
        // Without a majority, the server keeps the request for seconds.
        cluster.kill_together(&[2, 3])?;
        let mut command = cluster.kvorum(&["cluster"]);
        command.args(line.split(' ')).args(["--server", &cluster.peer_addr(1)]);
        let command = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        wait::until("the request has arrived", async || cluster.log(1).contains(logged)).await?;
        cluster.kill(1)?;
        let error = String::from_utf8(command.wait_with_output()?.stderr)?;
        ensure!(error.contains("The outcome is unknown") && !error.contains("peer port"), "{line}: {error}");
        // A command that changes nothing has no outcome.
        ensure!(!refusal(&cluster, "moves").contains("outcome"));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn add_shard_fills_the_shard_that_an_interruption_has_left_empty() -> Result<()> {
    let cluster = Cluster::start(Shape { servers: 1, shards: 1, ..Shape::default() }).await?;
    operate(&cluster, "add-shard --empty")?;
    let said = operate(&cluster, "add-shard")?;
    ensure!(said.contains("shard 1 has no slots") && !said.contains("shard 2"), "{said}");
    ensure!(!cluster.slots_of(1).await?.is_empty());
    ensure!(operate(&cluster, "add-shard --dry-run")?.contains("new shard 2"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn impossible_requests_are_refused_before_anything_moves() -> Result<()> {
    let cluster = populated(20_000).await?;
    ensure!(refusal(&cluster, "move-slots --slots 3300 --to 9").contains("no shard 9"));
    ensure!(refusal(&cluster, "add-shard --count 200 --dry-run").contains("only 95 more shards fit"));
    let limit = async |bytes| {
        cluster.client().call_on("{b}", &["CONFIG", "SET", "maxmemory", bytes]).await.expect_ok()
    };
    assert_eq!(limit("2000000").await, Value::ok());
    ensure!(refusal(&cluster, "move-slots --slots 3300 --to 1").contains("maxmemory is 2000000"));
    assert_eq!(operate(&cluster, "moves")?.trim(), "no slot migrations in progress");
    let mut leader = Connection::open(&cluster.leader(0).await?).await?;
    assert_eq!(leader.call(&words("CLUSTER SETSLOT 3300 STABLE")).await?, Value::ok());
    assert_eq!(limit("0").await, Value::ok());
    operate(&cluster, "remove-shard --shard 2")?;
    operate(&cluster, "remove-shard --shard 1")?;
    ensure!(refusal(&cluster, "remove-shard --shard 0").contains("is the last one"));
    assert_populated(&cluster, 20_000).await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_that_are_flushed_or_evicted_during_a_move_stay_away() -> Result<()> {
    let mut cluster = populated(5000).await?;
    let mut source = Connection::open(&cluster.leader(0).await?).await?;
    let mut target = Connection::open(&cluster.leader(1).await?).await?;
    assert_eq!(target.call(&words("SET {c}own v")).await?, Value::ok());
    operate(&cluster, "move-slots --slots 3300 --to 1 --bandwidth 150k --no-wait")?;
    is_shown(&mut cluster, "Migrating slot 3300").await?;
    for line in ["FLUSHALL", "SET {b}:late v"] {
        assert_eq!(source.call(&words(line)).await?, Value::ok());
    }
    operate(&cluster, "moves --wait")?;
    assert_eq!(target.call(&["DBSIZE"]).await?.integer(), Some(2));

    let (mut source, mut target) = (target, source);
    for line in [
        "DEL {c}own",
        "DEBUG POPULATE 5000 {b} 100",
        "CONFIG SET maxmemory 800000 maxmemory-policy allkeys-random",
    ] {
        ensure!(source.call(&words(line)).await?.error().is_none(), "{line}");
    }
    operate(&cluster, "move-slots --slots 3300 --to 0 --bandwidth 150k --no-wait")?;
    is_shown(&mut cluster, "Migrating slot 3300 from shard 1").await?;
    assert_eq!(source.call(&words("DEBUG POPULATE 5000 {c} 100")).await?, Value::ok());
    operate(&cluster, "moves --wait")?;
    let evicted: i64 = info_fields(&source.call(&["INFO"]).await?)["evicted_keys"].parse()?;
    let [stayed, moved] =
        [source.call(&["DBSIZE"]).await?, target.call(&["DBSIZE"]).await?].map(|it| it.integer().unwrap());
    ensure!((1..5000).contains(&moved), "{moved} keys have moved");
    assert_eq!(stayed + moved + evicted, 10_001);
    Ok(())
}
