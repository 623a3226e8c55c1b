//! Slot migrations from shard 0 to shard 1 that are cancelled, fail, restart and finish.

use super::client::{Argv, words};
use super::{Run, connection_of};
use anyhow::{Result, ensure};
use kvorum_cluster::{Phase, ShardMachine};
use kvorum_testkit::differential::Commands;
use kvorum_testkit::golden::Subject;
use kvorum_testkit::random::Random;
use kvorum_testkit::wait;

/// The migrated slots. They hold the hash tag `b`, but not `c`.
const SLOTS: &str = "3000-3999";
const KEYS: &[&[u8]] = &[b"{b}1", b"{b}2", b"{b}3", b"{b}4", b"{b}5", b"{b}6"];
const TARGET: u16 = 1;

/// Keys of every type, and a value that takes several steps to copy.
pub(super) fn fill(run: &mut Run) -> Result<()> {
    run.clients.succeed(&[
        "SET c stays",
        "SET {b}string 1 EX 100000",
        "SETRANGE {b}large 500000 x",
        "HSET {b}hash a 1 b 2 c 3",
        "HEXPIRE {b}hash 100000 FIELDS 1 a",
        "RPUSH {b}list a b c",
        "SADD {b}set a b c d",
        "ZADD {b}zset 1 a 2 b",
        "XADD {b}stream * f v",
        "XGROUP CREATE {b}stream group 0",
        "JSON.SET {b}json $ [1,2]",
        "BF.ADD {b}bloom a",
        "TS.ADD {b}series 1 1",
        "TS.CREATE {b}sums",
        "TS.CREATERULE {b}series {b}sums AGGREGATION sum 10",
    ])
}

pub(super) fn cancelled(run: &mut Run) -> Result<()> {
    start(run)?;
    save_in_phase(run, |phase| matches!(phase, Phase::Receiving { pieces: 2.., .. }))?;
    run.operate(&["moves", "--cancel"])?;
    save_in_phase(run, |phase| *phase == Phase::Discarded)
}

/// The target rejects the keys, because it is flushed. The source has a library, which migrates with its slots.
pub(super) fn failed(run: &mut Run) -> Result<()> {
    let library = "#!lua name=lib\nredis.register_function('f', function() return 0 end)";
    run.clients.call("", &[words("FUNCTION LOAD"), vec![library.into()]].concat())?;
    start(run)?;
    save_in_phase(run, is_receiving)?;
    run.clients.call(&connection_of(TARGET), &words("FLUSHALL"))?;
    save_in_phase(run, |phase| matches!(phase, Phase::Refused(_)))
}

/// A crash forces a second attempt, during which the keys change and expire. Then the slots migrate back.
pub(super) async fn finished(run: &mut Run) -> Result<()> {
    start(run)?;
    save_in_phase(run, is_receiving)?;
    run.restart().await?;
    // The second attempt has exported the keys by then.
    run.clients.sleep(1000);
    write_during_copy(run)?;
    run.clients.wait("redirected", "BLPOP {b}absent 0")?;
    save_in_phase(run, is_receiving)?;
    run.operate(&["moves", "--wait"])?;
    ensure!(run.clients.receive("redirected")?.render().contains("MOVED"), "the slots have not migrated");
    run.clients.call(&connection_of(TARGET), &words("DEL {b}large"))?;
    save_in_phase(run, |phase| *phase == Phase::Arrived)?;
    run.operate(&["move-slots", "--slots", SLOTS, "--to", "0"])?;
    run.operate(&["add-shard", "--empty"])?;
    run.operate(&["remove-shard", "--shard", "2"])
}

fn write_during_copy(run: &mut Run) -> Result<()> {
    let clients = &mut run.clients;
    clients.wait("served", "BLPOP {b}queue 0")?;
    clients.succeed(&[
        "RPUSH {b}queue a b",
        "PEXPIRE {b}string 20",
        "HPEXPIRE {b}hash 20 FIELDS 1 b",
        "SPOP {b}set",
        "JSON.ARRAPPEND {b}json $ 3",
        "BF.ADD {b}bloom b",
        "XREADGROUP GROUP group alice STREAMS {b}stream >",
        "TS.ADD {b}series 25 2",
    ])?;
    clients.receive("served")?;
    clients.eval("return redis.call('xadd', KEYS[1], '*', 'f', 'w')", "1 {b}stream")?;
    let mut source = Commands::on_collections(Random::new(4), KEYS);
    let has_key = |argv: &Argv| argv.get(1).is_some_and(|key| KEYS.contains(&key.as_slice()));
    let commands: Vec<Argv> = std::iter::repeat_with(|| source.command()).filter(has_key).take(200).collect();
    clients.pipeline(&commands).map(drop)
}

/// Starts a migration that takes about ten seconds.
fn start(run: &mut Run) -> Result<()> {
    wait::blocking("the previous migration has ended", || {
        run.operate(&["move-slots", "--slots", SLOTS, "--to", "1", "--bandwidth", "50kb", "--no-wait"])
    })
}

fn is_receiving(phase: &Phase) -> bool {
    matches!(phase, Phase::Receiving { .. })
}

/// Keeps snapshots of both shards once the target is in a phase.
fn save_in_phase(run: &mut Run, is_wanted: fn(&Phase) -> bool) -> Result<()> {
    run.save_when(TARGET, |target: &ShardMachine| {
        ensure!(target.last_move().is_some_and(|last| is_wanted(&last.phase)), "{:?}", target.last_move());
        Ok(())
    })?;
    run.save()
}
