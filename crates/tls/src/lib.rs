//! TLS for all ports of a server, by rustls.
//!
//! A [`Stream`] is a TCP connection with or without TLS. [`Acceptor`] and [`Dialer`] are the two ends of a client's connection. [`PeerTls`] is
//! both ends of a connection between servers, where each side proves itself. The authority of clients never counts for peers.
//!
//! Left out: whether a port requires TLS, and when files are read again. The caller decides that.

mod certificate;
mod cipher_list;
mod clients;
mod files;
mod handshake;
mod peers;
mod secret;
mod stamps;
mod stream;
pub mod text;

pub use certificate::authority::{Authority, Issued};
pub use certificate::expiry::{CertificateRole, CertificateState, CertificateStatus};
pub use certificate::fitness::CertificateNeed;
pub use certificate::remedy::CertificateRemedy;
pub use clients::{Acceptor, AcceptorConfig, ClientProof, Dialer};
pub use files::TlsError;
pub use handshake::begins_handshake;
pub use peers::{PeerFiles, PeerTls};
pub use secret::{Rotation, Secrets};
pub use stamps::FileStamps;
pub use stream::{Parked, ReadHalf, Stream, WriteHalf};

/// Lets libraries that make their own connections use the same cryptography.
pub fn install_provider() {
    // It fails when the process has a provider already.
    let _ = provider().install_default();
}

/// All supported algorithms.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange; the provider that has one is a much larger C library"
)]
fn provider() -> rustls::crypto::CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// The key exchanges that servers prefer. Given the choice, rustls picks P-384, which costs several times
/// the CPU time and, for most clients, another round trip.
const FAST_KEY_EXCHANGES: [rustls::NamedGroup; 2] =
    [rustls::NamedGroup::X25519, rustls::NamedGroup::secp256r1];

fn with_fast_key_exchanges(mut provider: rustls::crypto::CryptoProvider) -> rustls::crypto::CryptoProvider {
    provider.kx_groups.retain(|group| FAST_KEY_EXCHANGES.contains(&group.name()));
    provider
}
