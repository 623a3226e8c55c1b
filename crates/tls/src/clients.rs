//! The two ends of a client's connection.

use crate::certificate::expiry::{CertificateStatus, Expiries};
use crate::certificate::fitness::{CertificateNeed, Fitness};
use crate::certificate::identity::Identity;
use crate::certificate::verify::TrustStore;
use crate::cipher_list;
use crate::files::TlsError;
use crate::handshake::{self, OF_CLIENTS};
use crate::stamps::FileStamps;
use crate::stream::Stream;
use rustls::server::{ClientHello, NoServerSessionStorage, ServerSessionMemoryCache, WebPkiClientVerifier};
use rustls::{ClientConfig, ServerConfig, version};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use tokio::net::TcpStream;

/// Whether clients show a certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ClientProof {
    /// They are not asked.
    #[default]
    None,
    /// A certificate that a client shows must be valid.
    Optional,
    /// Each client needs a valid one.
    Required,
}

/// The settings of an [`Acceptor`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AcceptorConfig {
    /// The server's certificate, followed by its intermediates.
    pub certificate: PathBuf,
    /// Its key.
    pub key: PathBuf,
    /// Files with the authorities of clients.
    pub authorities: Vec<PathBuf>,
    /// Whether clients show a certificate.
    pub proof: ClientProof,
    /// `TLSv1.2` and `TLSv1.3`, separated by blanks; empty for both.
    pub protocols: String,
    /// OpenSSL's names of cipher suites, separated by colons. A version of TLS of which none is named keeps all of its suites.
    pub suites: String,
    /// An OpenSSL cipher list that names further suites.
    pub cipher_list: String,
    /// Whether the server's order of the suites counts, not the client's.
    pub prefers_own_order: bool,
    /// Number of sessions that clients can resume.
    pub sessions: usize,
}

/// OpenSSL's names of the suites. Those of TLS 1.2 are in its default order.
const SUITES: [(&str, rustls::CipherSuite); 9] = {
    use rustls::CipherSuite::*;
    [
        ("TLS_AES_128_GCM_SHA256", TLS13_AES_128_GCM_SHA256),
        ("TLS_AES_256_GCM_SHA384", TLS13_AES_256_GCM_SHA384),
        ("TLS_CHACHA20_POLY1305_SHA256", TLS13_CHACHA20_POLY1305_SHA256),
        ("ECDHE-ECDSA-AES256-GCM-SHA384", TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384),
        ("ECDHE-RSA-AES256-GCM-SHA384", TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384),
        ("ECDHE-ECDSA-CHACHA20-POLY1305", TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256),
        ("ECDHE-RSA-CHACHA20-POLY1305", TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256),
        ("ECDHE-ECDSA-AES128-GCM-SHA256", TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256),
        ("ECDHE-RSA-AES128-GCM-SHA256", TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256),
    ]
};

impl AcceptorConfig {
    /// The current state of its files.
    pub fn stamps(&self) -> FileStamps {
        FileStamps::of([&self.certificate, &self.key].into_iter().chain(&self.authorities))
    }

    fn provider(&self) -> Result<rustls::crypto::CryptoProvider, TlsError> {
        let mut provider = crate::provider();
        let all = std::mem::take(&mut provider.cipher_suites);
        let names = SUITES.map(|(name, _)| name);
        let listed = cipher_list::select(&self.cipher_list, &names)?;
        for name in self.suites.split(':').filter(|name| !name.is_empty()).chain(listed) {
            let known = SUITES.iter().find(|(known, _)| *known == name);
            let suite = known.and_then(|(_, id)| all.iter().find(|suite| suite.suite() == *id));
            provider.cipher_suites.push(*suite.ok_or_else(|| cipher_list::unsupported(name, &names))?);
        }
        let named = provider.cipher_suites.clone();
        provider
            .cipher_suites
            .extend(all.iter().filter(|suite| named.iter().all(|named| named.version() != suite.version())));
        Ok(provider)
    }

    fn versions(&self) -> Result<Vec<&'static rustls::SupportedProtocolVersion>, TlsError> {
        let named =
            self.protocols.split_ascii_whitespace().map(|name| match name.to_ascii_lowercase().as_str() {
                "tlsv1.2" => Ok(&version::TLS12),
                "tlsv1.3" => Ok(&version::TLS13),
                _ => Err(TlsError(format!("unsupported protocol {name:?}: expected TLSv1.2 or TLSv1.3"))),
            });
        let named: Vec<_> = named.collect::<Result<_, _>>()?;
        Ok(if named.is_empty() { rustls::ALL_VERSIONS.to_vec() } else { named })
    }
}

/// The server's end. Clones share it.
#[derive(Clone, Debug)]
pub struct Acceptor {
    /// For clients that offer a fast key exchange.
    fast: Arc<ServerConfig>,
    /// For clients that are restricted to P-384.
    fallback: Arc<ServerConfig>,
    initial_stamps: FileStamps,
    fitness: Arc<Fitness>,
    expiries: Expiries,
}

impl Acceptor {
    /// Reads the files.
    ///
    /// # Errors
    /// When a file or a setting cannot be used.
    pub fn load(config: &AcceptorConfig) -> Result<Acceptor, TlsError> {
        let initial_stamps = config.stamps();
        let identity = Identity::read(&config.certificate, &config.key)?;
        let trusted = TrustStore::read(config.authorities.iter().map(PathBuf::as_path))?;
        let expiries = Expiries::of(Some(&identity), &trusted);
        let fitness = Arc::new(Fitness::of(identity.chain(), &trusted));
        let provider = Arc::new(config.provider()?);
        let verifier = match config.proof {
            ClientProof::None => WebPkiClientVerifier::no_client_auth(),
            proof => trusted.client_verifier(proof == ClientProof::Required)?,
        };
        let sessions: Arc<dyn rustls::server::StoresServerSessions> = match config.sessions {
            0 => Arc::new(NoServerSessionStorage {}),
            sessions => ServerSessionMemoryCache::new(sessions),
        };
        let server_config = |provider| -> Result<Arc<ServerConfig>, TlsError> {
            let mut server = ServerConfig::builder_with_provider(provider)
                .with_protocol_versions(&config.versions()?)
                .map_err(TlsError::of)?
                .with_client_cert_verifier(Arc::clone(&verifier))
                .with_cert_resolver(identity.resolver());
            server.ignore_client_order = config.prefers_own_order;
            server.session_storage = Arc::clone(&sessions);
            Ok(Arc::new(server))
        };
        let fast = server_config(Arc::new(crate::with_fast_key_exchanges((*provider).clone())))?;
        Ok(Acceptor { fast, fallback: server_config(provider)?, initial_stamps, fitness, expiries })
    }

    /// Whether the loaded certificate has this property.
    pub fn meets(&self, need: &CertificateNeed) -> bool {
        self.fitness.meets(need)
    }

    /// The state of its files when they were read.
    pub fn initial_stamps(&self) -> FileStamps {
        self.initial_stamps.clone()
    }

    /// The loaded certificates that need renewal first, one for each role.
    pub fn certificates(&self, now: SystemTime) -> Vec<CertificateStatus> {
        self.expiries.at(now)
    }

    /// Runs the handshake with a client.
    ///
    /// # Errors
    /// The reason why it failed. A client that sent a ClientHello has got an alert.
    pub async fn accept(&self, tcp: TcpStream) -> io::Result<Stream> {
        let choose = |hello: ClientHello<'_>| {
            let offered = hello.named_groups().unwrap_or_default();
            let has_fast = offered.iter().any(|group| crate::FAST_KEY_EXCHANGES.contains(group));
            Arc::clone(if has_fast { &self.fast } else { &self.fallback })
        };
        handshake::accept(tcp, choose, &OF_CLIENTS).await
    }
}

/// The client's end. Clones share it.
#[derive(Clone, Debug)]
pub struct Dialer {
    config: Arc<ClientConfig>,
    expiries: Expiries,
}

impl Dialer {
    /// Trusts the authorities in a file, or else those of the system. `identity` names the client's certificate and its key.
    ///
    /// # Errors
    /// When a file cannot be used.
    pub fn load(authorities: Option<&Path>, identity: Option<(&Path, &Path)>) -> Result<Dialer, TlsError> {
        let trusted = match authorities {
            Some(file) => TrustStore::read([file])?,
            None => TrustStore::of_system(),
        };
        let identity =
            identity.map(|(certificate, key)| Identity::read_for_client(certificate, key)).transpose()?;
        let expiries = Expiries::of(identity.as_ref(), &trusted);
        let builder = ClientConfig::builder_with_provider(crate::provider().into())
            .with_safe_default_protocol_versions();
        let builder = trusted.verify_servers(builder.map_err(TlsError::of)?);
        let client = match identity {
            Some(identity) => builder.with_client_cert_resolver(identity.resolver()),
            None => builder.with_no_client_auth(),
        };
        Ok(Dialer { config: Arc::new(client), expiries })
    }

    /// The loaded certificates that need renewal first, one for each role.
    pub fn certificates(&self, now: SystemTime) -> Vec<CertificateStatus> {
        self.expiries.at(now)
    }

    /// Runs the handshake with a server whose certificate has to name `host`.
    ///
    /// # Errors
    /// The reason why it failed.
    pub async fn connect(&self, tcp: TcpStream, host: &str) -> io::Result<Stream> {
        handshake::connect(tcp, (Arc::clone(&self.config), host), &OF_CLIENTS).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::NamedGroup::{self, X25519, secp256r1, secp384r1};
    use std::time::Duration;

    /// The key exchange of a handshake with a client that offers these.
    async fn negotiated(protocol: &str, offered: &[NamedGroup]) -> NamedGroup {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            std::fs::write(dir.path().join(name), text).unwrap();
            dir.path().join(name)
        };
        let authority = crate::Authority::new("test").unwrap();
        let issued = authority.issue(&["localhost"], SystemTime::now() + Duration::from_secs(3600)).unwrap();
        let config = AcceptorConfig {
            certificate: file("server.crt", &issued.certificate),
            key: file("server.key", &issued.key),
            protocols: protocol.to_owned(),
            ..AcceptorConfig::default()
        };
        let mut provider = crate::provider();
        provider.kx_groups.retain(|group| offered.contains(&group.name()));
        let trusted = TrustStore::read([file("ca.crt", &authority.certificate()).as_path()]).unwrap();
        let client = ClientConfig::builder_with_provider(provider.into())
            .with_safe_default_protocol_versions()
            .unwrap();
        let client = trusted.verify_servers(client).with_no_client_auth();
        let mut client =
            rustls::ClientConnection::new(client.into(), "localhost".try_into().unwrap()).unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut socket = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let connecting = tokio::task::spawn_blocking(move || {
            client.complete_io(&mut socket).unwrap();
            (client.negotiated_key_exchange_group().unwrap().name(), socket)
        });
        Acceptor::load(&config).unwrap().accept(listener.accept().await.unwrap().0).await.unwrap();
        connecting.await.unwrap().0
    }

    #[tokio::test]
    async fn p384_is_used_only_when_the_client_offers_nothing_faster() {
        for protocol in ["TLSv1.2", "TLSv1.3"] {
            assert_eq!(negotiated(protocol, &[secp384r1, X25519, secp256r1]).await, X25519);
            assert_eq!(negotiated(protocol, &[secp384r1, secp256r1]).await, secp256r1);
            assert_eq!(negotiated(protocol, &[secp384r1]).await, secp384r1);
        }
    }
}
