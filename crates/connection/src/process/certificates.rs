//! Reloads the TLS certificates and keys for clients and peers when their files change, and logs their expiry.

use crate::port::ServerContext;
use crate::port::server::tls::TlsSide;
use crate::stats::clock::NextTurn;
use kvorum_config::TlsMode;
use kvorum_tls::{CertificateState, CertificateStatus, PeerTls};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tracing::{error, info, warn};

/// How often the files are looked at.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// How often an unchanged expiry warning is repeated.
const REMINDER_INTERVAL: Duration = Duration::from_secs(86_400);
/// In the data directory, so that a certificate is compared with its predecessor across a restart.
const HISTORY_FILE: &str = "certificate-history.txt";

/// Loads the files of TLS again when they change. While they cannot be used, the old ones stay in force.
/// `directory` returns the data directory, if there is one that lasts.
pub async fn watch_files(
    server: Arc<ServerContext>,
    peers: Option<Arc<PeerTls>>,
    directory: impl Fn() -> Option<PathBuf>,
    next_turn: NextTurn,
) {
    let mut logged_gaps = Vec::new();
    // Operators wait for the log line, so a change before the first check must be reported, too.
    let mut seen =
        [server.tls.loaded_stamps(), peers.as_deref().map(PeerTls::initial_stamps).unwrap_or_default()];
    let mut logged = Vec::new();
    loop {
        tokio::time::sleep_until(next_turn(WATCH_INTERVAL)).await;
        if peers.is_none() && server.settings.tls.get() == TlsMode::Off {
            continue;
        }
        let status = server.tls.status(peers.as_deref());
        log_expiry(status.certificates, &mut logged);
        for gap in status.gaps.iter().filter(|gap| gap.is_regression && !logged_gaps.contains(*gap)) {
            error!(side = gap.side.name(), lacks = %gap.need, "a TLS certificate lacks what its predecessor had");
        }
        logged_gaps = status.gaps;
        let history = directory().map(|directory| directory.join(HISTORY_FILE));
        let server = Arc::clone(&server);
        let peers = peers.clone();
        let look = move || {
            remember_met_needs(&server, peers.as_deref(), history.as_deref());
            let reload_peers =
                || peers.iter().try_for_each(|peers| peers.reload().map_err(|error| error.to_string()));
            let sides: [(_, _, &dyn Fn() -> _); 2] = [
                (TlsSide::Clients, server.settings.tls_stamps(), &|| server.tls.reconfigure(&[])),
                (TlsSide::Peers, peers.as_deref().map(PeerTls::stamps).unwrap_or_default(), &reload_peers),
            ];
            for ((side, stamps, reload), seen) in sides.into_iter().zip(&mut seen) {
                let before = std::mem::replace(seen, stamps);
                // Errors such as a lack of file descriptors can end without a change to the files.
                let is_changed = before != *seen;
                let is_failing = server.tls.reload_errors.lock().contains_key(&side);
                match (is_changed || is_failing).then(reload) {
                    Some(Ok(())) => {
                        server.tls.reload_errors.lock().remove(&side);
                        info!(side = side.name(), "reloaded the TLS files; they apply to new connections");
                    }
                    Some(Err(error)) => {
                        if is_changed {
                            warn!(
                                side = side.name(),
                                error, "cannot load the changed TLS files; keeping the previous ones"
                            );
                        }
                        server.tls.reload_errors.lock().insert(side, error);
                    }
                    None => {}
                }
            }
            seen
        };
        seen = tokio::task::spawn_blocking(look).await.unwrap_or_default();
    }
}

/// The file is read each time, because an operator deletes it to accept a change.
fn remember_met_needs(server: &ServerContext, peers: Option<&PeerTls>, file: Option<&std::path::Path>) {
    let Some(file) = file else { return server.tls.once_met.lock().extend(server.tls.met_needs(peers)) };
    let stored = std::fs::read_to_string(file).unwrap_or_default();
    let lines = stored.split_inclusive('\n').map(str::to_owned).chain(server.tls.met_needs(peers));
    let lines = std::collections::BTreeSet::from_iter(lines);
    let text: String = lines.iter().map(String::as_str).collect();
    if text != stored
        && let Err(error) = std::fs::write(file, text)
    {
        tracing::debug!(%error, "cannot record the names of the TLS certificates");
    }
    *server.tls.once_met.lock() = lines;
}

type SideCertificate = (TlsSide, CertificateStatus);

/// Logs the certificates that need attention, except those in `logged`.
fn log_expiry(certificates: Vec<SideCertificate>, logged: &mut Vec<(SideCertificate, Instant)>) {
    logged.retain(|(known, at)| certificates.contains(known) && at.elapsed() < REMINDER_INTERVAL);
    for entry in certificates {
        let (side, certificate @ CertificateStatus { state, summary, remedy, .. }) = &entry;
        if *state == CertificateState::Valid || logged.iter().any(|(known, _)| *known == entry) {
            continue;
        }
        if certificate.fails_handshakes() {
            error!(side = side.name(), %summary, %remedy, "a TLS certificate is not valid");
        } else {
            warn!(side = side.name(), %summary, %remedy, "a TLS certificate needs renewal");
        }
        logged.push((entry, Instant::now()));
    }
}
