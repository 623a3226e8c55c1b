//! The listener of the Sentinel port.

use super::connection::{self, Monitored, SentinelState};
use crate::client::Client;
use crate::connection::accept::listener::accept_until;
use crate::port::Port;
use crate::stats::clock::NextTurn;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::error;

/// An open Sentinel port.
pub struct SentinelPort {
    /// Dropping it closes the port.
    stop: watch::Sender<()>,
    task: JoinHandle<()>,
}

/// Serves clients of this listener. `monitor` returns what one of them sees, and `next_turn` times the periodic work.
pub fn open<M: Monitored>(
    listener: TcpListener,
    port: Port,
    next_turn: NextTurn,
    monitor: impl Fn(&Arc<Port>, &Arc<Client>) -> M + Clone + Send + Sync + 'static,
) -> SentinelPort {
    let shared = Arc::new(SentinelState { port: Arc::new(port), draining: AtomicBool::new(false) });
    let (stop, stopped) = watch::channel(());
    shared.port.server.all_ports.set_sentinel(&shared.port);
    let listening = async move {
        let state = Arc::clone(&shared);
        let serve = move |stream, client: Arc<Client>| {
            connection::serve(Arc::clone(&state), monitor(&state.port, &client), stream, client)
        };
        accept_until(listener, stopped, &shared.port, &shared.draining, serve, next_turn, |_| ()).await;
    };
    SentinelPort { stop, task: tokio::spawn(listening) }
}

impl SentinelPort {
    /// Accepts no more clients and waits for the open connections to end.
    pub async fn close(self) {
        drop(self.stop);
        if let Err(error) = self.task.await {
            error!(%error, "the Sentinel port failed");
        }
    }
}
