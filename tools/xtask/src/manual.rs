//! Builds `docs/` as a searchable site. `tests/manual.rs` checks the links, and needs no mdBook.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};

use crate::cargo::{in_workspace, target_dir};
use crate::tools::{self, Tool};
use crate::{cpu, prepare};

/// Offers to install mdBook if it is missing, and builds the site.
///
/// # Errors
/// When mdBook is missing, fails or warns.
pub fn run() -> Result<()> {
    prepare::require(&[Tool::Mdbook])?;
    build()
}

pub(crate) fn build() -> Result<()> {
    let site = target_dir().join("manual");
    let mut mdbook = in_workspace(tools::mdbook().as_os_str());
    mdbook.args(["build", "docs", "--dest-dir"]).arg(&site).env("MDBOOK_LOG", "warn");
    let child = mdbook.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().context("starting mdbook")?;
    let output = cpu::wait_with_output(child)?;
    // mdBook only warns of a placeholder such as <name>, which a browser would hide as an unknown tag.
    let warnings = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success() && warnings.is_empty(), "mdbook: {warnings}");
    println!("{}", site.join("index.html").display());
    Ok(())
}
