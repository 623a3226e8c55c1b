//! The current addresses of the other servers. Raft's memberships keep the address that a server had when it became a member.

use parking_lot::RwLock;
use std::{collections::BTreeMap, sync::Arc};

/// Peer addresses by server id. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct AddressBook(Arc<RwLock<BTreeMap<u64, String>>>);

impl AddressBook {
    /// New connections to the server go to this address.
    pub fn set(&self, server: u64, addr: String) {
        self.0.write().insert(server, addr);
    }

    /// The address of a server, or `known` if the book has none.
    pub fn address_of(&self, server: u64, known: &str) -> String {
        self.0.read().get(&server).map_or(known, String::as_str).to_owned()
    }
}
