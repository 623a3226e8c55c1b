//! Detects other clusters: one that expects a member at this server's address, and one that answers at the
//! address of a member of this cluster.
//!
//! Servers of every release keep connecting to a silent member, and name their cluster when they do. So a
//! server that lost its disk learns of its former cluster just by listening.
//!
//! Contract: once a cluster has contacted an empty server, that server creates no cluster until it restarts.
//! The claim does not expire, because silence may be a network partition.

use crate::control::rpc::ANY_SERVER;
use crate::local::LocalServer;
use crate::local::config::DOWN_AFTER;
use crate::local::views::Views;
use crate::peer::liveness::Peers;
use futures::future::join_all;
use kvorum_cluster::{Server, ServerId, Topology};
use kvorum_proto::admin as rpc;
use kvorum_raft::{Host, TcpConfig};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tracing::{error, info};

/// Pause between two probes of the silent members' addresses, and the timeout of each.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a member of a cluster reports a contact from another one.
const CONTACT_TTL: Duration = Duration::from_secs(5);

/// What this server knows about other clusters.
pub(crate) struct ForeignClusters {
    local: Arc<LocalServer>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The cluster that last contacted this server, and when.
    contact: Option<(String, Duration)>,
    /// The clusters that answer at the addresses of members; empty for a server without a cluster.
    occupants: BTreeMap<ServerId, String>,
}

impl ForeignClusters {
    pub(crate) fn new(local: Arc<LocalServer>) -> ForeignClusters {
        ForeignClusters { local, state: Mutex::default() }
    }

    /// Records that `cluster` expects one of its members at this server's address.
    pub(crate) fn record_contact(&self, cluster: &str) {
        let own = self.local.cluster_id();
        #[cfg(feature = "bugs")]
        if own.is_none() && kvorum_bugs::has(kvorum_bugs::Bug::FoundsWithoutListening) {
            return;
        }
        if let Some(own) = &own {
            self.local.displacement.record_claim(own, cluster);
        }
        let was_claimed = self.claimed_by().is_some();
        self.state.lock().contact = Some((cluster.to_owned(), self.local.now()));
        match own {
            _ if was_claimed => {}
            None => info!(cluster, "a cluster has a member at this address; waiting to join it"),
            Some(own) if own == cluster => {}
            Some(_) => error!(cluster, "another cluster has a member at this server's address"),
        }
    }

    /// The cluster, other than its own, that expects a member at this server's address.
    pub(crate) fn claimed_by(&self) -> Option<String> {
        let (cluster, at) = self.state.lock().contact.clone()?;
        let is_recent = self.local.now().saturating_sub(at) < CONTACT_TTL;
        self.local.cluster_id().is_none_or(|own| own != cluster && is_recent).then_some(cluster)
    }

    /// Waits until every server that can reach this one has had time to connect.
    pub(crate) async fn listen(&self) {
        let tcp = TcpConfig::default();
        let mut window = 2 * tcp.reconnect_pause.1;
        // An attempt that began while this machine was down has to time out first.
        if !self.local.config().bind.parse::<IpAddr>().is_ok_and(|address| address.is_loopback()) {
            window += tcp.connect_timeout;
        }
        sleep(window).await;
    }

    /// The other cluster that answers at the address of a member.
    pub(crate) fn occupant(&self, server: ServerId) -> Option<String> {
        self.state.lock().occupants.get(&server).filter(|cluster| !cluster.is_empty()).cloned()
    }

    /// Whether a server without a cluster answers at the address of a member.
    pub(crate) fn is_emptied(&self, server: ServerId) -> bool {
        self.state.lock().occupants.get(&server).is_some_and(String::is_empty)
    }

    /// Probes the addresses of silent members. Every server does so, because the meta group may have no leader.
    pub(crate) async fn run(self: Arc<Self>, me: ServerId, views: Arc<Views>, peers: Arc<Peers>, host: Host) {
        loop {
            sleep(PROBE_INTERVAL).await;
            let Some(view) = views.current() else { continue };
            let topology = &view.topology;
            // Otherwise this cluster would keep claiming the addresses of its former members.
            host.release_links(&|id| {
                id <= topology.last_server().0 && topology.server(ServerId(id)).is_none()
            });
            let is_silent = |server: &&Server| server.id != me && !peers.heard_within(server.id, DOWN_AFTER);
            let silent = topology.servers.values().filter(is_silent);
            let found = join_all(silent.map(|server| probe(&peers, topology, server))).await;
            self.record_occupants(found.into_iter().flatten().collect());
        }
    }

    fn record_occupants(&self, occupants: BTreeMap<ServerId, String>) {
        let mut state = self.state.lock();
        for (server, cluster) in &occupants {
            if !cluster.is_empty() && state.occupants.get(server) != Some(cluster) {
                error!(
                    server = server.0,
                    cluster, "a server of another cluster is running at a member's address"
                );
            }
        }
        state.occupants = occupants;
    }
}

/// The member's ID and the cluster that answers at its address, if that is another one.
async fn probe(peers: &Peers, topology: &Topology, server: &Server) -> Option<(ServerId, String)> {
    let describe = rpc::DescribeRequest::default();
    let answer = peers.rpc().call(ANY_SERVER, &server.peer_addr(), describe, PROBE_INTERVAL).await;
    let Ok(found) = answer else { return None };
    let is_foreign = found.cluster_id != topology.cluster_id;
    is_foreign.then_some((server.id, found.cluster_id))
}
