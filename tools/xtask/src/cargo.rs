//! The workspace, and commands of cargo in it.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::cpu;

/// Arguments that another program reads.
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub struct Passed {
    /// Passed on unchanged
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub arguments: Vec<String>,
}

pub(crate) fn workspace() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("this crate lies two folders below the root")
}

pub(crate) fn target_dir() -> PathBuf {
    workspace().join(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

/// The cargo that has started this program.
pub fn program() -> OsString {
    std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into())
}

/// A command of cargo in the workspace.
pub fn command(arguments: &[&str]) -> Command {
    let mut command = in_workspace(&program());
    command.args(arguments);
    command
}

pub(crate) fn in_workspace(program: &OsStr) -> Command {
    let mut command = Command::new(program);
    command.current_dir(workspace());
    // `cargo run` has set these for this program. Build scripts that watch them would make cargo rebuild what a direct call has built.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    // The text of an error says enough, and would be lost among the hundred lines of its backtrace.
    command.env("RUST_LIB_BACKTRACE", "0");
    command
}

/// Makes the compiler's allocator, jemalloc, use transparent huge pages and keep freed memory, which saves CPU time.
/// Only for commands that run no tests, because Redis reads the same variable.
pub(crate) fn with_huge_pages(mut command: Command) -> Command {
    if cfg!(target_os = "linux") {
        command.env("MALLOC_CONF", "thp:always,metadata_thp:always,dirty_decay_ms:-1");
    }
    command
}

/// Runs a command, and returns its standard output.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let child = child.with_context(|| format!("starting {}", command.get_program().display()))?;
    let output = cpu::wait_with_output(child)?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// Cargo's description of all packages that are built on this platform.
pub(crate) fn metadata() -> Result<Value> {
    metadata_for(&["host-tuple"])
}

/// Like [`metadata`], for these platforms.
pub(crate) fn metadata_for(platforms: &[&str]) -> Result<Value> {
    let mut metadata = command(&["metadata", "--locked", "--format-version=1"]);
    metadata.args(platforms.iter().map(|platform| format!("--filter-platform={platform}")));
    Ok(serde_json::from_str(&output(&mut metadata)?)?)
}

/// Runs a command that builds. Returns its executables by the names of their targets; the unit tests of libraries and programs are left out.
pub(crate) fn build(arguments: &[&str]) -> Result<BTreeMap<String, PathBuf>> {
    executables(build_command(arguments))
}

/// The command of [`build`], for callers that adjust it.
pub(crate) fn build_command(arguments: &[&str]) -> Command {
    let (task, rest) = arguments.split_at(1);
    with_huge_pages(command(
        &[task, &["--locked", "--message-format=json-render-diagnostics"], rest].concat(),
    ))
}

/// Runs a [`build_command`], and returns the same as [`build`].
pub(crate) fn executables(mut build: Command) -> Result<BTreeMap<String, PathBuf>> {
    let arguments: Vec<String> = build.get_args().map(|argument| argument.display().to_string()).collect();
    let output = cpu::wait_with_output(build.stdout(Stdio::piped()).spawn().context("starting cargo")?)?;
    ensure!(output.status.success(), "cargo {} failed", arguments.join(" "));
    let executable = |line: &str| {
        let message: Value = serde_json::from_str(line).ok()?;
        let target = &message["target"];
        let is_wanted = message["profile"]["test"] == false || target["kind"][0] == "test";
        is_wanted.then_some((target["name"].as_str()?.to_owned(), message["executable"].as_str()?.into()))
    };
    Ok(String::from_utf8_lossy(&output.stdout).lines().filter_map(executable).collect())
}
