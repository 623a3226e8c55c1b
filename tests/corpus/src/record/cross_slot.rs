//! The workload for requests across slots. Shard 0 of two coordinates them. It has the keys `b` and `c`, and
//! shard 1 has `a` and `d`.

use super::Run;
use super::client::{Argv, words};
use anyhow::{Result, ensure};
use kvorum_cluster::ShardMachine;
use kvorum_testkit::Proxy;
use kvorum_testkit::client::connection::encode;
use kvorum_testkit::differential::Commands;
use kvorum_testkit::golden::Subject;
use kvorum_testkit::random::Random;

const KEYS: &[&[u8]] = &[b"a", b"b", b"c", b"d"];
const COORDINATOR: u16 = 0;
const PARTICIPANT: u16 = 1;

/// Writes to both shards, and then keeps their locks for a while.
const SLOW_SCRIPT: &str = "redis.call('incr', '{a}slow') redis.call('incr', '{b}slow') \
    redis.call('pexpire', '{a}slow', 100000) for i = 1, 20000000 do end";

pub(super) async fn through_a_proxy(run: &mut Run) -> Result<()> {
    let proxy = Proxy::start(&run.cluster, &[]).await?;
    run.clients.configure("cross-slot", "atomic")?;
    run.clients.connect("", &proxy.addr())?;
    requests(run)?;
    random(run)?;
    blocking(run, &proxy)?;
    run.connect()?;
    run.save()?;

    send_slow_scripts(run, &proxy)?;
    save_during_an_epoch(run)?;
    // The new term delivers the outbox, and aborts the running epoch.
    run.restart().await?;
    run.clients.connect("", &proxy.addr())?;
    run.clients.succeed(&["MULTI", "INCR {a}slow", "INCR {b}slow", "EXEC"])?;
    run.connect()
}

/// Transactions, scripts, and commands that carry a value of each type to the other shard.
fn requests(run: &mut Run) -> Result<()> {
    let clients = &mut run.clients;
    clients.succeed(&[
        "MSET a 1 b 2",
        "WATCH a b",
        "MULTI",
        "INCR a",
        "SET b 3 EX 100000",
        "GET a",
        "EXEC",
    ])?;
    clients.succeed(&["MULTI", "PEXPIRE a 30", "XADD {b}log * f v", "PUBLISH news both", "EXEC"])?;
    clients.eval("for i = 1, 20 do redis.call('set', 'undeclared' .. i, i, 'px', 50 * i) end", "0")?;
    clients.eval("redis.call('incr', 'c') redis.call('incr', 'd') error('late')", "0")?;
    for write in [
        "SET # v EX 100000",
        "HSETEX # EX 100000 FIELDS 1 f v",
        "RPUSH # x y",
        "SADD # x y",
        "ZADD # 1 x 2 y",
        "XADD # * f v",
        "JSON.SET # $ [1,2]",
        "BF.ADD # x",
        "TS.ADD # * 1",
    ] {
        clients.succeed(&[
            &write.replace('#', "{a}value"),
            "COPY {a}value {b}copy",
            "RENAME {b}copy {d}moved",
        ])?;
        clients.succeed(&["DEL {a}value {b}copy {d}moved"])?;
    }
    Ok(())
}

/// Random commands on keys of both shards. Every second group is a transaction.
fn random(run: &mut Run) -> Result<()> {
    let mut source = Commands::on_collections(Random::new(5), KEYS);
    let has_key = |argv: &Argv| argv.iter().any(|argument| KEYS.contains(&argument.as_slice()));
    for group in 0..100 {
        let mut commands: Vec<Argv> =
            std::iter::repeat_with(|| source.command()).filter(has_key).take(8).collect();
        if group % 2 == 1 {
            commands = [vec![words("MULTI")], commands, vec![words("EXEC")]].concat();
        }
        run.clients.pipeline(&commands)?;
    }
    Ok(())
}

/// A client that waits on both shards, and one in a single slot that an epoch serves.
fn blocking(run: &mut Run, proxy: &Proxy) -> Result<()> {
    let clients = &mut run.clients;
    clients.connect("worker", &proxy.addr())?;
    clients.wait("worker", "BLPOP {a}queue {b}queue 0")?;
    clients.succeed(&["RPUSH {b}queue first second"])?;
    clients.receive("worker")?;
    clients.wait("worker", "BLPOP {a}queue 0")?;
    clients.succeed(&["LMOVE {b}queue {a}queue LEFT LEFT"])?;
    clients.receive("worker").map(drop)
}

/// Each script gets an epoch of its own, which begins while the outbox still has the effects of the previous one.
fn send_slow_scripts(run: &mut Run, proxy: &Proxy) -> Result<()> {
    run.clients.connect("slow", &proxy.addr())?;
    run.clients.send("slow", &encode(&["EVAL", SLOW_SCRIPT, "0"]).repeat(100))
}

/// Keeps a snapshot of the coordinator with an outbox, and one of the participant with a lock.
fn save_during_an_epoch(run: &mut Run) -> Result<()> {
    run.save_when(COORDINATOR, |shard: &ShardMachine| {
        ensure!(shard.epochs().lock().is_some() && !shard.epochs().outbox().is_empty(), "no outbox");
        Ok(())
    })?;
    run.save_when(PARTICIPANT, |shard: &ShardMachine| {
        ensure!(shard.epochs().lock().is_some(), "no lock");
        Ok(())
    })
}
