//! Finds servers that have started with other addresses, and keeps the address book current.
//!
//! Each announcement names the location of its sender. That is enough while one side knows the address of the other. When all addresses have
//! changed, a server asks its `seeds`, and passes on what it has found. The leader of the meta group then enters the locations in the topology.
//!
//! Contract: an address counts only when the server answers there, and no longer at its old one. So a copy of a data directory that is
//! started beside its original takes nothing over.

use crate::control::rpc::ANY_SERVER;
use crate::local::LocalServer;
use crate::local::config::DOWN_AFTER;
use crate::local::views::Views;
use crate::peer::handles::ServerHandles;
use crate::peer::liveness::Peers;
use kvorum_cluster::{Address, Feature, FeatureLevel, Location, MetaCommand, Server, ServerId, Topology};
use kvorum_proto::admin as rpc;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tracing::{info, warn};

/// Time-out of the question which server is at an address.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// Pause between two searches.
const SEARCH_PAUSE: Duration = Duration::from_millis(300);

/// Most addresses that other servers can add to a search.
const HINTS: usize = 256;

/// The knowledge of this server about the addresses of the others.
pub(crate) struct Addresses {
    local: Arc<LocalServer>,
    views: Arc<Views>,
    peers: Arc<Peers>,
    state: Mutex<State>,
    search_wanted: Notify,
}

#[derive(Default)]
struct State {
    /// The peer addresses in the topology, as of the last turn.
    listed: BTreeMap<ServerId, String>,
    /// The location that each server has announced last, and when.
    claims: BTreeMap<ServerId, (Location, Duration)>,
    /// The addresses for the next search.
    candidates: BTreeSet<String>,
}

impl Addresses {
    pub(crate) fn new(handles: &ServerHandles) -> Addresses {
        let ServerHandles { local, views, peers, .. } = handles.clone();
        Addresses { local, views, peers, state: Mutex::default(), search_wanted: Notify::new() }
    }

    fn current(&self, server: ServerId) -> String {
        self.local.config().address_book.address_of(server.0, "")
    }

    /// The location of this server, for its announcements.
    pub(crate) fn own_claim(&self) -> rpc::Location {
        let Location { host, base_port, peer, zone } = self.local.config().location();
        rpc::Location { host, base_port: base_port.into(), peer: peer.into(), zone: zone.unwrap_or_default() }
    }

    /// Records the location that a server has announced.
    pub(crate) fn learn(&self, server: ServerId, claim: &rpc::Location) {
        let (Ok(base_port), Ok(peer)) = (u16::try_from(claim.base_port), claim.peer.parse()) else { return };
        let zone = Some(claim.zone.clone()).filter(|zone| !zone.is_empty());
        let location = Location { host: claim.host.clone(), base_port, peer, zone };
        self.state.lock().claims.insert(server, (location, self.local.now()));
    }

    /// The addresses at which servers were found, and which the topology does not have yet.
    pub(crate) fn moved(&self) -> Vec<String> {
        let state = self.state.lock();
        state
            .listed
            .iter()
            .filter_map(|(id, listed)| Some(self.current(*id)).filter(|now| now != listed))
            .collect()
    }

    /// Adds addresses to the next search.
    pub(crate) fn hint(&self, addresses: Vec<String>) {
        let mut state = self.state.lock();
        for addr in addresses {
            if state.candidates.len() < HINTS
                && state.listed.keys().all(|server| self.current(*server) != addr)
            {
                state.candidates.insert(addr);
            }
        }
    }

    /// Enters the changes of the topology in the address book, and starts a search if there is a reason for one.
    pub(crate) fn follow(&self, me: ServerId, topology: &Topology) {
        let (config, now) = (self.local.config(), self.local.now());
        let State { listed, claims, candidates } = &mut *self.state.lock();
        listed.retain(|id, _| topology.server(*id).is_some());
        claims.retain(|id, (_, at)| topology.server(*id).is_some() && now.saturating_sub(*at) < DOWN_AFTER);
        for server in topology.servers.values() {
            let addr = server.peer_addr();
            if listed.get(&server.id) != Some(&addr) {
                config.address_book.set(server.id.0, addr.clone());
                listed.insert(server.id, addr);
            }
        }
        let claimed = claims.iter().map(|(id, (claim, _))| (*id, claim.peer.to_string()));
        candidates.extend(claimed.filter(|(id, addr)| self.current(*id) != *addr).map(|(_, addr)| addr));
        let (heard, silent): (Vec<&Server>, Vec<&Server>) = topology
            .servers
            .values()
            .filter(|server| server.id != me)
            .partition(|server| self.peers.heard_within(server.id, DOWN_AFTER));
        let own = config.location().peer;
        if !silent.is_empty() {
            let is_unknown = |seed: &&String| heard.iter().all(|server| self.current(server.id) != **seed);
            candidates.extend(config.seeds.iter().filter(is_unknown).cloned());
            if let Some(old) =
                topology.server(me).map(|server| server.location().peer).filter(|old| *old != own)
            {
                candidates
                    .extend(silent.iter().flat_map(|server| guesses(server.location().peer, (&old, &own))));
            }
        }
        candidates.remove(&own.to_string());
        if !candidates.is_empty() {
            self.search_wanted.notify_one();
        }
    }

    /// Asks the candidates who they are, whenever there are some.
    pub(crate) async fn run(self: Arc<Self>, me: ServerId) {
        if self.is_unrecorded() {
            warn!(
                peer = self.local.config().peer_addr(),
                "the address or zone of this server has changed since its last start; if all servers have \
                 new addresses, list some of them in seeds"
            );
        }
        let mut doubles = BTreeSet::new();
        loop {
            self.search_wanted.notified().await;
            let candidates = std::mem::take(&mut self.state.lock().candidates);
            let found = futures::future::join_all(candidates.iter().map(|addr| self.examine(me, addr))).await;
            for (server, addr) in found.into_iter().flatten() {
                if doubles.insert(server) {
                    warn!(server = server.0, addr, "a second process claims to be this server; ignoring it");
                }
            }
            tokio::time::sleep(SEARCH_PAUSE).await;
        }
    }

    /// Enters the server at an address in the book. Returns it with that address if it also runs at its known one.
    async fn examine(&self, me: ServerId, addr: &str) -> Option<(ServerId, String)> {
        let (server, announced) = self.server_at(addr).await?;
        let known = self.current(server);
        if server == me || known.is_empty() || known == announced {
            return None;
        }
        // A seed may be another name of the server.
        if announced != addr && self.server_at(&announced).await?.0 != server {
            return None;
        }
        if self.server_at(&known).await == Some((server, known)) {
            return Some((server, announced));
        }
        info!(server = server.0, addr = announced, "peer address changed");
        self.local.config().address_book.set(server.0, announced);
        None
    }

    /// The server of this cluster that answers at an address, and the peer address that it announces.
    async fn server_at(&self, addr: &str) -> Option<(ServerId, String)> {
        let asking = self.peers.rpc().call(ANY_SERVER, addr, rpc::DescribeRequest::default(), ASK_TIMEOUT);
        let Ok(found) = asking.await else { return None };
        (self.local.cluster_id()? == found.cluster_id).then_some((ServerId(found.server_id), found.peer))
    }

    /// Whether the topology has another location for this server than its settings have.
    pub(crate) fn is_unrecorded(&self) -> bool {
        let recorded = self.views.current().zip(self.local.identity().server_id);
        let recorded = recorded.and_then(|(view, me)| Some(view.topology.server(me)?.location()));
        recorded.is_some_and(|recorded| recorded != self.local.config().location())
    }

    /// For the leader of the meta group: the next command that enters new locations in the topology.
    pub(crate) fn relocation(&self, me: ServerId, topology: &Topology) -> Option<MetaCommand> {
        let claims = self.state.lock().claims.clone().into_iter().map(|(id, (claim, _))| (id, claim));
        let proven = claims.filter(|(id, claim)| self.current(*id) == claim.peer.to_string());
        relocation(topology, proven.chain([(me, self.local.config().location())]))
    }
}

/// Where a silent server may be after this one has moved: at its old address, where another one may be now, or moved along with this one.
fn guesses(silent: Address, (old, new): (&Address, &Address)) -> Vec<String> {
    let shifted =
        u16::try_from(i32::from(silent.port()) + i32::from(new.port()) - i32::from(old.port())).ok();
    let host = if silent.host() == old.host() { new.host() } else { silent.host() };
    let along = shifted.map(|port| Address::new(host, port));
    along.into_iter().chain([silent.clone()]).map(String::from).collect()
}

/// A command that the topology accepts: for all changed servers if possible, else for one.
fn relocation(
    topology: &Topology,
    claims: impl Iterator<Item = (ServerId, Location)>,
) -> Option<MetaCommand> {
    let has_zones = topology.level.supports(Feature::Zones);
    let changed: BTreeMap<ServerId, Location> = claims
        .map(|(id, claim)| (id, Location { zone: claim.zone.clone().filter(|_| has_zones), ..claim }))
        .filter(|(id, claim)| topology.server(*id).is_some_and(|server| server.location() != *claim))
        .collect();
    let all = (has_zones && changed.len() > 1).then(|| MetaCommand::Relocate { servers: changed.clone() });
    let each = changed.into_iter().map(|(server, location)| match has_zones {
        true => MetaCommand::Relocate { servers: BTreeMap::from([(server, location)]) },
        false => MetaCommand::ServerAddress {
            server,
            peer: location.unusual_peer(),
            base_port: location.base_port,
            host: location.host,
        },
    });
    all.into_iter().chain(each).find(|command| command.applied_to(topology).is_ok())
}
