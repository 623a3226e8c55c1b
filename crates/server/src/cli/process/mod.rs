//! Resources of this process: its arguments, directory locks, ports and runtime.

pub(super) mod lock;
pub(super) mod ports;

use std::ffi::OsString;
use std::sync::LazyLock;

use anyhow::{Context, Result};
use tokio::runtime::{Builder, Runtime};

/// The original arguments of the process. Passwords are redacted in the copy that `ps` shows.
pub(super) static ARGUMENTS: LazyLock<Vec<OsString>> = LazyLock::new(|| std::env::args_os().collect());

/// Creates a runtime that runs on the calling thread only.
pub(super) fn runtime() -> Result<Runtime> {
    Builder::new_current_thread().enable_all().build().context("starting the async runtime")
}
