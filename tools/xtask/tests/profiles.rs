//! Checks that packages and the image contain no unoptimised code.

use std::collections::BTreeMap;

const MANIFEST: &str = include_str!("../../../Cargo.toml");

/// The `key = value` lines of a table in the workspace's manifest.
fn table(header: &str) -> BTreeMap<&'static str, &'static str> {
    let lines = MANIFEST.lines().skip_while(|line| *line != header).skip(1);
    lines.take_while(|line| !line.starts_with('[')).filter_map(|line| line.split_once(" = ")).collect()
}

#[test]
fn dist_resets_every_override_that_it_inherits() {
    let inherited = table("[profile.release.package]");
    assert!(!inherited.is_empty(), "the overrides of `release` were not found");
    let expected: BTreeMap<_, _> = inherited.into_keys().map(|key| (key, "3")).collect();
    assert_eq!(table("[profile.dist.package]"), expected);
    assert_eq!(table("[profile.dist]")["opt-level"], "3");
}

#[test]
fn the_image_uses_dist_by_default() {
    let dockerfile = include_str!("../../../deploy/docker/Dockerfile");
    assert!(dockerfile.lines().any(|line| line == "ARG PROFILE=dist"));
}
