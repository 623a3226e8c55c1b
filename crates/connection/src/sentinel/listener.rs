//! The listener of the Sentinel port.

use super::connection::{self, Monitored, SentinelState};
use crate::connection::accept::listener::accept_until;
use crate::port::Port;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::error;

/// An open Sentinel port.
pub(crate) struct SentinelPort {
    /// Dropping it closes the port.
    stop: watch::Sender<()>,
    task: JoinHandle<()>,
}

/// Serves clients of this listener.
pub(crate) fn open(listener: TcpListener, port: Port, monitored: Monitored) -> SentinelPort {
    let shared =
        Arc::new(SentinelState { port: Arc::new(port), monitored, draining: AtomicBool::new(false) });
    let (stop, stopped) = watch::channel(());
    shared.port.server.all_ports.set_sentinel(&shared.port);
    let listening = async move {
        let state = Arc::clone(&shared);
        let serve = move |stream, client| connection::serve(Arc::clone(&state), stream, client);
        accept_until(listener, stopped, &shared.port, &shared.draining, serve, |_| ()).await;
    };
    SentinelPort { stop, task: tokio::spawn(listening) }
}

impl SentinelPort {
    /// Accepts no more clients and waits for the open connections to end.
    pub(crate) async fn close(self) {
        drop(self.stop);
        if let Err(error) = self.task.await {
            error!(%error, "the Sentinel port failed");
        }
    }
}
