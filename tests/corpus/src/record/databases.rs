//! The workloads for pinned databases.

use super::Run;
use super::client::words;
use anyhow::{Result, ensure};
use kvorum_cluster::{Phase, ShardMachine};
use kvorum_testkit::Proxy;
use kvorum_testkit::golden::Subject;
use std::path::Path;

const TARGET: u16 = 1;

/// A standalone cluster is converted and gets a second shard. Database 3 migrates there while it changes.
pub(super) async fn converted(run: &mut Run) -> Result<()> {
    let proxy = Proxy::start(&run.cluster, &[]).await?;
    write(run, &proxy)?;
    run.clients.connect("worker", &proxy.addr())?;
    run.clients.wait("worker", "BLPOP queue 0")?;
    run.save()?;
    run.operate(&["convert", "--yes"])?;
    write(run, &proxy)?;

    run.operate(&["add-shard", "--empty"])?;
    run.record_shard(TARGET)?;
    run.clients.connect("watcher", &proxy.addr())?;
    for line in ["SELECT 3", "WATCH a absent"] {
        run.clients.call("watcher", &words(line))?;
    }
    run.operate(&["move-db", "3", "--to", "1", "--bandwidth", "50kb", "--no-wait"])?;
    run.save_when(TARGET, |shard: &ShardMachine| {
        ensure!(shard.last_move().is_some_and(|last| matches!(last.phase, Phase::Receiving { .. })));
        Ok(())
    })?;
    write(run, &proxy)?;
    run.operate(&["moves", "--wait"])?;
    for line in ["MULTI", "SET guarded 1", "EXEC"] {
        run.clients.call("watcher", &words(line))?;
    }
    write(run, &proxy)
}

/// Uses the pinned databases of a new cluster of the same shape as `current`.
pub(super) async fn pinned(program: &Path, current: &Run) -> Result<Run> {
    let mut run = Run::start(program, current.cluster.shape().clone()).await?;
    run.clients.succeed(&["SET b before"])?;
    let proxy = Proxy::start(&run.cluster, &[]).await?;
    write(&mut run, &proxy)?;
    // In a pinned database, a script shares its batch with other commands, so the leader decides where it ends.
    run.clients.connect("", &proxy.addr())?;
    run.clients.succeed(&["SELECT 3", "SETRANGE large 1100000 x"])?;
    run.clients.pipeline(&["EVAL return(redis.call('incr','a')) 0", "GET large", "INCR a"].map(words))?;
    run.clients.succeed(&["DEL large"])?;
    run.connect()?;
    Ok(run)
}

/// Uses keys of several slots together, in two databases.
fn write(run: &mut Run, proxy: &Proxy) -> Result<()> {
    let clients = &mut run.clients;
    clients.connect("", &proxy.addr())?;
    for database in ["SELECT 3", "SELECT 15"] {
        clients.succeed(&[
            database,
            "MSET a 1 b 2",
            "SETRANGE large 300000 x",
            "SET absent 1",
            "DEL absent",
        ])?;
        clients.succeed(&["MULTI", "INCR a", "RENAME b c", "PEXPIRE c 30", "KEYS *", "EXEC"])?;
        clients
            .eval("return redis.call('sadd', 'set', redis.call('get', 'a'), redis.call('dbsize'))", "0")?;
    }
    clients.succeed(&["FLUSHDB"])?;
    run.connect()
}
