//! Hides the optional tools from the README's test command, so that a test which needs one fails here too.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use anyhow::Result;

use crate::cargo::target_dir;
use crate::tools;

/// Rust and a C compiler.
const TOOLCHAIN: [&str; 9] = ["cargo", "rustc", "rustdoc", "cc", "gcc", "clang", "ar", "as", "ld"];

/// These may add to the toolchain, as in `CC="sccache gcc-13"`.
const COMPILER_VARIABLES: [&str; 2] = ["CC", "RUSTC_WRAPPER"];

/// Without these variables, tests would find the tools that are installed below `target`.
const TOOL_VARIABLES: [&str; 4] = ["REDIS6", "REDIS8", "KVORUM_PYTHON", "KVORUM_VALKEY"];

/// Gives the command a PATH with only the toolchain and the `further` programs.
pub(crate) fn restrict(mut command: Command, further: &[&str]) -> Result<Command> {
    let directory = target_dir().join("bare-path");
    if directory.exists() {
        fs::remove_dir_all(&directory)?;
    }
    fs::create_dir_all(&directory)?;
    let configured = COMPILER_VARIABLES.map(|name| std::env::var(name).unwrap_or_default()).join(" ");
    let mut names = BTreeSet::from_iter(configured.split_whitespace().filter(|word| !word.contains('/')));
    names.extend(TOOLCHAIN.iter().chain(further));
    for name in names {
        if let Some(program) = tools::find(name) {
            std::os::unix::fs::symlink(std::path::absolute(program)?, directory.join(name))?;
        }
    }
    command.envs(TOOL_VARIABLES.map(|name| (name, directory.join("unavailable")))).env("PATH", directory);
    Ok(command)
}
