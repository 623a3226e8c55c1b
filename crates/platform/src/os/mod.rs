//! The code that differs between operating systems.
//!
//! `native` is `linux`, `macos` or `windows`, and has the calls that no POSIX call can replace. `family` is `posix`
//! or `windows`. All other calls are methods of what `features` returns.

#[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only Linux finds a control group"))]
pub(crate) mod cgroup;
#[cfg(unix)]
mod features;
#[cfg(target_os = "linux")]
pub(crate) mod linux;
#[cfg(target_os = "macos")]
pub(crate) mod macos;
#[cfg(unix)]
pub(crate) mod posix;
#[cfg(test)]
#[cfg(unix)]
mod tests;
mod text;
#[cfg(windows)]
pub(crate) mod windows;

#[cfg(not(any(target_os = "linux", target_os = "macos", windows)))]
compile_error!("Kvorum supports only Linux, macOS and Windows");

#[cfg(target_os = "linux")]
pub(crate) use self::linux as native;
#[cfg(target_os = "macos")]
pub(crate) use self::macos as native;
#[cfg(windows)]
pub(crate) use self::windows::{self as family, self as native, features};
#[cfg(unix)]
pub(crate) use self::{features::features, posix as family};
