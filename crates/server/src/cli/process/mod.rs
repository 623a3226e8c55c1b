//! Operating system resources of this process: its arguments, directory locks, ports and signals.

pub(super) mod lock;
pub(super) mod ports;
pub(super) mod signals;

use std::ffi::OsString;
use std::sync::LazyLock;

/// The original arguments of the process. Passwords are redacted in the copy that `ps` shows.
pub(super) static ARGUMENTS: LazyLock<Vec<OsString>> = LazyLock::new(|| std::env::args_os().collect());
