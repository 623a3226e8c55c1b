//! `cargo xtask portability`: type-checks the whole workspace for other platforms.
//!
//! Nothing is linked or run, so the check needs only each target's standard library, and no cross compiler.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::cargo;

const TARGETS: [&str; 2] = ["aarch64-apple-darwin", "aarch64-unknown-linux-gnu"];
/// Packages whose build scripts compile C for the target.
const C_PACKAGES: [&str; 3] = ["kvorum-allocator", "libmimalloc-sys", "ring"];
/// `--all-targets` omits the test targets with `test = false`.
const SELECTIONS: [&str; 2] = ["--all-targets", "--test=*"];

/// Arguments of `cargo xtask portability`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The targets to check
    #[arg(default_values = TARGETS)]
    targets: Vec<String>,
    /// Use bin/cargo and bin/rustc of this directory, such as a conda environment
    #[arg(long, value_name = "DIR")]
    toolchain: Option<PathBuf>,
}

/// Checks each target, in `target/portability`.
///
/// # Errors
/// When the toolchain lacks a target, or the code does not compile for one.
pub fn run(args: &Args) -> Result<()> {
    let toolchain = args.toolchain.as_deref().map(std::path::absolute).transpose()?;
    let toolchain = toolchain.as_deref();
    for target in &args.targets {
        require_standard_library(toolchain, target)?;
    }
    let libraries = c_libraries()?;
    for target in &args.targets {
        for selection in SELECTIONS {
            let mut check = tool(toolchain, "cargo");
            check.args(["check", "--workspace", "--features=kvorum-sim/bugs", "--locked", "--keep-going"]);
            check.args([selection, "--target", target]);
            check.arg("--target-dir").arg(cargo::target_dir().join("portability"));
            for library in &libraries {
                // Cargo skips the build script of a library that its configuration describes.
                check.arg(format!("--config=target.{target}.{library}.rustc-link-lib=[]"));
            }
            let status = check.status().context("starting cargo")?;
            ensure!(status.success(), "the type check for {target} failed");
        }
        println!("{target}: the type check passed");
    }
    Ok(())
}

/// A command of the given toolchain, or else of the current one.
fn tool(toolchain: Option<&Path>, name: &str) -> Command {
    let Some(dir) = toolchain else { return cargo::in_workspace(name.as_ref()) };
    let mut command = cargo::in_workspace(dir.join("bin").join(name).as_os_str());
    command.env("RUSTC", dir.join("bin/rustc"));
    command
}

fn require_standard_library(toolchain: Option<&Path>, target: &str) -> Result<()> {
    let dir = cargo::output(tool(toolchain, "rustc").args(["--print=target-libdir", "--target", target]))?;
    ensure!(
        Path::new(dir.trim()).is_dir(),
        "the standard library for {target} is not installed. Install it with rustup:\n  \
         rustup target add {target}\n\
         or use a toolchain from conda-forge:\n  \
         micromamba create -p DIR -c conda-forge rust rust-std-{target}\n  \
         cargo xtask portability --toolchain DIR {target}"
    );
    Ok(())
}

/// The `links` keys of [`C_PACKAGES`]. That of ring changes with each version.
fn c_libraries() -> Result<Vec<String>> {
    let metadata = cargo::metadata()?;
    let packages = metadata["packages"].as_array().context("cargo metadata lists no packages")?;
    let with_c = packages.iter().filter(|package| C_PACKAGES.iter().any(|name| package["name"] == *name));
    Ok(with_c.filter_map(|package| package["links"].as_str().map(str::to_owned)).collect())
}
