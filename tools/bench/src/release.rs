//! Builds the programs of releases from the git history.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use kvorum_testkit::os::binary::{target_dir, workspace};

/// The commit of the release that can run in one cluster with this version: 0.4.0.
pub(crate) const UPGRADABLE: [&str; 1] = ["ffd3d35"];

/// The program of a commit, in the profile `release`. It is built once, and kept below `target/releases`.
pub(crate) fn program(commit: &str) -> Result<PathBuf> {
    let releases = target_dir().join("releases");
    let program = releases.join(format!("kvorum-{commit}"));
    if program.is_file() {
        return Ok(program);
    }
    // Outside of this workspace, whose cargo configuration must not count.
    let source = tempfile::tempdir()?;
    let mut archive = Command::new("git")
        .args(["archive", commit])
        .current_dir(workspace())
        .stdout(Stdio::piped())
        .spawn()?;
    let files = archive.stdout.take().context("git has no output")?;
    let unpacked = Command::new("tar").arg("-x").current_dir(&source).stdin(files).status()?;
    ensure!(
        archive.wait()?.success() && unpacked.success(),
        "commit {commit} is not in the history: `git fetch --unshallow`"
    );
    let mut build = Command::new(kvorum_xtask::cargo::program());
    build.args(["build", "--release", "--locked", "--bin", "kvorum"]).env_remove("CARGO_TARGET_DIR");
    // The archive has no git metadata.
    build.env("KVORUM_BUILD_COMMIT", commit);
    ensure!(build.current_dir(&source).status()?.success(), "commit {commit} cannot be built");
    std::fs::create_dir_all(&releases)?;
    let unfinished = program.with_extension("tmp");
    std::fs::copy(source.path().join("target/release/kvorum"), &unfinished)?;
    std::fs::rename(unfinished, &program)?;
    Ok(program)
}
