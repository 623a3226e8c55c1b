//! Hides the optional tools from the README's test command, so that a test which needs one fails here too.

use std::fs;
use std::process::Command;

use anyhow::Result;

use crate::cargo::target_dir;
use crate::tools;

/// Rust and a C compiler.
const TOOLCHAIN: [&str; 9] = ["cargo", "rustc", "rustdoc", "cc", "gcc", "clang", "ar", "as", "ld"];

/// Without these variables, tests would find the tools that are installed below `target`.
const TOOL_VARIABLES: [&str; 4] = ["REDIS6", "REDIS8", "KVORUM_PYTHON", "KVORUM_VALKEY"];

/// Gives the command a PATH with only the toolchain and the `further` programs.
pub(crate) fn restrict(mut command: Command, further: &[&str]) -> Result<Command> {
    let directory = target_dir().join("bare-path");
    if directory.exists() {
        fs::remove_dir_all(&directory)?;
    }
    fs::create_dir_all(&directory)?;
    for name in TOOLCHAIN.iter().chain(further) {
        if let Some(program) = tools::find(name) {
            std::os::unix::fs::symlink(std::path::absolute(program)?, directory.join(name))?;
        }
    }
    command.envs(TOOL_VARIABLES.map(|name| (name, directory.join("unavailable")))).env("PATH", directory);
    Ok(command)
}
