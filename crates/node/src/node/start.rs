//! Starts a server with its peer port, and stops it.

use super::Node;
use crate::data_dir::staged::StagedRestore;
use crate::local::access::{PeerAccess, members};
use crate::local::config::{NodeConfig, PEER_PORT_OFFSET};
use crate::local::error::StartError;
use crate::local::platform::Platform;
use crate::local::secured;
use crate::node::admin_service::AdminService;
use crate::node::guarded::Guarded;
use crate::node::runtimes::Runtimes;
use futures::future::BoxFuture;
use kvorum_cluster::Address;
use std::sync::Arc;
use std::time::Duration;
use tracing::error;

/// HTTP/2 window of a gRPC stream on the peer port: the bytes that a peer may send before this server reads them.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;

/// A gRPC connection that was silent for this long is asked for a sign of life, and has as long again to give one.
const SILENT_PEER: Duration = Duration::from_secs(10);

/// Number of requests that a peer may cancel before this server has read them.
const GIVEN_UP_REQUESTS: usize = 1024;

impl Node {
    /// Opens the data directory and the peer port, and joins the groups that this server belongs to. A new server,
    /// which belongs to no cluster yet, waits until a cluster adopts it.
    ///
    /// # Errors
    /// See [`StartError`]. Its text is written for operators.
    pub fn start(config: NodeConfig) -> BoxFuture<'static, Result<Node, StartError>> {
        Box::pin(async move {
            let runtimes = Runtimes::start(&config)
                .map_err(|source| StartError::Io { what: "starting threads".to_owned(), source })?;
            let handle = runtimes.administration().clone();
            let started = handle.spawn(Node::start_on(config, runtimes));
            started.await.expect("starting does not panic")
        })
    }

    async fn start_on(mut config: NodeConfig, runtimes: Runtimes) -> Result<Node, StartError> {
        // From here on, dropping a runtime inside itself would panic. On failure the runtimes shut down in the background.
        let started = async {
            let address = Address::new(&config.bind, config.base_port + PEER_PORT_OFFSET).to_string();
            let failed =
                |source| StartError::Io { what: format!("listening for peers on {address}"), source };
            let listener = tokio::net::TcpListener::bind(&address).await.map_err(failed)?;
            config.access = Arc::new(PeerAccess::listening_on(listener.local_addr().map_err(failed)?));
            StagedRestore::of(&config.dir).install().map_err(|source| StartError::Io {
                what: "installing the restored data".to_owned(),
                source,
            })?;
            members::check_start(&config)?;
            let platform = Platform::real(&config, runtimes.threads())?;
            secured::enforce(&config)?;
            Ok((Node::open(config, platform)?, listener))
        };
        match started.await {
            Ok((node, listener)) => {
                *node.0.runtimes.lock() = Some(runtimes);
                // Read the membership before peers can connect. If a peer adopts this server after that, `adopt` itself joins the cluster.
                let membership = node.0.local.membership();
                // A new server with credentials is never open. A renewed one stays as it was.
                if membership.is_none() && node.0.lifecycle.former_place().is_none() {
                    node.config().peer_tls.iter().for_each(|tls| tls.require());
                }
                node.config().access.follow(&node.0.local, &node.0.views);
                node.serve_peers(listener);
                if let Err(error) = node.resume(membership).await {
                    node.shutdown().await;
                    return Err(error);
                }
                Ok(node)
            }
            Err(error) => {
                runtimes.shut_down();
                Err(error)
            }
        }
    }

    /// Starts a server on the caller's [`Platform`] and on the current tokio runtime. It opens no port: peers reach it
    /// through the transport and the contact of the platform.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start_with(
        config: NodeConfig,
        platform: Platform,
    ) -> BoxFuture<'static, Result<Node, StartError>> {
        Box::pin(async move {
            let node = Node::open(config, platform)?;
            node.resume(node.0.local.membership()).await?;
            Ok(node)
        })
    }

    fn serve_peers(&self, listener: tokio::net::TcpListener) {
        let access = &self.config().access;
        // Peers cancel late requests. After a stall, many cancellations can arrive at once. They must not count as an attack.
        let routes = tonic::transport::Server::builder()
            .http2_keepalive_interval(Some(SILENT_PEER))
            .http2_keepalive_timeout(Some(SILENT_PEER))
            .http2_max_pending_accept_reset_streams(Some(GIVEN_UP_REQUESTS))
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(2 * STREAM_WINDOW_BYTES)
            .add_service(Guarded { service: self.0.host.peer_service(), access: Arc::clone(access) })
            .add_service(Guarded {
                service: AdminService::new(self.clone()).into_server(),
                access: Arc::clone(access),
            });
        let (relays, views) = (Arc::clone(&self.0.relays), Arc::clone(&self.0.views));
        let incoming = self.0.host.peer_incoming(listener).with_tls(self.config().peer_tls.clone());
        let incoming = incoming.guarded_by(Arc::clone(access) as _).on_relay(move |stream, relay| {
            if let Some(view) = views.current() {
                relays.accept(&view.topology, stream, &relay);
            }
        });
        self.0.lifecycle.spawn(async move {
            if let Err(error) = routes.serve_with_incoming(incoming.into_stream()).await {
                error!(%error, "the peer listener stopped");
            }
        });
    }

    /// Transfers leaderships to other servers, stops the groups and closes the log. Submitted batches without an
    /// outcome get an indefinite error.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if !self.0.lifecycle.begin_stop() {
                return;
            }
            self.transfer_leadership().await;
            let lifecycle = Arc::clone(&self.0.lifecycle);
            let stopped = self.0.lifecycle.runtime().spawn(async move { lifecycle.stop().await });
            if let Err(error) = stopped.await {
                error!(%error, "shutdown failed");
            }
            let runtimes = self.0.runtimes.lock().take();
            if let Some(runtimes) = runtimes {
                runtimes.shut_down();
            }
        })
    }
}
