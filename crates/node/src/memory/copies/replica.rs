//! Connects the copies of one replica to the server's ledger, and makes the replica's writes wait for them.

use super::ledger::{Account, CopyKind, CopyLedger};
use crate::memory::state_lock::StateLock;
use kvorum_cluster::ShardMachine;
use kvorum_keyspace::{CaptureGuard, CopyHost, CopyMeter, FEATURE_LEVEL};
use kvorum_raft::{Image, block_in_place};
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// How often a waiting write and a waiting stream look again. A stream needs about this long for a batch of keys.
const POLL: Duration = Duration::from_micros(250);

/// The copies of one replica.
pub(crate) struct ReplicaCopies {
    pub(super) ledger: Arc<CopyLedger>,
    machine: Arc<StateLock<ShardMachine>>,
    data_bytes: AtomicU64,
    leases: AtomicUsize,
    /// Those of them that share all tables.
    frozen: AtomicUsize,
    /// Set while the state is being replaced.
    is_replaced: AtomicBool,
}

/// A copy's place in the ledger.
pub(crate) struct CopyLease {
    pub(super) replica: Arc<ReplicaCopies>,
    pub(super) account: Arc<Account>,
}

/// A copy for a long read. Drop it on a thread that no client waits for.
pub(crate) struct FrozenState {
    pub(crate) machine: ShardMachine,
    _metered: CaptureGuard,
    pub(crate) lease: Arc<CopyLease>,
}

impl ReplicaCopies {
    pub(crate) fn new(ledger: Arc<CopyLedger>, machine: Arc<StateLock<ShardMachine>>) -> Arc<ReplicaCopies> {
        Arc::new(ReplicaCopies {
            ledger,
            machine,
            data_bytes: AtomicU64::new(0),
            leases: AtomicUsize::new(0),
            frozen: AtomicUsize::new(0),
            is_replaced: AtomicBool::new(false),
        })
    }

    /// Registers a copy. Its reader must start at once, because writes may wait for it.
    pub(crate) fn lease(self: &Arc<Self>, kind: CopyKind) -> Arc<CopyLease> {
        self.leases.fetch_add(1, Relaxed);
        self.frozen.fetch_add(usize::from(shares_tables(kind)), Relaxed);
        Arc::new(CopyLease { replica: Arc::clone(self), account: self.ledger.open(kind) })
    }

    /// Copies the replica's state, whose lock the caller holds.
    pub(crate) fn freeze(self: &Arc<Self>, machine: &ShardMachine, kind: CopyKind) -> FrozenState {
        let lease = self.lease(kind);
        FrozenState {
            machine: machine.frozen(),
            _metered: machine.keyspace().meter_frozen(lease.clone()),
            lease,
        }
    }

    /// A Raft snapshot of the replica.
    pub(crate) fn snapshot(self: &Arc<Self>) -> Box<dyn Image> {
        let machine = self.machine.read();
        let lease =
            self.lease(CopyKind::Stream { bytes: machine.keyspace().used_memory() + machine.staged_bytes() });
        Box::new(StreamedImage { snapshot: machine.snapshot().streamed(&machine, lease.clone()), lease })
    }

    pub(crate) fn snapshot_must_hurry(&self) -> bool {
        self.ledger.is_pressed()
    }

    /// The number of such copies on the whole server.
    pub(crate) fn count_on_server(&self, kind: CopyKind) -> usize {
        self.ledger.count(kind)
    }

    /// Whether a duplicate of a value of this size fits.
    pub(crate) fn has_room_for(&self, bytes: u64) -> bool {
        self.ledger.has_room_for(bytes)
    }

    /// Waits until the next entry may be applied. The caller must not hold the lock, so that reads go on.
    #[inline]
    pub(crate) fn before_entry(&self) {
        if self.ledger.has_copies() {
            self.wait_while(|| self.ledger.delays_entry(self.leases.load(Relaxed) > 0));
        }
    }

    /// Records the size of the state. Feeds the streams too, so that they seldom compete for the lock.
    #[inline]
    pub(crate) fn after_entry(&self, machine: &ShardMachine) {
        self.record_data(machine.keyspace().used_memory_at(FEATURE_LEVEL) + machine.staged_bytes());
        if self.leases.load(Relaxed) > 0 {
            machine.feed_copies();
        }
    }

    /// After the state was dropped: stops the scripts that still read it, and waits for them and for long reads.
    pub(crate) fn await_readers(&self) {
        self.is_replaced.store(true, Relaxed);
        self.wait_while(|| self.frozen.load(Relaxed) > 0);
        self.is_replaced.store(false, Relaxed);
    }

    pub(super) fn data_bytes(&self) -> u64 {
        self.data_bytes.load(Relaxed)
    }

    fn record_data(&self, bytes: u64) {
        self.ledger.pool.resize_data(self.data_bytes.swap(bytes, Relaxed), bytes);
    }

    fn wait_while(&self, must_wait: impl Fn() -> bool) {
        if !must_wait() {
            return;
        }
        block_in_place(|| {
            while must_wait() {
                let began = Instant::now();
                std::thread::sleep(POLL);
                self.ledger.record_delay(began.elapsed());
            }
        });
    }
}

impl Drop for ReplicaCopies {
    fn drop(&mut self) {
        self.record_data(0);
    }
}

fn shares_tables(kind: CopyKind) -> bool {
    matches!(kind, CopyKind::Read | CopyKind::Script | CopyKind::Fork | CopyKind::Debug)
}

impl CopyLease {
    pub(crate) fn kind(&self) -> CopyKind {
        self.account.kind
    }

    /// Whether the replica has dropped the state that this is a copy of, and waits for the copy's end.
    pub(crate) fn is_replaced(&self) -> bool {
        self.replica.is_replaced.load(Relaxed)
    }

    /// Whether the script that runs with this copy has to stop.
    pub(crate) fn must_stop(&self) -> bool {
        self.is_replaced() || self.replica.ledger.stops(&self.account)
    }

    pub(super) fn advance(&self, bytes: usize) {
        self.replica.ledger.advance(&self.account, bytes as u64);
    }
}

impl CopyHost for CopyLease {
    fn meter(&self) -> &CopyMeter {
        &self.account.meter
    }

    fn request_keys(&self) {
        if let Some(machine) = self.replica.machine.read_within(POLL) {
            machine.feed_copies();
        }
    }

    fn wait_for_room(&self, data_bytes: u64, feed: &dyn Fn() -> bool) {
        if !matches!(self.kind(), CopyKind::Fork | CopyKind::Debug) {
            self.replica.record_data(data_bytes);
        }
        self.replica.wait_while(|| {
            let has_copies = feed();
            self.replica.ledger.delays_write() && has_copies
        });
    }
}

impl Drop for CopyLease {
    fn drop(&mut self) {
        self.replica.ledger.close(&self.account);
        self.replica.leases.fetch_sub(1, Relaxed);
        self.replica.frozen.fetch_sub(usize::from(shares_tables(self.kind())), Relaxed);
    }
}

impl std::fmt::Debug for CopyLease {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.account.fmt(f)
    }
}

struct StreamedImage {
    snapshot: kvorum_cluster::ShardSnapshot,
    lease: Arc<CopyLease>,
}

impl Image for StreamedImage {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        self.snapshot.write(&mut Progress { out, lease: &self.lease })
    }
}

/// Tells the ledger how far a snapshot is.
struct Progress<'a> {
    out: &'a mut dyn Write,
    lease: &'a CopyLease,
}

impl Write for Progress<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write(bytes).inspect(|written| self.lease.advance(*written))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
