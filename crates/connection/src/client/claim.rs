//! The client that a proxy says a command is from.
//!
//! A proxy is untrusted, so a claim only labels entries of SLOWLOG, ACL LOG and MONITOR. The audit log, limits,
//! login delays and locality use [`Client::peer`], which a claim never changes.

use super::{Client, ids};
use std::net::SocketAddr;
use std::time::Instant;

/// A longer name is cut.
pub const MAX_NAME_BYTES: usize = 256;

/// A client of a proxy, as that proxy describes it.
#[derive(Clone, Debug)]
pub struct Claim {
    pub id: u64,
    pub address: SocketAddr,
    pub name: Vec<u8>,
}

impl Claim {
    /// Returns `None` if the address is not `ip:port`. The name keeps only what CLIENT SETNAME accepts.
    pub fn parse(id: u64, address: &[u8], name: &[u8]) -> Option<Claim> {
        Some(Claim {
            id: ids::of_proxy(id),
            address: std::str::from_utf8(address).ok()?.parse().ok()?,
            name: name.iter().copied().filter(u8::is_ascii_graphic).take(MAX_NAME_BYTES).collect(),
        })
    }
}

impl Client {
    /// The proxy's client whose command this connection is running.
    pub fn claim(&self) -> Option<Claim> {
        self.claim.lock().as_deref().cloned()
    }

    pub fn set_claim(&self, claim: Option<Claim>) {
        *self.claim.lock() = claim.map(Box::new);
    }

    /// The host, user and name of the client of the current command. Its connections all have the same label.
    pub fn label(&self) -> String {
        let name = self.claim().map_or_else(|| self.name(), |claim| claim.name);
        let shown = |text: &[u8]| text[..text.len().min(MAX_NAME_BYTES)].escape_ascii().to_string();
        let host = self.shown_address().ip().to_canonical();
        format!("host={host} user={} name={}", shown(self.login().name()), shown(&name))
    }

    /// Whether it is an application on a data port, and no endpoint, proxy or server.
    pub fn is_plain_data_client(&self) -> bool {
        !self.is_endpoint && !self.is_internal.is_on()
    }

    /// The address that MONITOR shows for the current command.
    pub(crate) fn shown_address(&self) -> SocketAddr {
        self.claim.lock().as_ref().map_or(self.peer, |claim| claim.address)
    }

    /// The line of ACL LOG. As in CLIENT LIST, that of a proxy's client ends with the proxy's real address.
    pub(crate) fn describe_sender(&self, now: Instant) -> String {
        let line = self.describe(now);
        let Some(Claim { id, address, name }) = self.claim() else { return line };
        let fields = line.split(' ').map(|field| match field.split_once('=') {
            Some(("id", _)) => format!("id={id}"),
            Some(("addr", _)) => format!("addr={address}"),
            Some(("name", _)) => format!("name={}", String::from_utf8_lossy(&name)),
            _ => field.to_owned(),
        });
        format!("{} proxy={}", fields.collect::<Vec<_>>().join(" "), self.peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::Clients;

    #[test]
    fn a_claim_cannot_add_fields_or_make_a_client_local() {
        for address in ["", "localhost:1", "127.0.0.1", "127.0.0.1:1 user=admin"] {
            assert!(Claim::parse(1, address.as_bytes(), b"").is_none(), "{address}");
        }
        let proxy = "192.0.2.1:9".parse().unwrap();
        let client = Clients::default().enter(proxy, proxy, 3);
        let name = format!("a\n user=admin{}", "x".repeat(1000));
        client.set_claim(Claim::parse(1, b"127.0.0.1:5", name.as_bytes()));
        let line = client.describe_sender(client.created);
        assert!(line.starts_with("id=4503599627370497 addr=127.0.0.1:5 "), "{line}");
        assert!(line.contains(&format!(" name=auser=admin{} ", "x".repeat(245))), "{line}");
        assert!(line.ends_with(" proxy=192.0.2.1:9"), "{line}");
        assert!(!client.is_local());
    }
}
