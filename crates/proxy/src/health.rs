//! What monitoring sees of a proxy: its readiness and its metrics.

use super::Shared;
use super::error::UpstreamError;
use futures::future::{BoxFuture, join_all};
use kvorum_connection::port::ServerContext;
use kvorum_connection::port::server::tls::{TlsSide, TlsStatus};
use kvorum_endpoint::ShardView;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout};

/// Probes within this time share one result, so that they cannot flood the servers with connections.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long a leader has to answer a readiness check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Counters {
    pub(super) servers_lost: AtomicU64,
    pub(super) messages_lost: AtomicU64,
    pub(super) resubscriptions: AtomicU64,
}

/// A handle for observing a proxy.
pub struct ProxyStatus {
    current: watch::Receiver<Arc<Shared>>,
    last_check: Mutex<Option<(Instant, Vec<String>)>>,
}

impl ProxyStatus {
    pub(super) fn new(current: watch::Receiver<Arc<Shared>>) -> ProxyStatus {
        ProxyStatus { current, last_check: Mutex::default() }
    }

    fn shared(&self) -> Arc<Shared> {
        Arc::clone(&self.current.borrow())
    }

    /// The state that a proxy has in common with a server: its endpoint, links and TLS.
    pub(crate) fn context(&self) -> Arc<ServerContext> {
        Arc::clone(&self.shared().port.server)
    }

    /// The state of the certificates for clients and servers.
    fn certificates(&self) -> TlsStatus {
        let shared = self.shared();
        let mut status = shared.port.server.tls.status(None);
        let upstream = shared.servers.seeds.tls.as_ref();
        status.add(TlsSide::Upstream, upstream.map(|tls| tls.current().certificates(SystemTime::now())));
        status
    }

    /// Why the proxy is not ready; empty if it is.
    pub fn unready(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async {
            let mut last = self.last_check.lock().await;
            match &*last {
                _ if self.shared().stopping.is_cancelled() => vec!["the proxy is stopping".to_owned()],
                Some((at, reasons)) if at.elapsed() < CHECK_INTERVAL => reasons.clone(),
                _ => {
                    let mut reasons = self.check().await;
                    if !reasons.is_empty() {
                        reasons.extend_from_slice(&self.shared().refusals.lock());
                    }
                    last.insert((Instant::now(), reasons)).1.clone()
                }
            }
        })
    }

    /// All metrics, in Prometheus's text format.
    pub(crate) fn metrics(&self) -> String {
        let shared = self.shared();
        let mut out = kvorum_daemon::metrics::common(&shared.port.server, &self.certificates());
        let is_connected = shared.contact.lock().is_ok();
        out.gauge("kvorum_proxy_connected", "Whether a server answers the proxy.", &[], is_connected.into());
        let users = shared.accounts.all().len();
        out.gauge("kvorum_proxy_users", "Users with connections to servers.", &[], users as f64);
        let Counters { servers_lost, messages_lost, resubscriptions } = &shared.counters;
        for (name, help, counter) in [
            (
                "kvorum_proxy_server_disconnects_total",
                "Status connections that failed or timed out.",
                servers_lost,
            ),
            (
                "kvorum_proxy_unconfirmed_messages_total",
                "Published messages that no server confirmed.",
                messages_lost,
            ),
            (
                "kvorum_proxy_resubscriptions_total",
                "Subscribers and monitors that were restored.",
                resubscriptions,
            ),
        ] {
            out.counter(name, help, &[], counter.load(Ordering::Relaxed) as f64);
        }
        if let Some(cache) = &shared.cache {
            let counts = shared.port.stats.proxy_cache.counts();
            out.counter(
                "kvorum_proxy_cache_hits_total",
                "Reads that the cache answered.",
                &[],
                counts.hits as f64,
            );
            let help = "Reads of cached prefixes that went to a leader.";
            out.counter("kvorum_proxy_cache_misses_total", help, &[], counts.misses as f64);
            out.gauge("kvorum_proxy_cache_bytes", "Memory of the cache.", &[], cache.size_bytes() as f64);
        }
        out.text()
    }

    async fn check(&self) -> Vec<String> {
        let shared = self.shared();
        let contact = shared.contact.lock().clone();
        match contact {
            Err(failures) => failures.lines(),
            Ok(_) if shared.port.shows_replacement() => vec![UpstreamError::Replaced.to_string()],
            Ok(status) if status.is_partitioned => {
                vec!["no reachable server is part of a majority".to_owned()]
            }
            Ok(status) if status.lacks_leader => vec!["a shard has no leader".to_owned()],
            Ok(_) => {
                // Only authenticated connections keep the leaders' addresses current.
                let view = shared.servers.view().filter(|_| !shared.accounts.all().is_empty());
                let shards = view.as_deref().map_or(&[][..], |view| &view.shards);
                join_all(shards.iter().map(|shard| self.check_leader(shard)))
                    .await
                    .into_iter()
                    .flatten()
                    .collect()
            }
        }
    }

    async fn check_leader(&self, shard: &ShardView) -> Option<String> {
        let servers = &self.shared().servers;
        let address = servers.seeds.addresses.client_port(&shard.leader.as_ref()?.address);
        let outcome = timeout(CHECK_TIMEOUT, servers.connect(address.clone())).await;
        let error = outcome.unwrap_or(Err(UpstreamError::Timeout)).err()?;
        Some(format!("shard {}: leader {address}: {error}", shard.id.0))
    }
}
