//! JSON documents and probabilistic values keep their exact state wherever the keyspace copies them.

use crate::support::generated::ODD;
use crate::support::module_commands::{self, CREATIONS, KEYS, ModuleCommands};
use crate::support::{Bare, LEVEL, Reply, SETTINGS, TreeSink, copies::Interleaved, number, payload};
use kvorum_keyspace::{
    Budget, Context, DefragCursor, DefragStep, Error, Keyspace, ModuleKind, Purpose, Run, Staging, StoredKey,
    command, fallback_payload, lookup, slot_of,
};
use std::collections::BTreeSet;
use std::convert::Infallible;

fn args(words: &[Vec<u8>]) -> Vec<&[u8]> {
    words.iter().map(Vec::as_slice).collect()
}

/// One value of each type. The t-digest has unmerged samples.
fn sample() -> Bare {
    let mut bare = Bare::new();
    let writes =
        ["BF.MADD b 1 2 3 4 5", "CF.ADD c 1", "CMS.INCRBY m 1 2", "TOPK.ADD k 1", "TDIGEST.ADD t 3 1 2"];
    for line in CREATIONS.into_iter().chain(writes) {
        assert!(!bare.line(line).contains("error"), "{line}");
    }
    bare
}

fn digest(bare: &mut Bare) -> String {
    bare.line("DEBUG DIGEST")
}

/// Runs a command as an entry with this seed does. Every other entry has no free memory.
fn apply(bare: &mut Bare, args: &[&[u8]], seed: u64) -> Result<Reply, Error> {
    bare.keyspace.set_budget(Budget { room: (seed % 2) << 16, ..Budget::NONE });
    let row = lookup(args[0]).unwrap().resolve(args)?;
    row.check_arity(args)?;
    let mut out = TreeSink::default();
    let outcome = match row.run {
        Run::Write(run) => bare.keyspace.writer(0, bare.now_ms, seed).run((row, run), args, &mut out),
        _ => bare.dispatch(args, &mut out),
    };
    assert!(outcome.is_ok() || out.is_empty(), "{} has replied before its error", row.name);
    outcome.map(|()| out.into_reply())
}

fn seeds() -> std::ops::Range<u64> {
    0..number("KVORUM_RUNS", 4)
}

#[test]
fn replicas_agree_across_snapshots_trials_and_defragmentation() {
    let mut changers = BTreeSet::new();
    for seed in seeds() {
        let [mut steady, mut disturbed] = [sample(), sample()];
        let mut commands = ModuleCommands::new(seed);
        let mut cursor = DefragCursor::default();
        for step in 0..600 {
            let words = commands.command();
            let what = format!("seed {seed}, step {step}: {}", words.join(&b' ').escape_ascii());
            let sequence = steady.keyspace.sequence();
            let reply = apply(&mut steady, &args(&words), step);
            // Only one replica runs the commands that claim to change nothing.
            if steady.keyspace.sequence() != sequence {
                assert!(reply.is_ok(), "{what}");
                assert_eq!(apply(&mut disturbed, &args(&words), step), reply, "{what}");
                changers.insert(lookup(&words[0]).unwrap().name);
            }
            match step % 8 {
                0 => disturbed.reload(),
                1 => {
                    disturbed.keyspace.begin_trial(disturbed.now_ms);
                    for seed in 0..4 {
                        let _ = apply(&mut disturbed, &args(&commands.command()), seed);
                    }
                    disturbed.keyspace.take_back();
                }
                2 => _ = DefragStep::new(&mut cursor, 1000, &|_| true).run(&mut disturbed.keyspace),
                3 => assert!(steady.keyspace.dump() == disturbed.keyspace.dump(), "{what}"),
                _ => {}
            }
            assert_eq!(steady.keyspace.used_memory(), disturbed.keyspace.used_memory(), "{what}");
            for bare in [&mut steady, &mut disturbed] {
                bare.now_ms += 20;
                bare.keyspace.expire_due(bare.now_ms, KEYS.len());
            }
        }
    }
    // LOADCHUNK needs the output of SCANDUMP, and `sample` has run the creations.
    changers.extend(["bf.loadchunk", "cf.loadchunk"]);
    changers.extend(CREATIONS.map(|line| lookup(line.split(' ').next().unwrap().as_bytes()).unwrap().name));
    let writes = command::data().rows().filter(|row| row.is_write() && module_commands::has(row));
    let missing: Vec<_> = writes.map(|row| row.name).filter(|name| !changers.contains(name)).collect();
    assert!(missing.is_empty(), "these never changed anything: {missing:?}");
}

#[test]
fn a_slot_migration_repeats_writes_and_a_snapshot_ignores_them() {
    let keys = KEYS.iter().copied().chain(ODD.map(str::as_bytes));
    let slots = Vec::from_iter(BTreeSet::from_iter(keys.map(slot_of)));
    for seed in seeds() {
        let host = Interleaved::new(sample(), |_, _| {});
        let mut commands = ModuleCommands::new(100 + seed);
        for round in 0..8 {
            let snapshot = host.snapshot();
            let mut source = host.bare.lock().unwrap();
            let before = source.keyspace.dump();
            source.keyspace.begin_redo();
            let export = source.keyspace.export(&slots);
            for step in 0..60 {
                source.now_ms += 20;
                let _ = apply(&mut source, &args(&commands.command()), step);
            }
            let mut target = Bare { now_ms: source.now_ms, ..Bare::new() };
            let mut staging = Staging::new(&mut target.keyspace, source.keyspace.limits().clone());
            let mut stage =
                |bytes: &[u8]| staging.stage(&mut target.keyspace, false, bytes, Context::default());
            export.write(&mut |piece| stage(&piece.bytes).map_err(std::io::Error::other)).unwrap();
            for piece in source.keyspace.take_redo().unwrap() {
                assert_eq!(stage(&piece.bytes), Ok(()), "seed {seed}, round {round}");
            }
            staging.activate(&mut target.keyspace, &slots);
            let digests = "DEBUG DIGEST-VALUE j b c m k t x";
            assert_eq!(target.line(digests), source.line(digests), "seed {seed}, round {round}");
            drop(source);
            assert!(snapshot.dump() == before, "seed {seed}, round {round}");
        }
    }
}

/// A server answers the other writes without a log entry if their keys do not exist.
#[test]
fn only_writes_that_are_flagged_create_keys() {
    let mut commands = ModuleCommands::new(1);
    let mut bare = Bare::new();
    for _ in 0..2000 {
        let words = commands.command();
        if lookup(&words[0]).unwrap().needs_keys() {
            bare.run(&args(&words));
            assert_eq!(bare.keyspace.sequence(), 0, "{}", words[0].escape_ascii());
        }
    }
}

fn visit_stored(bare: &Bare, mut visit: impl FnMut(&StoredKey<'_>)) {
    let purpose = Purpose::Visit(&mut |key| {
        visit(key);
        Ok(())
    });
    Keyspace::restore(SETTINGS, LEVEL, 0, purpose, &mut &bare.keyspace.dump()[..]).unwrap();
}

#[test]
fn backups_and_migrations_keep_the_exact_state_of_small_and_large_values() {
    let mut origin = sample();
    origin.line("BF.INSERT large CAPACITY 120000 ITEMS a b c");
    origin.line(&format!(r#"JSON.SET long $ ["{}"]"#, "x".repeat(70_000)));
    let [mut restored, mut rebuilt, mut migrated] = [(); 3].map(|()| Bare::new());
    let mut slots = Vec::new();
    visit_stored(&origin, |key| {
        assert!(key.module_kind().is_some());
        slots.push(key.slot);
        restored.run(&[b"RESTORE", key.name, b"0", &key.dump()]);
        let Ok(()) = key.rebuild::<Infallible>(key.name, 0, &mut |words| {
            assert!(words.concat().len() < 66_000);
            rebuilt.run(&args(&words));
            Ok(())
        });
    });
    let expected = (digest(&mut origin), origin.keyspace.used_memory());
    origin.migrate(&slots, &mut migrated);
    for mut copy in [restored, rebuilt, migrated] {
        assert_eq!((digest(&mut copy), copy.keyspace.used_memory()), expected);
    }
}

#[test]
fn restore_chunks_keeps_the_ttl_and_rejects_other_lists() {
    let mut bare = sample();
    bare.line("RPUSH list junk junk");
    let before = bare.keyspace.dump();
    for kind in ModuleKind::ALL {
        assert!(bare.line(&format!("RESTORE-CHUNKS list {}", kind.name())).contains("Bad data format"));
    }
    for (rest, error) in
        [("list hash", "unknown type"), ("j ReJSON-RL", "WRONGTYPE"), ("x ReJSON-RL", "no such key")]
    {
        assert!(bare.line(&format!("RESTORE-CHUNKS {rest}")).contains(error), "{rest}");
    }
    assert!(bare.keyspace.dump() == before);
    visit_stored(&sample(), |key| {
        bare.line("DEL x");
        let Ok(()) = key.rebuild::<Infallible>(b"x", 0, &mut |words| {
            bare.line("EXPIRE x 9");
            bare.run(&args(&words));
            Ok(())
        });
        assert_eq!(
            [bare.line("TYPE x"), bare.line("TTL x")],
            [key.module_kind().unwrap().name(), "(integer) 9"]
        );
    });
}

/// Each value in the module's format and in the native one.
fn payloads() -> Vec<Vec<u8>> {
    let mut bare = sample();
    let mut payloads = Vec::new();
    visit_stored(&sample(), |key| {
        payloads.extend([bare.run(&[b"DUMP", key.name]).bytes().unwrap().to_vec(), key.dump()]);
    });
    assert_eq!(payloads.len(), 2 * ModuleKind::ALL.len());
    payloads
}

#[test]
fn corrupt_payloads_make_no_harmful_value() {
    let mut random = kvorum_testkit::random::Random::new(number("KVORUM_SEED", 1));
    for dump in payloads().iter().cycle().take(number("KVORUM_COMMANDS", 360) as usize) {
        payload::check(&crate::support::dumps::damaged(
            dump.split_last_chunk::<10>().unwrap().0,
            &mut random,
        ));
    }
}

#[test]
fn level_2_has_no_module_types() {
    let mut old = Bare::at_level(2);
    for dump in payloads() {
        let restore: &[&[u8]] = &[b"RESTORE", b"x", b"0", &dump];
        assert_eq!(Bare::new().run(restore).render(), "OK");
        assert_eq!(old.run(restore), Reply::Error("ERR Bad data format".into()));
        assert_eq!(fallback_payload(&dump, SETTINGS.hash_seed), None);
    }
    let mut call = |name: &str| old.run(&[b"EVAL", b"return redis.call(ARGV[1])", b"0", name.as_bytes()]);
    let unknown = call("nonsense");
    for row in command::data().rows().filter(|row| module_commands::has(row) || row.name == "restore-chunks")
    {
        assert_eq!((row.level, &call(row.container())), (3, &unknown), "{}", row.name);
    }
    assert!(Keyspace::restore(SETTINGS, 2, 0, Purpose::Load, &mut &sample().keyspace.dump()[..]).is_err());
}

#[test]
fn restore_rejects_a_compressed_value_that_does_not_fit() {
    let mut bare = Bare::new();
    bare.line("CMS.INITBYDIM m 25000 1");
    let dump = bare.run(&[b"DUMP", b"m"]);
    bare.keyspace.set_budget(Budget { room: 150_000, ..Budget::NONE });
    let restored = bare.dispatch(&[b"RESTORE", b"x", b"0", dump.bytes().unwrap()], &mut TreeSink::default());
    assert_eq!(restored, Err(Error::OVER_SERVER_MEMORY));
}

#[test]
fn dump_needs_memory_for_the_text_of_a_document() {
    let mut bare = Bare::new();
    bare.line(&format!("JSON.SET j $ [{}0]", "0,".repeat(999)));
    // One megabyte of control characters prints as six.
    bare.line(&format!(r#"JSON.SET j $[*] "{}""#, r"\u0001".repeat(1000)));
    bare.keyspace.set_budget(Budget { ceiling: 0, room: 0, ..Budget::NONE });
    assert_eq!(bare.dispatch(&[b"DUMP", b"j"], &mut TreeSink::default()), Err(Error::OVER_SERVER_MEMORY));
}

#[test]
fn a_small_document_takes_as_much_memory_as_a_string() {
    let mut bare = Bare::new();
    bare.line("JSON.SET document $ {}");
    let usage = bare.run(&[b"MEMORY", b"USAGE", b"document"]);
    assert!(matches!(usage, Reply::Int(..=32)), "{usage:?}");
    bare.line(&format!(r#"JSON.SET document $.a "{}""#, "x".repeat(1000)));
    bare.line("JSON.CLEAR document");
    assert_eq!(bare.run(&[b"MEMORY", b"USAGE", b"document"]), usage);
}

#[test]
fn the_type_numbers_in_snapshots_are_frozen() {
    for (index, creation) in CREATIONS.into_iter().enumerate() {
        let mut bare = Bare::new();
        bare.line(creation);
        // The type, the change sequence and the key.
        let head = [0x20 + index as u8, 1, 1, KEYS[index][0]];
        assert!(bare.keyspace.dump().windows(4).any(|bytes| bytes == head), "{creation}");
    }
}

#[test]
fn large_values_are_freed_lazily() {
    let document = format!("JSON.SET j $ [{}0]", r#""a-string-of-some-length","#.repeat(2000));
    for (create, remove) in
        [("BF.RESERVE b 0.01 100000", "DEL b"), (&document, "JSON.DEL j"), (&document, "JSON.SET j $ 1")]
    {
        let mut bare = Bare::new();
        bare.line(create);
        bare.line(remove);
        assert_eq!(bare.keyspace.garbage(), 1, "{remove}");
    }
}
