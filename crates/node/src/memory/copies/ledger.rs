//! The copies of one server, and the decisions that follow from their sum.

use super::SpillDirectory;
use kvorum_keyspace::CopyMeter;
use kvorum_memory::{MemoryPool, MemoryUse, Reservation};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Notify;

/// Shares of the limit. Streams hurry above the first. Entries wait above a ceiling that rises from the second to the third as the
/// streams advance, so writes go on even while they change only keys that come last. The rest is for the entry that has begun.
const HURRY: f64 = 0.25;
const FIRST_CEILING: f64 = 0.5;
const LAST_CEILING: f64 = 0.875;

/// A read-only script is stopped when writes have waited this long for it.
const SCRIPT_GRACE: Duration = Duration::from_millis(500);
/// A script that has not ended by then may be waiting for the shard's lock, as INFO does. A write that holds the lock goes on.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(2);

/// What a copy is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CopyKind {
    /// A snapshot, a backup or an export of about this size.
    Stream {
        bytes: u64,
    },
    Read,
    Script,
    /// A long trial on a fork.
    Fork,
    /// A long trial on the state itself.
    Journal,
    /// A debugged script on a fork, while the replica goes on.
    Debug,
}

/// One copy.
#[derive(Debug)]
pub(super) struct Account {
    pub(super) kind: CopyKind,
    pub(super) meter: CopyMeter,
    /// Bytes that a stream has produced.
    written: AtomicU64,
    /// How long writes have waited for it.
    delayed: Mutex<Duration>,
    /// It has to end soon, however little it retains.
    is_hurried: AtomicBool,
}

impl Account {
    fn remaining(&self) -> u64 {
        let CopyKind::Stream { bytes } = self.kind else { return 0 };
        bytes.saturating_sub(self.written.load(Relaxed))
    }

    /// The retained bytes that may use memory that is free for data.
    fn bulk_bytes(&self) -> u64 {
        if self.kind == CopyKind::Journal { self.meter.bytes() } else { self.meter.bulk_bytes() }
    }

    fn is_script_beyond(&self, time: Duration) -> bool {
        matches!(self.kind, CopyKind::Script | CopyKind::Debug) && *self.delayed.lock() > time
    }
}

/// The copies of one server.
pub(crate) struct CopyLedger {
    pub(super) pool: MemoryPool,
    pub(super) spill_directory: SpillDirectory,
    /// Signalled while streams may have to hurry.
    pub(super) pressure: Notify,
    has_copies: AtomicBool,
    books: Mutex<Books>,
}

struct Books {
    accounts: Vec<Arc<Account>>,
    /// The share of the limit by which the ceiling has yet to rise.
    withheld: f64,
    reservation: Reservation,
}

impl Books {
    fn bytes(&self) -> u64 {
        self.accounts.iter().map(|account| account.meter.bytes()).sum()
    }

    fn remaining(&self) -> u64 {
        self.accounts.iter().map(|account| account.remaining()).sum()
    }

    fn has_hurried(&self) -> bool {
        self.accounts.iter().any(|account| account.is_hurried.load(Relaxed))
    }

    /// Whether a copy retains at least half as much as the average one.
    fn is_major(&self, account: &Account) -> bool {
        2 * self.accounts.len() as u64 * account.meter.bytes() >= self.bytes()
    }
}

impl CopyLedger {
    pub(crate) fn new(pool: MemoryPool, spill_directory: SpillDirectory) -> Arc<CopyLedger> {
        let books =
            Books { accounts: Vec::new(), withheld: 0.0, reservation: pool.reservation(MemoryUse::Copies) };
        Arc::new(CopyLedger {
            pool,
            spill_directory,
            pressure: Notify::new(),
            has_copies: AtomicBool::new(false),
            books: Mutex::new(books),
        })
    }

    pub(super) fn open(&self, kind: CopyKind) -> Arc<Account> {
        let account = Arc::new(Account {
            kind,
            meter: CopyMeter::default(),
            written: AtomicU64::new(0),
            delayed: Mutex::default(),
            is_hurried: AtomicBool::new(false),
        });
        let mut books = self.books.lock();
        if let CopyKind::Stream { .. } = kind {
            books.withheld =
                LAST_CEILING - self.load(books.accounts.iter()).clamp(FIRST_CEILING, LAST_CEILING);
        }
        books.accounts.push(Arc::clone(&account));
        self.has_copies.store(true, Relaxed);
        account
    }

    pub(super) fn close(&self, account: &Arc<Account>) {
        self.advance(account, account.remaining());
        let mut books = self.books.lock();
        books.accounts.retain(|other| !Arc::ptr_eq(other, account));
        self.has_copies.store(!books.accounts.is_empty(), Relaxed);
        self.report(&mut books);
    }

    /// A stream has produced more bytes.
    pub(super) fn advance(&self, account: &Account, bytes: u64) {
        let mut books = self.books.lock();
        let before = books.remaining();
        account.written.fetch_add(bytes, Relaxed);
        books.withheld *= books.remaining() as f64 / before.max(1) as f64;
        self.report(&mut books);
    }

    pub(crate) fn has_copies(&self) -> bool {
        self.has_copies.load(Relaxed)
    }

    pub(super) fn count(&self, kind: CopyKind) -> usize {
        self.books.lock().accounts.iter().filter(|account| account.kind == kind).count()
    }

    /// Makes the current streams run at full speed, because the blocks that they retain prevent defragmentation.
    pub(crate) fn hurry(&self) {
        let books = self.books.lock();
        for account in &books.accounts {
            account.is_hurried.store(true, Relaxed);
        }
        self.pressure.notify_waiters();
    }

    /// Blocks until the copies that existed at the last [`hurry`](Self::hurry) have ended, or for about `timeout`.
    pub(crate) fn await_hurried(&self, timeout: Duration) {
        const POLL: Duration = Duration::from_millis(1);
        let began = std::time::Instant::now();
        while self.books.lock().has_hurried() && began.elapsed() < timeout {
            std::thread::sleep(POLL);
            self.record_delay(POLL);
        }
    }

    /// Whether snapshots must not pause.
    pub(super) fn is_pressed(&self) -> bool {
        let books = self.books.lock();
        books.has_hurried() || self.share(books.bytes()) > HURRY
    }

    /// Whether a stream must not wait for its receiver. True for all streams before any write waits.
    pub(super) fn must_drain(&self, account: &Account) -> bool {
        let books = self.books.lock();
        account.is_hurried.load(Relaxed)
            || self.share(books.bytes()) > if books.is_major(account) { HURRY } else { FIRST_CEILING }
    }

    /// Whether the next entry of a replica has to wait. One without copies waits only while those of others fill the room for data.
    pub(super) fn delays_entry(&self, has_copies: bool) -> bool {
        let mut books = self.books.lock();
        self.report(&mut books);
        let ceiling = LAST_CEILING - books.withheld;
        let bulk_bytes = books.accounts.iter().map(|account| account.meter.bulk_bytes()).sum();
        self.load(books.accounts.iter()) > ceiling && (has_copies || self.share(bulk_bytes) > ceiling)
    }

    /// Whether a write has to wait in the middle of its entry.
    pub(super) fn delays_write(&self) -> bool {
        let mut books = self.books.lock();
        self.report(&mut books);
        self.load(books.accounts.iter().filter(|account| !account.is_script_beyond(SCRIPT_TIMEOUT))) > 1.0
    }

    /// A write has waited.
    pub(super) fn record_delay(&self, time: Duration) {
        let books = self.books.lock();
        for account in books.accounts.iter().filter(|account| books.is_major(account)) {
            *account.delayed.lock() += time;
        }
    }

    /// Whether the script that runs with this copy has to stop.
    pub(super) fn stops(&self, account: &Arc<Account>) -> bool {
        match account.kind {
            _ if account.is_script_beyond(SCRIPT_GRACE) => true,
            // Other copies may fill the limit already, and a fork cannot wait for them.
            CopyKind::Fork | CopyKind::Debug if self.share(account.meter.bytes()) > 1.0 - LAST_CEILING => {
                self.load(self.books.lock().accounts.iter()) > FIRST_CEILING
            }
            CopyKind::Journal => self.load([account].into_iter()) > LAST_CEILING,
            _ => false,
        }
    }

    /// Whether a duplicate of a value of this size fits.
    pub(super) fn has_room_for(&self, bytes: u64) -> bool {
        self.share(bytes.saturating_sub(self.free_data_bytes())) <= FIRST_CEILING
    }

    /// The share of the limit that these copies take. Bulk bytes count only as far as the room for data does not hold them.
    fn load<'a>(&self, accounts: impl Iterator<Item = &'a Arc<Account>> + Clone) -> f64 {
        let bulk_bytes: u64 = accounts.clone().map(|account| account.bulk_bytes()).sum();
        let bytes: u64 = accounts.map(|account| account.meter.bytes()).sum();
        self.share(bytes.saturating_sub(bulk_bytes.min(self.free_data_bytes())))
    }

    fn free_data_bytes(&self) -> u64 {
        self.pool.data_limit().saturating_sub(self.pool.data_bytes())
    }

    fn share(&self, bytes: u64) -> f64 {
        bytes as f64 / self.pool.limit(MemoryUse::Copies).max(1) as f64
    }

    /// Tells the pool, and the streams that wait for their receivers.
    fn report(&self, books: &mut Books) {
        let bytes = books.bytes();
        books.reservation.set(bytes);
        if self.share(bytes) > HURRY {
            self.pressure.notify_waiters();
        }
    }
}
