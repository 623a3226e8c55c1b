//! Client IDs that are unique across ports, servers and proxies.
//!
//! IDs increase within a process, and stay below 2^53 so that JavaScript and Lua hold them exactly.
//!
//! | Process | Bit 52 | Bits 40 to 51 | Bits 0 to 39 |
//! |---|---|---|---|
//! | server | 0 | server ID | a counter whose start differs between consecutive restarts |
//! | proxy | 1 | random | a counter with a random start |
//!
//! A server counts from 1 until it belongs to a cluster.

use kvorum_cluster::ServerId;
use std::sync::atomic::{AtomicU64, Ordering};

const PROXY: u64 = 1 << 52;
const COUNTER_BITS: u32 = 40;

/// Assigns the client IDs of a process.
#[derive(Debug, Default)]
pub(crate) struct ClientIds(AtomicU64);

impl ClientIds {
    pub(super) fn next(&self) -> u64 {
        self.0.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Switches to the IDs of a server that has started this often.
    pub(crate) fn start_server(&self, server: ServerId, starts: u64) {
        // Clients of other servers may still remember IDs from before the restart.
        let counter = (starts % 16) << (COUNTER_BITS - 5);
        self.0.fetch_max(prefix(server) << COUNTER_BITS | counter, Ordering::Relaxed);
    }

    /// Switches to the IDs of a proxy. Proxies need no coordination, because their range is sparse.
    pub(crate) fn start_proxy(&self) {
        self.0.fetch_max(PROXY + rand::random_range(0..PROXY / 2), Ordering::Relaxed);
    }
}

fn prefix(server: ServerId) -> u64 {
    server.0 % (PROXY >> COUNTER_BITS)
}

/// Whether this server assigns the ID.
pub(crate) fn is_of_server(id: u64, server: ServerId) -> bool {
    id >> COUNTER_BITS == prefix(server)
}

/// Confines an ID that a proxy has sent to the range of proxies. A genuine one is unchanged.
pub(crate) fn of_proxy(id: u64) -> u64 {
    PROXY | (id % PROXY)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_restarts_and_proxies_have_their_own_ids() {
        let mut seen = std::collections::BTreeSet::new();
        for (server, starts) in [(1, 1), (1, 2), (2, 1), (4095, u64::MAX)] {
            let ids = ClientIds::default();
            ids.start_server(ServerId(server), starts);
            let id = ids.next();
            assert!(seen.insert(id) && is_of_server(id, ServerId(server)) && of_proxy(id) != id);
            ids.start_server(ServerId(server), starts);
            assert_eq!(ids.next(), id + 1);
        }
        let ids = ClientIds::default();
        ids.start_proxy();
        let id = ids.next();
        assert_eq!(of_proxy(id), id);
        assert_eq!(of_proxy(u64::MAX), (1 << 53) - 1);
    }
}
