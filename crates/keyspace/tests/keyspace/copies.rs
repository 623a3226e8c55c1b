//! A stream has the bytes of the moment at which it began, whatever is written while it reads the live tables.

use crate::support::{Bare, LEVEL, copies::Interleaved, generated::Generator};
use kvorum_keyspace::{Budget, CopyHost, SplitMix64};

const KEYS: &[&[u8]] = &[b"a", b"b", b"c", b"d", b"", b"{tag}e"];

#[test]
fn no_command_changes_a_stream() {
    for level in [1, LEVEL] {
        let host = Interleaved::new(Bare::at_level(level), |_, _| {});
        let mut generated = Generator::new(level.into(), KEYS);
        for round in 0..1500 {
            let expected = host.bare.lock().unwrap().keyspace.dump();
            let snapshot = host.snapshot();
            for _ in 0..8 {
                let mut bare = host.bare.lock().unwrap();
                bare.keyspace.set_budget(Budget { room: 1 << 20, ..Budget::NONE });
                bare.now_ms += 700;
                bare.run(&generated.command().iter().map(Vec::as_slice).collect::<Vec<_>>());
                let now_ms = bare.now_ms;
                bare.keyspace.expire_due(now_ms, round % 2);
            }
            assert!(snapshot.dump() == expected, "level {level}, round {round}");
            assert_eq!((host.meter().bytes(), host.meter().bulk_bytes()), (0, 0));
        }
    }
}

/// Writes that split and join the segments of one large slot, and change many small slots.
fn churn(bare: &mut Bare, random: &mut SplitMix64, commands: usize, removes: bool) {
    for _ in 0..commands {
        let number = random.draw() % 3000;
        let key = if number < 2500 { format!("{{b}}{number}") } else { format!("k{number}") };
        bare.db = u16::from(random.draw().is_multiple_of(8));
        let value = "v".repeat(1 + (random.draw() % 1500) as usize);
        bare.line(&match random.draw() % 8 {
            _ if removes => format!("DEL {key}"),
            0 => format!("PEXPIRE {key} 5000"),
            1 => format!("APPEND {key} x"),
            2 => format!("RENAME {key} {{b}}{}", number / 2),
            3 => format!("HSET {{b}}hash {key} {value}"),
            _ => format!("SET {key} {value}"),
        });
    }
}

#[test]
fn streams_follow_splits_joins_swaps_flushes_and_trials() {
    for seed in 0..8 {
        let mut random = SplitMix64::new(seed);
        let mut bare = Bare::new();
        churn(&mut bare, &mut random, 4000, false);
        let expected = bare.keyspace.dump();
        let mut turns = 0;
        let host = Interleaved::new(bare, move |bare, _| {
            turns += 1;
            let is_trial = random.draw().is_multiple_of(4);
            if is_trial {
                bare.keyspace.begin_trial(bare.now_ms);
            }
            churn(bare, &mut random, if turns < 8 { 1500 } else { 20 }, seed % 2 == 0);
            if turns == 2 + seed {
                bare.line(["SWAPDB 0 1", "FLUSHDB", "FLUSHALL"][seed as usize % 3]);
            }
            if is_trial {
                bare.keyspace.feed_copies();
                bare.keyspace.take_back();
            }
        });
        let snapshots = [host.snapshot(), host.snapshot()];
        let files =
            [(); 2].map(|()| host.bare.lock().unwrap().keyspace.rdb_file(0, true, Some(host.clone())));
        assert!(snapshots.iter().all(|snapshot| snapshot.dump() == expected), "seed {seed}");
        let [first, second] = files.map(|file| {
            let mut bytes = Vec::new();
            file.write(&mut bytes).unwrap();
            bytes
        });
        assert!(first == second, "seed {seed}");
        assert_eq!((host.meter().bytes(), host.meter().bulk_bytes()), (0, 0));
    }
}

#[test]
fn a_stream_frees_flushed_keys_as_it_advances() {
    for tag in ["key", "{slot}"] {
        let mut bare = Bare::new();
        for n in 0..4000 {
            bare.line(&format!("SET {tag}{n} {}", "v".repeat(1000)));
        }
        let data_bytes = bare.keyspace.used_memory();
        let (sender, readings) = std::sync::mpsc::channel();
        let host = Interleaved::new(bare, move |bare, meter| {
            bare.line("FLUSHALL");
            sender.send(meter.bulk_bytes()).unwrap();
        });
        host.snapshot().dump();
        let readings: Vec<u64> = readings.try_iter().collect();
        assert!(
            readings[0] > data_bytes * 3 / 4 && readings[readings.len() - 1] < data_bytes / 4,
            "{readings:?}"
        );
    }
}

#[test]
fn a_trial_that_changes_the_ttl_of_a_long_string_patches_it_in_place() {
    let address = |bare: &Bare| {
        let reader = bare.keyspace.reader(0, bare.now_ms, bare.now_ms);
        let kvorum_keyspace::value::ValueRef::String(text) = reader.peek(b"long").unwrap().value else {
            panic!("no string")
        };
        text.as_ptr()
    };
    let mut bare = Bare::new();
    for line in ["SETRANGE long 100000 x", "APPEND long x", "EXPIRE long 50"] {
        bare.line(line);
    }
    let before = (bare.keyspace.dump(), bare.keyspace.next_deadline(), address(&bare));
    for last in ["EXPIRE long 7", "DEL long", "RENAME long other", "FLUSHALL"] {
        let _metered = bare.keyspace.meter_trial(false, Interleaved::new(Bare::new(), |_, _| {}));
        bare.keyspace.begin_trial(bare.now_ms);
        for line in ["EXPIRE long 9", "APPEND long y", "PERSIST long", "SETBIT long 5 1"] {
            bare.line(line);
            assert_eq!(address(&bare), before.2, "{line}");
        }
        bare.line(last);
        bare.keyspace.take_back();
        assert!((bare.keyspace.dump(), bare.keyspace.next_deadline(), address(&bare)) == before, "{last}");
    }
}
