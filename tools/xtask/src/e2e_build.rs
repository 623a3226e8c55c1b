//! The build for the simulation and the end-to-end suites.
//!
//! It has the profile and the features of `cargo test --workspace`, and so reuses its third-party crates and keeps its
//! overflow checks and debug assertions. `.cargo/e2e.toml` optimises the crates in which those suites spend their time.

use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::cargo::{self, target_dir, workspace};
use crate::report::at_idle;

const ARGUMENTS: [&str; 10] = [
    "build",
    "--workspace",
    "--config=.cargo/e2e.toml",
    "--bin=kvorum",
    "--bin=kvorum-jepsen",
    "--bin=kvorum-proxy",
    "--bin=kvorum-sim",
    "--test=e2e",
    "--test=simulation",
    "--test=bugs",
];

/// The executables of the build.
#[derive(Debug)]
pub struct E2eBuild {
    /// The server. It contains the seeded bugs, but only `KVORUM_BUG` enables one.
    pub server: PathBuf,
    /// `kvorum-jepsen`.
    pub jepsen: PathBuf,
    pub(crate) end_to_end: PathBuf,
    pub(crate) simulation: PathBuf,
    pub(crate) bugs: PathBuf,
}

impl E2eBuild {
    /// Builds what is outdated, at the lowest priority.
    ///
    /// # Errors
    /// When cargo fails.
    pub fn run() -> Result<E2eBuild> {
        let mut build = cargo::build_command(&ARGUMENTS);
        // In the usual directory, the binaries would replace those that the quick tests are running.
        build.env("CARGO_TARGET_DIR", target_dir().join("e2e")).env("CARGO_BUILD_BUILD_DIR", target_dir());
        build.env("OUTER_RUSTC_WRAPPER", std::env::var_os("RUSTC_WRAPPER").unwrap_or_default());
        build.env("RUSTC_WRAPPER", workspace().join("tools/xtask/link-statically.sh"));
        let mut built = cargo::executables(at_idle(&build))?;
        let mut take = |name: &str| built.remove(name).with_context(|| format!("cargo has built no {name}"));
        Ok(E2eBuild {
            server: take("kvorum")?,
            jepsen: take("kvorum-jepsen")?,
            end_to_end: take("e2e")?,
            simulation: take("simulation")?,
            bugs: take("bugs")?,
        })
    }
}
