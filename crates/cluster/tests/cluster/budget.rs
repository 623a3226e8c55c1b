//! The limits of memory that an entry carries.

use crate::support::Standalone;
use kvorum_keyspace::{Budget, command::transaction::Transaction};

const MAX_MEMORY: &str = "-OOM command not allowed when used memory > 'maxmemory'.";
const SERVER_MEMORY: &str = "-OOM command not allowed when used memory would be > 'server-memory'.";

fn used(shard: &Standalone) -> u64 {
    shard.machine.keyspace().used_memory()
}

/// Leaves the shard this many bytes more than it has.
fn leave(shard: &mut Standalone, bytes: u64) {
    let most = used(shard) + bytes;
    shard.budget = Budget { ceiling: most, room: most, ..Budget::NONE };
}

#[test]
fn maxmemory_counts_for_each_command_of_an_entry() {
    let mut shard = Standalone::new();
    shard.budget.max_memory = 150_000;
    let replies = shard.run(&["SETRANGE a 99999 x", "SETRANGE b 99999 x", "SET c x", "DEL a", "SET c x"]);
    assert_eq!(replies, [":100000", ":100000", MAX_MEMORY, ":1", "+OK"]);
}

#[test]
fn a_command_whose_result_would_not_fit_changes_nothing() {
    let mut shard = Standalone::new();
    let each = |pattern: &str| (0..5000).map(|n| pattern.replace('#', &n.to_string())).collect::<Vec<_>>();
    for pattern in
        ["SADD set member-#", "ZADD zset # member-#", "GEOADD geo 1.# 1 member-#", "XADD stream 1-# f v"]
    {
        shard.run(&each(pattern));
    }
    shard.run(&["SETRANGE string 99999 x", "XGROUP CREATE stream group 0"]);
    for command in [
        "SETBIT new 4294967295 1",
        "SETRANGE string 500000000 x",
        "BITFIELD new SET u8 4000000000 1",
        "BITOP NOT new string",
        "COPY string new",
        "COPY set new DB 1",
        "SUNIONSTORE new set",
        "SINTERSTORE new set",
        "SDIFFSTORE new set",
        "ZUNIONSTORE new 2 set zset",
        "ZINTERSTORE new 1 zset",
        "ZDIFFSTORE new 1 zset",
        "ZRANGESTORE new zset 0 -1",
        "GEOSEARCHSTORE new geo FROMLONLAT 1 1 BYRADIUS 500 km",
        "SORT set ALPHA STORE new",
        "DEBUG POPULATE 10000",
    ] {
        leave(&mut shard, 20_000);
        let before = shard.machine.keyspace().dump();
        assert_eq!(shard.run(&[command]), [SERVER_MEMORY], "{command}");
        assert!(shard.machine.keyspace().dump() == before, "{command}");
    }
    // A result may take the place of a value that is as large.
    assert_eq!(shard.run(&["BITOP NOT string string", "SETBIT new 8000 1"]), [":100000", ":0"]);

    // A consumer gets fewer entries instead. If it acknowledges none, it eventually gets no more.
    leave(&mut shard, 0);
    let read = ["XREADGROUP GROUP group consumer STREAMS stream >"];
    assert_eq!(shard.run(&read)[3], "*1024");
    assert!((0..100).any(|_| shard.run(&read) == [SERVER_MEMORY]));
}

#[test]
fn transactions_and_scripts_have_the_same_bound() {
    let mut shard = Standalone::new();
    leave(&mut shard, 250_000);
    let commands = ["SETRANGE a 99999 x", "COPY a b", "COPY a c", "SET d x"];
    assert_eq!(shard.exec(Transaction::default(), &commands), ["*4", ":100000", ":1", SERVER_MEMORY, "+OK"]);
    let replies =
        shard.script(&["EVAL", "for n = 1, 1e4 do redis.call('SET', n, string.rep('x', 1e3)) end", "0"]);
    assert!(replies[0].starts_with("-OOM "), "{replies:?}");
    assert!(used(&shard) < 300_000, "{}", used(&shard));
}

#[test]
fn a_replica_that_has_loaded_a_snapshot_refuses_the_same_commands() {
    let [steady, loaded] = [false, true].map(|reloads| {
        let mut shard = Standalone::new();
        leave(&mut shard, 1_000_000);
        shard.run(&["SETRANGE a 99999 x"]);
        let copy = |n| {
            if reloads {
                shard.reload();
            }
            shard.run(&[format!("COPY a {n}")]).remove(0)
        };
        (0..12).map(copy).collect::<Vec<_>>()
    });
    assert_eq!(steady, loaded);
    assert_eq!(steady.iter().filter(|reply| *reply == ":1").count(), 7, "{steady:?}");
}

fn numbered(pattern: &str, count: usize) -> Vec<String> {
    (0..count).map(|n| pattern.replace('#', &n.to_string())).collect()
}

fn exec(shard: &mut Standalone, commands: &[String]) -> Vec<String> {
    shard.exec(Transaction::default(), &commands.iter().map(String::as_str).collect::<Vec<_>>())
}

#[test]
fn no_command_takes_a_transaction_far_beyond_the_ceiling() {
    for (pattern, count) in [
        ("XADD s# * a 1".to_owned(), 2000),
        ("HEXPIRE h# 100 FIELDS 1 f".to_owned(), 2000),
        ("EXPIRE h# 100".to_owned(), 2000),
        (format!("RENAME h# #{}", "x".repeat(300)), 2000),
        (format!("SET s# {}", "x".repeat(100_000)), 2),
    ] {
        let mut shard = Standalone::new();
        shard.run(&numbered("HSET h# f v", 2000));
        leave(&mut shard, 1000);
        let mut commands = numbered(&pattern, count);
        commands.push("DEL h1999".into());
        let replies = exec(&mut shard, &commands);
        assert_eq!(replies[replies.len() - 2..], [SERVER_MEMORY, ":1"], "{pattern:.20}");
        assert!(used(&shard) < shard.budget.ceiling * 102 / 100, "{pattern:.20}");
    }
}

#[test]
fn a_transaction_sets_ttls_far_above_the_ceiling() {
    let mut shard = Standalone::new();
    shard.run(&numbered("SET k# v", 2000));
    shard.budget.ceiling = used(&shard) / 2;
    assert_eq!(exec(&mut shard, &numbered("EXPIRE k# 100", 2)), ["*2", ":1", ":1"]);
}

#[test]
fn the_journal_of_a_script_counts_together_with_its_data() {
    let mut shard = Standalone::new();
    leave(&mut shard, 40 << 20);
    let replies = shard.script(&["EVAL", "for i = 1, 1e9 do redis.call('xadd', i, '*', 'a', 1) end", "0"]);
    assert!(replies[0].contains("has changed nothing: its writes"), "{replies:?}");
    assert!(shard.machine.keyspace().is_empty());
}

#[test]
fn a_stored_sorted_set_needs_room_for_its_members_twice() {
    let mut shard = Standalone::new();
    shard.run(&numbered(&format!("ZADD zset # #{}", "x".repeat(500)), 200));
    leave(&mut shard, 150_000);
    assert_eq!(shard.run(&["ZUNIONSTORE new 1 zset"]), [SERVER_MEMORY]);
}
