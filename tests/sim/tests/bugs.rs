//! Checks that the simulation finds bugs that it was not written for. Each known bug is enabled again, and seeds run
//! until one violates an invariant.

mod hunts;

use std::collections::BTreeSet;
use std::process::Command;

use hunts::SeededRun;

/// When this many seeds do not show a bug, the test fails.
const SEEDS: u64 = 200;
/// Bugs that the simulation cannot show: its clients read nothing between a change and the message about it, and send no script that works too
/// long. Its entries are too small for a learner to lag, and its deposed coordinators soon wait for an entry.
/// The race with an unmarked waiter is too rare. `tests/sim/README.md` tells how they are found.
const LEFT_OUT: [&str; 5] = [
    "lagging-learner-promoted",
    "changes-told-early",
    "half-script-kept",
    "read-only-epoch-unconfirmed",
    "waiters-unmarked",
];
/// Changes of behaviour that no single version can show. Each comes with the level and the name of the
/// recording in the corpus that detects it.
const CHANGES: [(&str, u16, &str); 11] = [
    ("text-changed", 1, "commands"),
    ("cost-changed", 1, "scripts"),
    ("size-changed", 1, "commands"),
    ("eviction-changed", 2, "eviction"),
    ("aggregation-changed", 2, "series"),
    ("migration-step-changed", 2, "migration-target"),
    ("session-changed", 3, "sessions"),
    ("json-update-changed", 3, "json"),
    ("allocated-size-changed", 3, "commands"),
    ("cross-slot-changed", 4, "cross-slot-participant"),
    ("pinned-database-changed", 4, "conversion-target"),
];

/// The first seed that shows the bug. The search begins at the recorded one, and wraps around.
fn hunt(bug: &str, run: &SeededRun) -> Option<u64> {
    (run.seed..=SEEDS).chain(1..run.seed).find(|seed| {
        let mut simulator = Command::new(env!("CARGO_BIN_EXE_kvorum-sim"));
        simulator.args(["check", "--hunt", "--seeds=1", "--first", &seed.to_string(), "--bug", bug]);
        let output = simulator.args(&run.flags).output().expect("the simulator starts");
        let out = String::from_utf8_lossy(&output.stdout);
        let violation = out.lines().find(|line| line.starts_with("VIOLATION"));
        violation.inspect(|line| eprintln!("{bug}: {line:.400}")).is_some()
    })
}

#[test]
fn every_seeded_bug_has_a_test() {
    let hunts = hunts::all();
    let tested =
        hunts.iter().map(|(bug, _)| bug.as_str()).chain(LEFT_OUT).chain(CHANGES.map(|(bug, ..)| bug));
    assert_eq!(BTreeSet::from_iter(tested), kvorum_bugs::BUGS.map(|(bug, _)| bug).into());
}

#[test]
fn each_bug_is_found_within_two_hundred_seeds() {
    let hunts = hunts::all();
    let found = hunts::two_at_a_time(hunts.iter(), |(bug, run)| (bug, run.seed, hunt(bug, run)));
    let recorded = std::fs::read_to_string(hunts::FILE).expect(hunts::FILE);
    let mut current = recorded.clone();
    let mut missed = Vec::new();
    for (bug, old, new) in found {
        match new {
            Some(new) => current = current.replace(&format!("{bug} {old}"), &format!("{bug} {new}")),
            None => missed.push(bug),
        }
    }
    let update = concat!(env!("CARGO_TARGET_TMPDIR"), "/seeds.txt");
    std::fs::write(update, &current).expect(update);
    assert!(missed.is_empty(), "not found: {missed:?}");
    // The gate runs the recorded seeds, so with outdated ones it would miss these bugs.
    assert!(current == recorded, "other seeds show the bugs now: cp {update} {}", hunts::FILE);
}

/// A process has one bug, so this test runs itself again for each.
#[test]
fn the_corpus_notices_each_seeded_change() {
    if let Ok(bug) = std::env::var("KVORUM_BUG") {
        let (_, level, name) =
            CHANGES.into_iter().find(|(change, ..)| *change == bug).expect("a seeded change");
        let recordings = kvorum_corpus::Recording::of_level(level).expect("the corpus can be read");
        let recording = recordings.iter().find(|recording| recording.name == name).expect("it is recorded");
        let difference = kvorum_corpus::replay(recording).err();
        return eprintln!("{:#}", difference.expect("the corpus notices nothing"));
    }
    for (change, ..) in CHANGES {
        let mut again = Command::new(std::env::current_exe().expect("this test is a file"));
        again.args(["the_corpus_notices", "--nocapture"]).env("KVORUM_BUG", change);
        let output = again.output().expect("this test can be started");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success() && said.contains("has another outcome"), "{change}: {said}");
        eprintln!("{change}: {}", said.chars().take(200).collect::<String>());
    }
}
