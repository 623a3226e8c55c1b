//! The client IDs of data ports, endpoints and proxies, which never overlap.
//!
//! IDs increase, and stay below 2^53 so that JavaScript and Lua hold them exactly. Some programs parse them
//! as 32-bit integers, so a server fills the low 31 bits first.
//!
//! | Port | Unique | Layout |
//! |---|---|---|
//! | data, Sentinel | on the port | a counter from 1 that skips bit 30 |
//! | endpoint | in the cluster | bit 30; server ID in bits 25-29 and 45-51; a counter in bits 0-24 and 31-44 |
//! | proxy | in the cluster | bit 52; a counter with a random start |
//!
//! An endpoint uses server ID 0 until it belongs to a cluster.

use kvorum_cluster::ServerId;
use parking_lot::Mutex;

const PROXY: u64 = 1 << 52;
const ENDPOINT: u64 = 1 << 30;
const SERVER_MASK: u64 = (0x1f << 25) | (0x7f << 45);

/// Assigns the client IDs of a port. The default is for a data port or the Sentinel port.
#[derive(Debug, Default)]
pub struct ClientIds(Mutex<(Owner, u64)>);

#[derive(Clone, Copy, Debug, Default)]
enum Owner {
    #[default]
    Port,
    Endpoint(ServerId),
    Proxy,
}

impl ClientIds {
    pub(crate) fn of_endpoint() -> ClientIds {
        ClientIds(Mutex::new((Owner::Endpoint(ServerId(0)), 0)))
    }

    pub fn next(&self) -> u64 {
        let (owner, counter) = &mut *self.0.lock();
        *counter += 1;
        match *owner {
            Owner::Port => split(*counter, 30, 31),
            Owner::Endpoint(server) => server_bits(server) | split(*counter, 25, 31),
            Owner::Proxy => of_proxy(*counter),
        }
    }

    /// Switches to the endpoint IDs of a server that has started this often.
    pub fn start_server(&self, server: ServerId, starts: u64) {
        let (owner, counter) = &mut *self.0.lock();
        *owner = Owner::Endpoint(server);
        // Clients of other servers may still remember IDs from before the restart.
        *counter = ((starts % 16) << 20).max(*counter);
    }

    /// Switches to the IDs of a proxy. Proxies need no coordination, because their range is sparse.
    pub fn start_proxy(&self) {
        *self.0.lock() = (Owner::Proxy, rand::random_range(0..PROXY / 2));
    }
}

/// Keeps the low bits of a number, and moves the others up to bit `rest_at`.
fn split(number: u64, low_bits: u32, rest_at: u32) -> u64 {
    (number % (1 << low_bits)) | ((number >> low_bits) << rest_at)
}

fn server_bits(server: ServerId) -> u64 {
    ENDPOINT | ((split(server.0, 5, 20) << 25) & SERVER_MASK)
}

/// Whether this server's endpoint assigns the ID.
pub(crate) fn is_of_server(id: u64, server: ServerId) -> bool {
    id & (PROXY | ENDPOINT | SERVER_MASK) == server_bits(server)
}

/// Whether data ports assign the ID. Each of them may have such a client.
pub(crate) fn is_of_data_port(id: u64) -> bool {
    id & (PROXY | ENDPOINT) == 0
}

/// Confines an ID that a proxy has sent to the range of proxies. A genuine one is unchanged.
pub(crate) fn of_proxy(id: u64) -> u64 {
    PROXY | (id % PROXY)
}

/// A short form that distinguishes 2^31 consecutive clients of a port from each other and from those of the
/// same server's endpoint.
pub(crate) fn shortened(id: u64) -> u32 {
    let high_counter = if id & (PROXY | ENDPOINT) == ENDPOINT { (id >> 32) % 32 } else { 0 };
    (id ^ (high_counter << 25)) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn servers_restarts_and_proxies_have_their_own_ids() {
        let mut seen = BTreeSet::new();
        for (server, starts) in [(1, 1), (1, 2), (2, 1), (31, 15), (33, 1), (4095, u64::MAX)] {
            let ids = ClientIds::of_endpoint();
            ids.start_server(ServerId(server), starts);
            let id = ids.next();
            assert!(seen.insert(id) && is_of_server(id, ServerId(server)) && of_proxy(id) != id);
            assert_eq!(i32::try_from(id).is_ok(), server < 32);
            ids.start_server(ServerId(server), starts);
            assert_eq!(ids.next(), id + 1);
        }
        let ids = ClientIds::of_endpoint();
        ids.start_proxy();
        let id = ids.next();
        assert_eq!(of_proxy(id), id);
        assert_eq!(of_proxy(u64::MAX), (1 << 53) - 1);
    }

    #[test]
    fn ids_increase_and_stay_distinct_beyond_31_bits() {
        assert_eq!(ClientIds::default().next(), 1);
        let mut short = BTreeSet::new();
        for (owner, is_endpoint) in [(Owner::Port, false), (Owner::Endpoint(ServerId(3)), true)] {
            let mut last = 0;
            for block in 0..64 {
                let id = ClientIds(Mutex::new((owner, block << 25))).next();
                assert!(id > last && short.insert(shortened(id)));
                assert_eq!((is_of_server(id, ServerId(3)), is_of_data_port(id)), (is_endpoint, !is_endpoint));
                last = id;
            }
        }
    }
}
