//! Keeps the replies to reads of chosen keys, for all routers of a proxy.
//!
//! Contract: a hit shows every write that one of these routers has answered, and every write that anybody saw
//! acknowledged more than [`MAX_STALENESS`] ago.
//!
//! - Each router subscribes to the cached keys. A leader pushes the changes of a write before its reply, and they
//!   remove the entries of all routers. A write without such a push removes its own keys, or suspends all hits.
//! - An entry belongs to the session that has read it, and is used only while that session keeps passing barriers.
//! - Replies are not kept if their key may have changed while they were on their way.

mod table;

use crate::batch::{BatchCommand, ShardBatch};
use crate::replies::{Outcome, Replies};
use bytes::Bytes;
use kvorum_cluster::ShardId;
use kvorum_keyspace::command::transaction;
use kvorum_keyspace::{ArgVec, Args, Command, Flags, argv};
use kvorum_resp::{Protocol, RespSink};
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use table::{EntryName, Table};
use tokio::time::Instant;

/// How long a write through another proxy can stay invisible.
pub const MAX_STALENESS: Duration = Duration::from_millis(500);

/// The commands whose replies are kept. MGET has an entry for each key, and the others have one key.
const COMMANDS: [&str; 6] = ["get", "mget", "hget", "hmget", "hgetall", "json.get"];

/// The cache of a proxy.
#[derive(Debug)]
pub struct NearCache {
    prefixes: Vec<Vec<u8>>,
    sequence: AtomicU64,
    table: Mutex<Table>,
}

/// How a router keeps a cache current.
#[derive(Debug)]
pub struct CacheFeed {
    /// The cache.
    pub cache: Arc<NearCache>,
    /// The subscription to its keys.
    pub request: Bytes,
    /// Passes the changes in a push to the cache.
    pub apply: fn(&NearCache, &[u8]),
}

/// A read of a client.
#[derive(Clone, Copy, Debug)]
pub struct CachedRead<'a> {
    /// Its row in the command table.
    pub command: &'static Command,
    /// Its database.
    pub db: u16,
    /// The encoding of its reply.
    pub protocol: Protocol,
    /// Its name and arguments.
    pub args: Args<'a>,
}

/// A reply from the cache.
#[derive(Debug)]
pub struct CacheHit {
    is_array: bool,
    values: SmallVec<Bytes, 1>,
}

/// The link of one router to one shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Source {
    pub(crate) router: u64,
    pub(crate) shard: ShardId,
}

/// A moment in the life of a cache. Only the sequence orders two of them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mark {
    sequence: u64,
    pub(crate) time: Instant,
}

impl CacheHit {
    /// Appends the reply.
    pub fn write(&self, out: &mut RespSink) {
        if self.is_array {
            out.append_raw(format!("*{}\r\n", self.values.len()).as_bytes());
        }
        for value in &self.values {
            out.append_raw(value);
        }
    }
}

impl<'a> CachedRead<'a> {
    fn keys(&self) -> Args<'a> {
        if self.has_many_keys() { &self.args[1..] } else { &self.args[1..2] }
    }

    fn has_many_keys(&self) -> bool {
        self.command.name == "mget"
    }

    /// The arguments behind its keys.
    fn rest(&self) -> Args<'a> {
        &self.args[1 + self.keys().len()..]
    }
}

impl NearCache {
    /// An empty cache for the keys with these prefixes.
    pub fn new(prefixes: Vec<Vec<u8>>, capacity_bytes: usize) -> NearCache {
        NearCache { prefixes, sequence: AtomicU64::new(1), table: Mutex::new(Table::new(capacity_bytes)) }
    }

    /// Those prefixes.
    pub fn prefixes(&self) -> &[Vec<u8>] {
        &self.prefixes
    }

    /// The memory of its entries.
    pub fn size_bytes(&self) -> usize {
        self.table.lock().size_bytes()
    }

    /// Whether it keeps the reply to a command with a valid arity.
    pub fn covers(&self, command: &'static Command, args: Args<'_>) -> bool {
        let read = CachedRead { command, db: 0, protocol: Protocol::Resp2, args };
        COMMANDS.contains(&command.name) && read.keys().iter().all(|key| self.covers_key(key))
    }

    fn covers_key(&self, key: &[u8]) -> bool {
        self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Whether it may keep a reply to this batch. The coordinator's reads are not ordered with the pushes of the shards.
    pub(crate) fn covers_any(&self, batch: &ShardBatch) -> bool {
        let is_covered = |read: BatchCommand<'_>| {
            COMMANDS.contains(&read.command.name)
                && argv::argument(read.packed, 1).is_some_and(|key| self.covers_key(key))
        };
        !batch.options.scope.is_cluster() && batch.iter().any(is_covered)
    }

    /// A key has changed in some database.
    pub fn invalidate(&self, key: &[u8]) {
        if self.covers_key(key) {
            self.table.lock().invalidate(key, self.next());
        }
    }

    /// Any key may have changed.
    pub fn clear(&self) {
        self.table.lock().clear(self.next());
    }

    /// A write was acknowledged whose changes are still on their way. A shard's keys have no hits until its next barrier.
    pub fn suspend(&self) {
        self.table.lock().suspend(self.next());
    }

    fn next(&self) -> u64 {
        self.sequence.fetch_add(1, Ordering::AcqRel)
    }

    /// The present moment.
    pub(crate) fn mark(&self) -> Mark {
        Mark { sequence: self.next(), time: Instant::now() }
    }

    /// A source has pushed all writes that were acknowledged before `mark`.
    pub(crate) fn trust(&self, source: Source, mark: Mark) {
        self.table.lock().trust(source, mark);
    }

    /// A source may have lost pushes.
    pub(crate) fn distrust(&self, source: Source) {
        self.table.lock().distrust(source);
    }

    /// The reply to a covered read. `refresh` gets the shard and the arguments for each key that is due to be read again.
    pub(crate) fn find(
        &self,
        router: u64,
        read: CachedRead<'_>,
        refresh: &mut dyn FnMut(ShardId, Args<'_>),
    ) -> Option<CacheHit> {
        let mut values = SmallVec::new();
        let mut table = self.table.lock();
        let now = Instant::now();
        for key in read.keys() {
            let found = table.find(&EntryName::new(router, read, key), router, now)?;
            if let Some(shard) = found.refresh_on {
                refresh(
                    shard,
                    &[read.args[0], key].iter().chain(read.rest()).copied().collect::<ArgVec<'_>>(),
                );
            }
            values.push(found.reply);
        }
        Some(CacheHit { is_array: read.has_many_keys(), values })
    }

    /// Takes the outcome of a batch before its client does. `sent` is set if its replies may be kept.
    pub(crate) fn observe(&self, source: Source, sent: Option<Mark>, batch: &ShardBatch, outcome: &Outcome) {
        if let (Some(sent), Outcome::Replies(replies)) = (sent, outcome) {
            return self.fill(source, sent, batch, replies);
        }
        let may_have_written =
            batch.has_writes() && matches!(outcome, Outcome::Replies(_) | Outcome::Unknown);
        if may_have_written && (batch.options.scope.is_cluster() || !self.table.lock().trusts(source)) {
            for write in batch.iter() {
                self.invalidate_written(write.command, &write.args());
            }
        }
    }

    fn invalidate_written(&self, command: &Command, args: Args<'_>) {
        if command.transaction {
            return transaction::for_each_command(args, &mut |command, args| {
                self.invalidate_written(command, args)
            });
        }
        if !command.is_write() {
            return;
        }
        let mut has_keys = false;
        command.for_each_key(args, &mut |key| {
            has_keys = true;
            self.invalidate(key);
        });
        if !has_keys || command.flags.has(Flags::RUNS_SCRIPT) {
            self.suspend();
        }
    }

    fn fill(&self, source: Source, sent: Mark, batch: &ShardBatch, replies: &Replies) {
        let Some(provisos) = &replies.provisos else { return };
        let mut table = self.table.lock();
        for ((item, reply), lifetime_ms) in batch.iter().zip(replies.iter()).zip(&provisos.lifetimes_ms) {
            let args = item.args();
            if reply.starts_with(b"-") || !self.covers(item.command, &args) {
                continue;
            }
            let read = CachedRead {
                command: item.command,
                db: item.db,
                protocol: batch.options.protocol,
                args: &args,
            };
            let lifetime = lifetime_ms.map(Duration::from_millis);
            let mut values = if read.has_many_keys() { elements(reply) } else { reply };
            for key in read.keys() {
                let Some(value) = crate::reply_len(values).and_then(|len| values.split_off(..len)) else {
                    break;
                };
                table.insert(key, EntryName::new(source.router, read, key), value, source, sent, lifetime);
            }
        }
    }
}

/// An array without its first line.
fn elements(array: &[u8]) -> &[u8] {
    array.splitn(2, |byte| *byte == b'\n').nth(1).unwrap_or_default()
}
