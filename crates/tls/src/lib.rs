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
    let _ = full_provider().install_default();
}

/// The cryptography of connections to other programs.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange; the provider that has one is a much larger C library"
)]
fn full_provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// The cryptography of a server's ports. It has no key exchange by P-384, which rustls would choose for nearly every client, and which costs
/// each side milliseconds.
fn provider() -> rustls::crypto::CryptoProvider {
    let mut provider = full_provider();
    provider.kx_groups.retain(|group| group.name() != rustls::NamedGroup::secp384r1);
    provider
}

#[cfg(test)]
mod tests {
    use rustls::NamedGroup;

    #[test]
    fn ports_have_only_fast_key_exchanges() {
        let groups: Vec<_> = super::provider().kx_groups.iter().map(|group| group.name()).collect();
        assert_eq!(groups, [NamedGroup::X25519, NamedGroup::secp256r1]);
    }
}
