//! Reloads the TLS certificates and keys for clients and peers when their files change.

use crate::port::ServerContext;
use kvorum_config::TlsMode;
use kvorum_tls::PeerTls;
use std::sync::Arc;
use std::time::Duration;
use tracing::{info, warn};

/// How often the files are looked at.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Loads the files of TLS again when they change. While they cannot be used, the old ones stay in force.
pub(crate) async fn watch_files(server: Arc<ServerContext>, peers: Option<Arc<PeerTls>>) {
    // Operators wait for the log line, so a change before the first check must be reported, too.
    let mut seen =
        [server.tls.loaded_stamps(), peers.as_deref().map(PeerTls::initial_stamps).unwrap_or_default()];
    loop {
        tokio::time::sleep_until(kvorum_node::next_turn(WATCH_INTERVAL)).await;
        if peers.is_none() && server.settings.tls.get() == TlsMode::Off {
            continue;
        }
        let server = Arc::clone(&server);
        let peers = peers.clone();
        let look = move || {
            let reload_peers =
                || peers.iter().try_for_each(|peers| peers.reload().map_err(|error| error.to_string()));
            let sides: [(&str, _, &dyn Fn() -> _); 2] = [
                ("clients", server.settings.tls_stamps(), &|| server.tls.reconfigure(&[])),
                ("peers", peers.as_deref().map(PeerTls::stamps).unwrap_or_default(), &reload_peers),
            ];
            for ((side, stamps, reload), seen) in sides.into_iter().zip(&mut seen) {
                let before = std::mem::replace(seen, stamps);
                match (before != *seen).then(reload) {
                    Some(Ok(())) => {
                        info!(side, "reloaded the TLS files; they apply to new connections")
                    }
                    Some(Err(error)) => {
                        warn!(side, error, "cannot load the changed TLS files; keeping the previous ones")
                    }
                    None => {}
                }
            }
            seen
        };
        seen = tokio::task::spawn_blocking(look).await.unwrap_or_default();
    }
}
