//! Lists the open control and append connections, for operators.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::SystemTime,
};

use parking_lot::Mutex;

use super::framed::{Connection, StreamState};

/// Which side opened a connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LinkDirection {
    /// This server.
    Outbound,
    /// The peer.
    Inbound,
}

/// The totals of the connections with one peer in one direction.
#[derive(Clone, Copy, Debug)]
pub struct LinkStats {
    /// When the newest one was established.
    pub created: SystemTime,
    /// The capacity of their send buffers, including the payloads that they reference.
    pub allocated_bytes: usize,
    /// The bytes that wait for a socket.
    pub queued_bytes: usize,
}

/// The connections of a server. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Census(Arc<Mutex<Vec<Entry>>>);

struct Entry {
    link: (u64, LinkDirection),
    created: SystemTime,
    stream: Weak<StreamState>,
}

impl Census {
    pub(super) fn add(&self, server: u64, direction: LinkDirection, connection: &Connection) {
        let mut entries = self.0.lock();
        entries.retain(|entry| entry.stream.strong_count() > 0);
        entries.push(Entry {
            link: (server, direction),
            created: SystemTime::now(),
            stream: connection.state(),
        });
    }

    pub(crate) fn links(&self) -> BTreeMap<(u64, LinkDirection), LinkStats> {
        let mut links = BTreeMap::new();
        for Entry { link, created, stream } in self.0.lock().iter() {
            let Some((queued, allocated)) = stream.upgrade().and_then(|it| it.buffer_bytes()) else {
                continue;
            };
            let empty = LinkStats { created: *created, allocated_bytes: 0, queued_bytes: 0 };
            let stats = links.entry(*link).or_insert(empty);
            stats.created = *created;
            stats.allocated_bytes += allocated;
            stats.queued_bytes += queued;
        }
        links
    }
}
