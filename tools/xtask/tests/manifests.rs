//! Checks what the manifests promise: which code is optimised, which checks tests have, and which files crates ship.
#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

const MANIFEST: &str = include_str!("../../../Cargo.toml");
const E2E_CONFIG: &str = include_str!("../../../.cargo/e2e.toml");

/// The `key = value` lines of a table.
fn table(file: &'static str, header: &str) -> BTreeMap<&'static str, &'static str> {
    let lines = file.lines().skip_while(|line| *line != header).skip(1);
    lines.take_while(|line| !line.starts_with('[')).filter_map(|line| line.split_once(" = ")).collect()
}

#[test]
fn installed_and_packaged_binaries_have_no_unoptimised_code() {
    assert!(!MANIFEST.contains("[profile.release.") && !MANIFEST.contains("[profile.dist."));
    assert_eq!(table(MANIFEST, "[profile.release]")["opt-level"], "2");
    assert_eq!(table(MANIFEST, "[profile.dist]")["opt-level"], "3");
}

#[test]
fn the_first_command_optimises_the_request_path() {
    assert!(include_str!("../../../README.md").contains("cargo run --profile quick -- dev"));
    assert_eq!(table(MANIFEST, "[profile.quick]"), [("inherits", "\"release\"")].into());
    let overrides = table(MANIFEST, "[profile.quick.package]");
    assert!(!overrides.is_empty(), "the overrides were not found");
    for name in [
        "resp",
        "connection",
        "frontend",
        "proxy",
        "replica",
        "memory",
        "endpoint",
        "node",
        "raft",
        "cluster",
        "keyspace",
        "script",
        "json",
        "tls",
    ] {
        assert_ne!(overrides.get(format!("kvorum-{name}.opt-level").as_str()), Some(&"0"), "{name}");
    }
}

#[test]
fn all_tests_share_third_party_crates_and_keep_the_runtime_checks() {
    let overrides = table(E2E_CONFIG, "[profile.dev.package]");
    assert!(!overrides.is_empty() && overrides.keys().all(|key| key.starts_with("kvorum-")), "{overrides:?}");
    for check in ["overflow-checks", "debug-assertions"] {
        assert!(!MANIFEST.contains(check) && !E2E_CONFIG.contains(check), "{check}");
    }
}

#[test]
fn the_image_uses_dist_by_default() {
    let dockerfile = include_str!("../../../deploy/docker/Dockerfile");
    assert!(dockerfile.lines().any(|line| line == "ARG PROFILE=dist"));
}

#[test]
fn crates_with_derived_code_ship_its_licence() {
    assert_eq!(include_str!("../../../crates/script/LICENSE-LUA"), include_str!("../../../LICENSE-LUA"));
    assert_eq!(
        include_str!("../../../crates/keyspace/LICENSE-REDIS"),
        include_str!("../../../LICENSE-REDIS")
    );
}

/// Cargo does not discover the targets of that package, so an unlisted one would be skipped silently.
#[test]
fn every_keyspace_test_is_a_target() {
    let dir = Path::new("../../crates/keyspace/tests");
    let manifest = fs::read_to_string(dir.join("Cargo.toml")).unwrap();
    let names = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let roots = names.map(|name| if name.ends_with(".rs") { name } else { name + "/main.rs" });
    for root in roots.filter(|root| dir.join(root).exists()).chain(["../src/lib.rs".to_owned()]) {
        assert!(manifest.contains(&format!("path = \"{root}\"")), "{root}");
    }
}

/// Searching a crate for doc tests takes seconds, so most turn that off. An example there would be skipped silently.
#[test]
fn only_crates_with_examples_run_doc_tests() {
    for entry in fs::read_dir("../../crates").unwrap() {
        let dir = entry.unwrap().path();
        let runs_doc_tests = !fs::read_to_string(dir.join("Cargo.toml")).unwrap().contains("doctest = false");
        assert_eq!(runs_doc_tests, has_example(&dir.join("src")), "{}", dir.display());
    }
}

fn has_example(path: &Path) -> bool {
    if path.is_dir() {
        return fs::read_dir(path).unwrap().any(|entry| has_example(&entry.unwrap().path()));
    }
    let source = fs::read_to_string(path).unwrap_or_default();
    let fences = source.lines().filter(|line| line.contains("/// ```") || line.contains("//! ```"));
    fences.step_by(2).any(|opening| !opening.ends_with("text"))
}
