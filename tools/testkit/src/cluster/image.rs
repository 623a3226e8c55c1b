//! The container image of the program under test.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::cluster::succeed;
use crate::os::binary::{self, workspace};

/// Builds the program with a cargo profile as a static executable, and returns its path.
///
/// # Errors
/// When cargo fails.
pub fn build_static(profile: &str) -> Result<PathBuf> {
    ensure!(cfg!(all(target_os = "linux", target_env = "gnu")), "images are built on Linux with glibc only");
    let program = binary::build_with(profile, &["-C", "target-feature=+crt-static"])?;
    // The next build of the normal program overwrites the original file.
    let aside = program.with_file_name("kvorum-static");
    std::fs::copy(&program, &aside).with_context(|| format!("{}", aside.display()))?;
    Ok(aside)
}

/// The static program under test: the one that `KVORUM_STATIC_BIN` names, else one that is built now by `cargo xtask build`.
///
/// # Errors
/// When cargo fails.
pub fn static_program() -> Result<PathBuf> {
    match std::env::var_os("KVORUM_STATIC_BIN") {
        Some(program) => Ok(workspace().join(program)),
        None => build_static("e2e"),
    }
}

/// Creates the image `tag` from a static program, based on `base`.
///
/// # Errors
/// When the program is not static, or the engine fails.
pub fn make(program: &Path, tag: &str, base: &str) -> Result<()> {
    ensure!(
        is_static(program)?,
        "{} needs a dynamic loader, which the image does not have",
        program.display()
    );
    let context = tempfile::tempdir().context("making a directory")?;
    let root = context.path();
    // The files that the Dockerfile's build stage would make.
    std::fs::create_dir(root.join("data"))?;
    std::fs::create_dir_all(root.join("image/usr/local/bin"))?;
    // Removes the line tables, which are most of the file.
    let stripped = root.join("image/usr/local/bin/kvorum");
    succeed(Command::new("strip").arg("--strip-debug").arg("-o").arg(stripped).arg(program))?;
    std::fs::create_dir_all(root.join("image/usr/share/doc/kvorum"))?;
    std::fs::write(root.join("image/usr/share/doc/kvorum/copyright"), binary::xtask("notices")?)?;
    let authorities = Path::new("/etc/ssl/certs/ca-certificates.crt");
    if authorities.exists() {
        succeed(Command::new("cp").arg("--parents").arg(authorities).arg(root.join("image")))?;
    }
    succeed(Command::new("chmod").args(["-R", "go=rX"]).arg(root.join("image")))?;
    std::fs::write(root.join("Dockerfile"), last_stage(base)?)?;
    succeed(Command::new("docker").args(["build", "--quiet", "--tag", tag]).arg(root)).map(drop)
}

/// The last stage of the Dockerfile, changed to copy from the build context. Docker's legacy builder cannot skip the build stage.
fn last_stage(base: &str) -> Result<String> {
    let dockerfile = std::fs::read_to_string(workspace().join("deploy/docker/Dockerfile"))?;
    let (_, stage) =
        dockerfile.split_once("\nFROM ${BASE}\n").context("the Dockerfile has no stage from BASE")?;
    Ok(format!("FROM {base}\n{}", stage.replace("--from=build ", "")))
}

/// Whether an ELF file needs no dynamic loader.
///
/// # Errors
/// When `readelf` fails.
pub fn is_static(program: &Path) -> Result<bool> {
    let headers = succeed(Command::new("readelf").arg("--program-headers").arg("--wide").arg(program))?;
    Ok(!headers.contains("INTERP"))
}
