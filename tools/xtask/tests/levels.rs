//! No code serves clients differently for a feature that every served level has.

#![allow(clippy::unwrap_used, reason = "a test may fail by panicking")]

use std::fs;
use std::path::{Path, PathBuf};

/// The code that may test for such a feature, below `crates/`, with the reason.
const EXCEPTIONS: [(&str, &str); 12] = [
    ("keyspace/", "apply"),
    ("cluster/src/shard/", "apply"),
    ("cluster/src/settings/mod.rs", "apply"),
    ("cluster/src/topology/meta.rs", "apply"),
    ("cluster/src/topology/mod.rs", "apply"),
    ("cluster/src/topology/moves.rs", "apply"),
    ("cluster/src/topology/ports.rs", "apply"),
    ("cluster/src/topology/shards.rs", "apply"),
    ("cluster/src/recount.rs", "old data is counted again before its level rises"),
    ("node/src/data_dir/identity.rs", "a directory keeps its format until its level rises"),
    ("node/src/peer/addresses.rs", "moved servers must find each other before the level can rise"),
    ("node/src/shard/proposer/steps.rs", "a migration ends at its old level"),
];

fn crates() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../crates")
}

/// The features up to the oldest served level, from the arms of `Feature::level`.
fn universal_features() -> Vec<String> {
    let source = fs::read_to_string(crates().join("keyspace/src/level.rs")).unwrap();
    let number_before = |text: &str, end: char| text.split(end).next().unwrap().parse::<u16>().unwrap();
    let oldest = number_before(source.split("OLDEST_SERVED_LEVEL: u16 = ").nth(1).unwrap(), ';');
    let arms = source.split("match self {").nth(1).unwrap().split('}').next().unwrap();
    let mut features = Vec::new();
    for arm in arms.split_inclusive(',').filter(|arm| arm.contains("=>")) {
        let (names, level) = arm.split_once("=> ").unwrap();
        if number_before(level, ',') <= oldest {
            features.extend(names.split('|').map(|name| name.trim().to_owned()));
        }
    }
    features
}

fn sources(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let entries = entries.filter(|path| !path.ends_with("tests"));
    let files = entries.flat_map(|path| if path.is_dir() { sources(&path) } else { vec![path] });
    files.filter(|path| path.extension().is_some_and(|end| end == "rs")).collect()
}

#[test]
fn only_replay_and_readers_test_for_features_of_every_served_level() {
    let features = universal_features();
    let names_one = |line: &str| {
        let mut paths = line.split(|letter: char| !letter.is_alphanumeric() && letter != ':');
        paths.any(|path| features.iter().any(|feature| path.ends_with(feature)))
    };
    let mut debt = Vec::new();
    let mut unneeded = Vec::from(EXCEPTIONS);
    for path in sources(&crates()) {
        let name = path.strip_prefix(crates()).unwrap().to_str().unwrap();
        for line in fs::read_to_string(&path).unwrap().lines().filter(|line| names_one(line)) {
            unneeded.retain(|(start, _)| !name.starts_with(start));
            if !EXCEPTIONS.iter().any(|(start, _)| name.starts_with(start)) {
                debt.push(format!("{name}: {}", line.trim()));
            }
        }
    }
    assert!(debt.is_empty(), "every served level passes these checks, so delete them: {debt:#?}");
    assert!(unneeded.is_empty(), "these exceptions match nothing: {unneeded:#?}");
}
