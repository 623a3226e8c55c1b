//! Blocking connections to Redis and Kvorum, and the questions that both answer.

pub(crate) mod access;
pub(crate) mod connection;
pub(crate) mod endpoint;
pub(crate) mod info;
pub(crate) mod keyspace;
mod password_file;
pub(crate) mod retry;
pub(crate) mod slots;
pub(crate) mod snapshot;
pub(crate) mod sockets;
mod url;

use std::io;
use std::sync::LazyLock;

use tokio::runtime::{Builder, Runtime};

/// Drives the sockets, because TLS is asynchronous here. It is never shut down, so that a thread may outlive a failed command.
pub(crate) fn runtime() -> io::Result<&'static Runtime> {
    static RUNTIME: LazyLock<io::Result<Runtime>> =
        LazyLock::new(|| Builder::new_multi_thread().worker_threads(1).enable_all().build());
    RUNTIME.as_ref().map_err(|error| io::Error::other(format!("cannot start the I/O runtime: {error}")))
}
