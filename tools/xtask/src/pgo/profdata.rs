//! Finds and runs `llvm-profdata`. The format of raw profiles changes between major versions of LLVM, so its version
//! must be that of rustc's LLVM.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::cargo::{in_workspace, output};
use crate::tools;

/// An `llvm-profdata` of the right version.
pub(crate) struct LlvmProfdata(PathBuf);

impl LlvmProfdata {
    /// Takes `LLVM_PROFDATA` if it is set, and otherwise searches rustup's `llvm-tools` and `PATH`.
    pub(crate) fn find() -> Result<LlvmProfdata> {
        let major = rustc_llvm_major()?;
        let matches = |program: &PathBuf| {
            let version = output(Command::new(program).args(["merge", "--version"]));
            version.is_ok_and(|text| llvm_major(&text) == Some(major))
        };
        if let Some(program) = std::env::var_os("LLVM_PROFDATA").map(PathBuf::from) {
            ensure!(matches(&program), "LLVM_PROFDATA={} is not llvm-profdata {major}", program.display());
            return Ok(LlvmProfdata(program));
        }
        let candidates = [
            Some(Path::new(rustc("--print=target-libdir")?.trim()).with_file_name("bin/llvm-profdata")),
            tools::find(&format!("llvm-profdata-{major}")),
            tools::find("llvm-profdata"),
        ];
        candidates.into_iter().flatten().find(matches).map(LlvmProfdata).with_context(|| {
            format!(
                "PGO requires llvm-profdata {major}: run `rustup component add llvm-tools` or \
                 `apt-get install llvm-{major}`, or set LLVM_PROFDATA"
            )
        })
    }

    /// Merges the raw profiles in a directory. Fails if any of them is corrupt.
    pub(super) fn merge(&self, raw: &Path, merged: &Path) -> Result<()> {
        output(Command::new(&self.0).args(["merge", "--failure-mode=any", "-o"]).arg(merged).arg(raw))
            .map(drop)
    }

    /// The symbols of the functions with a non-zero count.
    pub(super) fn executed_functions(&self, profdata: &Path) -> Result<BTreeSet<String>> {
        let names = output(Command::new(&self.0).args(["show", "--covered"]).arg(profdata))?;
        // A local symbol is listed as `codegen unit;symbol`.
        Ok(names.lines().filter_map(|name| name.rsplit(';').next()).map(str::to_owned).collect())
    }
}

pub(crate) fn rustc_llvm_major() -> Result<u32> {
    llvm_major(&rustc("-vV")?).context("rustc reports no LLVM version")
}

fn rustc(argument: &str) -> Result<String> {
    output(in_workspace(&std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into())).arg(argument))
}

fn llvm_major(text: &str) -> Option<u32> {
    let (_, version) = text.split_once("LLVM version")?;
    version.trim_start_matches([':', ' ']).split('.').next()?.parse().ok()
}
