//! Replays the corpus of level 1, and checks that it covers what it should.

#![allow(clippy::unwrap_used, reason = "a test may fail by panicking")]

use kvorum_cluster::{Entry, Part};
use kvorum_corpus::{Recording, replay};
use kvorum_keyspace::{command, lookup};
use std::collections::BTreeSet;

#[test]
fn this_build_gives_the_recorded_replies_checksums_and_data() {
    for recording in Recording::of_level(1).unwrap() {
        if let Err(difference) = replay(&recording) {
            panic!("{difference:#}");
        }
    }
}

#[test]
fn every_write_command_and_every_kind_of_part_is_in_it() {
    let recordings = Recording::of_level(1).unwrap();
    let entries = recordings.iter().filter(|recording| !recording.is_meta()).flat_map(|shard| &shard.entries);
    let (mut commands, mut kinds) = (BTreeSet::new(), Vec::new());
    for entry in entries.filter(|entry| !entry.content.is_empty()) {
        for part in Entry::decode(&entry.content).unwrap().parts().map(Result::unwrap) {
            if let Part::Command { argv, .. } = &part {
                commands.insert(lookup(argv[0]).unwrap().resolve(argv).unwrap().name);
            }
            if !kinds.contains(&std::mem::discriminant(&part)) {
                kinds.push(std::mem::discriminant(&part));
            }
        }
    }
    let writes = command::data().rows().filter(|row| row.is_write() && row.level == 1).map(|row| row.name);
    let missing: Vec<&str> =
        writes.chain(["exec", "stop-waiting"]).filter(|name| !commands.contains(name)).collect();
    assert_eq!((missing, kinds.len()), (vec![], 6));
}

#[test]
fn scripts_end_in_every_way_and_clients_wait() {
    let recordings = Recording::of_level(1).unwrap();
    let outcomes = recordings.iter().flat_map(|recording| &recording.entries);
    let outcomes: String = outcomes.map(|entry| String::from_utf8_lossy(&entry.outcome)).collect();
    for text in ["script-work-limit", "script-memory-limit", "user_script:1", "OOM", "waits as", "is served"]
    {
        assert!(outcomes.contains(text), "{text}");
    }
}
