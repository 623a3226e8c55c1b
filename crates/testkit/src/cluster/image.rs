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
    std::fs::create_dir(context.path().join("data"))?;
    // Removes the line tables, which are most of the file.
    succeed(
        Command::new("strip").arg("--strip-debug").arg("-o").arg(context.path().join("kvorum")).arg(program),
    )?;
    let mut build = Command::new("docker");
    build.args(["build", "--quiet", "--tag", tag, "--build-arg", &format!("BASE={base}"), "--file"]);
    build.arg(workspace().join("deploy/docker/Dockerfile")).arg(context.path());
    succeed(&mut build).map(drop)
}

/// Whether an ELF file needs no dynamic loader.
fn is_static(program: &Path) -> Result<bool> {
    let headers = succeed(Command::new("readelf").arg("--program-headers").arg("--wide").arg(program))?;
    Ok(!headers.contains("INTERP"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_test_is_not_static() {
        assert!(!is_static(&std::env::current_exe().unwrap()).unwrap());
    }
}
