//! The rounds that requests take, and what only scripts and WATCH do.

use super::shards::{Shards, Words, eval, multi, owner, transaction, words};
use crate::support::Bare;
use kvorum_keyspace::cross_slot::Request;
use kvorum_keyspace::{command::data, slot_of};

#[test]
fn the_keys_of_these_tests_have_different_shards() {
    assert_eq!([b"a", b"b", b"g"].map(|key| owner(slot_of(key))), [0, 1, 2]);
}

#[test]
fn transactions_share_a_round() {
    let mut shards = Shards::new();
    let transfer = multi(&["DECR a", "INCR b", "DEL x y"]);
    assert_eq!(shards.replies(&vec![transfer; 50]).len(), 50);
    assert_eq!(shards.rounds.len(), 1);
    assert_eq!(shards.line("INCRBY b 0"), "(integer) 50");

    let watched = [shards.watch(b"a"), shards.watch(b"b")];
    shards.reply(transaction(&watched, &[words("INCR a"), words("INCR b")]));
    assert_eq!(shards.rounds.len(), 2);
}

#[test]
fn a_round_has_a_bounded_size() {
    let mut shards = Shards::new();
    let set = format!("SET a {}", "x".repeat(10_000));
    assert_eq!(shards.replies(&[multi(&[set.as_str(); 100]), multi(&[&set])]).len(), 2);
    assert_eq!(shards.rounds.len(), 2);
    assert!(shards.rounds.iter().all(|bytes| *bytes < 540_000), "{:?}", shards.rounds);
}

#[test]
fn pops_and_moves_take_one_round_while_idle_and_copy_no_list() {
    let mut shards = Shards::new();
    for line in ["BRPOP a b g 1", "BLMOVE a b LEFT RIGHT 1", "BZMPOP 1 2 a b MIN", "SMOVE a b m"] {
        shards.reply(words(line));
        assert_eq!(shards.rounds.len(), 1, "{line}");
    }
    shards.line(&format!("RPUSH b{}", " element".repeat(1000)));
    for line in ["BRPOP a b g 1", "BLMOVE b a LEFT RIGHT 1"] {
        assert!(shards.reply(words(line)).contains("element"));
        assert!(matches!(shards.rounds[..], [..100, ..100]), "{line}: {:?}", shards.rounds);
    }
}

#[test]
fn a_full_epoch_runs_one_request() {
    let mut shards = Shards::new();
    shards.is_epoch_full = true;
    assert_eq!(shards.replies(&[words("INCR a"), words("INCR a")]), ["(integer) 1"]);
}

#[test]
fn watch_sees_a_key_that_came_and_went_in_this_epoch_or_before() {
    let mut shards = Shards::new();
    let guarded = |shards: &mut Shards| transaction(&[shards.watch(b"b")], &[words("INCR a")]);
    let request = guarded(&mut shards);
    assert_eq!(shards.replies(&[multi(&["SET b 1", "DEL b"]), request.clone()])[1], "(nil)");
    assert_eq!(shards.reply(request), "(nil)");

    let request = guarded(&mut shards);
    shards.line("SET {b}other 1");
    shards.line("DEL {b}other");
    assert!(shards.reply(request).contains("(integer) 1"));
}

#[test]
fn a_void_watch_gives_null_without_a_round() {
    let mut shards = Shards::new();
    let request = multi(&["INCR a"]);
    let args = super::shards::args(&request);
    let mut out = crate::support::TreeSink::default();
    let command = super::shards::row(&args);
    let mut requests = [Request {
        command,
        args: &args,
        has_void_watch: true,
        touches: true,
        predictable_calls: 0,
        out: &mut out,
    }];
    assert_eq!(shards.run_requests(&mut requests, 0).completed, 1);
    assert_eq!(out.into_reply().render(), "(nil)");
    assert!(shards.rounds.is_empty());
}

#[test]
fn random_commands_make_the_change_that_they_reply_with() {
    let mut shards = Shards::new();
    shards.line("SADD b 1 2 3 4 5 6 7 8 9");
    for _ in 0..8 {
        let popped = shards.reply(words("SPOP b"));
        assert_eq!(shards.line(&format!("SISMEMBER b {}", popped.trim_matches('"'))), "(integer) 0");
    }
    assert_eq!(shards.line("SCARD b"), "(integer) 1");
}

#[test]
fn eval_caches_its_script_on_the_shard_of_slot_0() {
    let mut shards = Shards::new();
    let source = "return redis.call('INCR', 'b')";
    let sha = shards.shards[1].run(&[b"SCRIPT", b"LOAD", source.as_bytes()]).bytes().unwrap().to_vec();
    let evalsha = |name: &str| -> Words { vec![name.into(), sha.clone(), b"0".to_vec()] };
    assert!(shards.reply(evalsha("EVALSHA")).contains("NOSCRIPT"));
    assert_eq!(shards.replies(&[eval(source), eval(source), evalsha("EVALSHA")])[2], "(integer) 3");
    assert_eq!(shards.rounds.len(), 4);
    shards.shards[0].reload();
    assert_eq!(shards.reply(evalsha("EVALSHA")), "(integer) 4");
    assert!(shards.reply(evalsha("EVALSHA_RO")).contains("not allowed from read-only scripts"));
}

#[test]
fn functions_have_none_of_the_restrictions_of_a_cluster() {
    let mut shards = Shards::new();
    let library = "#!lua name=l\nredis.register_function{function_name = 'f', flags = {'no-cluster'}, \
        callback = function(keys) return redis.call('INCR', keys[1]) + redis.call('INCR', 'g') end}";
    shards.shards[0].run(&[b"FUNCTION", b"LOAD", library.as_bytes()]);
    assert_eq!(shards.reply(words("FCALL f 1 b")), "(integer) 2");
    assert!(shards.reply(words("FCALL_RO f 1 b")).contains("*_ro command"));
}

#[test]
fn scripts_have_a_frozen_time_one_database_and_their_users_permissions() {
    let mut shards = Shards::new();
    let time = "return redis.call('TIME')[2] == redis.call('TIME')[2]";
    assert_eq!(shards.reply(eval(time)), "(integer) 1");
    assert!(shards.reply(eval("redis.call('SELECT', 1)")).contains("SELECT is not allowed"));
    assert!(shards.reply(eval("redis.call('MGET', 'a', 'secret')")).contains("NOPERM"));
}

#[test]
fn clients_and_scripts_cannot_name_the_internal_commands() {
    let mut shards = Shards::new();
    for name in ["value-store", "value-remove", "value-fetch", "value-probe", "watch-check"] {
        assert!(data().lookup(name.as_bytes()).is_none());
        assert!(
            shards
                .reply(eval(&format!("redis.call('{name}', 'a', 'del')")))
                .contains("Unknown Redis command")
        );
    }
}

#[test]
fn the_logged_writes_are_frozen() {
    let mut bare = Bare::new();
    bare.keyspace.keep_effects(true);
    bare.line("SET k old");
    bare.keyspace.take_effects();
    let list = b"\x06\x81\xc0\xa8\xca\x9a\x3a\x01x\x02yz";
    bare.run(&[b"value-store", b"k", b"new rename_to overwritten", list]);
    assert_eq!(bare.line("LINDEX k 1"), "\"yz\"");
    assert_eq!(bare.line("PEXPIRETIME k"), "(integer) 2000000000000");
    assert!(bare.run(&[b"value-store", b"k", b"set", &list[..10]]).render().contains("syntax error"));
    bare.line("value-remove k rename_from");
    let events: Vec<_> = bare.keyspace.take_effects().iter().map(|effect| effect.event).collect();
    assert_eq!(events, ["new", "rename_to", "overwritten", "type_changed", "rename_from"]);
    assert!(bare.keyspace.is_empty());
}
