//! `--mode standalone`: one server and three servers must behave as a client of a single Redis expects.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kvorum_testkit::client::connection::words;
use kvorum_testkit::client::slots::key_in;
use kvorum_testkit::cluster::info_fields;
use kvorum_testkit::os::process::ThreadTimes;
use kvorum_testkit::repetitions;
use kvorum_testkit::wait;
use kvorum_testkit::{Cluster, Connection, Shape, Value};

async fn looks_like_one_redis(addr: &str) -> Result<()> {
    let mut connection = Connection::open(addr).await?;
    let info = info_fields(&connection.call(&["INFO"]).await?);
    for (field, value) in [("redis_mode", "standalone"), ("cluster_enabled", "0"), ("role", "master")] {
        assert_eq!(info.get(field).map(String::as_str), Some(value), "INFO {field}");
    }
    // Keys from all parts of the slot range; no MOVED, no CROSSSLOT.
    let keys: Vec<String> = (0..64u16).map(|n| key_in("k", n.into(), |slot| slot / 256 == n)).collect();
    for key in &keys {
        assert_eq!(connection.call(&["SET", key, "v"]).await?, Value::ok(), "SET {key}");
    }
    let mget: Vec<&str> = ["MGET"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    let values = connection.call(&mget).await?;
    assert_eq!(values, Value::Array(vec![Value::bulk("v"); keys.len()]));
    let databases = connection.call(&["CONFIG", "GET", "databases"]).await?;
    assert_eq!(databases, Value::Array(vec![Value::bulk("databases"), Value::bulk("16")]));
    assert_eq!(connection.call(&["SELECT", "15"]).await?, Value::ok());
    assert_eq!(connection.call(&["DBSIZE"]).await?, Value::Integer(0));
    assert_eq!(
        connection.call(&["SELECT", "16"]).await?,
        Value::Error("ERR DB index is out of range".to_owned())
    );
    let cluster = connection.call(&["CLUSTER", "NODES"]).await?;
    assert_eq!(cluster, Value::Error("ERR This instance has cluster support disabled".to_owned()));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_server_without_durability() -> Result<()> {
    let cluster = Cluster::start(Shape::standalone(1, "none")).await?;
    looks_like_one_redis(&cluster.addr(1, 0)).await
}

/// An entry of the log costs about the same for one command as for thirty.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_write_together_share_entries() -> Result<()> {
    const CLIENTS: usize = 50;
    const WRITES: usize = 200;
    let cluster = Cluster::start(Shape::standalone(1, "none")).await?;
    let mut observer = cluster.connect(1, 0).await?;
    let mut entries = async || -> Result<usize> {
        let info = info_fields(&observer.call(&["INFO", "raft"]).await?);
        Ok(info.get("raft_applied_index").context("the last entry")?.parse()?)
    };
    let before = entries().await?;
    let mut clients = tokio::task::JoinSet::new();
    for _ in 0..CLIENTS {
        let mut client = cluster.connect(1, 0).await?;
        clients.spawn(async move {
            for _ in 0..WRITES {
                client.call(&["INCR", "counter"]).await?;
            }
            Ok::<_, anyhow::Error>(())
        });
    }
    while let Some(client) = clients.join_next().await {
        client??;
    }
    let used = entries().await? - before;
    ensure!(used * 5 < CLIENTS * WRITES, "{used} entries for {} commands", CLIENTS * WRITES);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_servers_with_one_leader() -> Result<()> {
    let mut cluster = Cluster::start(Shape::standalone(3, "quorum-fsync")).await?;
    let leader = cluster.leader(0).await?;
    looks_like_one_redis(&leader).await?;
    cluster.caught_up().await?;
    let key = key_in("k", 0, |slot| slot / 256 == 0);
    let followers: Vec<String> = cluster.addrs().into_iter().filter(|addr| *addr != leader).collect();
    ensure!(followers.len() == 2, "{followers:?}");
    for follower in followers {
        let mut connection = Connection::open(&follower).await?;
        let info = info_fields(&connection.call(&["INFO", "replication"]).await?);
        assert_eq!(info.get("role").map(String::as_str), Some("slave"), "{follower}");
        let port = leader.rsplit_once(':').context("a port")?.1;
        assert_eq!(info.get("master_port").map(String::as_str), Some(port), "{follower}");
        assert_eq!(connection.call(&["GET", &key]).await?, Value::bulk("v"), "{follower} serves stale reads");
        let readonly = "READONLY You can't write against a read only replica.";
        assert_eq!(connection.call(&["SET", &key, "w"]).await?, Value::Error(readonly.to_owned()));
    }
    // The new leader has the same data and still sends no redirect.
    let victim = cluster.server_of(&leader);
    cluster.kill(victim)?;
    cluster.ready().await?;
    looks_like_one_redis(&cluster.leader(0).await?).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_lives_on_one_thread() -> Result<()> {
    let settings = vec!["threads = 4".to_owned()];
    let cluster = Cluster::start(Shape { settings, ..Shape::standalone(3, "quorum-memory") }).await?;
    let leader = cluster.leader(0).await?;
    let set = |n: u32| vec![Bytes::from("SET"), Bytes::from(format!("key:{n}")), Bytes::from("value")];
    // Periodic tasks use CPU time for as long as the test runs, so each round trip must bring much work.
    let commands: Vec<Vec<Bytes>> = (0..2000).map(set).collect();
    let mut connections = Vec::new();
    for _ in 0..8 {
        connections.push(Connection::open(&leader).await?);
    }
    // After a blocking call, a runtime continues on a new thread of the same name, and the old one exits.
    let mut servers = Vec::new();
    for number in cluster.numbers() {
        servers.push((number, ThreadTimes::start(cluster.pid(number).context("it runs")?)?));
    }
    let began = std::time::Instant::now();
    for _ in 0..20 {
        for connection in &mut connections {
            connection.pipeline(&commands).await?;
        }
        for (_, times) in &mut servers {
            times.sample()?;
        }
    }
    // On a busy machine, periodic tasks would still count, so the CPU time of an equally long idle period is subtracted.
    let under_load: Vec<_> = servers.iter().map(|(_, times)| times.by_name.clone()).collect();
    tokio::time::sleep(began.elapsed()).await;
    for ((number, mut total), mut times) in servers.into_iter().zip(under_load) {
        total.sample()?;
        for (name, time) in &mut times {
            *time = time.saturating_sub(total.by_name[name] - *time);
        }
        times.retain(|name, _| name.starts_with("kvorum-shard-"));
        ensure!(times.len() == 4, "server {number}: {times:?}");
        let all: Duration = times.values().sum();
        let busiest = times.values().max().copied().unwrap_or_default();
        ensure!(busiest * 10 >= all * 8, "server {number}: {times:?}");
    }
    Ok(())
}

/// Counts over one connection, without reconnecting or retrying.
async fn counts(
    mut connection: Connection,
    key: String,
    done: Arc<AtomicI64>,
    stop: Arc<AtomicBool>,
) -> Result<()> {
    for next in (1..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let counted = connection.call(&["INCR", &key]).await?;
        ensure!(counted == Value::Integer(next), "INCR {key}: {counted:?} instead of {next}");
        let read = connection.call(&["GET", &key]).await?;
        ensure!(read == Value::bulk(next.to_string()), "GET {key}: {read:?} instead of {next}");
        done.store(next, Ordering::Relaxed);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_without_retries_sees_no_leader_transfer() -> Result<()> {
    let mut cluster = Cluster::start(Shape::standalone(3, "quorum-fsync")).await?;
    let first = cluster.leader(0).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let mut clients = Vec::new();
    for number in 0..4 {
        let connection = Connection::open(&first).await?;
        let done = Arc::new(AtomicI64::new(0));
        let task = tokio::spawn(counts(connection, format!("counter:{number}"), done.clone(), stop.clone()));
        clients.push((task, done));
    }
    let progress = async || {
        for (task, done) in &clients {
            let goal = done.load(Ordering::Relaxed) + 25;
            wait::eventually("the client counts", || {
                task.is_finished() || done.load(Ordering::Relaxed) >= goal
            })
            .await;
        }
    };
    progress().await;
    for _ in 0..repetitions(6, 30) {
        cluster.handover(0)?;
        progress().await;
    }
    // A former leader closes idle connections within two seconds. These are in use, and must stay open.
    tokio::time::sleep(Duration::from_secs(2)).await;
    stop.store(true, Ordering::Relaxed);
    for (task, _) in clients {
        task.await??;
    }
    // The data that the former leaders forwarded are there.
    cluster.ready().await?;
    let mut leader = Connection::open(&cluster.leader(0).await?).await?;
    let counter = leader.call(&["EXISTS", "counter:0", "counter:1", "counter:2", "counter:3"]).await?;
    assert_eq!(counter, Value::Integer(4));
    Ok(())
}

/// The new leader judges a transaction by what its predecessor told the client about the watched key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_notices_changes_across_a_leader_transfer() -> Result<()> {
    let mut cluster = Cluster::start(Shape::standalone(3, "quorum-fsync")).await?;
    for changes in [false, true] {
        let first = cluster.leader(0).await?;
        let mut client = Connection::open(&first).await?;
        assert_eq!(client.call(&["SET", "watched", "1"]).await?, Value::ok());
        assert_eq!(client.call(&["WATCH", "watched", "absent"]).await?, Value::ok());
        // A former leader closes idle connections. With an incomplete request, this one is not idle.
        client.send_raw(b"MULTI").await?;
        cluster.handover(0)?;
        cluster.ready().await?;
        let second = cluster.leader(0).await?;
        ensure!(second != first, "{first} still leads");
        if changes {
            let mut other = Connection::open(&second).await?;
            assert_eq!(other.call(&["SET", "watched", "2"]).await?, Value::ok());
        }
        assert_eq!(client.ask_within(wait::TIMEOUT, b"\r\n").await?, Value::ok());
        assert_eq!(client.call(&["INCR", "runs"]).await?, Value::Status("QUEUED".into()));
        let expected = if changes { Value::Null } else { Value::Array(vec![Value::Integer(1)]) };
        assert_eq!(client.call(&["EXEC"]).await?, expected, "changed: {changes}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_setting_of_the_cluster_counts_when_it_is_new_in_a_file_and_otherwise_config_set_wins() -> Result<()>
{
    let settings = vec!["notify-keyspace-events = \"Kg\"".to_owned()];
    let mut cluster = Cluster::start(Shape { settings, ..Shape::standalone(3, "quorum-memory") }).await?;
    let all_have = async |cluster: &mut Cluster, wanted: &str| {
        let has = async |cluster: &mut Cluster| {
            for number in cluster.numbers() {
                let reply = cluster
                    .connect(number, 0)
                    .await?
                    .call(&["CONFIG", "GET", "notify-keyspace-events"])
                    .await?;
                ensure!(
                    reply.items().is_some_and(|items| items[1] == Value::bulk(wanted)),
                    "{number}: {reply}"
                );
            }
            Ok(())
        };
        cluster.wait(wanted, has).await
    };
    all_have(&mut cluster, "gK").await?;
    let set = cluster.connect(2, 0).await?.call(&["CONFIG", "SET", "notify-keyspace-events", "E$"]).await?;
    assert_eq!(set, Value::ok());
    cluster.kill(1)?;
    cluster.spawn(1)?;
    cluster.ready().await?;
    all_have(&mut cluster, "$E").await?;
    for number in cluster.numbers() {
        let mut listener = cluster.connect(number, 0).await?;
        listener.call(&["SUBSCRIBE", "__keyevent@0__:set"]).await?;
        cluster.client().call(&["SET", "k", "v"]).await.expect_ok();
        assert_eq!(listener.receive().await?.items().map(|items| items[2].clone()), Some(Value::bulk("k")));
    }

    let file = cluster.server_dir(3).join("kvorum.toml");
    std::fs::write(&file, std::fs::read_to_string(&file)?.replace("\"Kg\"", "\"Kh\""))?;
    cluster.kill(3)?;
    cluster.spawn(3)?;
    all_have(&mut cluster, "hK").await?;
    let console = cluster.http_addr(1);
    let is_named = async |_: &mut Cluster| {
        let overview = kvorum_testkit::client::http::get(&console, "/console/overview").await?.body;
        ensure!(
            overview.contains("differ in notify-keyspace-events") && overview.contains("Server 3: "),
            "{overview}"
        );
        Ok(())
    };
    cluster.wait("the console names the server that differs", is_named).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deadlines_of_fields_have_the_events_of_redis_7_4() -> Result<()> {
    let cluster = Cluster::start(Shape::standalone(1, "none")).await?;
    let (mut client, mut listener) = (cluster.connect(1, 0).await?, cluster.connect(1, 0).await?);
    client.call(&words("CONFIG SET notify-keyspace-events KA")).await?;
    listener.call(&words("SUBSCRIBE __keyspace@0__:h")).await?;
    let lines =
        ["HSET h a 1 b 2", "HEXPIRE h 100 FIELDS 1 a", "HPERSIST h FIELDS 1 a", "HPEXPIRE h 20 FIELDS 2 a b"];
    client.pipeline(&lines.map(words)).await?;
    for event in ["hset", "hexpire", "hpersist", "hexpire", "hexpired", "del"] {
        assert_eq!(listener.receive().await?.items().map(|items| items[2].clone()), Some(Value::bulk(event)));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cursors_fit_a_signed_integer_of_32_bits() -> Result<()> {
    let cluster = Cluster::start(Shape::standalone(1, "none")).await?;
    let mut client = cluster.connect(1, 0).await?;
    let fill = |n| {
        [format!("SET {n} v"), format!("HSET h f{n} v"), format!("SADD s m{n}"), format!("ZADD z 1 m{n}")]
    };
    client.pipeline(&(0..2_000).flat_map(fill).map(|line| words(&line)).collect::<Vec<_>>()).await?;
    for (scan, items) in [("SCAN", 2_003), ("HSCAN h", 4_000), ("SSCAN s", 2_000), ("ZSCAN z", 4_000)] {
        let (mut cursor, mut seen) = (0, 0);
        while cursor != 0 || seen == 0 {
            let reply = client.call(&words(&format!("{scan} {cursor} COUNT 100"))).await?;
            let parts = reply.items().context("an array")?;
            cursor = parts[0].text().context("a cursor")?.parse::<i32>().context(scan)?;
            seen += parts[1].items().context("an array")?.len();
        }
        assert_eq!(seen, items, "{scan}");
    }
    Ok(())
}

/// The leader takes a write while it is cut off. The others elect a new leader, whose log proves that the write is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_that_a_former_leader_provably_lost_runs_once_on_the_next() -> Result<()> {
    let settings = ["write-timeout-ms = 60000", "failover-hold-ms = 60000", crate::suite::LONG_LEASE]
        .map(str::to_owned)
        .into();
    let mut cluster = Cluster::start(Shape { settings, ..Shape::standalone(3, "quorum-memory") }).await?;
    let leader = cluster.server_of(&cluster.leader(0).await?);
    let others: Vec<u16> = cluster.numbers().filter(|number| *number != leader).collect();
    let mut client = cluster.connect(leader, 0).await?;
    assert_eq!(client.call(&words("INCR n")).await?, Value::Integer(1));
    cluster.kill_together(&others)?;
    client.send(&words("INCR n")).await?;
    wait::until("the write is in the leader's log", async || {
        let info = info_fields(&cluster.connect(leader, 0).await?.call(&words("INFO raft")).await?);
        ensure!(info["raft_last_log_index"] != info["raft_commit_index"]);
        Ok(())
    })
    .await?;
    cluster.freeze(leader)?;
    others.iter().try_for_each(|number| cluster.spawn(*number))?;
    let is_replaced = async |cluster: &mut Cluster| {
        let reply = Connection::open(&cluster.map().leader(&others, 0).await?)
            .await?
            .call(&words("SET other 1"))
            .await?;
        ensure!(reply == Value::ok(), "{reply}");
        Ok(())
    };
    cluster.wait("another server leads", is_replaced).await?;
    cluster.thaw(leader)?;
    assert_eq!(client.receive().await?, Value::Integer(2));
    assert_eq!(client.call(&words("INCR n")).await?, Value::Integer(3));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_leader_confirms_each_channel_of_a_transaction() -> Result<()> {
    let cluster = Cluster::start(Shape::standalone(3, "quorum-memory")).await?;
    let mut client = Connection::open(&cluster.leader(0).await?).await?;
    let requests = ["FAILOVER", "MULTI", "INCR n", "SUBSCRIBE a b", "EXEC"];
    let replies = client.pipeline(&requests.map(words)).await?;
    assert_eq!(replies[4].to_string(), r#"[(integer) 1, ["subscribe", "a", (integer) 1]]"#);
    assert_eq!(client.receive().await?.to_string(), r#"["subscribe", "b", (integer) 2]"#);
    Ok(())
}
