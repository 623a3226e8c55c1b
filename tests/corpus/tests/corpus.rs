//! Replays the corpus of each released level, and checks that it covers what it should.

#![allow(clippy::unwrap_used, reason = "a test may fail by panicking")]

use kvorum_cluster::{
    BASE_LEVEL, Entry, EpochPart, FEATURE_LEVEL, LoggedReply, MAX_MEMORY_POLICY, Part, Phase, SessionPart,
    ShardMachine,
};
use kvorum_corpus::{Recording, Snapshot, replay};
use kvorum_keyspace::{command, home_slot, lookup, records};
use serde_json::Value;
use std::collections::BTreeSet;

/// What the logs of a level contain, as pairs of a category and a name.
#[derive(Default)]
struct Coverage {
    found: BTreeSet<(&'static str, String)>,
    outcomes: String,
    /// The eviction policy at the current entry.
    policy: i64,
}

impl Coverage {
    fn of_level(level: u16) -> Coverage {
        let mut coverage = Coverage::default();
        for recording in Recording::of_level(level).unwrap() {
            for entry in recording.entries.iter().filter(|entry| !entry.content.is_empty()) {
                coverage.outcomes += &String::from_utf8_lossy(&entry.outcome);
                if recording.is_meta() {
                    let envelope: Value = serde_json::from_slice(&entry.content).unwrap();
                    coverage.add_variant("meta", &envelope["command"]);
                    continue;
                }
                for part in Entry::decode(&entry.content).unwrap().parts() {
                    coverage.add_part(part.unwrap());
                }
            }
        }
        coverage
    }

    fn add(&mut self, category: &'static str, name: &str) {
        self.found.insert((category, name.to_owned()));
    }

    fn add_variant(&mut self, category: &'static str, value: &Value) {
        // A variant without fields is a string.
        let name = value.as_str().unwrap_or_else(|| value.as_object().unwrap().keys().next().unwrap());
        self.add(category, name);
    }

    fn add_part(&mut self, part: Part<'_>) {
        let name_of = |argv: &[&[u8]]| lookup(argv[0]).unwrap().resolve(argv).unwrap().name;
        let kind = match part {
            Part::Command { argv, .. } => {
                self.add("command", name_of(&argv));
                if argv[0].eq_ignore_ascii_case(b"ts.createrule")
                    && let Some(aggregator) = argv.get(4)
                {
                    self.add("rule", &String::from_utf8_lossy(aggregator));
                }
                "command"
            }
            Part::Effects(effects) => {
                for record in records(effects) {
                    self.add("effect", name_of(&record.unwrap().argv));
                }
                "effects"
            }
            Part::Configure(configure) => {
                self.policy = configure.settings.get(MAX_MEMORY_POLICY).map_or(-1, |value| value.number());
                "configure"
            }
            Part::Evict(_) => {
                self.add("policy", &self.policy.to_string());
                "evict"
            }
            Part::Move { step, .. } => {
                self.add_variant("step", &serde_json::to_value(step).unwrap());
                "move"
            }
            Part::Epoch(part) => match *part {
                EpochPart::Lock { extends: 0, .. } => "lock",
                EpochPart::Lock { .. } => "extended-lock",
                EpochPart::Finish(delivery) if !delivery.has_effects() => "abort",
                EpochPart::Finish(_) => "finish",
                EpochPart::Stage(_) => "stage",
                EpochPart::Commit { .. } => "commit",
                EpochPart::Forget { .. } => "forget-delivery",
            },
            Part::Round(_) => "round",
            Part::Tick { .. } => "tick",
            Part::Check => "check",
            Part::Shift { .. } => "shift",
            Part::Chunk { .. } => "chunk",
            Part::Assembled { .. } => "assembled",
            Part::Guard { chunked: 0, .. } => "guard",
            Part::Guard { .. } => "chunked-guard",
            Part::Expect(_) => "expect",
            Part::Uses(_) => "uses",
            Part::Session(SessionPart::Open { .. }) => "open",
            Part::Session(SessionPart::Close { forgets: false, .. }) => "close",
            Part::Session(SessionPart::Close { .. }) => "forget",
            Part::Session(SessionPart::Batch { .. }) => "batch",
            Part::Session(SessionPart::End) => "batch-end",
            Part::Session(SessionPart::Read { .. }) => "read",
            Part::Session(SessionPart::Reply(LoggedReply::Withheld)) => "withheld-reply",
            Part::Session(SessionPart::Reply(LoggedReply::Referring { .. })) => "referring-reply",
            Part::Session(SessionPart::Reply(_)) => "reply",
        };
        self.add("part", kind);
    }

    #[track_caller]
    fn assert_has(&self, category: &'static str, names: &str) {
        let is_missing = |name: &&str| !self.found.contains(&(category, (*name).to_owned()));
        let missing: Vec<&str> = names.split(' ').filter(is_missing).collect();
        assert!(missing.is_empty(), "{category}: {missing:?} missing");
    }

    #[track_caller]
    fn assert_has_writes(&self, level: u16, except: &[&str]) {
        let writes = command::data().rows().filter(|row| row.is_write() && row.level <= level);
        let names: Vec<&str> = writes.map(|row| row.name).filter(|name| !except.contains(name)).collect();
        self.assert_has("command", &names.join(" "));
        self.assert_has("command", "exec stop-waiting");
    }

    #[track_caller]
    fn assert_has_outcomes(&self, texts: &[&str]) {
        for text in texts {
            assert!(self.outcomes.contains(text), "no outcome contains {text}");
        }
    }
}

/// Every level below the newest is released, so a new level cannot be opened without a corpus for the last.
#[test]
fn this_build_gives_the_recorded_replies_checksums_and_data() {
    for level in BASE_LEVEL..FEATURE_LEVEL {
        for recording in Recording::of_level(level).unwrap() {
            if let Err(difference) = replay(&recording) {
                panic!("level {level}: {difference:#}");
            }
        }
    }
}

#[test]
fn level_1_covers_every_write_part_and_script_ending() {
    let coverage = Coverage::of_level(1);
    coverage.assert_has_writes(1, &[]);
    coverage.assert_has("part", "command configure tick check chunk assembled");
    coverage.assert_has_outcomes(&["script-work-limit", "script-memory-limit", "user_script:1"]);
    coverage.assert_has_outcomes(&["OOM", "waits as", "is served"]);
}

#[test]
fn level_2_covers_every_write_part_policy_aggregator_and_migration_step() {
    assert_covers_the_features_of_level_2(&Coverage::of_level(2), 2);
}

#[test]
fn level_3_also_covers_sessions_and_module_types() {
    assert_covers_the_features_of_level_3(&Coverage::of_level(3), 3);
}

#[test]
fn level_4_also_covers_epochs_databases_and_sites() {
    let coverage = Coverage::of_level(4);
    assert_covers_the_features_of_level_3(&coverage, 4);
    coverage.assert_has("part", "lock extended-lock commit finish abort forget-delivery");
    coverage.assert_has("part", "shift batch-end referring-reply");
    coverage.assert_has("command", "await-key");
    coverage.assert_has("meta", "convert enable_databases choose_leader choose_leader_zone reset_choices");
    coverage.assert_has_outcomes(&["is committed", "has ended early", r#""demotion":1"#, r#""demotion":2"#]);
}

fn assert_covers_the_features_of_level_3(coverage: &Coverage, level: u16) {
    assert_covers_the_features_of_level_2(coverage, level);
    coverage.assert_has("part", "open close forget batch read reply withheld-reply");
    coverage.assert_has("effect", "json.del topk.add");
    coverage.assert_has("policy", "8 9");
    coverage.assert_has("meta", "recover_shards");
    coverage.assert_has_outcomes(&["has run", "is blocked", "is open", "is closed"]);
}

fn assert_covers_the_features_of_level_2(coverage: &Coverage, level: u16) {
    // The log holds only the effects of commands that run Lua.
    coverage.assert_has_writes(
        level,
        &["eval", "evalsha", "fcall", "script|load", "function|load", "function|restore"],
    );
    coverage.assert_has("effect", "script-add library-add set spop xadd expire ts.add");
    coverage.assert_has("part", "command configure tick check chunk assembled");
    coverage.assert_has("part", "guard chunked-guard effects evict uses move");
    coverage.assert_has("policy", "0 1 2 3 4 5 6");
    coverage.assert_has("rule", "avg sum min max range count first last twa");
    coverage.assert_has("rule", "std.p std.s var.p var.s countnan countall");
    coverage.assert_has("step", "open release undo begin stage activate discard");
    coverage.assert_has("meta", "set_users backed_up relocate raise_level");
    coverage.assert_has("meta", "add_shard remove_shard move_slots cancel_moves end_move");
    coverage.assert_has_outcomes(&["OOM", "waits as", "is served"]);
    coverage.assert_has_outcomes(&[
        r#""phase":"sending""#,
        r#""phase":{"released""#,
        r#""phase":{"undone":"cancelled""#,
        r#""phase":{"undone":{"failed""#,
        r#""phase":{"receiving""#,
        r#""phase":{"refused""#,
        r#""phase":"arrived""#,
        r#""phase":"discarded""#,
    ]);
}

#[test]
fn level_2_has_a_snapshot_with_staged_keys() {
    let shard = &snapshots(2, "migration-target")[0];
    assert!(matches!(shard.last_move().unwrap().phase, Phase::Receiving { .. }));
    assert!(shard.staged_bytes() > 0);
}

#[test]
fn level_4_has_snapshots_during_an_epoch_and_during_the_migration_of_a_database() {
    assert!(snapshots(4, "cross-slot-coordinator").iter().any(|shard| !shard.epochs().outbox().is_empty()));
    assert!(snapshots(4, "cross-slot-participant").iter().any(|shard| shard.epochs().lock().is_some()));
    let migration = snapshots(4, "conversion-target")[0].last_move().unwrap().clone();
    assert!(matches!(migration.phase, Phase::Receiving { .. }));
    assert!(migration.slots.contains(home_slot(3).unwrap()));
}

fn snapshots(level: u16, name: &str) -> Vec<ShardMachine> {
    let recordings = Recording::of_level(level).unwrap();
    let recording = recordings.iter().find(|recording| recording.name == name).unwrap();
    let restore = |snapshot: &Snapshot| ShardMachine::restore(&mut snapshot.content.as_slice()).unwrap();
    recording.snapshots.iter().map(restore).collect()
}
