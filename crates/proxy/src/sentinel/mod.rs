//! Opens the Sentinel port of a proxy.
//!
//! The port has a context of its own, without the cluster's users, so it outlasts the switch to a successor.

pub(crate) mod master;

use super::Shared;
use super::generation::Blueprint;
use crate::sentinel::master::{MonitoredProxy, ProxyFacts};
use kvorum_connection::client::Client;
use kvorum_connection::connection::accept::listener::open_listener;
use kvorum_connection::limits::allowance::Shares;
use kvorum_connection::port::role::PortRole;
use kvorum_connection::port::server::shutdown::Control;
use kvorum_connection::port::{Port, random_hex};
use kvorum_connection::process::listeners::ServeError;
use kvorum_connection::sentinel::{self, SentinelPort};
use kvorum_connection::stats::clock;
use kvorum_memory::MemoryPool;
use std::sync::Arc;
use tokio::sync::watch;
use tracing::info;

/// The clients of the main port may have this many times as many connections.
const CONNECTION_RATIO: u64 = 8;

/// `None` without `--sentinel-port`. SENTINEL MASTERS lists `names` beside the servers' name.
pub(crate) fn open(
    blueprint: &Blueprint,
    names: Vec<String>,
    current: watch::Receiver<Arc<Shared>>,
) -> Result<Option<SentinelPort>, ServeError> {
    let config = &blueprint.clients;
    let Some(address) = config.sentinel() else { return Ok(None) };
    let listener = open_listener(address).map_err(|source| ServeError::listen(address, source))?;
    let server = blueprint.settings.context(Control::default(), MemoryPool::default(), "");
    let all = blueprint.shares;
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
    let facts = Arc::new(facts);
    let monitor = move |port: &Arc<Port>, client: &Arc<Client>| MonitoredProxy {
        port: Arc::clone(port),
        client: Arc::clone(client),
        facts: facts.clone(),
    };
    Ok(Some(sentinel::open(listener, port, clock::after, monitor)))
}
