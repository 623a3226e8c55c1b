//! Loads the golden scripts.

use kvorum_testkit::golden::Script;
use std::path::Path;

pub const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts");

pub fn scripts() -> Vec<Script> {
    let scripts = Script::all(Path::new(ROOT)).unwrap();
    assert!(scripts.len() > 10, "the scripts are where they should be");
    scripts
}

pub fn args(argv: &[Vec<u8>]) -> Vec<&[u8]> {
    argv.iter().map(Vec::as_slice).collect()
}
