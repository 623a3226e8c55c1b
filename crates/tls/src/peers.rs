//! Mutual TLS 1.3 between servers, and between a server and an administrator.
//!
//! Contract: connections without TLS are tolerated until [`PeerTls::require`] is called. That call also ends the open ones.

use crate::certificate::expiry::{CertificateStatus, Expiries};
use crate::certificate::fitness::{CertificateNeed, Fitness};
use crate::certificate::identity::Identity;
use crate::certificate::verify::TrustStore;
use crate::files::TlsError;
use crate::handshake::{self, OF_PEERS};
use crate::secret::{PEER_NAME, Secrets};
use crate::stamps::FileStamps;
use crate::stream::Stream;
use parking_lot::RwLock;
use rustls::client::Resumption;
use rustls::version::TLS13;
use rustls::{ClientConfig, ServerConfig};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;
use tokio::net::TcpStream;

/// The source of a peer's credentials.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PeerFiles {
    /// The file with the cluster's secret.
    Secret(PathBuf),
    /// Files of the owner's PKI. A server's certificate names the host at which its peers reach it.
    Pki {
        /// The certificate, followed by its intermediates.
        certificate: PathBuf,
        /// Its key.
        key: PathBuf,
        /// The authorities of all peers.
        authorities: PathBuf,
    },
}

/// The credentials of a server or an administrator for the peer port.
#[derive(Debug)]
pub struct PeerTls {
    files: PeerFiles,
    initial_stamps: FileStamps,
    configs: RwLock<Configs>,
    is_required: Arc<AtomicBool>,
}

#[derive(Debug)]
struct Configs {
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    expiries: Expiries,
    fitness: Fitness,
}

impl PeerFiles {
    fn stamps(&self) -> FileStamps {
        match self {
            PeerFiles::Secret(file) => FileStamps::of([file]),
            PeerFiles::Pki { certificate, key, authorities } => {
                FileStamps::of([certificate, key, authorities])
            }
        }
    }

    fn configs(&self) -> Result<Configs, TlsError> {
        let (identity, trusted) = match self {
            PeerFiles::Secret(file) => Secrets::read(file)?.credentials()?,
            PeerFiles::Pki { certificate, key, authorities } => {
                (Identity::read_for_client(certificate, key)?, TrustStore::read([authorities.as_path()])?)
            }
        };
        let expiries = Expiries::of(Some(&identity), &trusted);
        let fitness = Fitness::of(identity.chain(), &trusted);
        let provider = Arc::new(crate::with_fast_key_exchanges(crate::provider()));
        let verifier = trusted.clone().client_verifier(true)?;
        let server =
            ServerConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(&[&TLS13]);
        let server = server.map_err(TlsError::of)?.with_client_cert_verifier(verifier);
        let mut server = server.with_cert_resolver(identity.resolver());
        let client = ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13]);
        let client = trusted.verify_servers(client.map_err(TlsError::of)?);
        let mut client = client.with_client_cert_resolver(identity.resolver());
        // Every connection proves itself in full.
        (server.send_tls13_tickets, client.resumption) = (0, Resumption::disabled());
        Ok(Configs { server: Arc::new(server), client: Arc::new(client), expiries, fitness })
    }
}

impl PeerTls {
    /// Reads the files.
    ///
    /// # Errors
    /// When one of them cannot be used.
    pub fn load(files: PeerFiles) -> Result<PeerTls, TlsError> {
        let initial_stamps = files.stamps();
        Ok(PeerTls {
            configs: RwLock::new(files.configs()?),
            files,
            initial_stamps,
            is_required: Arc::default(),
        })
    }

    /// The state of its files when [`PeerTls::load`] read them.
    pub fn initial_stamps(&self) -> FileStamps {
        self.initial_stamps.clone()
    }

    /// The current state of its files.
    pub fn stamps(&self) -> FileStamps {
        self.files.stamps()
    }

    /// Reads the files again, for new connections.
    ///
    /// # Errors
    /// When one of them cannot be used. Then nothing has changed.
    pub fn reload(&self) -> Result<(), TlsError> {
        let configs = self.files.configs()?;
        *self.configs.write() = configs;
        Ok(())
    }

    /// The loaded certificates that need renewal first, one for each role.
    pub fn certificates(&self, now: SystemTime) -> Vec<CertificateStatus> {
        self.configs.read().expiries.at(now)
    }

    /// Whether the loaded certificate has this property; `None` for a secret, whose certificate always fits.
    pub fn meets(&self, need: &CertificateNeed) -> Option<bool> {
        matches!(self.files, PeerFiles::Pki { .. }).then(|| self.configs.read().fitness.meets(need))
    }

    /// Forbids connections without TLS.
    pub fn require(&self) {
        self.is_required.store(true, Ordering::Relaxed);
    }

    /// Whether connections without TLS are forbidden.
    pub fn is_required(&self) -> bool {
        self.is_required.load(Ordering::Relaxed)
    }

    /// A connection without TLS, which lasts until TLS is required.
    pub fn tolerate(&self, tcp: TcpStream) -> Stream {
        Stream::tolerated(tcp, Arc::clone(&self.is_required))
    }

    /// Runs the handshake with a peer that has connected.
    ///
    /// # Errors
    /// The reason why it failed.
    pub async fn accept(&self, tcp: TcpStream) -> io::Result<Stream> {
        let config = Arc::clone(&self.configs.read().server);
        handshake::accept(tcp, |_| config, &OF_PEERS).await.map_err(|error| self.explained(error))
    }

    /// Runs the handshake with the server at `host`.
    ///
    /// # Errors
    /// The reason why it failed; `Unsupported` when that server speaks no TLS.
    pub async fn connect(&self, tcp: TcpStream, host: &str) -> io::Result<Stream> {
        let config = Arc::clone(&self.configs.read().client);
        let name = if matches!(self.files, PeerFiles::Secret(_)) { PEER_NAME } else { host };
        handshake::connect(tcp, (config, name), &OF_PEERS).await.map_err(|error| self.explained(error))
    }

    fn explained(&self, error: io::Error) -> io::Error {
        use rustls::{AlertDescription::UnknownCA, CertificateError::UnknownIssuer, Error};
        match (error.get_ref().and_then(|cause| cause.downcast_ref()), &self.files) {
            (
                Some(Error::InvalidCertificate(UnknownIssuer) | Error::AlertReceived(UnknownCA)),
                PeerFiles::Secret(_),
            ) => io::Error::new(error.kind(), "cluster secret mismatch"),
            _ => error,
        }
    }
}
