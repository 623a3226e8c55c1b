//! Replicas stay equal, whatever reads each of them serves: a script writes the replies of reads, and must write the same everywhere.

use crate::support::{Bare, LEVEL, Reply, generated::Generator, number};
use kvorum_keyspace::{Budget, lookup};
use kvorum_testkit::repetitions;
use std::collections::BTreeSet;

const KEYS: &[&[u8]] = &[b"a", b"b", b"c", b"d", b"", b"{tag}e"];

/// Stores the reply of the command in its arguments.
const SCRIPT: &[u8] = b"redis.call('SET', 'reply', cjson.encode({redis.pcall(unpack(ARGV))}))";

/// Reads whose replies depend on chance, or on what each replica did before. The random commands do not have them.
const MORE: [&str; 12] = [
    "DEBUG OBJECT a",
    "HRANDFIELD c 2",
    "HSCAN c 0",
    "OBJECT FREQ a",
    "OBJECT IDLETIME a",
    "RANDOMKEY",
    "SCAN 0",
    "SORT d",
    "SRANDMEMBER d 2",
    "SSCAN d 0",
    "ZRANDMEMBER {tag}e",
    "ZSCAN {tag}e 0",
];

#[test]
fn scripts_write_the_same_after_other_reads() {
    let (mut leader, mut follower) = (Bare::new(), Bare::new());
    let mut generated = Generator::new(1, KEYS);
    for n in 0..20_000 {
        let words = match MORE.get(n % 40) {
            Some(line) => line.split(' ').map(|word| word.as_bytes().to_vec()).collect(),
            None => generated.command(),
        };
        let command: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        if is_read(&command) {
            leader.run(&command);
        }
        let script = [&[&b"EVAL"[..], SCRIPT, b"0"], command.as_slice()].concat();
        for replica in [&mut leader, &mut follower] {
            replica.run(&script);
            replica.now_ms += 700;
        }
        let reply: &[&[u8]] = &[b"GET", b"reply"];
        assert_eq!(leader.run(reply), follower.run(reply), "{}", command.join(&b' ').escape_ascii());
    }
    assert_eq!(leader.run(&[b"DEBUG", b"DIGEST"]), follower.run(&[b"DEBUG", b"DIGEST"]));
}

/// One replica loads a snapshot after every few commands, and the other one never does.
fn reloads(level: u16, seed: u64, groups: &[&str]) {
    let (mut steady, mut loaded) = (Bare::at_level(level), Bare::at_level(level));
    let mut generated = Generator::odd(seed, KEYS, groups);
    for n in 0..4000 {
        let words = generated.command();
        let mut command: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        // Level 1 chooses by the layout in memory.
        if level == 1 && command[0] == b"randomkey" {
            continue;
        }
        let what = format!("level {level}, seed {seed}, step {n}: {}", command.join(&b' ').escape_ascii());
        let [first, second] = [&mut steady, &mut loaded].map(|replica| {
            // Keeps the odd offsets cheap.
            replica.keyspace.set_budget(Budget { room: 1 << 20, ..Budget::NONE });
            replica.now_ms += 3;
            if !is_read(&command) {
                return replica.run(&command);
            }
            replica.run(&[&[&b"EVAL"[..], SCRIPT, b"0"], command.as_slice()].concat());
            replica.run(&[b"GETDEL", b"reply"])
        });
        assert_eq!(first, second, "{what}");
        command[0] = b"dump";
        if let Some(Reply::Bulk(payload)) =
            command.get(..2).filter(|_| n % 16 == 0).map(|dump| steady.run(dump))
        {
            generated.remember(&payload);
        }
        if n % 8 == 0 {
            assert!(steady.keyspace.dump() == loaded.keyspace.dump(), "{what}");
            let reload = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| loaded.reload()));
            assert!(reload.is_ok(), "{what}");
        }
    }
}

#[test]
fn every_state_loads_again_and_answers_as_before() {
    for seed in 0..number("KVORUM_RUNS", repetitions(1, 2)) {
        for level in 1..=LEVEL {
            reloads(level, seed, &[]);
            reloads(level, seed, &["stream"]);
        }
    }
}

#[test]
fn a_stream_whose_last_id_was_set_back_loads_again() {
    let start = |level| {
        let mut bare = Bare::at_level(level);
        for line in ["XADD s 1-1 f v", "XADD s 5-5 f v", "XDEL s 5-5"] {
            bare.line(line);
        }
        bare
    };
    let mut old = start(1);
    assert_eq!([old.line("XSETID s 2-0"), old.line("XADD s 3-0 f v")], ["OK", "\"3-0\""]);
    let before = old.line("XRANGE s - +");
    old.reload();
    assert_eq!(old.line("XRANGE s - +"), before);
    assert!(start(2).line("XSETID s 2-0").contains("smaller than current max_deleted_entry_id"));
}

/// A server answers such commands without an entry in the log.
#[test]
fn commands_that_need_keys_change_nothing_without_them() {
    let mut bare = Bare::new();
    let mut generated = Generator::new(2, KEYS);
    let mut names = BTreeSet::new();
    for _ in 0..50_000 {
        let words = generated.command();
        let command: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        let row = lookup(command[0]).and_then(|row| row.resolve(&command).ok());
        let Some(row) = row.filter(|row| row.needs_keys() && row.check_arity(&command).is_ok()) else {
            bare.run(&command);
            continue;
        };
        let mut is_there = false;
        row.for_each_key(&command, &mut |key| is_there |= bare.keyspace.has_record(0, key));
        let before = bare.keyspace.sequence();
        let reply = bare.run(&command);
        if !is_there {
            assert_eq!(bare.keyspace.sequence(), before, "{}", command.join(&b' ').escape_ascii());
            assert_eq!(reply, Bare::new().run(&command), "{}", command.join(&b' ').escape_ascii());
            names.insert(row.name);
        }
    }
    for name in ["del", "expire", "hdel", "lpop", "srem", "xdel", "zpopmin"] {
        assert!(names.contains(name), "{name} is missing in {names:?}");
    }
}

#[test]
fn only_read_only_scripts_ask_when_a_key_was_used() {
    let mut bare = Bare::new();
    bare.line("SET a 1");
    let call: &[u8] = b"return redis.call('OBJECT', 'IDLETIME', 'a')";
    assert_eq!(bare.run(&[b"EVAL_RO", call, b"0"]).render(), "(integer) 0");
    let refused = bare.run(&[b"EVAL", call, b"0"]).render();
    assert!(refused.contains("only allowed from read-only scripts"), "{refused}");
}

fn is_read(command: &[&[u8]]) -> bool {
    let row = kvorum_keyspace::command::data().lookup(command[0]).and_then(|row| row.resolve(command).ok());
    row.is_some_and(|row| row.is_read())
}

#[test]
fn scripts_of_level_1_keep_the_old_texts_of_help() {
    for container in ["OBJECT", "XGROUP", "XINFO"] {
        let script = format!("return redis.call('{container}', 'HELP')[1].ok");
        let heading = |level| Bare::at_level(level).run(&[b"EVAL", script.as_bytes(), b"0"]);
        let text = |rest: &str| Reply::Bulk(format!("{container} {rest}").into_bytes());
        assert_eq!(heading(1), text("<subcommand> [<arg> [value] [opt] ...]. Subcommands are:"));
        assert_eq!(heading(2), text("has these subcommands:"));
    }
}

/// The target of a slot migration repeats the command without the source's budget.
#[test]
fn stored_distance_ties_do_not_depend_on_the_budget() {
    let mut bare = Bare::new();
    let members = Vec::from_iter((0..120_000).map(|n| format!("{} {n}", 3_479_099_956_230_698_u64 + n % 3)));
    bare.line(&format!("ZADD a {}", members.join(" ")));
    let small = Budget { ceiling: 20 << 20, room: 20 << 20, ..Budget::NONE };
    let [unlimited, limited] = [Budget::NONE, small].map(|budget| {
        bare.keyspace.set_budget(budget);
        bare.line("GEOSEARCHSTORE {a}b a FROMMEMBER 2 BYRADIUS 1 km COUNT 5");
        bare.run(&[b"ZPOPMIN", b"{a}b", b"5"]).render()
    });
    assert_eq!(unlimited, limited);
    assert!(limited.contains("100001"), "{limited}");
}
