//! Sentinel replies and events for [internal](Addressing::Internal) clients.
//!
//! Servers exchange only their announced Sentinel ports. If this server's port is mapped, all servers are assumed
//! to listen on the same port as it does: the `listening_port` below.

use super::scene::{Master, SentinelView};
use kvorum_cluster::{Address, Server};
use kvorum_connection::route::addressing::Addressing;
use kvorum_node::Node;

impl SentinelView {
    /// The same state with internal addresses.
    pub(super) fn into_internal(mut self, listening_port: Option<u16>) -> SentinelView {
        self.view = Addressing::Internal.view(self.view);
        for peer in self.peers.values_mut().filter(|peer| peer.sentinel.port > 0) {
            peer.sentinel.port = listening_port.unwrap_or(peer.sentinel.port);
        }
        self
    }

    /// Translates the addresses in an event, which have the form `host port` or `host:port`.
    pub(super) fn internal_payload(&self, payload: &str, listening_port: Option<u16>) -> String {
        let mut translated = Vec::new();
        let mut words = payload.split(' ').peekable();
        while let Some(word) = words.next() {
            let translate = |address: Address| self.internal_address(&address, listening_port);
            let port = words.peek().and_then(|next| next.parse().ok());
            if let Some(address) = port.and_then(|port| translate(Address::new(word, port))) {
                words.next();
                translated.push(format!("{} {}", address.host(), address.port()));
            } else {
                translated.push(
                    word.parse().ok().and_then(translate).map_or_else(|| word.to_owned(), String::from),
                );
            }
        }
        translated.join(" ")
    }

    fn internal_address(&self, announced: &Address, listening_port: Option<u16>) -> Option<Address> {
        let mut on_host = self.topology().servers.values().filter(|server| server.host == announced.host());
        on_host.find_map(|server| {
            let (host, base_port) = Addressing::Internal.server(server);
            let port = announced.port();
            if port > 0 && self.peers.get(&server.id).is_some_and(|peer| peer.sentinel.port == port) {
                return Some(Address::new(host, listening_port.unwrap_or(port)));
            }
            let offset = port.checked_sub(server.base_port).filter(|offset| *offset < Server::PORTS)?;
            Some(Address::new(host, base_port.checked_add(offset)?))
        })
    }
}

impl Master<'_> {
    /// Gives an event about this master its announced address, since an internal client may have caused it.
    pub(super) fn announced_payload(&self, node: &Node, payload: String) -> String {
        let spaced = |(host, port): (&str, u16)| format!(" {host} {port} ");
        match node.view().and_then(|view| view.topology.address(self.replica.id).map(spaced)) {
            Some(announced) => payload.replacen(&spaced(self.address()), &announced, 1),
            None => payload,
        }
    }
}
