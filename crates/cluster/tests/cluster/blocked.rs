//! What ends the wait of a blocked command, and what a write costs beside such commands.

use crate::support::Standalone;
use kvorum_keyspace::command::transaction::Transaction;

#[test]
fn a_blocked_series_read_ends_with_its_series() {
    for end in
        ["DEL s", "UNLINK s", "FLUSHDB", "FLUSHALL", "RENAME s t", "SWAPDB 0 1", "PEXPIRE s 5", "SET s x"]
    {
        let mut shard = Standalone::new();
        shard.run(&["TS.ADD s 1 1", "TS.READ s 0 BLOCK 0 2", "TS.READ absent 0 BLOCK 0 1"]);
        let replies = [shard.run(&[end]), shard.tick(10)].concat();
        assert!(
            replies[1].starts_with(if end == "SET s x" { "-WRONGTYPE" } else { "*0" }),
            "{end}: {replies:?}"
        );
        assert_eq!(shard.machine.keyspace().waiters(), 1, "{end}");
    }
}

#[test]
fn a_series_read_waits_for_its_own_count_and_timeout() {
    let mut shard = Standalone::new();
    shard.run(
        &["0 BLOCK 9 1", "0 BLOCK 9 900", "2 BLOCK 9 600", "600 BLOCK 9 1"]
            .map(|it| format!("TS.READ s {it}")),
    );
    assert_eq!(shard.run(&["stop-waiting 1"]), [":1", "*0"]);
    let served = (1..700).filter(|time| shard.run(&[format!("TS.ADD s {time} 1")]).len() > 1);
    assert_eq!(served.collect::<Vec<_>>(), [600, 601]);
    assert_eq!(shard.run(&["stop-waiting 2"])[1], "*699");
}

#[test]
fn a_series_read_cannot_wait_in_a_transaction_or_script() {
    let mut shard = Standalone::new();
    shard.run(&["TS.ADD s 1 1"]);
    let replies = shard.exec(Transaction::default(), &["TS.READ s 0 BLOCK 0 2", "TS.READ s 0 BLOCK 0 1"]);
    assert!(replies[1].contains("not allowed inside MULTI") && replies[2] == "*1", "{replies:?}");
    let replies = shard.script(&["EVAL", "return redis.call('TS.READ', 's', 0, 'BLOCK', 0, 2)", "0"]);
    assert!(replies[0].contains("not allowed inside MULTI"), "{replies:?}");
}

#[test]
fn level_2_ends_waits_as_it_did() {
    let mut shard = Standalone::at_level(2);
    shard.run(&["TS.ADD t 1 1", "TS.READ t 0 BLOCK 0 2", "XGROUP CREATE s g $ MKSTREAM"]);
    shard.run(&["XREADGROUP GROUP g c BLOCK 0 STREAMS s >", "BLPOP a b 0"]);
    assert_eq!(shard.run(&["DEL s t"]), [":2", "-UNBLOCKED the stream key no longer exists"]);
    assert_eq!(shard.exec(Transaction::default(), &["RPUSH b 1", "RPUSH a 2"])[4], "$b");
    assert_eq!(shard.exec(Transaction::default(), &["TS.READ t 0 BLOCK 0 2"]), ["*1", "*0"]);
    shard.level = 3;
    assert_eq!(shard.run(&["TS.ADD t 1 1", "TS.ADD t 2 2"])[2], "*2");
}

#[test]
fn a_write_does_not_run_the_commands_that_it_cannot_serve() {
    for (blocked, write) in [
        ("TS.READ s 9000# BLOCK 0 1", "TS.INCRBY s 1 TIMESTAMP #"),
        ("TS.READ s 0 BLOCK 0 10#", "TS.ADD s # 1"),
        ("XREAD BLOCK 0 STREAMS s 9000#", "XADD s # a b"),
    ] {
        let numbered = |line: &str| (1..50).map(|n| line.replace('#', &n.to_string())).collect::<Vec<_>>();
        let mut shard = Standalone::new();
        shard.run(&numbered(blocked));
        shard.run(&numbered(write));
        assert_eq!(shard.machine.keyspace().waiters(), 49);
        assert_eq!(shard.machine.keyspace().stats().keyspace_hits, 0, "{blocked}");
    }
}

#[test]
fn a_blocked_claim_wakes_when_an_entry_is_idle() {
    let mut shard = Standalone::new();
    shard.run(&["XADD s 1 a b", "XADD s 2 a b", "XGROUP CREATE s g $"]);
    shard.run(&["XREADGROUP GROUP g b BLOCK 0 CLAIM 500 STREAMS s >"]);
    assert_eq!(shard.machine.keyspace().next_claim(), None);
    shard.run(&["XCLAIM s g a 0 1 FORCE IDLE 100", "XCLAIM s g a 0 2 FORCE", "XDEL s 1"]);
    assert_eq!(shard.machine.keyspace().next_claim(), Some(shard.clock_ms + 400));
    shard.reload();
    assert!(shard.tick(499).is_empty());
    assert_eq!(shard.machine.keyspace().next_claim(), Some(shard.clock_ms + 1));
    assert_eq!(shard.tick(1).join(" "), "*1 *2 $s *1 *4 $2-0 *2 $a $b :500 :2");
    assert_eq!(shard.machine.keyspace().next_claim(), None);
}

#[test]
fn a_wait_for_a_key_ends_with_data_and_consumes_none() {
    for (command, write) in [
        ("BLPOP k 0", "RPUSH k x"),
        ("BLMPOP 0 1 k LEFT COUNT 2", "RPUSH k x"),
        ("BLMOVE k other LEFT LEFT 0", "RPUSH k x"),
        ("BZPOPMAX k 0", "ZADD k 1 x"),
        ("XREAD BLOCK 0 STREAMS k 0", "XADD k 1 f v"),
    ] {
        let mut shard = Standalone::new();
        let wait = format!("await-key k {command}");
        shard.run(&[&wait]);
        assert_eq!(shard.run(&["SET k x", "DEL k", "RPUSH other x"]).len(), 3, "{command}");
        assert_eq!(shard.run(&[write]).len(), 2, "{command}");
        assert_eq!(shard.run(&[&wait, "DEL k"]), [":1", ":1"], "{command}");
        assert_eq!(shard.machine.keyspace().waiters(), 0, "{command}");
    }
}

#[test]
fn a_wait_for_a_group_registers_its_consumer_and_ends_with_the_stream() {
    const WAIT: &str = "await-key s XREADGROUP GROUP g c BLOCK 0 STREAMS s >";
    let mut shard = Standalone::new();
    shard.run(&["XGROUP CREATE s g $ MKSTREAM", WAIT]);
    assert_eq!(shard.run(&["XGROUP CREATECONSUMER s g c"]), [":0"]);
    assert_eq!(shard.run(&["XADD s 1 f v"]), ["$1-0", ":1"]);
    assert_eq!(shard.run(&["XREADGROUP GROUP g c STREAMS s >"])[0], "*1");
    assert_eq!(shard.run(&["await-key s XREADGROUP GROUP g c BLOCK 0 STREAMS s 0"]), [":1"]);
    let claimed = shard.run(&["XREADGROUP GROUP g c CLAIM 0 STREAMS s >"]);
    assert_eq!(claimed.last().unwrap(), ":1", "the wait has not counted as a delivery");
    shard.run(&[WAIT]);
    assert_eq!(shard.run(&["DEL s"]), [":1", ":1"]);
}

#[test]
fn a_wait_for_a_key_ends_at_once_if_its_command_would_fail() {
    let mut shard = Standalone::new();
    shard.run(&["SET text x", "RPUSH list x"]);
    for line in ["text BLPOP text 0", "k BLPOP k -1", "k BLMOVE k list UP LEFT 0", "k BZMPOP 0 1 k LEFT"] {
        assert_eq!(shard.run(&[format!("await-key {line}")]), [":1"], "{line}");
    }
    for line in ["k BLPOP k list 0", "k BLPOP list 0", "list LPOP list 1"] {
        assert_eq!(shard.run(&[format!("await-key {line}")]), ["-ERR syntax error"], "{line}");
    }
    assert_eq!(shard.run(&["DEL list"]), [":1"]);
}

#[test]
fn a_write_wakes_a_few_waits_for_a_key_and_each_tick_the_next() {
    let mut shard = Standalone::new();
    shard.run(&["await-key k BLPOP k 0"; 10]);
    let waiting = |shard: &Standalone| shard.machine.keyspace().waiters();
    shard.run(&["RPUSH k job"]);
    assert_eq!(waiting(&shard), 9);
    assert_eq!(shard.machine.keyspace().next_wakeup(shard.clock_ms), Some(shard.clock_ms + 20));
    shard.reload();
    shard.tick(20);
    assert_eq!(waiting(&shard), 8);
    shard.run(&["RPUSH k 2 3 4 5"]);
    assert_eq!(waiting(&shard), 6);
    shard.run(&["DEL k"]);
    shard.tick(20);
    assert_eq!((waiting(&shard), shard.machine.keyspace().next_wakeup(shard.clock_ms)), (6, None));
}

#[test]
fn an_entry_wakes_one_wait_of_each_group_and_every_plain_read() {
    for (level, left) in [(5, 4), (4, 0)] {
        let mut shard = Standalone::at_level(level);
        shard.run(&["XGROUP CREATE s g $ MKSTREAM", "XGROUP CREATE s h $"]);
        shard.run(&["await-key s XREADGROUP GROUP g c BLOCK 0 STREAMS s >"; 3]);
        shard.run(&["await-key s XREADGROUP GROUP h c BLOCK 0 STREAMS s >"; 3]);
        shard.run(&["await-key s XREAD BLOCK 0 STREAMS s 0"; 3]);
        shard.run(&["XADD s 1 f v"]);
        assert_eq!(shard.machine.keyspace().waiters(), left);
    }
}
