//! The operating system calls that Kvorum needs beyond std, tokio and socket2.
//!
//! Servers run on Linux and macOS. Windows has only the proxy, so calls that only servers need have `cfg(unix)`.
//!
//! The public modules state what each call guarantees. The private module `os` has the code that differs
//! between systems, and portable fallbacks for features that a system lacks. `KVORUM_PORTABLE=1` selects all
//! fallbacks, so that tests can run them on Linux.
//!
//! No other crate of the product names an operating system or uses libc; `tests/boundary.rs` checks that.
//!
//! A new call that is the same on all systems goes into the public module of its topic. One that differs
//! goes into `os/linux/` and `os/macos.rs`, and `os/windows/` if the proxy needs it, under one name. One with
//! a portable fallback goes into the trait `Features`, with a test of both implementations in `os/tests.rs`.
//! A server that uses the fallbacks ignores its cgroup memory limit.

#[cfg(unix)]
pub mod clock;
pub mod cpu;
pub mod fs;
#[cfg(unix)]
pub mod machine;
pub mod memory;
pub mod net;
mod os;
pub mod process;
pub mod signals;
#[cfg(unix)]
pub mod terminal;
pub mod text;
pub mod unix_socket;

/// The test variable that selects the portable fallbacks when its value is `1`.
pub const PORTABLE_VARIABLE: &str = "KVORUM_PORTABLE";
