//! Opens the Sentinel port of a proxy.
//!
//! The port has a context of its own, without the cluster's users, so it outlasts the switch to a successor.

use super::generation::Blueprint;
use super::{Shared, shares};
use crate::connection::accept::listener::open_listener;
use crate::limits::allowance::Shares;
use crate::port::role::PortRole;
use crate::port::server::shutdown::Control;
use crate::port::{Port, random_hex};
use crate::sentinel::{self, Monitored, ProxyFacts, SentinelPort};
use crate::serve::ServeError;
use kvorum_node::MemoryPool;
use std::sync::Arc;
use tokio::sync::watch;
use tracing::info;

/// The clients of the main port may have this many times as many connections.
const CONNECTION_RATIO: u64 = 8;

/// `None` without `--sentinel-port`. SENTINEL MASTERS lists `names` beside the servers' name.
pub(super) fn open(
    blueprint: &Blueprint,
    names: Vec<String>,
    current: watch::Receiver<Arc<Shared>>,
) -> Result<Option<SentinelPort>, ServeError> {
    let config = &blueprint.clients;
    let Some(address) = config.sentinel() else { return Ok(None) };
    let listener = open_listener(address).map_err(|source| ServeError::Listen { address, source })?;
    let server = blueprint.settings.context(Control::default(), MemoryPool::default(), "");
    let all = shares(config.maxmemory_clients);
    server.allowance.set(Shares { connections: all.connections / CONNECTION_RATIO, ..all });
    let mut port = Port::new(address.port(), 0, random_hex(), server);
    port.role = PortRole::ProxySentinel;
    let default_name = config.sentinel_master_name.clone();
    let facts = move || {
        let shared = Arc::clone(&current.borrow());
        let of_servers = shared.master_name.lock().clone().unwrap_or_else(|| default_name.clone());
        let mut names = names.clone();
        if !names.contains(&of_servers) {
            names.push(of_servers);
        }
        ProxyFacts { port: shared.port.number, names, is_replaced: shared.port.shows_replacement() }
    };
    info!(%address, "serving clients on the Sentinel port");
    Ok(Some(sentinel::open(listener, port, Monitored::Proxy(Box::new(facts)))))
}
