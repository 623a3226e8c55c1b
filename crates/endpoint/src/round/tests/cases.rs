//! Single behaviours. The keys `b`, `c` and `a` are on shards 0, 1 and 2.

use super::*;
use kvorum_keyspace::command::routed;
use kvorum_keyspace::{NullSink, Run};
use std::time::Duration;

fn cluster() -> Client {
    Client::new(Mode::Cluster, 1)
}

#[test]
fn only_cluster_mode_has_slot_limits() {
    // `b` and `f` are on the same shard.
    let lines = [
        "MSETNX b 1 f 2",
        "MSETEX 2 b 1 f 2 XX",
        "RENAME b f",
        "GET b; GET f",
        "WATCH b; GET f",
        "MGET b f; +OK",
    ];
    for line in lines {
        assert!(cluster().call(line).starts_with("-CROSSSLOT"), "{line}");
    }
    assert!(parsed("MGET b f", |command, args| crosses_slots(command, 0, args, true)));
    assert!(!parsed("MGET b f", |command, args| crosses_slots(command, 0, args, false)));
    assert_eq!(cluster().call("SWAPDB 0 0"), "-ERR SWAPDB is not allowed in cluster mode");
    assert!(cluster().call("GET b; DBSIZE").contains("covers all shards"));

    let mut standalone = Client::new(Mode::Standalone, 1);
    standalone.push("MGET a b c");
    standalone.push("DBSIZE");
    assert!(standalone.pipeline(&lines).iter().all(|reply| !reply.starts_with('-')));
    assert_eq!(standalone.world().log.iter().map(ShardBatch::len).collect::<Vec<_>>(), [8]);
}

#[test]
fn writes_and_pushes_to_one_queue_take_two_rounds() {
    let mut client = cluster();
    for n in 0..100 {
        client.push(&format!("SET k{n} v"));
        client.push("LPUSH queue v");
    }
    for batches in [3, 1] {
        assert!(!client.poll());
        assert_eq!(client.world().flights.len(), batches);
        for _ in 0..batches {
            client.world().step();
        }
    }
    assert!(client.poll());
}

#[test]
fn a_partly_executed_write_is_unknown() {
    let mut client = cluster();
    client.world().broken = Some((0, Some(Outcome::Unavailable)));
    let replies =
        client.pipeline(&["MSET a 1 b 2", "MSET b 1 f 2", "MGET a b", "INCR a", "DBSIZE", "FLUSHALL"]);
    let codes: Vec<_> = replies.iter().filter_map(|reply| reply.split(' ').next()).collect();
    assert_eq!(codes, ["-UNKNOWN", "-CLUSTERDOWN", "-CLUSTERDOWN", ":2", "-CLUSTERDOWN", "-CLUSTERDOWN"]);
    assert_eq!(client.call("GET a"), "$1 2", "a flush that fails has run nowhere");
}

#[test]
fn json_commands_are_split_by_slot_and_merges_are_not() {
    let mut client = cluster();
    assert_eq!(client.call("JSON.MSET a $ 0 b $ 2 a $ 1 c $ {}"), "+OK");
    assert_eq!(client.call("JSON.MGET a f b a $"), "*4 $3 [1] $-1 $3 [2] $3 [1]");
    // A missing parent is reported, whichever part has it.
    assert_eq!(client.pipeline(&["JSON.MSET a $ 1 c $.x.y 1", "JSON.MSET b $ 2 c $.x.y 1"]), ["$-1"; 2]);
    assert!(client.call("JSON.MSET a $ 3 b $").starts_with("-ERR wrong number"));
    assert!(client.call("JSON.MSET a $ 3 f $.x 1").starts_with("-UNKNOWN"));

    let path = format!("$.{}", "x".repeat(4000));
    assert_eq!(client.call(&format!("JSON.MGET a b {path}")), "*2 $2 [] $2 []");
    let keys: Vec<_> = (0..2000).map(|number| number.to_string()).collect();
    assert!(client.call(&format!("JSON.MGET {} {path}", keys.join(" "))).contains("exceeds 4 MiB"));

    for line in ["CMS.MERGE b 2 b f", "TDIGEST.MERGE b 1 f", "JSON.MGET b f $; +OK"] {
        assert!(client.call(line).starts_with("-CROSSSLOT"), "{line}");
    }
}

#[test]
fn earlier_replies_do_not_wait_for_a_dead_shard() {
    let mut client = cluster();
    client.world().broken = Some((0, None));
    assert_eq!(client.pipeline(&["INCR a", "LPUSH c v", "INCR b", "INCR a"]), [":1", ":1"]);
    client.world().broken = None;
    assert_eq!(client.replies(), [":1", ":2"]);
}

#[test]
fn a_command_is_held_once_only_a_dead_shard_remains() {
    for line in ["MSET a 1 b 2", "FLUSHALL", "SCRIPT FLUSH"] {
        let mut client = cluster();
        client.world().broken = Some((0, None));
        client.push(line);
        assert!(!client.poll());
        assert!(!client.rounds.is_held(), "{line}");
        assert!(client.replies().is_empty());
        assert!(client.rounds.is_held(), "{line}");
    }
}

#[test]
fn large_commands_and_replies_are_limited() {
    let mut client = cluster();
    let value = "v".repeat(300 << 10);
    assert_eq!(client.call(&format!("MSET b {value} f {value}")), "+OK");
    assert_eq!(client.world().log.len(), 2, "a large write ends its batch");

    client.out.is_full = true;
    assert_eq!(client.pipeline(&["INCR a", "LPUSH c v"]), [":1"]);
    client.out.is_full = false;
    assert_eq!(client.replies(), [":1"]);

    client.options.batch.reply_limit = Some(500 << 10);
    assert!(client.call("MGET a b f").contains("exceeds"));
    assert!(client.out.has_overflowed);
}

#[test]
fn encoded_replies_stay_at_the_endpoint() {
    let mut client = cluster();
    assert_eq!(client.call("+secret; INCR b; +secret2"), "*3 +secret :1 +secret2");
    assert!(!String::from_utf8_lossy(client.world().log[0].get(0).packed).contains("secret"));
    assert_eq!(client.call("WATCH b; +secret"), "*-1");
}

#[test]
fn a_migration_aborts_a_watched_transaction() {
    let mut client = cluster();
    assert_eq!(client.call("WATCH b; INCR {b}n"), "*1 :1");
    client.migrate_b(1);
    assert_eq!(client.call("WATCH b; INCR {b}n"), "*-1");
}

#[test]
fn at_level_4_a_flush_covers_a_migrating_slot_only_once() {
    let mut client = cluster();
    client.world().set_level(4);
    client.call("MSET b old c old");
    client.world().broken = Some((1, None));
    assert_eq!(client.call("FLUSHALL"), "");
    Client::of(client.model.clone()).call("SET b new");
    client.migrate_b(1);
    client.world().broken = None;
    assert_eq!(client.replies(), ["+OK"]);
    assert_eq!(client.call("MGET b c"), "*2 $3 new $-1");
}

#[test]
fn a_trial_takes_back_a_flush_of_some_slots() {
    let mut client = cluster();
    client.call("MSETEX 3 b 1 {b}2 2 f 3 EX 100");
    let mut world = client.world();
    let keyspace = &mut world.shards[0].0;
    let before = (keyspace.dump(), keyspace.used_memory());
    keyspace.begin_trial(1);
    for line in ["SET b 4", "flushall-slots 3300 FLUSHALL", "SET b 5 EX 5", "SET {b}3 6", "DEL f"] {
        parsed(line, |command, args| {
            let Run::Write(run) = command.run else { panic!("not a write") };
            run(&mut keyspace.writer(0, 1, 0), args, &mut NullSink).unwrap();
        });
    }
    assert_eq!(keyspace.len(0), 2);
    keyspace.take_back();
    assert_eq!((keyspace.dump(), keyspace.used_memory()), before);
    assert_eq!(keyspace.expire_due(200_000, 10), 3);
}

#[test]
fn internal_commands_grant_no_more_than_their_inner_command() {
    let mut client = Client::new(Mode::Standalone, 1);
    assert!(parsed("flushall-slots 0-16383 GET a", |command, args| routed::inner(command, args).is_none()));
    assert_eq!(client.call("flushall-slots 0-16383 GET a"), "-ERR syntax error");
    assert_eq!(client.call("dbsize-slots 0-9~5 DBSIZE"), "-ERR invalid slot filter");
    assert!(client.call(&format!("script-import 00000000{SCRIPT} EVALSHA {SHA} 0")).contains("not exported"));
    client.call(&format!("SCRIPT LOAD {SCRIPT}"));
    let sealed = client.call(&format!("script-export - EVALSHA {SHA} 0"));
    assert!(sealed.starts_with('$') && !sealed.contains("redis.call"));
}

#[test]
fn a_known_script_costs_no_extra_batch() {
    let mut client = cluster();
    let lines = [format!("EVAL {SCRIPT} 1 a"), format!("EVALSHA {SHA} 1 b"), "INCR b".to_owned()];
    assert_eq!(client.pipeline(&lines), ["$-1", "$-1", ":1"]);
    client.world().flights.clear();
    client.world().log.clear();
    assert_eq!(client.pipeline(&lines), ["$-1", "$1 1", ":2"]);
    assert_eq!(client.world().log.len(), 2);
}

#[test]
fn a_script_exists_only_while_every_shard_can_fetch_it() {
    let mut client = cluster();
    client.pipeline(&[format!("EVAL {SCRIPT} 1 a"), format!("EVALSHA {SHA} 1 b")]);
    client.world().broken = Some((2, Some(Outcome::Unavailable)));
    assert_eq!(client.call(&format!("SCRIPT EXISTS {SHA}")), "*1 :0");
    assert_eq!(client.call(&format!("SCRIPT LOAD {SCRIPT}")), format!("$40 {SHA}"));
    assert_eq!(client.call(&format!("EVALSHA {SHA} 1 c")), "$-1");
}

#[test]
fn at_level_4_loading_the_same_library_again_completes_a_partial_load() {
    let load = |result: u8| {
        format!("FUNCTION LOAD #!lua~name=lib\nredis.register_function('f',function()return~{result}~end)")
    };
    let mut client = cluster();
    client.world().set_level(4);
    client.world().broken = Some((2, Some(Outcome::Unavailable)));
    assert!(client.call(&load(1)).starts_with("-UNKNOWN"));
    assert!(client.call(&load(1)).starts_with("-CLUSTERDOWN"));
    client.world().broken = None;
    for (result, reply) in [(2, "-ERR Function not found"), (1, ":1")] {
        assert_eq!(client.call(&load(result)), "-ERR Library 'lib' already exists");
        assert_eq!(client.call("FCALL f 1 a"), reply);
    }
}

#[test]
fn randomkey_and_a_short_scan_reach_every_shard() {
    let mut client = cluster();
    assert_eq!(client.call("RANDOMKEY"), "$-1");
    client.call("MSET a 1 c 1");
    let keys: std::collections::BTreeSet<String> = (0..30).map(|_| client.call("RANDOMKEY")).collect();
    assert_eq!(Vec::from_iter(keys), ["$1 a", "$1 c"]);
    assert_eq!(client.call("SCAN 0"), "*2 $1 0 *2 $1 c $1 a");
}

#[test]
fn a_resubmitted_read_keeps_its_position() {
    for (read, writes) in [
        ("XREAD BLOCK 0 STREAMS b $", ["XADD b 1 old v", "XADD b 77 f v", "XADD b 88 f v"]),
        ("XREAD BLOCK 0 STREAMS b +", ["DEL b", "XADD b 1 old v", "XADD b 77 f v"]),
        ("TS.READ b $ BLOCK 0 1", ["TS.ADD b 1 1", "TS.ADD b 77 1", "TS.ADD b 88 1"]),
    ] {
        let mut reader = cluster();
        let mut writer = Client::of(reader.model.clone());
        writer.call(writes[0]);
        assert_eq!(reader.call(read), "");
        reader.migrate_b(1);
        writer.pipeline(&writes[1..]);
        let reply = reader.replies().concat();
        assert!(reply.contains("77") && !reply.contains("old"), "{read}: {reply}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_resubmitted_command_keeps_its_timeout_and_can_be_unblocked() {
    let mut client = cluster();
    assert_eq!(client.call("BLPOP b 10"), "");
    tokio::time::sleep(Duration::from_secs(6)).await;
    client.migrate_b(1);
    assert!(client.replies().is_empty());
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(client.replies(), ["*-1"]);

    assert_eq!(client.call("BLPOP b 0"), "");
    client.rounds.unblock(true);
    assert_eq!(client.replies(), [format!("-{UNBLOCKED}")]);
}

#[test]
fn only_small_buffers_are_reused() {
    let mut client = Client::new(Mode::Standalone, 1);
    client.pipeline(&["GET k"; 16]);
    assert!(client.rounds.recycle());
    client.pipeline(&["GET k"; 17]);
    assert!(!client.rounds.recycle());
    assert_eq!(client.call(&format!("SET k {}", "x".repeat(2000))), "+OK");
    assert!(!client.rounds.recycle());
}

#[test]
fn batches_shrink_after_a_prefix_and_grow_again() {
    let mut client = Client::new(Mode::Standalone, 1);
    client.world().prefixes = vec![5; 100];
    let expected: Vec<String> = (1..=1000).map(|n| format!(":{n}")).collect();
    assert_eq!(client.pipeline(&["INCR n"; 1000]), expected);
    let world = client.world();
    assert_eq!(world.sent_commands, 1000 + 99 * 10 + 500);
    assert_eq!(world.log[100..].iter().map(ShardBatch::len).collect::<Vec<_>>(), [10, 20, 40, 80, 160, 190]);
}
