//! Requests with large values, with many calls, and over all keys.

use super::differential::{run_on_one, state};
use super::shards::{Shards, Words, eval, multi, transaction, words};
use crate::support::Bare;
use kvorum_keyspace::interruption;
use std::cell::Cell;

fn long() -> Shards {
    let mut shards = Shards::new();
    shards.is_long = true;
    shards
}

fn with_keys(count: usize) -> Shards {
    let mut shards = long();
    for number in 0..count {
        shards.line(&format!("SET k{number} {number}"));
    }
    shards
}

fn key_count(shards: &Shards) -> usize {
    shards.shards.iter().map(|shard| shard.keyspace.len(0)).sum()
}

#[test]
fn a_small_result_does_not_copy_its_large_source() {
    let (mut shards, mut one) = (Shards::new(), Bare::new());
    let members = |step: usize, with_score: bool| -> String {
        let member = |n: usize| if with_score { format!(" {n}.1 m{n}") } else { format!(" m{n}") };
        (0..20_000).map(|n| member(n * step)).collect()
    };
    let setup = [
        format!("SADD b{}", members(2, false)),
        format!("SADD g{}", members(3, false)),
        "SADD a m0 m2 m3 m6 m12 none".into(),
        format!("ZADD {{b}}z{}", members(2, true)),
        format!("ZADD {{g}}z{}", members(3, true)),
        "ZADD {a}z 0.7 m6 0.3 m12 1 m2".into(),
    ];
    for line in setup {
        assert_eq!(shards.line(&line), one.line(&line));
    }
    let lines = "ZRANGESTORE x {b}z 0 9; SINTERSTORE x a b g; SINTERCARD 3 g a b; SDIFFSTORE x a b g; \
        ZINTERSTORE x 3 {b}z {a}z {g}z; ZINTER 3 {g}z b {a}z WEIGHTS 0.1 0.2 0.3 WITHSCORES; ZDIFF 2 {a}z {g}z; \
        SORT b ALPHA LIMIT 0 3 STORE x; RENAMENX b g; COPY b g";
    for line in lines.split("; ") {
        let expected = run_on_one(&mut one, &words(line)).reply.into_reply().render();
        assert_eq!(shards.reply(words(line)), expected, "{line}");
        assert_eq!(state(shards.shard_of(b"x"), "x"), state(&mut one, "x"), "{line}");
        let moved = shards.answer_bytes + shards.rounds.iter().sum::<usize>();
        assert!(moved < 2000, "{line}: {moved} bytes");
    }
    for line in ["SUNIONSTORE x b g", "SINTERSTORE x b g", "ZUNIONSTORE x 2 {b}z {g}z", "RENAME {b}z x"] {
        let expected = run_on_one(&mut one, &words(line)).reply.into_reply().render();
        assert_eq!(shards.reply(words(line)), expected, "{line}");
        assert_eq!(shards.line("SORT x ALPHA"), one.line("SORT x ALPHA"), "{line}");
    }
}

#[test]
fn a_small_range_does_not_walk_through_its_large_source() {
    let mut shards = Shards::new();
    let members: String = (0..20_000).map(|n| format!(" {n} m{n}")).collect();
    shards.line(&format!("ZADD b{members}"));
    let nodes = Cell::new(0);
    let has_walked_far = move || nodes.replace(nodes.get() + 1) > 20;
    let reply = interruption::run(has_walked_far, || shards.reply(words("ZRANGESTORE g b 0 9")));
    assert_eq!(reply.as_deref(), Ok("(integer) 10"));
}

#[test]
fn a_value_of_any_size_moves_and_is_read() {
    let mut shards = long();
    shards.line("SETRANGE b 20000000 x");
    assert_eq!(shards.reply(words("RENAME b g")), "OK");
    assert_eq!(shards.reply(eval("return redis.call('RPUSH', 'a', redis.call('GET', 'g'))")), "(integer) 1");
    assert_eq!(
        shards.reply(eval("return #redis.call('LMOVE', 'a', 'b', 'LEFT', 'LEFT')")),
        "(integer) 20000001"
    );
}

#[test]
fn calls_whose_replies_are_ignored_or_predicted_share_their_rounds() {
    let scripts = [
        "for i = 0, 4999 do redis.call('DEL', 'k' .. i) end return 5000",
        "local n = 0 for _, key in ipairs(redis.call('KEYS', 'k*')) do n = n + redis.call('DEL', key) end return n",
        "local n, at = 0, '0' repeat local page = redis.call('SCAN', at) at = page[1] \
            for _, key in ipairs(page[2]) do n = n + redis.call('UNLINK', key) end until at == '0' return n",
    ];
    for script in scripts {
        let mut shards = with_keys(5000);
        assert_eq!(shards.reply(eval(script)), "(integer) 5000", "{script}");
        assert!(shards.rounds.len() < 100, "{script}: {} rounds", shards.rounds.len());
        assert_eq!((key_count(&shards), shards.mispredictions), (0, 0), "{script}");
    }
}

#[test]
fn renames_and_a_loop_over_a_queue_share_their_rounds() {
    let mut shards = with_keys(4000);
    let renames: Vec<Words> = (0..4000).map(|n| words(&format!("RENAME k{n} job{n}"))).collect();
    shards.reply(transaction(&[], &renames));
    assert!(shards.rounds.len() < 50, "{} rounds", shards.rounds.len());
    assert_eq!(shards.line("GET job3999"), "\"3999\"");

    let ids = Vec::from_iter((0..20_000).map(|n| n.to_string()));
    shards.line(&format!("RPUSH queue {}", ids.join(" ")));
    let empty = "local n = 0 while true do local id = redis.call('LPOP', 'queue') if not id then return n end \
        redis.call('DEL', 'job' .. id) n = n + 1 end";
    assert_eq!(shards.reply(eval(empty)), "(integer) 20000");
    assert!(shards.rounds.len() < 50, "{} rounds", shards.rounds.len());
    assert_eq!((key_count(&shards), shards.mispredictions), (0, 0));
}

#[test]
fn copies_for_predictions_leave_a_small_server_its_memory() {
    let mut shards = long();
    let value = "v".repeat(1000);
    for number in 0..6000 {
        shards.line(&format!("SET k{number} {value}"));
    }
    shards.coordinator_bytes = Some(4 << 20);
    let sum = "local n = 0 for _, key in ipairs(redis.call('KEYS', 'k*')) do n = n + #redis.call('GET', key) end return n";
    assert_eq!(shards.reply(eval(sum)), "(integer) 6000000");
    assert!(shards.rounds.len() < 1500, "{} rounds", shards.rounds.len());
}

#[test]
fn a_wrong_prediction_starts_the_request_again() {
    let mut shards = long();
    shards.line("SET g text");
    let reply = shards.reply(eval("redis.call('INCR', 'a') redis.call('INCR', 'g') redis.call('INCR', 'b')"));
    assert!(reply.contains("not an integer"), "{reply}");
    assert_eq!(shards.mispredictions, 1);
    assert_eq!([shards.line("GET a"), shards.line("GET b")], ["\"1\"", "(nil)"]);
}

#[test]
fn commands_over_all_keys_see_the_earlier_changes_of_their_request() {
    for has_tiny_cache in [false, true] {
        let mut shards = with_keys(50);
        shards.has_tiny_cache = has_tiny_cache;
        let reply = shards.reply(multi(&[
            "SET a 1",
            "DEL k1 k2",
            "DBSIZE",
            "KEYS a",
            "FLUSHDB",
            "RANDOMKEY",
            "SET b 1",
            "SET g 1",
            "DEL g",
            "RANDOMKEY",
            "GET k3",
            "DBSIZE",
        ]));
        let values = Vec::from_iter(reply.lines().map(|line| line.split_once(") ").unwrap().1));
        let expected = "OK; (integer) 2; (integer) 49; 1) \"a\"; OK; (nil); OK; OK; (integer) 1; \"b\"; (nil); (integer) 1";
        assert_eq!(values.join("; "), expected);
        assert_eq!(key_count(&shards), 1);
    }
}

#[test]
fn a_pattern_with_a_hash_tag_needs_one_call() {
    let mut shards = with_keys(50);
    shards.line("SET {b}1 1");
    assert_eq!(shards.reply(eval("return redis.call('KEYS', '{b}*')")), "1) \"{b}1\"");
    assert!(shards.rounds.iter().sum::<usize>() < 200, "{:?}", shards.rounds);
}

#[test]
fn commands_over_all_keys_wait_for_the_upgrade() {
    let mut shards = with_keys(1);
    shards.level = Some(4);
    assert!(shards.reply(multi(&["SET a 1", "FLUSHDB"])).contains("cluster upgrade --finish"));
    assert_eq!(key_count(&shards), 1);
}
