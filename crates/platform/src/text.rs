//! Text that is exchanged with the operating system.

use std::ffi::OsString;

use crate::os::family;

/// Whether every terminal shows ANSI colours. The older consoles of Windows print their codes instead.
pub const HAS_ANSI_TERMINALS: bool = family::HAS_ANSI_TERMINALS;

/// A path or an argument from its bytes. Windows takes them as UTF-8, and replaces invalid ones.
pub fn os_string(bytes: Vec<u8>) -> OsString {
    family::os_string(bytes)
}
