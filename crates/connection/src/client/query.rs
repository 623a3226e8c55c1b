//! CLIENT LIST, KILL and UNBLOCK as values, so that other servers and proxies can run them on their clients.

use super::{Client, Unblock, ids};
use crate::stats::clock;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Lines of CLIENT LIST by client ID, without line breaks.
pub type ClientLines = BTreeMap<u64, String>;

/// An action on all clients that match a filter.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClientQuery {
    /// Random. A proxy receives a query from several servers, and must act only once.
    pub(super) token: u64,
    pub(crate) action: ClientAction,
    pub(crate) filter: ClientFilter,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ClientAction {
    List,
    Kill,
    Unblock(Unblock),
}

/// Selects clients. The default matches all.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientFilter {
    pub addr: Option<Vec<u8>>,
    pub laddr: Option<Vec<u8>>,
    pub user: Option<Vec<u8>>,
    pub ids: Option<BTreeSet<u64>>,
    pub kind: Option<ClientType>,
    /// Only the clients of proxies. Servers before version 0.4 ignore this.
    pub is_proxied: bool,
    pub min_age_s: u64,
    /// IDs that never match.
    pub except: Vec<u64>,
    /// The proxy through which a user kills its own clients. Its connections carry the command.
    pub own_proxy: Option<std::net::IpAddr>,
}

/// The argument of TYPE.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ClientType {
    Normal,
    Subscriber,
    /// Matches nothing, because replicas do not connect to client ports.
    Replica,
    /// The clients of endpoints and proxies, without those of data ports.
    Endpoint,
    /// The connections from proxies to servers.
    Proxy,
}

impl ClientFilter {
    pub fn by_id(id: u64) -> ClientFilter {
        ClientFilter { ids: Some([id].into()), ..ClientFilter::default() }
    }

    pub fn matches(&self, client: &Client) -> bool {
        let has_type = |kind| match kind {
            ClientType::Normal => !client.is_subscriber(),
            ClientType::Subscriber => client.is_subscriber(),
            ClientType::Replica => false,
            ClientType::Endpoint => client.is_endpoint,
            ClientType::Proxy => client.is_internal.is_on(),
        };
        self.ids.as_ref().is_none_or(|ids| ids.contains(&client.id))
            && self.kind.is_none_or(has_type)
            && (!self.is_proxied || ids::of_proxy(client.id) == client.id)
            && clock::since(client.created).as_secs() >= self.min_age_s
            && self.addr.as_ref().is_none_or(|addr| addr == client.peer.to_string().as_bytes())
            && self.laddr.as_ref().is_none_or(|addr| addr == client.local.to_string().as_bytes())
            && self.user.as_ref().is_none_or(|user| user == client.login().name())
            && !self.except.contains(&client.id)
    }
}

impl ClientQuery {
    pub fn new(action: ClientAction, filter: ClientFilter) -> ClientQuery {
        ClientQuery { token: rand::random(), action, filter }
    }

    /// Runs the action, and returns the affected clients.
    ///
    /// A proxy's own connections count only if the filter names them, because its clients stand for them.
    /// Killing a user's connections closes them too: any client can claim to be a proxy.
    pub fn run(&self, clients: impl IntoIterator<Item = Arc<Client>>) -> ClientLines {
        let filter = &self.filter;
        let names_them =
            filter.ids.is_some() || filter.addr.is_some() || filter.kind == Some(ClientType::Proxy);
        let now = clock::now();
        let mut lines = ClientLines::new();
        for client in clients.into_iter().filter(|client| filter.matches(client) && !client.is_killed()) {
            let counts = names_them || !client.is_internal.is_on();
            let is_revoked = filter.user.is_some() && filter.own_proxy != Some(client.peer.ip());
            match self.action {
                // A proxy's client that kills itself gets the reply first.
                ClientAction::Kill if counts || is_revoked => client.dismiss(),
                ClientAction::Unblock(how) if !client.unblock(how) => continue,
                _ => {}
            }
            if counts {
                lines.insert(client.id, client.describe(now));
            }
        }
        lines
    }
}
