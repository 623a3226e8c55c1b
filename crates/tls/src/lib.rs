//! TLS for all ports of a server, by rustls.
//!
//! A [`Stream`] is a TCP connection with or without TLS. [`Acceptor`] and [`Dialer`] are the two ends of a client's connection. [`PeerTls`] is
//! both ends of a connection between servers, where each side proves itself. The authority of clients never counts for peers.
//!
//! Left out: whether a port requires TLS, and when files are read again. The caller decides that.

mod authority;
mod clients;
mod files;
mod handshake;
mod peers;
mod secret;
mod stream;

pub use authority::{Authority, Issued};
pub use clients::{Acceptor, AcceptorConfig, ClientProof, Dialer};
pub use files::TlsError;
pub use handshake::begins_handshake;
pub use peers::{PeerFiles, PeerTls};
pub use secret::{Rotation, Secrets};
pub use stream::{Parked, ReadHalf, Stream, WriteHalf};

/// Lets libraries that make their own connections use the same cryptography.
pub fn install_provider() {
    // It fails when the process has a provider already.
    let _ = provider().install_default();
}

/// The cryptography of all connections.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange; the provider that has one is a much larger C library"
)]
fn provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}
