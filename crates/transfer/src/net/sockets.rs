//! Ends the connections to a server from another thread. A server that hangs would hold their owners for a minute.

use std::io;
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::access::Address;

/// The open connections to the servers of one source.
#[derive(Default)]
pub(crate) struct Sockets(Mutex<Vec<(Address, Weak<TcpStream>)>>);

impl Sockets {
    /// Knows the socket until the result is dropped.
    pub(super) fn add(&self, address: &Address, socket: impl AsFd) -> io::Result<Arc<TcpStream>> {
        let duplicate = Arc::new(TcpStream::from(socket.as_fd().try_clone_to_owned()?));
        let mut sockets = self.0.lock();
        sockets.retain(|(_, known)| known.strong_count() > 0);
        sockets.push((address.clone(), Arc::downgrade(&duplicate)));
        Ok(duplicate)
    }

    /// Reads and writes on the connections to all other servers fail from now on.
    pub(crate) fn keep_only(&self, server: &Address) {
        for (_, socket) in self.0.lock().extract_if(.., |(address, _)| address != server) {
            if let Some(socket) = socket.upgrade() {
                _ = socket.shutdown(Shutdown::Both);
            }
        }
    }
}
