//! Blocking commands whose keys are on several shards.

use anyhow::{Context, Result, ensure};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::client::http;
use kvorum_testkit::{Cluster, Connection, wait};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::enabled;

const WITHOUT_WAITING: &str = r#"
    FLUSHALL; RPUSH a x; RPUSH c y; BLPOP b c a 0 => ["c", "y"]
    SET b text; BLPOP c b a 0 => WRONGTYPE
    BLMOVE a b LEFT LEFT 0 => WRONGTYPE
    BLMOVE a c LEFT LEFT 0.001 => "x"
    BLPOP a d -1 => timeout is negative
    BZMPOP 0 2 a g LEFT => syntax error
    XREADGROUP GROUP g w BLOCK 0 STREAMS a g > > => NOGROUP
    BZPOPMIN a g 0.01 => (nil)"#;

/// A command that blocks on so many keys, the write that serves it, and a part of its reply.
const WAITS: [(&str, usize, &str, &str); 6] = [
    ("BRPOP a b c 0", 3, "RPUSH c x y", r#"["c", "y"]"#),
    ("BLMPOP 0 2 a b LEFT COUNT 5", 2, "MULTI; RPUSH b x; RPUSH a y; EXEC", r#"["a", ["y"]]"#),
    ("BRPOPLPUSH a b 0", 1, "RPUSH a x", r#""x""#),
    ("BZPOPMAX a b 0", 2, "SET b text; ZADD a 1 x 2 y", r#"["a", "y", "2"]"#),
    ("XREAD BLOCK 0 STREAMS g d $ $", 2, "XADD d 7 f v", r#"[["d", [["7-0", ["f", "v"]]]]]"#),
    ("XREADGROUP GROUP g w BLOCK 0 STREAMS g d > >", 2, "XADD g 7 f v", r#"[["g", [["7-0", ["f", "v"]]]]]"#),
];

async fn await_keys(admin: &mut Connection, keys: usize) -> Result<()> {
    let shows = format!("INFO clients => total_blocking_keys:{keys}\\r");
    wait::until(&shows, async || admin.expect(&shows).await).await
}

/// Sends a command, and waits until it is blocked on this number of keys.
async fn block(worker: &mut Connection, line: &str, admin: &mut Connection, keys: usize) -> Result<()> {
    await_keys(admin, 0).await?;
    worker.send(&words(line)).await?;
    await_keys(admin, keys).await
}

async fn receive(worker: &mut Connection, expected: &str) -> Result<()> {
    let reply = worker.next_reply().await?;
    ensure!(reply.contains(expected), "expected {expected}, got {reply}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_waits_for_keys_on_several_shards() -> Result<()> {
    let (cluster, proxy) = enabled(3).await?;
    let admin = &mut cluster.connect_endpoint(1).await?;
    for addr in [cluster.leader_port(2), proxy.addr()] {
        let worker = &mut Connection::open(&addr).await?;
        worker.expect(WITHOUT_WAITING).await?;
        for (line, keys, write, reply) in WAITS {
            let streams = "XADD g 1 old v; XADD d 1 old v; XGROUP CREATE g g $; XGROUP CREATE d g $";
            admin.expect(&format!("FLUSHALL; {streams} => OK")).await?;
            block(worker, line, admin, keys).await?;
            admin.expect(&format!("{write}; PING => PONG")).await?;
            receive(worker, reply).await.context(line)?;
        }
        ended_waits_take_nothing(&addr, admin).await?;
    }
    workers_that_leave_during_a_long_request_take_nothing(&cluster, &proxy.addr(), admin).await?;
    a_wait_survives_a_failover_and_a_migration(&cluster, &proxy.addr(), admin).await
}

async fn workers_that_leave_during_a_long_request_take_nothing(
    cluster: &Cluster,
    addr: &str,
    admin: &mut Connection,
) -> Result<()> {
    admin.expect("FLUSHALL; RPUSH a x y z => (integer) 3").await?;
    // Its size makes it long from the start, so its locks have no gap.
    let padding = "x".repeat(1 << 20);
    let script = &mut Connection::open(addr).await?;
    script.send(&["EVAL", "redis.call('LLEN', 'a') while true do end", "2", "a", "b", &padding]).await?;
    let page = cluster.http_addr(cluster.leader_of(2).await?);
    let locked = r#"kvorum_cross_slot_lock_age_seconds{shard="2"} "#;
    wait::until("the queue is locked", async || {
        let metrics = http::get(&page, "/metrics").await?.body;
        let age = metrics.lines().find_map(|line| line.strip_prefix(locked)).context("no lock")?;
        ensure!(age.parse::<f64>()? > 0.0, "no lock");
        Ok(())
    })
    .await?;
    let pop_and_leave = async |line: &str| -> Result<()> {
        let mut worker = TcpStream::connect(addr).await?;
        worker.write_all(line.as_bytes()).await?;
        worker.shutdown().await?;
        let mut reply = String::new();
        tokio::time::timeout(wait::TIMEOUT, worker.read_to_string(&mut reply)).await??;
        ensure!(reply.is_empty(), "{line} got {reply}");
        Ok(())
    };
    tokio::try_join!(pop_and_leave("BLPOP a 0\r\n"), pop_and_leave("BLPOP a c 0\r\n"))?;
    admin.expect("SCRIPT KILL => OK").await?;
    receive(script, "killed").await?;
    admin.expect("RPUSH a last => (integer) 4").await
}

async fn ended_waits_take_nothing(addr: &str, admin: &mut Connection) -> Result<()> {
    let epochs = async |admin: &mut Connection| {
        let info = admin.run("INFO stats").await?.text().context("INFO is a text")?;
        let epochs = info.lines().find_map(|line| line.strip_prefix("cross_slot_epochs:"));
        epochs.map(str::to_owned).context("INFO counts epochs")
    };
    admin.expect("FLUSHALL => OK").await?;
    admin.run("ACL SETUSER worker on nopass ~* +@all").await?;
    let before = epochs(admin).await?;
    let mut worker = Connection::open(addr).await?;
    let id = worker.run("CLIENT ID").await?.integer().context("an ID")?;
    worker.expect("AUTH worker any; BLPOP a c 0.05 => (nil)").await?;
    for (end, reply) in [
        (format!("CLIENT UNBLOCK {id}"), "(nil)"),
        (format!("CLIENT UNBLOCK {id} ERROR"), "UNBLOCKED"),
        ("ACL SETUSER worker -blpop".to_owned(), "NOPERM"),
    ] {
        block(&mut worker, "BLPOP a c 0", admin, 2).await?;
        admin.run(&end).await?;
        receive(&mut worker, reply).await.context(end)?;
    }
    block(&mut worker, "BRPOP a c 0", admin, 2).await?;
    drop(worker);
    await_keys(admin, 0).await?;
    admin.expect("RPUSH a x; LLEN a => (integer) 1").await?;
    ensure!(epochs(admin).await? == before, "a wait without data has caused an epoch");
    Ok(())
}

async fn a_wait_survives_a_failover_and_a_migration(
    cluster: &Cluster,
    addr: &str,
    admin: &mut Connection,
) -> Result<()> {
    let worker = &mut Connection::open(addr).await?;
    admin.expect("FLUSHALL; XADD c 1 old v => 1-0").await?;
    block(worker, "XREAD BLOCK 0 STREAMS a c $ $", admin, 2).await?;
    cluster.transfer(0, cluster.follower_of(0).await?).await?;
    cluster.transfer(2, cluster.follower_of(2).await?).await?;
    cluster.migrate_key("c", 0).await?;
    admin.expect("XADD c 7 f v => 7-0").await?;
    receive(worker, r#"[["c", [["7-0", ["f", "v"]]]]]"#).await
}
