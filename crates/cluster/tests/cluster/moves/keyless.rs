//! Commands that clients send to every master, during a slot migration: flushes and FUNCTION. Also the scripts of EVAL.

use super::*;
use sha1::{Digest, Sha1};
use std::ops::Range;

impl Shard {
    /// Runs a command that needs a trial.
    fn run_lua(&mut self, words: &[&str]) -> String {
        self.run_lua_in(0, words)
    }

    pub(super) fn run_lua_in(&mut self, db: u16, words: &[&str]) -> String {
        let args: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        let command = lookup(args[0]).unwrap().resolve(&args).unwrap();
        let index = self.next_index();
        let mut replies = Rendered::default();
        let mut fork = self.machine.fork();
        let mut trial = fork.trial(self.header, |work| work());
        trial.script((command, db, &args), &halting(2000, Halt::Time), &mut replies).unwrap();
        let parts = trial.finish();
        self.apply(|entry| _ = entry.guard(index, 0).extend(parts.parts()));
        replies.0.concat()
    }

    /// Loads the version of a library that returns this number, or else runs a subcommand of FUNCTION.
    fn deploy(&mut self, change: &str) {
        let code = format!("#!lua name=lib\nredis.register_function('f', function() return {change} end)");
        let reply = match change.parse::<u8>() {
            Ok(_) => self.run_lua(&["function", "load", "replace", &code]),
            Err(_) => self.run(&[&format!("FUNCTION {change}")]).concat(),
        };
        assert!(!reply.starts_with('-'), "{change}: {reply}");
    }

    fn call(&mut self) -> String {
        self.run_lua(&["fcall", "f", "0"])
    }

    /// Sends a script for each number with EVAL.
    fn evaluate(&mut self, numbers: Range<u32>) {
        for number in numbers {
            self.run_lua(&["eval", &format!("return {number}"), "0"]);
        }
    }

    /// The numbers below 2,000 whose scripts the shard knows after a restart.
    fn scripts_after_restart(&mut self) -> Vec<u32> {
        self.reload_follower();
        let is_known = |number: &u32| {
            let mut replies = Rendered::default();
            let sha = hex::encode(Sha1::digest(format!("return {number}")));
            let args: [&[u8]; 3] = [b"script", b"exists", sha.as_bytes()];
            let command = lookup(args[0]).unwrap().resolve(&args).unwrap();
            self.follower.read_on(self.follower.terms(0), 0, command, &args, &mut replies).unwrap();
            replies.0.concat().ends_with(":1")
        };
        (0..2000).filter(is_known).collect()
    }
}

/// Changes of version 1 of the library, and the result of a call after each.
const DEPLOYMENTS: [(&str, &str); 3] = [("2", ":2"), ("DELETE lib", NOT_FOUND), ("FLUSH", NOT_FOUND)];
const NOT_FOUND: &str = "-ERR Function not found";

/// A target as `add-shard` creates it.
fn without_slots() -> Shard {
    let mut shard = Shard::new(1);
    let configure =
        Configure { version: 9, slots: SlotSet::EMPTY, ..shard.machine.configured().unwrap().clone() };
    shard.apply(|entry| _ = entry.configure(&configure));
    shard
}

#[test]
fn a_flush_of_the_target_fails_the_migration_for_all_attempts() {
    let flushes: [fn(&mut Shard); 3] = [
        |shard| drop(shard.run(&["FLUSHALL"])),
        |shard| drop(shard.run(&["FLUSHDB"])),
        |shard| drop(shard.run_lua(&["eval", "redis.call('flushall')", "0"])),
    ];
    let flushed = Phase::Refused("the target shard was flushed".to_owned());
    for flush in flushes {
        for source_fails_over in [false, true] {
            let (mut source, _) = pair();
            let mut target = Shard::new(1);
            let mut attempt = Attempt::open(1, &mut source, &mut target);
            attempt.catch_up(&mut source, &mut target);
            target.reload_follower();
            flush(&mut target);
            target.reload_follower();
            if !source_fails_over {
                target.step(Step::Stage { id: 1, attempt: attempt.number, piece: attempt.pieces }, b"");
                assert_eq!(*target.phase(), flushed);
            }
            Attempt::open(1, &mut source, &mut target);
            assert_eq!((target.phase(), target.machine.staged_bytes()), (&flushed, 0));
            Attempt::open(2, &mut source, &mut target).finish(&mut source, &mut target);
            assert_eq!(target.run(&["INCR {b}n"]), [":2"], "the next migration is not affected");
        }
    }
}

#[test]
fn a_flush_of_the_target_after_the_last_piece_removes_the_arriving_keys() {
    for (flush, left) in [("FLUSHALL", [0, 0]), ("FLUSHDB", [0, 1])] {
        let (mut source, mut target) = pair();
        source.run_in(MOVING_DB, &["SET n 1"]);
        let mut attempt = Attempt::open(1, &mut source, &mut target);
        attempt.catch_up(&mut source, &mut target);
        target.run(&[flush]);
        source.step(attempt.release(), b"");
        target.assert_ignores_repetitions();
        target.step(attempt.activate(&source), b"");
        target.reload_follower();
        assert_eq!([0, MOVING_DB].map(|db| target.machine.keyspace().len(db)), left);
        assert_eq!(target.run(&["INCR {b}n"]), [":1"]);
    }
}

#[test]
fn a_new_shard_gets_the_last_version_of_a_library_with_its_slots() {
    for (change, expected) in DEPLOYMENTS {
        let (mut source, _) = pair();
        let mut target = without_slots();
        source.deploy("1");
        let mut attempt = Attempt::open(1, &mut source, &mut target);
        attempt.catch_up(&mut source, &mut target);
        source.deploy(change);
        attempt.catch_up(&mut source, &mut target);
        assert_eq!(target.call(), NOT_FOUND, "a cancelled migration would leave nothing behind");
        target.reload_follower();
        attempt.finish(&mut source, &mut target);
        target.reload_follower();
        assert_eq!(target.call(), expected, "{change}");
    }
}

#[test]
fn invariant_a_deployment_to_both_shards_holds_in_any_order() {
    for (change, expected) in DEPLOYMENTS {
        for (on_source, on_target) in (0..3).flat_map(|first| (0..3).map(move |second| (first, second))) {
            let (mut source, mut target) = pair();
            source.deploy("1");
            target.deploy("1");
            let mut attempt = Attempt::open(1, &mut source, &mut target);
            for moment in 0..3 {
                if moment < 2 {
                    attempt.catch_up(&mut source, &mut target);
                } else {
                    attempt.finish(&mut source, &mut target);
                }
                if moment == on_source {
                    source.deploy(change);
                }
                if moment == on_target {
                    target.deploy(change);
                }
                target.reload_follower();
            }
            assert_eq!(target.call(), expected, "{change} at {on_source} and {on_target}");
        }
    }
}

#[test]
fn other_code_on_the_target_is_a_conflict_only_if_the_target_has_slots() {
    let (mut source, mut target) = pair();
    let mut empty = without_slots();
    source.deploy("2");
    target.deploy("1");
    empty.deploy("1");
    let mut attempt = Attempt::open(1, &mut source, &mut target);
    attempt.export(&mut source, 0);
    let piece = attempt.unsent.make_contiguous().concat();
    target.step(Step::Stage { id: 1, attempt: attempt.number, piece: 0 }, &piece);
    let why = "the shards have different functions (Library 'lib' already exists)";
    assert_eq!(*target.phase(), Phase::Refused(why.to_owned()));
    Attempt::open(2, &mut source, &mut empty).finish(&mut source, &mut empty);
    assert_eq!([target.call(), empty.call()], [":1", ":2"]);
}

#[test]
fn scripts_of_eval_follow_their_slots_from_level_4() {
    for (level, expected) in [(3, vec![2]), (4, vec![0, 1, 2])] {
        let [mut source, mut target] = [0, 1].map(|number| Shard::at_level(number, level));
        source.evaluate(0..1);
        target.evaluate(2..3);
        let mut attempt = Attempt::open(1, &mut source, &mut target);
        attempt.catch_up(&mut source, &mut target);
        source.evaluate(1..2);
        assert_eq!(target.scripts_after_restart(), [2], "a cancelled migration would leave nothing behind");
        attempt.finish(&mut source, &mut target);
        assert_eq!(target.scripts_after_restart(), expected, "level {level}");
    }
}

#[test]
fn a_merge_keeps_the_newest_500_scripts_of_eval_and_all_loaded_ones() {
    for (on_source, on_target, kept) in [
        (1..501, 1000..1500, [251..501, 1250..1500]),
        (1..3, 1000..1500, [1..3, 1002..1500]),
        (1..401, 101..501, [1..401, 401..501]),
    ] {
        let (mut source, mut target) = pair();
        target.run_lua(&["script", "load", "return 0"]);
        source.evaluate(on_source);
        target.evaluate(on_target);
        Attempt::open(1, &mut source, &mut target).finish(&mut source, &mut target);
        let expected: Vec<u32> = [0].into_iter().chain(kept.into_iter().flatten()).collect();
        assert_eq!(target.scripts_after_restart(), expected);
    }
}
