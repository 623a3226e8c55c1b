//! `pgo`: the static server binary, built with profile-guided optimisation (PGO).
//!
//! The workload is `kvorum_testkit::training`. It runs in `kvorum-bench`, so that this crate keeps few dependencies.
//! Progress goes to standard error, which leaves standard output for the path of the binary.

mod pipeline;
pub(crate) mod profdata;
mod rustflags;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::cargo::{self, target_dir, workspace};
pub use pipeline::Pipeline;

/// The modules that a replicated write passes through.
const WRITE_PATH: [&str; 5] = [
    "kvorum_connection::connection",
    "kvorum_node::shard",
    "kvorum_raft::wal",
    "kvorum_raft::transport",
    "kvorum_keyspace::command",
];

/// Arguments of `cargo xtask pgo`.
#[derive(Debug, clap::Args)]
#[group(id = "build")]
pub struct Args {
    /// Cargo profile to build with
    #[arg(long, default_value = "dist")]
    pub(crate) profile: String,
    /// Skip the instrumented build and the training, and use this profile data from an earlier build
    #[arg(long, value_name = "FILE")]
    pub(crate) profdata: Option<PathBuf>,
}

/// Builds the binary and prints its path.
///
/// # Errors
/// Like [`build`].
pub fn run(args: &Args) -> Result<()> {
    println!("{}", build(&args.profile, args.profdata.as_deref())?.display());
    Ok(())
}

/// Builds the binary with a Cargo profile, and returns its path. Trains unless `profdata` is given.
///
/// # Errors
/// Like [`Pipeline::train`] and [`Pipeline::optimise`].
pub fn build(profile: &str, profdata: Option<&Path>) -> Result<PathBuf> {
    ensure!(cfg!(all(target_os = "linux", target_env = "gnu")), "PGO builds require Linux with glibc");
    let pipeline = Pipeline {
        workspace: workspace(),
        target_dir: &target_dir(),
        package: "kvorum",
        profile,
        required_modules: &WRITE_PATH,
    };
    match profdata {
        Some(profdata) => pipeline.optimise(profdata),
        None => pipeline.optimise(&pipeline.train(&workload_sources()?, workload)?),
    }
}

fn workload(binary: &Path) -> Command {
    let mut command = cargo::command(&["run", "--locked", "--package=kvorum-bench", "--", "train"]);
    command.arg(binary).stderr(Stdio::inherit());
    command
}

fn workload_sources() -> Result<Vec<PathBuf>> {
    let dir = workspace().join("tools/testkit/src/training");
    let entries = dir.read_dir().with_context(|| dir.display().to_string())?;
    let mut files = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise only a full PGO build would notice that one was renamed.
    #[test]
    fn the_write_path_and_the_workload_exist() {
        for module in WRITE_PATH {
            let path = workspace().join(module.replace("kvorum_", "crates/").replace("::", "/src/"));
            assert!(path.is_dir() || path.with_extension("rs").is_file(), "{module}");
        }
        assert!(!workload_sources().unwrap().is_empty());
    }
}
