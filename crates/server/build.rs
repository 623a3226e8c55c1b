//! Finds the commit that the program is built from. `KVORUM_BUILD_COMMIT` names it where the source has no git history.

#![allow(clippy::print_stdout, reason = "cargo reads the standard output")]

use std::process::Command;

fn git(arguments: &[&str]) -> Option<String> {
    let output =
        Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

fn checked_out() -> Option<String> {
    // A copy of the source may lie in the repository of another project.
    git(&["rev-parse", "--show-prefix"]).filter(|folder| folder == "crates/server/")?;
    let head = git(&["rev-parse", "--git-path", "HEAD"])?;
    let moves = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    // Cargo builds again every time if it has to watch a file that is missing.
    for file in [head, moves].iter().filter(|file| std::path::Path::new(file).exists()) {
        println!("cargo::rerun-if-changed={file}");
    }
    git(&["rev-parse", "--short=7", "HEAD"])
}

fn main() {
    println!("cargo::rerun-if-env-changed=KVORUM_BUILD_COMMIT");
    let commit = std::env::var("KVORUM_BUILD_COMMIT").ok().or_else(checked_out);
    println!("cargo::rustc-env=BUILD_COMMIT={}", commit.as_deref().unwrap_or("unknown"));
}
