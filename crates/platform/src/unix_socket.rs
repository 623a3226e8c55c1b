//! Unix domain sockets. tokio has none on Windows, so there the types are only placeholders, and [`listen`] fails.

use std::io;
use std::path::Path;

#[cfg(windows)]
pub use tokio::net::{TcpListener as UnixListener, TcpStream as UnixStream};
#[cfg(unix)]
pub use tokio::net::{UnixListener, UnixStream};

use crate::os::family;

/// Listens on the current runtime, with these permissions. It replaces a socket file on which nobody listens, and no
/// other file.
///
/// # Errors
/// When the path is in use or not writable, and on Windows.
pub fn listen(path: &Path, mode: u32, backlog: u32) -> io::Result<UnixListener> {
    family::listen_unix(path, mode, backlog)
}
