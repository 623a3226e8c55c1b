//! The two builds of PGO, and the checks between them.
//!
//! LLVM finds a function's counts by its symbol name, and silently ignores counts for other names. Cargo hashes the
//! profile's settings into these names, but not the rustflags. So the builds differ only in rustflags: an instrumented
//! build that saved time with `lto = false` would produce useless data.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::profdata::LlvmProfdata;
use super::rustflags;
use crate::cargo::{self, output};

/// A PGO build of one static binary. Its results are in `<target_dir>/pgo/<profile>`.
#[derive(Clone, Copy, Debug)]
pub struct Pipeline<'a> {
    /// The root of the Cargo workspace.
    pub workspace: &'a Path,
    /// Cargo's target directory, as an absolute path.
    pub target_dir: &'a Path,
    /// The name of the package and of its binary.
    pub package: &'a str,
    /// The Cargo profile.
    pub profile: &'a str,
    /// Modules that the training must execute, such as `kvorum_raft::wal`.
    pub required_modules: &'a [&'a str],
}

impl Pipeline<'_> {
    /// Builds an instrumented binary, runs `workload` on it, and returns the path of the merged profile data. Reuses the
    /// previous data if neither that binary nor the `workload_sources` have changed.
    ///
    /// The workload prints the ID of each process that must have written a profile.
    ///
    /// # Errors
    /// When `llvm-profdata` is missing, the build or the workload fails, or the data is incomplete.
    pub fn train(
        &self,
        workload_sources: &[PathBuf],
        workload: impl FnOnce(&Path) -> Command,
    ) -> Result<PathBuf> {
        let llvm = LlvmProfdata::find()?;
        let raw = self.dir()?.join("raw");
        let merged = self.dir()?.join(format!("{}.profdata", self.package));
        let stamp = self.dir()?.join("trained.sha256");

        eprintln!("pgo: building the instrumented binary");
        let built = self.compile(&format!("-Cprofile-generate={}", raw.display()))?;
        let binary = self.keep(&built, "instrumented")?;
        let inputs = output(Command::new("sha256sum").arg(&binary).args(workload_sources))?;
        if merged.exists() && fs::read_to_string(&stamp).is_ok_and(|trained| trained == inputs) {
            eprintln!("pgo: {} is up to date", merged.display());
            return Ok(merged);
        }

        eprintln!("pgo: training");
        fs::write(&stamp, "")?;
        record(workload(&binary), &raw)?;
        llvm.merge(&raw, &merged)?;
        self.trained_functions(&llvm, &merged)?;
        fs::remove_dir_all(&raw)?;
        fs::write(&stamp, inputs)?;
        Ok(merged)
    }

    /// Builds the binary with this profile data, and returns its path.
    ///
    /// # Errors
    /// When `llvm-profdata` is missing, the build fails, or the data is incomplete or belongs to another build.
    pub fn optimise(&self, profdata: &Path) -> Result<PathBuf> {
        let data = fs::read(profdata).with_context(|| profdata.display().to_string())?;
        let trained = self.trained_functions(&LlvmProfdata::find()?, profdata)?;
        // Cargo compares only modification times, so it gets a copy that is rewritten when the contents change.
        let copy = self.dir()?.join("applied.profdata");
        if !fs::read(&copy).is_ok_and(|applied| applied == data) {
            fs::write(&copy, data)?;
        }

        eprintln!("pgo: building the optimised binary");
        let built = self.compile(&format!("-Cprofile-use={}", copy.display()))?;
        let matched = &symbols(&built)? & &trained;
        let missing = self.missing_modules(&matched);
        ensure!(
            missing.is_empty(),
            "{} does not match {}: it was recorded with another version, toolchain or Cargo profile",
            profdata.display(),
            missing.join(", ")
        );
        eprintln!("pgo: {} functions of the binary have counts", matched.len());
        self.keep(&built, self.package)
    }

    fn compile(&self, pgo_flag: &str) -> Result<PathBuf> {
        let flags = rustflags::extended(self.workspace, &self.dir()?.join("rustflags"), pgo_flag)?;
        // With an explicit target, rustflags do not apply to build scripts and procedural macros.
        let mut command = cargo::build_command(&["rustc", "--target=host-tuple", "--profile", self.profile]);
        command.args(["--package", self.package, "--bin", self.package, "--target-dir"]).arg(self.target_dir);
        // The linker option makes lld keep hot functions together, as GNU ld always does.
        command.args(["--", "-Ctarget-feature=+crt-static", "-Clink-arg=-Wl,-z,keep-text-section-prefix"]);
        command.current_dir(self.workspace).env("CARGO_ENCODED_RUSTFLAGS", flags);
        cargo::executables(command)?.remove(self.package).context("cargo built no binary")
    }

    /// The functions with counts, which must include some of every required module.
    fn trained_functions(&self, llvm: &LlvmProfdata, profdata: &Path) -> Result<BTreeSet<String>> {
        let functions = llvm.executed_functions(profdata)?;
        let missing = self.missing_modules(&functions);
        ensure!(missing.is_empty(), "{} has no counts for {}", profdata.display(), missing.join(", "));
        Ok(functions)
    }

    fn missing_modules(&self, symbols: &BTreeSet<String>) -> Vec<&str> {
        let is_missing = |module: &&str| {
            let mangled: String = module.split("::").map(|name| format!("{}{name}", name.len())).collect();
            !symbols.iter().any(|symbol| symbol.contains(&mangled))
        };
        self.required_modules.iter().copied().filter(is_missing).collect()
    }

    /// Copies a binary, because both builds write to the same path. The previous copy may still be running.
    fn keep(&self, built: &Path, name: &str) -> Result<PathBuf> {
        let kept = self.dir()?.join(name);
        let partial = kept.with_extension("partial");
        fs::copy(built, &partial).with_context(|| partial.display().to_string())?;
        fs::rename(&partial, &kept)?;
        Ok(kept)
    }

    fn dir(&self) -> Result<PathBuf> {
        let dir = self.target_dir.join("pgo").join(self.profile);
        fs::create_dir_all(&dir).with_context(|| dir.display().to_string())?;
        Ok(dir)
    }
}

/// Runs the workload, which leaves one raw profile per process in `raw`.
fn record(mut workload: Command, raw: &Path) -> Result<()> {
    if raw.exists() {
        fs::remove_dir_all(raw)?;
    }
    let pids =
        output(workload.env("LLVM_PROFILE_FILE", raw.join("%p.profraw"))).context("the training failed")?;
    ensure!(!pids.trim().is_empty(), "the training reported no process");
    for pid in pids.split_whitespace() {
        // The file is created at startup, and filled by an `atexit` handler.
        let is_written = raw.join(format!("{pid}.profraw")).metadata().is_ok_and(|file| file.len() > 0);
        ensure!(is_written, "process {pid} wrote no profile: it did not exit normally, or the disk is full");
    }
    Ok(())
}

/// The symbols of a binary, without the suffixes that LTO adds.
fn symbols(binary: &Path) -> Result<BTreeSet<String>> {
    let table = output(Command::new("nm").args(["--portability", "--defined-only"]).arg(binary))?;
    ensure!(!table.is_empty(), "cannot verify {}: it is stripped", binary.display());
    let names = table.lines().filter_map(|line| line.split(' ').next()?.split(".llvm.").next());
    Ok(names.map(str::to_owned).collect())
}
