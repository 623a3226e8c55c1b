//! Runs the golden scripts of `scripts/` on the bare keyspace. [`kvorum_testkit::golden`] describes their
//! format. The target `peers` runs them on Redis, and the end-to-end suite `golden_scripts` on a cluster.
//!
//! `UPDATE_SCRIPTS=1` writes the replies of the bare keyspace into the scripts.

use crate::support::scripts::{ROOT, args, scripts};
use crate::support::{Bare, Reply};
use kvorum_testkit::golden::{Script, Subject};
use std::{fs, path::Path};

/// All names stand for the same connection.
impl Subject for Bare {
    fn call(&mut self, _: &str, argv: &[Vec<u8>]) -> anyhow::Result<Reply> {
        Ok(self.run(&args(argv)))
    }
    fn sleep(&mut self, ms: u64) {
        self.now_ms += ms;
    }
    fn has_real_clock(&self) -> bool {
        false
    }
}

#[test]
fn scripts_hold_on_the_bare_keyspace() {
    play_all(Path::new(ROOT), scripts());
}

/// These are kept apart, because the Redis servers of the tests have no modules.
#[test]
fn module_scripts_hold_on_the_bare_keyspace() {
    let root = Path::new(ROOT).with_file_name("module_scripts");
    play_all(&root, Script::all(&root).unwrap());
}

/// Results that a dependency upgrade must not change. `UPDATE_SCRIPTS` leaves them alone.
#[test]
fn pinned_results_of_the_corpus_hold() {
    let scripts = Script::all(&Path::new(ROOT).join("../../../../tests/corpus/pinned")).unwrap();
    assert!(!scripts.is_empty());
    let faults: Vec<_> =
        scripts.iter().flat_map(|script| script.play(&mut Bare::new(), false).faults).collect();
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

fn play_all(root: &Path, scripts: Vec<Script>) {
    let mut faults = Vec::new();
    for script in scripts {
        let played = script.play(&mut Bare::new(), false);
        if std::env::var_os("UPDATE_SCRIPTS").is_some() {
            fs::write(root.join(&script.name), played.updated).unwrap();
        } else {
            faults.extend(played.faults);
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}
