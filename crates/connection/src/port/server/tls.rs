//! The first step of a client's connection on every port: finds out by its first byte whether it has TLS, and runs the handshake.
//!
//! Contract: it ends within `HANDSHAKE_TIMEOUT`. With `tls = optional`, a client that is silent for that long counts as one without TLS.

use kvorum_config::{Settings, TlsMode};
use kvorum_tls::{
    Acceptor, CertificateNeed, CertificateStatus, FileStamps, PeerTls, Stream, begins_handshake,
};
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::warn;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a refused client may take to read its error. Closing earlier would reset the connection.
const LINGER: Duration = Duration::from_secs(1);
/// How often the log reports a refusal.
const REFUSAL_INTERVAL: Duration = Duration::from_secs(10);

/// The refusal of a client of RESP that has no TLS.
pub(crate) const NEEDS_TLS: &[u8] =
    b"-DENIED This server requires TLS. Connect with rediss://, ssl=true or redis-cli --tls.\r\n";

/// The connections that a set of TLS files is for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum TlsSide {
    /// From clients.
    Clients,
    /// Between servers.
    Peers,
    /// From a proxy to servers.
    Upstream,
}

impl TlsSide {
    /// Its name in logs, metrics and problems.
    pub fn name(self) -> &'static str {
        match self {
            TlsSide::Clients => "clients",
            TlsSide::Peers => "peers",
            TlsSide::Upstream => "upstream",
        }
    }
}

/// The current state of a process's TLS files.
#[derive(Debug)]
pub struct TlsStatus {
    /// The certificate that needs renewal first, for each side and role.
    pub certificates: Vec<(TlsSide, CertificateStatus)>,
    /// Why changed files are not in use.
    pub reload_errors: BTreeMap<TlsSide, String>,
    /// What the certificates lack.
    pub gaps: Vec<CertificateGap>,
}

/// A name, purpose or issuer that a certificate lacks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CertificateGap {
    /// The connections that verify the certificate.
    pub side: TlsSide,
    /// What it lacks.
    pub need: CertificateNeed,
    /// Whether an earlier certificate had it, so that somebody probably relies on it.
    pub is_regression: bool,
}

impl TlsStatus {
    pub fn add(&mut self, side: TlsSide, certificates: Option<Vec<CertificateStatus>>) {
        self.certificates.extend(certificates.into_iter().flatten().map(|certificate| (side, certificate)));
    }
}

/// The server's end of TLS for the clients of all its ports.
#[derive(Debug)]
pub struct ClientTls {
    settings: Arc<Settings>,
    /// `None` until TLS was on.
    acceptor: RwLock<Option<Acceptor>>,
    /// Held while the settings change or the files are read.
    loading: Mutex<()>,
    /// Handshakes that succeeded.
    pub handshakes: AtomicU64,
    /// Handshakes that failed, and connections without TLS where it is required.
    pub refusals: AtomicU64,
    warned: Mutex<Option<Instant>>,
    /// See [`TlsStatus::reload_errors`].
    pub(crate) reload_errors: Mutex<BTreeMap<TlsSide, String>>,
    /// The needs that any certificate of this server has met, in the form of [`ClientTls::met_needs`].
    pub(crate) once_met: Mutex<BTreeSet<String>>,
}

impl ClientTls {
    pub fn new(settings: Arc<Settings>) -> ClientTls {
        ClientTls {
            settings,
            acceptor: RwLock::default(),
            loading: Mutex::default(),
            handshakes: AtomicU64::new(0),
            refusals: AtomicU64::new(0),
            warned: Mutex::default(),
            reload_errors: Mutex::default(),
            once_met: Mutex::default(),
        }
    }

    /// Changes these TLS settings and reloads the files. On an error, nothing has changed.
    pub fn reconfigure(&self, values: &[(&str, &[u8])]) -> Result<(), String> {
        let _exclusive = self.loading.lock();
        self.settings.change_tls(values, &|acceptor| *self.acceptor.write() = Some(acceptor))
    }

    pub fn status(&self, peers: Option<&PeerTls>) -> TlsStatus {
        let now = SystemTime::now();
        let mut status = TlsStatus {
            gaps: Vec::new(),
            certificates: Vec::new(),
            reload_errors: self.reload_errors.lock().clone(),
        };
        if self.settings.tls.get() == TlsMode::Off {
            status.reload_errors.remove(&TlsSide::Clients);
        } else {
            status.add(
                TlsSide::Clients,
                self.acceptor.read().as_ref().map(|acceptor| acceptor.certificates(now)),
            );
        }
        status.add(TlsSide::Peers, peers.map(|peers| peers.certificates(now)));
        for (side, need) in self.needs(peers, false) {
            let is_regression = self.once_met.lock().contains(&need_line(side, &need));
            // The CA of the clients' certificates need not be that of the server's.
            if is_regression || side == TlsSide::Peers || need != CertificateNeed::KnownIssuer {
                status.gaps.push(CertificateGap { side, need, is_regression });
            }
        }
        status
    }

    /// One line for each need that the loaded certificates meet.
    pub(crate) fn met_needs(&self, peers: Option<&PeerTls>) -> impl Iterator<Item = String> {
        self.needs(peers, true).into_iter().map(|(side, need)| need_line(side, &need))
    }

    fn needs(&self, peers: Option<&PeerTls>, are_met: bool) -> Vec<(TlsSide, CertificateNeed)> {
        use CertificateNeed::{ClientAuth, KnownIssuer, Name, ServerAuth};
        let acceptor = self.acceptor.read().clone().filter(|_| self.settings.tls.get() != TlsMode::Off);
        let of_clients = self.settings.client_certificate_needs().into_iter();
        let of_clients =
            of_clients.filter(|need| acceptor.as_ref().is_some_and(|it| it.meets(need) == are_met));
        let of_peers =
            [Name(self.settings.start.peer_host().to_owned()), ServerAuth, ClientAuth, KnownIssuer];
        let of_peers =
            of_peers.into_iter().filter(|need| peers.and_then(|it| it.meets(need)) == Some(are_met));
        of_clients
            .map(|need| (TlsSide::Clients, need))
            .chain(of_peers.map(|need| (TlsSide::Peers, need)))
            .collect()
    }

    /// The state of the certificate files when they were last loaded.
    pub(crate) fn loaded_stamps(&self) -> FileStamps {
        self.acceptor.read().as_ref().map(Acceptor::initial_stamps).unwrap_or_default()
    }
}

fn need_line(side: TlsSide, need: &CertificateNeed) -> String {
    format!("{}: {need}\n", side.name())
}

/// The stream of an accepted connection, or `None` when it is refused or closed. `refusal` is sent to a client that lacks TLS.
pub async fn negotiate(mut tcp: TcpStream, state: &ClientTls, refusal: &[u8]) -> Option<Stream> {
    let mode = state.settings.tls.get();
    if mode == TlsMode::Off {
        return Some(Stream::plain(tcp));
    }
    let (deadline, client) = (Instant::now() + HANDSHAKE_TIMEOUT, tcp.peer_addr().ok()?);
    let reason = if timeout_at(deadline, begins_handshake(&tcp)).await.unwrap_or(Ok(false)).ok()? {
        let acceptor = state.acceptor.read().clone()?;
        // Most connections of a port are past this, so their tasks should not have room for it.
        match timeout_at(deadline, Box::pin(acceptor.accept(tcp))).await {
            Ok(Ok(stream)) => {
                state.handshakes.fetch_add(1, Ordering::Relaxed);
                return Some(stream);
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("handshake timed out after {HANDSHAKE_TIMEOUT:?}"),
        }
    } else if mode == TlsMode::Optional {
        return Some(Stream::plain(tcp));
    } else {
        let refusing = async {
            tcp.write_all(refusal).await?;
            tcp.shutdown().await?;
            tokio::io::copy(&mut tcp, &mut tokio::io::sink()).await
        };
        let _ = timeout(LINGER, refusing).await;
        // `kvorum healthcheck` is such a client.
        if client.ip().to_canonical().is_loopback() {
            state.refusals.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        "the client did not use TLS".to_owned()
    };
    let since_start = state.refusals.fetch_add(1, Ordering::Relaxed) + 1;
    let mut warned = state.warned.lock();
    if warned.is_none_or(|at| at.elapsed() >= REFUSAL_INTERVAL) {
        *warned = Some(Instant::now());
        warn!(%client, reason, since_start, "TLS: client connection refused");
    }
    None
}
