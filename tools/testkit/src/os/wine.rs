//! Windows programs under Wine, in a prefix of their own in the target directory.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use anyhow::{Context, Result, anyhow, ensure};

use super::binary::target_dir;
use crate::cluster::succeed;

/// Wine 8 lacks the DLL from which Rust's standard library takes random numbers. No package contains this stand-in.
const RANDOM_DLL: &str = "
#include <windows.h>
#include <ntsecapi.h>
__declspec(dllexport) BOOL WINAPI ProcessPrng(PBYTE data, SIZE_T length) { return RtlGenRandom(data, length); }
";

/// The command that runs a Windows program. Wine's own processes may outlive it and keep its output open, so send that
/// to a file.
///
/// # Errors
/// When Wine or MinGW is missing.
pub fn command(program: &Path) -> Result<Command> {
    static PREPARED: LazyLock<Result<()>> = LazyLock::new(prepare);
    PREPARED.as_ref().map_err(|error| anyhow!("preparing Wine: {error:#}"))?;
    let mut command = wine();
    command.arg(program);
    Ok(command)
}

fn wine() -> Command {
    let mut command = Command::new("wine");
    command.env("WINEPREFIX", target_dir().join("wine")).env("WINEDEBUG", "-all");
    // Without this, Wine offers to download Gecko.
    command.env("WINEDLLOVERRIDES", "mshtml=");
    command
}

fn prepare() -> Result<()> {
    let prefix = target_dir().join("wine");
    let dll = prefix.join("drive_c/windows/system32/bcryptprimitives.dll");
    if dll.exists() {
        return Ok(());
    }
    let mut boot = wine();
    // And Mono, when it creates a prefix.
    boot.env("WINEDLLOVERRIDES", "mscoree=;mshtml=").args(["wineboot", "--init"]);
    let status = boot.stdout(Stdio::null()).stderr(Stdio::null()).status().context("starting wine")?;
    ensure!(status.success(), "wineboot failed: {status}");
    if !dll.exists() {
        let source = prefix.join("random.c");
        std::fs::write(&source, RANDOM_DLL)?;
        succeed(Command::new("x86_64-w64-mingw32-gcc").arg("-shared").arg(source).arg("-o").arg(dll))?;
    }
    Ok(())
}
