//! The one address of plain clients: a proxy, or the endpoint of a server that faults spare.

use std::time::Duration;

use anyhow::Result;
use kvorum_testkit::client::Timeouts;
use kvorum_testkit::fault::SIDECAR;
use kvorum_testkit::wait::TIMEOUT;
use kvorum_testkit::{Client, Cluster, Proxy, Via};

/// The server whose endpoint the clients use.
const SURVIVOR: u16 = 1;

/// Where the clients of a test connect.
pub(crate) enum Entrance {
    Endpoint(String),
    Proxy(Proxy),
}

impl Entrance {
    /// Starts a proxy if `via` needs one. `hold_ms` overrides its `failover-hold-ms`.
    pub(crate) async fn open(
        cluster: &Cluster,
        via: Via,
        hold_ms: Option<u64>,
        proxy_flags: &[&str],
    ) -> Result<Entrance> {
        let hold = hold_ms.map(|ms| format!("--failover-hold-ms={ms}"));
        let flags = Vec::from_iter(proxy_flags.iter().copied().chain(hold.as_deref()));
        Ok(match via {
            Via::Endpoint => Entrance::Endpoint(cluster.leader_port(SURVIVOR)),
            Via::Proxy => Entrance::Proxy(Proxy::start(cluster, &flags).await?),
        })
    }

    pub(crate) fn addr(&self) -> String {
        match self {
            Entrance::Endpoint(addr) => addr.clone(),
            Entrance::Proxy(proxy) => proxy.addr(),
        }
    }

    /// Its number in a network fault. No fault may hit a server with this number.
    pub(crate) fn party(&self) -> u16 {
        match self {
            Entrance::Endpoint(_) => SURVIVOR,
            Entrance::Proxy(_) => SIDECAR,
        }
    }

    /// A client that never retries or follows a redirect.
    pub(crate) fn client(&self) -> Client {
        let timeouts = Timeouts { reply: TIMEOUT, command: Duration::ZERO };
        Client::new([self.addr()]).without_discovery().with_timeouts(timeouts)
    }
}
