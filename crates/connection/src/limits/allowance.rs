//! What the clients of all ports of a server may take together: open files and memory. These belong to the process, and the log, snapshots
//! and peers need their part.
//!
//! The limits are [set](Allowance::set) anew several times a second. Until then there are none.

use crate::limits::admission::Refusal;
use crate::limits::turns::ReceiveTurns;
use kvorum_memory::{MemoryPool, MemoryUse, Reservation};
use kvorum_resp::BufferMeter;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Files for the log, the HTTP port, the runtimes and the small files of the data directory.
const OWN_FILES: u64 = 192;
/// Files for each replica: its listener and its snapshots.
const REPLICA_FILES: u64 = 4;

/// Memory beside the data for each socket. A connection's state and the kernel's structures take about half of it.
const SOCKET_BYTES: u64 = 32 << 10;
/// Sockets that a server admits however little memory it has.
const MIN_SOCKETS: u64 = 1024;

/// A buffer up to this size is not counted at once.
const SMALL_BYTES: usize = 64 << 10;
/// Buffers up to this size have an eighth more together, so that they still grow when larger ones take all that is allowed.
const MODEST_BYTES: usize = 2 << 20;

/// The limits at one moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Shares {
    /// Connections of all ports.
    pub connections: u64,
    /// Memory of all clients, by `maxmemory-clients`.
    pub client_bytes: u64,
    /// The same by what the data leave. It also holds for clients with CLIENT NO-EVICT, for each of their replies.
    pub spare_bytes: u64,
    /// The largest request.
    pub request_bytes: u64,
}

/// The facts that the limits follow from.
#[derive(Clone, Copy, Debug)]
pub struct Resources {
    /// The limit of open files.
    pub files: u64,
    /// Files for the connections of the peer port, and those to other servers.
    pub peer_files: u64,
    /// Number of replicas on this server.
    pub replicas: u64,
    /// Memory that the process may use.
    pub memory: u64,
    /// The shared limit of the memory pool.
    pub shared_bytes: u64,
    /// `maxmemory-clients`, if it sets a limit.
    pub client_bytes: Option<u64>,
}

impl Resources {
    pub fn shares(self) -> Shares {
        let reserve = OWN_FILES + self.peer_files + REPLICA_FILES * self.replicas;
        let spare_bytes = self.shared_bytes;
        Shares {
            connections: self.files.saturating_sub(reserve).max(self.files / 8),
            client_bytes: self.client_bytes.map_or(u64::MAX, |bytes| bytes.min(spare_bytes)),
            spare_bytes,
            // A write is held four times on its way into the data.
            request_bytes: self.memory / 8,
        }
    }
}

/// The limits, and how much of them is taken.
#[derive(Debug)]
pub struct Allowance {
    most_connections: AtomicU64,
    /// The same by memory.
    most_sockets: AtomicU64,
    client_bytes: AtomicU64,
    spare_bytes: AtomicU64,
    request_bytes: AtomicU64,
    connections: AtomicU64,
    /// The sum of all [`Charge`]s.
    charged_bytes: AtomicU64,
    pool: MemoryPool,
    pub turns: ReceiveTurns,
}

impl Default for Allowance {
    fn default() -> Allowance {
        Allowance::new(MemoryPool::default())
    }
}

impl Allowance {
    pub fn new(pool: MemoryPool) -> Allowance {
        let none = || AtomicU64::new(u64::MAX);
        Allowance {
            most_connections: none(),
            most_sockets: none(),
            client_bytes: none(),
            spare_bytes: none(),
            request_bytes: none(),
            connections: AtomicU64::new(0),
            charged_bytes: AtomicU64::new(0),
            pool,
            turns: ReceiveTurns::default(),
        }
    }

    pub fn set(&self, shares: Shares) {
        self.most_connections.store(shares.connections, Ordering::Relaxed);
        self.client_bytes.store(shares.client_bytes, Ordering::Relaxed);
        self.spare_bytes.store(shares.spare_bytes, Ordering::Relaxed);
        self.request_bytes.store(shares.request_bytes, Ordering::Relaxed);
    }

    /// The memory for clients by `maxmemory-clients`.
    pub fn client_bytes(&self) -> u64 {
        self.client_bytes.load(Ordering::Relaxed)
    }

    /// Lowers the memory for clients until the next [`set`](Self::set).
    pub fn cap_client_bytes(&self, bytes: u64) {
        self.client_bytes.fetch_min(bytes, Ordering::Relaxed);
    }

    /// Limits new connections by the memory of the process that its data does not take.
    pub fn set_memory_beside_data(&self, bytes: u64) {
        self.most_sockets.store(MIN_SOCKETS.max(bytes / SOCKET_BYTES), Ordering::Relaxed);
    }

    /// Most connections of all ports.
    pub fn most_connections(&self) -> u64 {
        self.most_connections.load(Ordering::Relaxed)
    }

    /// The maximum number of connections that both files and memory allow now.
    pub(crate) fn connection_limit(&self) -> u64 {
        self.most_connections().min(self.most_sockets.load(Ordering::Relaxed))
    }

    /// The part of the clients' memory that has no reservation in the pool.
    pub fn unreserved_bytes(&self, client_bytes: u64) -> u64 {
        client_bytes.saturating_sub(self.charged_bytes.load(Ordering::Relaxed))
    }

    /// Files that further connections may take.
    pub(crate) fn free_files(&self) -> u64 {
        self.connection_limit().saturating_sub(self.connections.load(Ordering::Relaxed))
    }

    /// The number of open client connections on all ports.
    pub fn connections(&self) -> u64 {
        self.connections.load(Ordering::Relaxed)
    }

    /// Takes a file for a connection, unless no more than `reserved` are left.
    pub(crate) fn take_file(&self, reserved: u64) -> Result<(), Refusal> {
        let by_files = self.most_connections().saturating_sub(reserved);
        let sockets = self.most_sockets.load(Ordering::Relaxed);
        let most = by_files.min(sockets - reserved.min(sockets / 8));
        let more = |taken: u64| (taken < most).then_some(taken + 1);
        let taken = self.connections.try_update(Ordering::Relaxed, Ordering::Relaxed, more);
        taken.map(drop).map_err(|_| if most == by_files { Refusal::Files } else { Refusal::Memory })
    }

    pub fn return_file(&self) {
        let _ =
            self.connections.try_update(Ordering::Relaxed, Ordering::Relaxed, |taken| taken.checked_sub(1));
    }

    /// An empty reservation of the memory for clients.
    pub fn reservation(&self) -> Reservation {
        self.pool.reservation(MemoryUse::Clients)
    }

    /// The largest request.
    pub fn request_bytes(&self) -> u64 {
        self.request_bytes.load(Ordering::Relaxed)
    }

    /// Whether buffers take less than an eighth of the clients' memory.
    pub(crate) fn is_mostly_free(&self) -> bool {
        self.pool.used(MemoryUse::Clients) < self.reply_bytes(false) / 8
    }

    /// Whether buffers take more than this many quarters of what the pool leaves them.
    pub fn exceeds_quarters(&self, quarters: u64) -> bool {
        self.pool.used(MemoryUse::Clients) > self.buffer_bytes() / 4 * quarters
    }

    /// The limit of all buffers, beside the other uses of the pool.
    fn buffer_bytes(&self) -> u64 {
        self.reply_bytes(true).min(self.pool.limit(MemoryUse::Clients))
    }

    /// The most that the replies of one client may take.
    pub fn reply_bytes(&self, no_evict: bool) -> u64 {
        let spare = self.spare_bytes.load(Ordering::Relaxed);
        if no_evict { spare } else { spare.min(self.client_bytes.load(Ordering::Relaxed)) }
    }
}

/// The part of the allowance that one buffer has taken. Requests, replies and messages grow faster than clients are evicted, so they count at once.
#[derive(Debug, Default)]
pub struct Charge {
    allowance: Option<Arc<Allowance>>,
    reserved: Option<Reservation>,
}

impl Charge {
    /// Counts the buffer against this allowance from now on.
    pub fn against(&mut self, allowance: &Arc<Allowance>) {
        self.allowance.get_or_insert_with(|| Arc::clone(allowance));
    }

    /// The buffer is to grow to this size. Returns whether it may.
    pub fn raise(&mut self, bytes: usize) -> bool {
        let Some(allowance) = self.allowance.as_ref().filter(|_| bytes > SMALL_BYTES) else { return true };
        let reserved = self.reserved.get_or_insert_with(|| allowance.reservation());
        let growth = (bytes as u64).saturating_sub(reserved.bytes());
        reserved.set(reserved.bytes() + growth);
        allowance.charged_bytes.fetch_add(growth, Ordering::Relaxed);
        let spare = allowance.buffer_bytes();
        allowance.pool.used(MemoryUse::Clients)
            <= spare.saturating_add(if bytes <= MODEST_BYTES { spare / 8 } else { 0 })
    }

    /// Whether the buffer is large enough to count, and all buffers take over half of their limit.
    pub(crate) fn is_scarce(&self) -> bool {
        self.reserved.is_some()
            && self.allowance.as_ref().is_some_and(|allowance| allowance.exceeds_quarters(2))
    }

    /// The buffer has this size now. Returns whether it may.
    #[inline]
    pub fn set(&mut self, bytes: usize) -> bool {
        self.release();
        self.raise(bytes)
    }

    /// The buffer was freed.
    pub fn release(&mut self) {
        if let Some(reserved) = self.reserved.take()
            && let Some(allowance) = &self.allowance
        {
            allowance.charged_bytes.fetch_sub(reserved.bytes(), Ordering::Relaxed);
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.release();
    }
}

impl Allowance {
    /// A meter that counts a buffer of replies against this allowance.
    pub fn meter(self: &Arc<Self>) -> Box<dyn BufferMeter> {
        Box::new(Charge { allowance: Some(Arc::clone(self)), reserved: None })
    }
}

impl BufferMeter for Charge {
    fn raise(&mut self, bytes: usize) -> bool {
        Charge::raise(self, bytes)
    }

    fn release(&mut self) {
        Charge::release(self);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;
    const SMALL: Resources = Resources {
        files: 1024,
        peer_files: 144,
        replicas: 3,
        memory: 800 * MB,
        shared_bytes: 600 * MB,
        client_bytes: Some(400 * MB),
    };

    #[test]
    fn clients_get_the_files_that_the_server_does_not_need() {
        let shares = SMALL.shares();
        assert_eq!(
            (shares.connections, shares.client_bytes, shares.request_bytes),
            (676, 400 * MB, 100 * MB)
        );
        assert_eq!(Resources { shared_bytes: 150 * MB, ..SMALL }.shares().client_bytes, 150 * MB);
        assert_eq!(Resources { files: 256, ..SMALL }.shares().connections, 32);
    }

    #[test]
    fn the_last_files_are_reserved() {
        let allowance = Allowance::default();
        allowance.set(Shares { connections: 3, ..SMALL.shares() });
        assert_eq!(
            [1, 1, 1, 0, 0].map(|reserved| allowance.take_file(reserved).is_ok()),
            [true, true, false, true, false]
        );
        allowance.return_file();
        assert!(allowance.take_file(0).is_ok());
    }

    #[test]
    fn the_reservation_of_a_relay_does_not_hide_small_buffers() {
        let allowance = Arc::new(Allowance::default());
        let mut relay = allowance.reservation();
        relay.set(8 * MB);
        let mut large = allowance.meter();
        assert!(large.raise(1 << 20) && large.raise(2 << 20));
        assert_eq!(allowance.unreserved_bytes(5 * MB), 3 * MB);
        drop(large);
        assert_eq!(allowance.unreserved_bytes(3 * MB), 3 * MB);
    }

    #[test]
    fn the_connection_limit_follows_memory() {
        let allowance = Allowance::default();
        allowance.set(Shares { connections: 10_000, ..SMALL.shares() });
        allowance.set_memory_beside_data(64 * MB);
        assert_eq!(allowance.connection_limit(), 2048);
    }

    #[test]
    fn large_buffers_share_the_memory_that_the_data_leave() {
        let allowance = Arc::new(Allowance::default());
        allowance.set(Shares { spare_bytes: 16 * MB, ..SMALL.shares() });
        let raised = |mb: usize| {
            let mut charge = Charge::default();
            charge.against(&allowance);
            charge.raise(mb << 20).then_some(charge)
        };
        let first = raised(15).unwrap();
        assert!(raised(3).is_none());
        let modest = raised(2).unwrap();
        assert!(raised(2).is_none());
        drop(modest);
        drop(first);
        assert!(raised(16).is_some());
    }
}
