//! Checks that the simulation finds bugs that it was not written for. Each known bug is enabled again, and seeds run
//! until one violates an invariant.

use std::process::Command;

use parking_lot::Mutex;

/// When this many seeds do not show a bug, the test fails.
const SEEDS: u64 = 200;
/// Bugs that the simulation cannot show: its clients read nothing between a change and the message about it, and send no script that works too
/// long. Its entries are too small for a learner to lag. `docs/testing.md` tells how they are found.
const LEFT_OUT: [&str; 3] = ["lagging-learner-promoted", "changes-told-early", "half-script-kept"];
/// Changes of behaviour that no single version can show. Each comes with the level and the name of the
/// recording in the corpus that detects it.
const CHANGES: [(&str, u16, &str); 6] = [
    ("text-changed", 1, "commands"),
    ("cost-changed", 1, "scripts"),
    ("size-changed", 1, "commands"),
    ("eviction-changed", 2, "eviction"),
    ("aggregation-changed", 2, "series"),
    ("migration-step-changed", 2, "migration-target"),
];

/// Bugs that the life-cycle test finds.
const OF_LIFECYCLE: [&str; 4] = [
    "dead-majority-configured",
    "replica-count-forgotten",
    "failed-move-not-undone",
    "founds-without-listening",
];

/// Bugs that need moves of slots.
const OF_MOVES: [&str; 3] = ["release-unguarded", "activated-early", "released-move-undone"];

/// Violations of the session rules S1 to S7.
const OF_SESSIONS: [&str; 9] = [
    "closed-session-runs",
    "move-keeps-sessions",
    "asked-before-closing",
    "lanes-not-in-snapshot",
    "missing-reply-not-run",
    "reads-not-logged",
    "script-reply-not-logged",
    "served-waiter-unmarked",
    "closed-session-waits",
];

/// Seeds that have shown rare bugs. A hunt begins there and wraps around, so an outdated one only costs time.
const FIRST_SEEDS: [(&str, u64); 24] = [
    ("lease-without-restart-rule", 154),
    ("no-read-barrier", 51),
    ("membership-without-joint", 65),
    ("transfer-keeps-lease", 13),
    ("reads-outlast-promise", 10),
    ("missed-changes-untold", 6),
    ("released-move-undone", 4),
    ("old-data-trusted", 17),
    ("stuck-leader-stays", 32),
    ("age-unchecked", 25),
    ("old-waiters-served", 94),
    ("wake-up-missed", 30),
    ("functions-lost", 12),
    ("guard-ignored", 101),
    ("replica-count-forgotten", 22),
    ("failed-move-not-undone", 20),
    ("vote-forgotten", 3),
    ("founds-without-listening", 2),
    ("deposed-leader-answers", 2),
    ("expiry-too-slow", 3),
    ("dead-majority-configured", 2),
    ("snapshot-unchecked", 11),
    ("vote-for-any-log", 3),
    ("watch-ignored", 3),
];

fn hunt(bug: &str) -> Result<String, String> {
    let first = FIRST_SEEDS.iter().find(|(name, _)| *name == bug).map_or(1, |(_, seed)| *seed);
    hunt_from(bug, first, SEEDS + 1 - first).or_else(|later| hunt_from(bug, 1, first - 1).map_err(|_| later))
}

fn hunt_from(bug: &str, first: u64, seeds: u64) -> Result<String, String> {
    let is_usual_run = !OF_LIFECYCLE.contains(&bug) && !OF_SESSIONS.contains(&bug);
    let output = Command::new(env!("CARGO_BIN_EXE_kvorum-sim"))
        .args(["check", "--hunt", "--first", &first.to_string(), "--seeds", &seeds.to_string(), "--bug", bug])
        .args(["--jobs", "1"])
        .args(OF_MOVES.contains(&bug).then_some("--moves"))
        .args(OF_LIFECYCLE.contains(&bug).then_some("--lifecycle"))
        .args(OF_SESSIONS.contains(&bug).then_some("--endpoint"))
        // A short promise leaves a wrong lease little time to show.
        .args((bug != "reads-outlast-promise" && is_usual_run).then_some("--long-promises"))
        .output()
        .map_err(|error| error.to_string())?;
    let out = String::from_utf8_lossy(&output.stdout);
    let found = out.lines().find(|line| line.starts_with("VIOLATION"));
    let summary = out.lines().last().unwrap_or_default();
    match found {
        Some(found) => Ok(format!("{bug}: {summary}: {found}")),
        None => Err(format!("{bug} was not found: {summary} {}", String::from_utf8_lossy(&output.stderr))),
    }
}

#[test]
fn each_bug_is_found_within_two_hundred_seeds() {
    let names = kvorum_bugs::BUGS
        .iter()
        .map(|(name, _)| *name)
        .filter(|name| !LEFT_OUT.contains(name) && CHANGES.iter().all(|(change, ..)| change != name));
    // Most bugs show in their first seed, so hunts run in parallel, rather than the seeds of one hunt.
    let waiting = Mutex::new(names);
    let work = || std::iter::from_fn(|| waiting.lock().next()).map(hunt).collect::<Vec<_>>();
    let hunts = std::thread::scope(|scope| {
        let other = scope.spawn(work);
        [work(), other.join().expect("no hunt panics")].concat()
    });
    for hunt in &hunts {
        match hunt {
            Ok(text) | Err(text) => eprintln!("{}", text.chars().take(400).collect::<String>()),
        }
    }
    let missed: Vec<_> = hunts.into_iter().filter_map(Result::err).collect();
    assert!(missed.is_empty(), "{missed:#?}");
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
