//! The limit of the memory of all clients, `maxmemory-clients`.
//!
//! Contract: [`end_largest`] is called several times a second. When the buffers exceed the limit, the clients with the
//! largest buffers are disconnected until the rest fits, as in Redis. Clients with CLIENT NO-EVICT stay. So a client
//! that never reads its replies is disconnected before it harms others, and no client has to wait because of it.

use crate::client::Client;
use crate::limits::memory::rejections::OomCause;
use crate::port::Port;
use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;
use tracing::warn;

/// Disconnects the clients with the largest buffers until all buffers together are within the limit.
pub fn end_largest<'a>(ports: impl Iterator<Item = &'a Port> + Clone, allowed: u64) {
    let mut total: u64 = ports.clone().map(|port| port.clients.memory_bytes()).sum();
    if total <= allowed {
        return;
    }
    let mut clients: Vec<(&Port, Arc<Client>)> =
        ports.flat_map(|port| port.clients.all().into_iter().map(move |client| (port, client))).collect();
    clients.sort_by_cached_key(|(_, client)| Reverse(client.memory_bytes()));
    for (port, client) in clients {
        if total <= allowed {
            break;
        }
        if client.no_evict.is_on() {
            continue;
        }
        total -= (client.memory_bytes() as u64).min(total);
        if !client.is_killed() {
            port.stats.evicted_clients.fetch_add(1, Ordering::Relaxed);
            // Its commands in flight fail. A subscriber that does not read has none.
            let meters = &client.meters;
            if meters.input_bytes.load(Ordering::Relaxed) + meters.argument_bytes.load(Ordering::Relaxed) > 0
            {
                port.stats.oom.record(OomCause::Clients, 1);
            }
            warn!(
                client = %client.describe(Instant::now()),
                allowed,
                "client buffers exceed maxmemory-clients; disconnecting the largest client"
            );
            client.kill();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::port;

    #[test]
    fn the_largest_buffers_go_until_the_rest_fits() {
        let ports = [port(), port()];
        let address = "127.0.0.1:9".parse().unwrap();
        let enter = |port: &Port, bytes: usize| {
            let client = port.clients.enter(address, address, 3);
            client.meters.output_bytes.store(bytes, Ordering::Relaxed);
            client
        };
        let clients = [
            enter(&ports[0], 100),
            enter(&ports[1], 5_000),
            enter(&ports[0], 9_000),
            enter(&ports[1], 2_000),
            enter(&ports[1], 3_000),
        ];
        clients[2].no_evict.set(true);
        let ended = || clients.iter().map(|client| client.is_killed()).collect::<Vec<_>>();
        for allowed in [u64::MAX, 19_100] {
            end_largest(ports.iter(), allowed);
            assert_eq!(ended(), [false; 5], "{allowed}");
        }
        end_largest(ports.iter(), 12_000);
        assert_eq!(ended(), [false, true, false, false, true]);
        let evicted = |port: &Port| port.stats.evicted_clients.load(Ordering::Relaxed);
        assert_eq!((evicted(&ports[0]), evicted(&ports[1])), (0, 2));
        assert_eq!(ports[1].stats.oom.count(OomCause::Clients), 0);
        clients[3].meters.argument_bytes.store(9_000, Ordering::Relaxed);
        end_largest(ports.iter(), 12_000);
        assert_eq!(ports[1].stats.oom.count(OomCause::Clients), 1);
    }
}
