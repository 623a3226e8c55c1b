//! Lets the owner of a peer port decide about connections without TLS, which prove nothing by themselves.

use futures::future::BoxFuture;
use std::io;
use std::net::SocketAddr;
use tokio::net::TcpStream;

/// The two ends of a connection, as this process sees them.
#[derive(Clone, Copy, Debug)]
pub struct Ends {
    /// The address of this process.
    pub local: SocketAddr,
    /// The address of the other side.
    pub remote: SocketAddr,
}

impl Ends {
    pub(super) fn of(tcp: &TcpStream) -> io::Result<Ends> {
        Ok(Ends { local: tcp.local_addr()?, remote: tcp.peer_addr()? })
    }

    /// Whether both ends are on this machine. A connection to one of its addresses also comes from that address.
    pub fn is_local(self) -> bool {
        let remote = self.remote.ip().to_canonical();
        remote.is_loopback() || remote == self.local.ip().to_canonical()
    }
}

/// Decides whether the other end of a connection without TLS may act as a server of the cluster.
pub trait PlaintextGuard: Send + Sync {
    /// Checks a process that has connected to the peer port. The error is sent to it.
    fn check_caller(&self, ends: Ends) -> BoxFuture<'_, io::Result<()>>;

    /// Checks the process whose port this server has connected to, before anything is sent.
    fn check_listener(&self, ends: Ends) -> BoxFuture<'_, io::Result<()>>;
}
