//! Trials of scripts: the state after the take-back equals the state before, and a replica that redoes the records has the state of the trial.

use crate::determinism::{Generator, configure, pack};
use crate::support::{Rendered, Standalone, halting};
use kvorum_cluster::{EntryBuilder, FEATURE_LEVEL, Header, ShardMachine, Trial, Unobserved};
use kvorum_keyspace::{Budget, Halt, argv, lookup};

const TRIALS: u64 = 2_000;

/// A write with its database, and the work after which its scripts are killed.
type Step = (u16, Vec<u8>, u64);

/// Tries some writes, of which the last one runs Lua. Returns the parts, the replies of the scripts, and the data at the end of the trial.
fn try_all(machine: &mut ShardMachine, header: Header, steps: &[Step]) -> (Vec<u8>, Vec<String>, Vec<u8>) {
    run_all(machine.trial(header, |work| work()), steps)
}

fn run_all(mut trial: Trial<'_>, steps: &[Step]) -> (Vec<u8>, Vec<String>, Vec<u8>) {
    let mut replies = Rendered::default();
    for (db, packed, work) in steps {
        let args = argv::unpack(&mut packed.as_slice()).unwrap();
        let command = lookup(args[0]).unwrap().resolve(&args).unwrap();
        match command.runs_lua(&args) {
            true => trial.script((command, *db, &args), &halting(*work, Halt::Killed), &mut replies).unwrap(),
            false => trial.command(*db, packed),
        }
    }
    let data = trial.machine().keyspace().dump();
    (trial.finish().parts().to_vec(), replies.0, data)
}

fn steps(log: &mut Generator) -> Vec<Step> {
    let mut steps = Vec::new();
    loop {
        let packed = match log.below(10) {
            0 => log.transaction(),
            1 if log.chance(8) => {
                let calls = [
                    "'swapdb', 0, 1",
                    "'flushdb'",
                    "'set', 'key:3', 1",
                    "'swapdb', 1, 2",
                    "'del', 'key:3', 'key:6'",
                ];
                let script: String =
                    (0..4).map(|_| format!("redis.call({}) ", calls[log.below(5) as usize])).collect();
                pack(&["eval", &script, "0"])
            }
            1..6 => pack(&log.script()),
            _ => pack(&log.command()),
        };
        let runs_lua = {
            let args = argv::unpack(&mut packed.as_slice()).unwrap();
            lookup(args[0]).unwrap().resolve(&args).unwrap().runs_lua(&args)
        };
        steps.push((log.db(), packed, if log.chance(5) { 100 * log.below(5) } else { 2_000 }));
        if runs_lua && log.chance(4) {
            return steps;
        }
    }
}

#[test]
fn invariant_a_trial_is_taken_back_exactly_and_redone_exactly() {
    let mut log = Generator::new(43, 90);
    let (mut leader, mut follower) = (ShardMachine::new(), ShardMachine::new());
    let (mut killed, mut failed, mut served) = (0, 0, 0);
    for index in 0..TRIALS {
        log.clock_ms += log.below(200);
        let ceiling =
            if log.chance(10) { leader.keyspace().used_memory() + log.below(9_000) } else { u64::MAX };
        let budget = Budget { ceiling, room: ceiling, ..Budget::NONE };
        let header = Header {
            feature_level: FEATURE_LEVEL,
            clock_ms: log.clock_ms,
            seed: log.below(u64::MAX),
            out_of_memory: log.chance(30),
            budget,
        };
        let (mut entry, mut expected) = (EntryBuilder::new(header), None);
        if index == 0 {
            entry.configure(&configure(1));
        } else if log.chance(20) {
            entry.tick(log.below(10));
        } else {
            let (steps, before) = (steps(&mut log), leader.snapshot().dump());
            let mut fork = leader.fork();
            let (machine, is_forked) = if log.chance(4) { (&mut fork, true) } else { (&mut leader, false) };
            let (parts, replies, data) = try_all(machine, header, &steps);
            drop(fork);
            assert!(
                leader.snapshot().dump() == before,
                "trial {index} has left something, forked: {is_forked}"
            );
            killed += replies.iter().filter(|reply| reply.contains("Script killed")).count();
            failed += replies.iter().filter(|reply| reply.contains("stop")).count();
            entry.guard(index, 0).extend(&parts);
            expected = Some(data);
        }
        let (entry, waiters) = (entry.finish(), leader.keyspace().waiters());
        for replica in [&mut leader, &mut follower] {
            replica.apply(index, 1, &entry, &mut Unobserved).unwrap();
            assert!(
                expected.as_ref().is_none_or(|data| replica.keyspace().dump() == *data),
                "entry {index} differs from its trial"
            );
        }
        served += usize::from(leader.keyspace().waiters() < waiters);
        assert_eq!(
            (leader.next_deadline(), leader.keyspace().used_memory()),
            (follower.next_deadline(), follower.keyspace().used_memory())
        );
        if log.chance(200) {
            follower = ShardMachine::restore(&mut follower.snapshot().dump().as_slice()).unwrap();
        }
    }
    let expired = leader.keyspace().stats().expired_keys;
    assert!(
        killed > 100 && failed > 100 && served > 20 && expired > 50,
        "{killed} {failed} {served} {expired}"
    );
}

/// The leader applies each entry up to three entries late. The serial replica tries each script on its applied state.
#[test]
fn invariant_scripts_behind_entries_in_flight_equal_serial_execution() {
    let mut log = Generator::new(47, 90);
    let (mut leader, mut serial) = (ShardMachine::new(), ShardMachine::new());
    let mut in_flight: Vec<Vec<u8>> = Vec::new();
    let apply = |machine: &mut ShardMachine, entry: &[u8]| {
        machine.apply(machine.applied().map_or(0, |last| last + 1), 1, entry, &mut Unobserved).unwrap();
    };
    let mut overlapped = 0;
    for index in 0..TRIALS / 3 {
        log.clock_ms += log.below(200);
        let header = Header {
            feature_level: FEATURE_LEVEL,
            clock_ms: log.clock_ms,
            seed: log.below(u64::MAX),
            out_of_memory: false,
            budget: Budget::NONE,
        };
        let mut entry = EntryBuilder::new(header);
        let mut expected = None;
        if index == 0 {
            entry.configure(&configure(1));
        } else if log.chance(20) {
            entry.tick(log.below(10));
        } else {
            let steps = steps(&mut log);
            let before = leader.snapshot().dump();
            // A script that was rolled back stays in its replica's own cache, which is not part of the state.
            leader = ShardMachine::restore(&mut before.as_slice()).unwrap();
            serial = ShardMachine::restore(&mut serial.snapshot().dump().as_slice()).unwrap();
            let trial = leader.trial_behind(in_flight.iter().map(Vec::as_slice), header, |work| work());
            let tried = trial.map(|trial| (trial.predicted_state().unwrap(), run_all(trial, &steps)));
            assert!(leader.snapshot().dump() == before, "trial {index} has left something");
            let (parts, replies, data) = try_all(&mut serial, header, &steps);
            entry.guard(index, 0);
            if let Some((state, behind)) = tried {
                assert_eq!(behind.1, replies, "trial {index}");
                assert!(behind.0 == parts, "trial {index} has other effects");
                overlapped += usize::from(!in_flight.is_empty());
                entry.expect(state);
            }
            entry.extend(&parts);
            expected = Some(data);
        }
        apply(&mut serial, in_flight.push_mut(entry.finish()));
        assert!(expected.is_none_or(|data| serial.keyspace().dump() == data), "entry {index} was skipped");
        while in_flight.len() > log.below(4) as usize {
            apply(&mut leader, &in_flight.remove(0));
        }
    }
    assert!(overlapped > 200, "{overlapped}");
}

#[test]
fn a_trial_behind_an_entry_that_never_came_is_skipped() {
    let mut shard = Standalone::new();
    shard.run(&["SET n 1"]);
    let header = Header {
        feature_level: FEATURE_LEVEL,
        clock_ms: shard.machine.clock_ms(),
        seed: 1,
        out_of_memory: false,
        budget: Budget::NONE,
    };
    let set = |value| EntryBuilder::new(header).command(0, &pack(&["SET", "n", value])).clone().finish();
    for (applied, expected) in [("20", ":21"), ("10", ":12")] {
        let next = shard.machine.applied().unwrap() + 1;
        let trial = shard.machine.trial_behind([&set("10")[..]], header, |work| work()).unwrap();
        let state = trial.predicted_state().unwrap();
        let (parts, ..) = run_all(trial, &[(0, pack(&COUNT), u64::MAX)]);
        let script =
            EntryBuilder::new(header).guard(next + 1, 0).expect(state).extend(&parts).clone().finish();
        let term = shard.machine.term();
        shard.machine.apply(next, term, &set(applied), &mut Unobserved).unwrap();
        shard.machine.apply(next + 1, term, &script, &mut Unobserved).unwrap();
        assert_eq!(shard.run(&["INCR n"]), [expected]);
    }
}

const COUNT: [&str; 3] = ["EVAL", "return redis.call('SET', 'n', (redis.call('GET', 'n') or 0) + 1)", "0"];

#[test]
fn the_writes_of_a_trial_count_only_directly_behind_its_state() {
    let mut shard = Standalone::new();
    let (_, parts) = shard.try_script(&COUNT);
    let next = shard.machine.applied().unwrap() + 1;
    shard.run(&["SET n 7"]);
    shard.apply(|entry| _ = entry.guard(next, 0).extend(&parts));
    assert_eq!(shard.run(&["INCR n"]), [":8"]);

    // Chunks are the only entries that may come between.
    for (between, expected) in [(true, ":9"), (false, ":11")] {
        let (_, parts) = shard.try_script(&COUNT);
        let (next, total) = (shard.machine.applied().unwrap() + 1, parts.len() as u64);
        shard.apply(|entry| _ = entry.chunk(0, total, &parts[..5]));
        shard.reload();
        if between {
            shard.apply(|entry| _ = entry.tick(1));
        }
        shard.apply(|entry| _ = entry.chunk(5, total, &parts[5..]));
        shard.apply(|entry| _ = entry.guard(next + 2, total));
        assert_eq!(
            (shard.machine.assembling_bytes(), shard.run(&["INCR n"])),
            (0, vec![expected.to_owned()])
        );
    }
}

#[test]
fn no_replica_runs_lua_from_level_2_on() {
    let mut shard = Standalone::new();
    assert_eq!(shard.run(&["EVAL return 0", "SCRIPT LOAD return"]), ["-Incomplete", "-Incomplete"]);
}

#[test]
fn the_bytes_of_effects_are_frozen() {
    let mut shard = Standalone::new();
    let script = ["EVAL", "redis.call('DEL', 'absent') redis.call('GET', 'k') redis.call('INCR', 'k')", "0"];
    shard.script(&script);
    let (_, parts) = shard.try_script(&script);
    // Kind, length, database, a seed, and the one command that has changed something.
    assert_eq!((&parts[..3], &parts[11..]), (&[8, 17, 0][..], &b"\x02\x04INCR\x01k"[..]));
}

#[test]
fn a_take_back_restores_the_oldest_tombstones_and_long_strings() {
    let mut shard = Standalone::new();
    shard.script(&["EVAL", "for n = 1, 5000 do redis.call('SET', n, n) redis.call('DEL', n) end redis.call('SETRANGE', 'long', 9000, 'x')", "0"]);
    let before = shard.machine.snapshot().dump();
    let script = "redis.call('SETBIT', 'long', 77, 1) redis.call('APPEND', 'long', 'y') redis.call('SETRANGE', 'long', 8990, string.rep('z', 99)) \
                  redis.call('BITFIELD', 'long', 'SET', 'u9', 5, 300, 'INCRBY', 'i5', 99000, 3) for n = 1, 9 do redis.call('SET', n, n) redis.call('DEL', n) end";
    assert_eq!(shard.try_script(&["EVAL", script, "0"]).0, ["_"]);
    assert!(shard.machine.snapshot().dump() == before);
}

#[test]
fn the_memory_of_the_server_bounds_replies_and_writes_of_a_script() {
    let mut shard = Standalone::new();
    shard.run(&["SETRANGE page 999999 x"]);
    shard.budget = Budget { ceiling: 64 << 20, room: 64 << 20, ..Budget::NONE };
    let before = shard.machine.checksum();
    for (script, error) in [
        (
            "redis.call('SET', 'a', 1) local t = {} for i = 1, 2000 do t[i] = 'page' end redis.pcall('MGET', unpack(t))",
            "more memory than server-memory",
        ),
        (
            "local page = redis.call('GET', 'page') while true do redis.pcall('SET', 'a', page) end",
            "its writes take more than",
        ),
        (
            "local page = redis.call('GET', 'page') while true do redis.call('PUBLISH', 'c', page) end",
            "more memory than server-memory",
        ),
    ] {
        let reply = shard.script(&["EVAL", script, "0"]);
        assert!(reply[0].contains("has changed nothing") && reply[0].contains(error), "{script}: {reply:?}");
        assert_eq!(shard.machine.checksum(), before);
    }
}

#[test]
fn a_function_sees_its_library_as_it_was_loaded() {
    let mut shard = Standalone::new();
    let library = "#!lua name=l\nlocal n, t = 0, {} redis.register_function('reads', function() return {n, #t, tostring({})} end) \
                   redis.register_function('counts', function() n = n + 1 return n end) \
                   redis.register_function('inserts', function() table.insert(t, 1) return #t end)";
    assert_eq!(shard.script(&["FUNCTION", "LOAD", library]), ["$l"]);
    let first = shard.script(&["FCALL", "reads", "0"]);
    for function in ["counts", "inserts"].repeat(2) {
        assert_eq!(shard.script(&["FCALL", "reads", "0"]), first);
        assert_eq!(shard.script(&["FCALL", function, "0"]), [":1"]);
    }
    shard.reload();
    assert_eq!(shard.script(&["FCALL", "reads", "0"]), first);
}
