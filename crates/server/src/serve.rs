//! Starts the layers above a node, and stops them in order.

use crate::forming;
use futures::future::BoxFuture;
use kvorum_backup::{Schedule, Site};
use kvorum_config::Config;
use kvorum_daemon::http::HttpServer;
use kvorum_frontend::{Frontend, ServeError};
use kvorum_monitoring::{Console, serve_http};
use kvorum_node::Node;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tracing::info;

/// Serves clients of the node until `shutdown` resolves, then finishes the requests received so far. Signals
/// `listening` when the ports are open. The caller stops the node afterwards.
///
/// # Errors
/// When a port cannot be opened, a standalone server cannot create its cluster, or `restore-from` fails.
pub fn serve(
    node: Node,
    frontend: Frontend,
    listening: oneshot::Sender<()>,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> BoxFuture<'static, Result<(), ServeError>> {
    Box::pin(run(node, frontend, listening, Box::pin(shutdown)))
}

async fn run(
    node: Node,
    mut frontend: Frontend,
    listening: oneshot::Sender<()>,
    shutdown: BoxFuture<'static, ()>,
) -> Result<(), ServeError> {
    let status = frontend.status();
    let config = &status.settings().start;
    forming::stand_alone(&node, config).await.map_err(ServeError::Standalone)?;
    // Dropping the set aborts its tasks.
    let mut tasks = JoinSet::new();
    let standby = forming::standby::of(&node, config);
    let following = forming::follow_seeds(node.clone(), config.clone(), standby.clone());
    tasks.spawn(Site::new(node.clone(), &config.backup_to, config.backup_log, standby).serve());
    if let Some(awaiting) = forming::restore::await_replicas(node.clone()) {
        tasks.spawn(awaiting);
    }
    if let Some(schedule) = backup_schedule(config) {
        tasks.spawn(schedule.run(node.clone()));
    }

    frontend.open()?;
    let console = Console::new(&node, status.clone());
    let http = config.http().map(|address| open_http(address, &console)).transpose()?;
    let sampling = tasks.spawn(Arc::clone(&console).run());

    let served = tokio::select! {
        served = frontend.run(listening, shutdown) => served,
        Err(error) = following => Err(ServeError::Restore(format!("{error:#}"))),
    };
    if served.is_ok() {
        console.stop().await;
    }
    sampling.abort();
    frontend.close().await;
    // Closed last, so that monitoring can follow the shutdown.
    drop(http);
    served
}

fn open_http(address: SocketAddr, console: &Arc<Console>) -> Result<HttpServer, ServeError> {
    let server =
        serve_http(address, Arc::clone(console)).map_err(|source| ServeError::listen(address, source))?;
    info!(%address, "serving HTTP");
    Ok(server)
}

fn backup_schedule(config: &Config) -> Option<Schedule> {
    (!config.backup_to.is_empty()).then(|| Schedule {
        to: config.backup_to.clone(),
        interval: Duration::from_secs(config.backup_interval),
        keep: config.backup_keep,
        archives_log: config.backup_log,
        peer: config.local_peer(),
    })
}
