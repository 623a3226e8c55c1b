//! Client-side caching: tells clients that keys have changed which they may have read (CLIENT TRACKING).
//!
//! Contract: a client is remembered before its read runs, and a change is told after it is visible. So a client that keeps a value until it is told
//! of a change never keeps an old one for longer than the message takes. While a read is on its way, its client stays in the table, because the
//! read may run after a change that was already told.
//!
//! The keys that a script reads are known only while it runs, possibly on a copy of the state. They are
//! remembered then, and invalidated at once if they may have changed since the script was dispatched.
//!
//! When the replica behind the port gets another leader, all clients are told to forget everything, also key by key:
//! changes may have been missed.
//!
//! An endpoint has no replica. Its table receives changes from the leaders' feeds, over the links that
//! carry the reads.

mod cache;
mod feed;
mod names;
pub mod redirect;
mod source;
#[cfg(test)]
mod tests;
mod wire;

pub use cache::cache_feed;
pub use feed::TrackingFeed;
pub(crate) use redirect::Receiver;
pub(crate) use redirect::deliver_redirected;

use self::redirect::Place;
use self::source::{Source, SourceId};
use crate::client::{Client, Flag};
use kvorum_keyspace::command::transaction;
use kvorum_keyspace::{Args, Command, Effect, Error, Flags, Sink, Slot, slot_of};
use kvorum_memory::{MemoryPool, MemoryUse, Reservation};
use kvorum_resp::{Protocol, RespSink};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// What a client wants to be told.
#[derive(Clone, Debug, Default)]
pub struct Wishes {
    /// All keys with one of these prefixes, whether it has read them or not.
    pub broadcast: bool,
    /// Sorted once tracking has started. Only the empty prefix can overlap with others.
    pub(crate) prefixes: Arc<[Vec<u8>]>,
    /// Only keys that it reads right after CLIENT CACHING YES.
    pub(crate) opt_in: bool,
    /// Not the keys that it reads right after CLIENT CACHING NO.
    pub(crate) opt_out: bool,
    /// Not its own changes.
    pub(crate) no_loop: bool,
    /// The connection that gets the messages, if it is another one.
    pub(crate) redirect: Option<Receiver>,
    /// Whether that connection had closed when there was a message for it.
    pub(crate) is_broken: bool,
}

impl Wishes {
    /// The prefixes with which a key begins.
    fn prefixes_of(&self, key: &[u8]) -> impl Iterator<Item = &Vec<u8>> {
        let empty = self.prefixes.first().filter(|prefix| prefix.is_empty());
        let end = self.prefixes.partition_point(|prefix| prefix.as_slice() <= key);
        let nearest =
            self.prefixes[..end].last().filter(|prefix| !prefix.is_empty() && key.starts_with(prefix));
        empty.into_iter().chain(nearest)
    }
}

/// The state of a client that is being told of changes.
#[derive(Debug, Default)]
pub struct Tracked {
    /// `None`: it wants to be told nothing.
    wishes: Mutex<Option<Wishes>>,
    /// Whether there are wishes.
    is_on: Flag,
    /// Its [`SourceId`].
    source: AtomicU64,
    /// Whether scripts are pending whose reads are tracked.
    runs_scripts: Flag,
    /// A copy of the invalidations in its outbox that its own writes have caused.
    own_invalidations: Mutex<Vec<u8>>,
    /// Whether reads are on their way.
    reads: AtomicUsize,
}

impl Tracked {
    #[inline]
    pub fn is_on(&self) -> bool {
        self.is_on.is_on()
    }

    /// What the client wants to be told; `None` for nothing.
    pub fn wishes(&self) -> Option<Wishes> {
        self.wishes.lock().clone()
    }

    /// Takes the copy of the invalidations that its own writes have caused.
    pub(crate) fn take_own_invalidations(&self) -> Vec<u8> {
        std::mem::take(&mut self.own_invalidations.lock())
    }

    /// All its commands have their replies.
    pub(crate) fn settled(&self) {
        self.reads.store(0, Ordering::Release);
        self.runs_scripts.set(false);
    }
}

/// Counts the entries that changed keys while a client of the port used tracking.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct ChangeCount(u64);

impl ChangeCount {
    /// For a script that reads other shards: any key may have changed.
    pub const UNKNOWN: ChangeCount = ChangeCount(u64::MAX);
}

/// Who caused an invalidation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Cause {
    /// A write of the client that is notified.
    Own,
    Other,
}

impl Cause {
    fn of(effect: &Effect, client: &Client) -> Cause {
        if effect.author == client.id { Cause::Own } else { Cause::Other }
    }
}

/// The clients of a port that are told of changes.
#[derive(Debug, Default)]
pub struct Tracking {
    /// The number of clients and feeds.
    count: AtomicUsize,
    /// The current [`ChangeCount`]. It grows under the lock of the table.
    changes: AtomicU64,
    table: Arc<Mutex<Table>>,
}

#[derive(Debug, Default)]
struct Table {
    /// The clients that have read each key.
    readers: BTreeMap<Vec<u8>, BTreeSet<u64>>,
    /// Number of readers of all keys.
    items: usize,
    /// Bytes of the keys.
    key_bytes: usize,
    /// Covers [`Table::bytes`]; `None` for no limit.
    memory: Option<Reservation>,
    clients: BTreeMap<u64, Arc<Client>>,
    /// Those that want to be told of all keys with some prefixes.
    broadcast: BTreeSet<u64>,
    /// The last change in each slot. `None` until a client tracks the reads of a script.
    last_changes: Option<BTreeMap<Slot, ChangeCount>>,
    /// The links that want changes, by the ID of their feed.
    feeds: BTreeMap<u32, feed::Interest>,
    /// Their memory at the last [`Tracking::shrink`].
    feed_bytes: usize,
    /// The routers of an endpoint that have tracking clients.
    sources: BTreeMap<SourceId, Source>,
    /// `tracking-table-max-keys` as of the last read.
    max_keys: usize,
}

/// The database of a change whose feed has not named one.
const UNKNOWN_DATABASE: u16 = u16::MAX;

/// Bytes of messages that may wait for a client; the default for subscribers.
const OUTBOX_BYTES: usize = 32 << 20;
/// A table reserves memory in steps of this size, and may always have one step.
const STEP_BYTES: u64 = 64 << 10;
/// Most keys that one call of [`Tracking::shrink`] invalidates.
const SHRINK_KEYS: usize = 10_000;
/// Most prefixes of a client, and most bytes of them together.
const PREFIXES: usize = 10_000;
const PREFIX_BYTES: usize = 1 << 20;
/// Memory of a reader of a key.
const READER_BYTES: usize = 24;
/// Memory of a key beside its name and its readers: its part of a half-full tree node, and the first node of its set.
const KEY_BYTES: usize = 208;

/// Tells a client to forget all keys.
pub(crate) fn invalidate_all(client: &Arc<Client>) {
    send(client, None, Cause::Other);
}

/// Checks that a client may have these prefixes.
pub fn check_prefixes<'a>(prefixes: impl Iterator<Item = &'a Vec<u8>>) -> Result<(), Error> {
    let (count, bytes) = prefixes.fold((0, 0), |(count, bytes), prefix| (count + 1, bytes + prefix.len()));
    if count > PREFIXES || bytes > PREFIX_BYTES {
        return Err(Error::new(
            "ERR a connection can track at most 10000 prefixes, with a total size of 1 MiB",
        ));
    }
    Ok(())
}

impl Tracking {
    /// A table that takes its memory from a pool.
    pub fn new(pool: &MemoryPool) -> Tracking {
        let table = Table { memory: Some(pool.reservation(MemoryUse::Tracking)), ..Table::default() };
        Tracking { table: Arc::new(Mutex::new(table)), ..Tracking::default() }
    }

    /// Returns unused memory to the pool, and invalidates keys while tracking exceeds a limit. Must be called regularly.
    pub fn shrink(&self, max_keys: usize) {
        let mut table = self.table.lock();
        table.feed_bytes = table.feeds.values().map(feed::Interest::memory_bytes).sum();
        for _ in 0..SHRINK_KEYS {
            let bytes = table.bytes();
            let mut fits = table.readers.len() <= max_keys;
            if let Some(memory) = &mut table.memory {
                memory.set(bytes);
                fits &= bytes <= STEP_BYTES || memory.excess() == 0;
            }
            if fits || !table.evict() {
                return;
            }
        }
    }

    /// Whether no client or link wants to be told anything.
    pub fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Publishes the number of clients and feeds, and empties a table that has none.
    fn record_listeners(&self, table: &mut Table) {
        let count = table.clients.len() + table.feeds.len();
        if count == 0 {
            *table = Table { memory: table.memory.take(), ..Table::default() };
        }
        self.count.store(count, Ordering::Release);
    }

    /// The numbers of remembered keys, of their readers, and of prefixes.
    pub fn sizes(&self) -> [usize; 3] {
        let table = self.table.lock();
        let wishes = table.broadcast.iter().filter_map(|id| table.clients.get(id)?.tracked.wishes());
        let prefixes: BTreeSet<Vec<u8>> = wishes.flat_map(|wishes| wishes.prefixes.to_vec()).collect();
        [table.readers.len(), table.items, prefixes.len()]
    }

    /// Begins or changes what a client is told.
    pub fn start(&self, client: &Arc<Client>, wishes: Wishes) -> Result<(), Error> {
        let mut table = self.table.lock();
        let mut own = client.tracked.wishes.lock();
        let wants_all_keys = wishes.broadcast && wishes.prefixes.is_empty();
        let mut wishes = match own.as_ref() {
            Some(before) => joined(before, wishes)?,
            None => wishes,
        };
        let prefixes = wishes.prefixes.iter().cloned().chain(wants_all_keys.then(Vec::new));
        wishes.prefixes = BTreeSet::from_iter(prefixes).into_iter().collect();
        if wishes.broadcast {
            table.broadcast.insert(client.id);
        }
        *own = Some(wishes);
        table.clients.insert(client.id, Arc::clone(client));
        client.tracked.is_on.set(true);
        self.record_listeners(&mut table);
        Ok(())
    }

    /// The client is told nothing from now on.
    pub fn stop(&self, client: &Client) {
        if client.tracked.wishes.lock().take().is_none() {
            return;
        }
        let mut table = self.table.lock();
        table.leave_source(client);
        table.clients.remove(&client.id);
        table.broadcast.remove(&client.id);
        client.tracked.take_own_invalidations();
        client.tracked.is_on.set(false);
        self.record_listeners(&mut table);
    }

    /// A client is about to run a command on data. `after_caching` says that CLIENT CACHING applies to it.
    pub fn runs(
        &self,
        client: &Client,
        command: &Command,
        args: Args<'_>,
        after_caching: bool,
        max_keys: usize,
    ) {
        let Some(wishes) = client.tracked.wishes() else { return };
        let is_exempt = if after_caching { wishes.opt_out } else { wishes.opt_in };
        if !command.shows_keys() || wishes.broadcast || is_exempt {
            return;
        }
        client.tracked.reads.fetch_add(1, Ordering::AcqRel);
        let mut table = self.table.lock();
        table.max_keys = max_keys;
        if command.flags.has(Flags::RUNS_SCRIPT) {
            client.tracked.runs_scripts.set(true);
            table.last_changes.get_or_insert_default();
        }
        command.for_each_key(args, &mut |key| {
            table.remember(key, client.id);
        });
    }

    /// The changes so far. A script that is dispatched now sees all of them.
    pub fn changes(&self) -> ChangeCount {
        ChangeCount(self.changes.load(Ordering::Acquire))
    }

    /// A script of a client is about to run a command, on a state that includes at least the changes `seen`.
    pub(crate) fn script_runs(
        &self,
        client: u64,
        command: &Command,
        args: Args<'_>,
        seen: ChangeCount,
        max_keys: usize,
    ) {
        if !command.shows_keys() {
            return;
        }
        let mut table = self.table.lock();
        table.feed_script_reads(client, command, args, seen);
        let Some(client) = table.clients.get(&client).cloned() else { return };
        table.max_keys = max_keys;
        command.for_each_key(args, &mut |key| {
            let is_stale = table.may_have_changed(key, seen);
            table.script_reads(&client, key, is_stale);
        });
    }

    /// A command of a client is about to be forwarded to the leader. This replica applies its changes only
    /// after the reply, and never learns what a script reads. So the client gets invalidations in advance:
    /// for the keys that a write names, or for all keys.
    pub(crate) fn forwards(&self, client: &Arc<Client>, command: &Command, args: Args<'_>) {
        let Some(wishes) = client.tracked.wishes() else { return };
        if command.transaction {
            return transaction::for_each_command(args, &mut |command, args| {
                self.forwards(client, command, args)
            });
        }
        let reports_writes = command.is_write() && !wishes.no_loop;
        let affects_any_key = if command.flags.has(Flags::RUNS_SCRIPT) {
            reports_writes || client.tracked.runs_scripts.is_on()
        } else {
            command.is_write() && command.keys.is_empty() && !command.is_scripting()
        };
        if affects_any_key {
            send(client, None, Cause::Own);
        } else if reports_writes {
            let table = self.table.lock();
            command.for_each_key(args, &mut |key| {
                let was_read = table.readers.get(key).is_some_and(|readers| readers.contains(&client.id));
                if was_read || wishes.prefixes_of(key).next().is_some() {
                    send(client, Some(&[key]), Cause::Own);
                }
            });
        }
    }

    /// Tells the clients of changes that are visible now.
    pub fn changed(&self, effects: &[Effect]) {
        if self.is_empty() {
            return;
        }
        let mut table = self.table.lock();
        let count = ChangeCount(self.changes.fetch_add(1, Ordering::AcqRel) + 1);
        if let Some(last_changes) = &mut table.last_changes {
            last_changes.extend(effects.iter().map(|effect| (slot_of(&effect.key), count)));
        }
        table.feed_changes(effects);
        table.apply(effects, SourceId::REPLICA);
    }

    /// Tells all clients to forget everything.
    pub fn lost(&self) {
        if !self.is_empty() {
            let mut table = self.table.lock();
            table.forget(None, SourceId::REPLICA);
            for interest in table.feeds.values() {
                interest.feed.report_loss();
            }
        }
    }
}

impl Table {
    /// The memory of the remembered keys, in whole steps.
    fn bytes(&self) -> u64 {
        let names = self.key_bytes + self.key_bytes / 4;
        ((self.feed_bytes + names + KEY_BYTES * self.readers.len() + READER_BYTES * self.items) as u64)
            .next_multiple_of(STEP_BYTES)
    }

    /// Whether the pool has room for the remembered keys.
    fn reserve(&mut self) -> bool {
        let bytes = self.bytes();
        self.memory.as_mut().is_none_or(|memory| memory.try_resize(bytes)) || bytes <= STEP_BYTES
    }

    /// Invalidates one key. Returns false if there is none.
    fn evict(&mut self) -> bool {
        let Some((evicted, readers)) = self.readers.pop_first() else { return false };
        self.forget_entry(&evicted, &readers);
        for client in readers.iter().filter_map(|id| self.clients.get(id)) {
            send(client, Some(&[&evicted]), Cause::Other);
        }
        true
    }

    /// Adds a reader of a key, and returns whether it is new. Evicts other keys if the table is full.
    fn remember(&mut self, key: &[u8], reader: u64) -> bool {
        while self.readers.len() >= self.max_keys && !self.readers.contains_key(key) || !self.reserve() {
            if !self.evict() {
                break;
            }
        }
        let readers = self.readers.entry(key.to_vec()).or_default();
        if readers.is_empty() {
            self.key_bytes += key.len();
        }
        let is_new = readers.insert(reader);
        self.items += usize::from(is_new);
        is_new
    }

    /// Whether a key in the same slot has changed after the changes `seen`.
    fn may_have_changed(&self, key: &[u8], seen: ChangeCount) -> bool {
        let last = self.last_changes.as_ref().and_then(|slots| slots.get(&slot_of(key)));
        seen == ChangeCount::UNKNOWN || last.is_some_and(|last| *last > seen)
    }

    /// Remembers a key that a script reads, and invalidates it if it may have changed since.
    fn script_reads(&mut self, client: &Arc<Client>, key: &[u8], is_stale: bool) {
        if client.tracked.runs_scripts.is_on() && self.remember(key, client.id) && is_stale {
            send(client, Some(&[key]), Cause::Other);
        }
    }

    /// Sends the invalidations for changes to the clients of their source.
    fn apply(&mut self, effects: &[Effect], source: SourceId) {
        let mut flushes = effects.iter().filter(|effect| effect.is_of_database());
        for effects in effects.split(Effect::is_of_database) {
            if !effects.is_empty() {
                self.notify_readers(effects, source);
                self.broadcast(effects, source);
            }
            if let Some(flush) = flushes.next() {
                self.forget(Some(flush).filter(|flush| !is_migration(flush)), source);
            }
        }
    }

    fn client_of(&self, source: SourceId, id: u64) -> Option<&Arc<Client>> {
        self.clients.get(&id).filter(|client| SourceId::of(client) == source)
    }

    fn notify_readers(&mut self, effects: &[Effect], source: SourceId) {
        for effect in effects.iter().filter(|effect| !effect.is_detail()) {
            let Some((key, mut readers)) = self.readers.remove_entry(&effect.key) else { continue };
            self.forget_entry(&key, &readers);
            for client in readers.iter().filter_map(|id| self.client_of(source, *id)) {
                if !is_suppressed(effect, client) {
                    send(client, Some(&[&key]), Cause::of(effect, client));
                }
            }
            readers.retain(|id| self.stays_reader(*id, source, Some(effect)));
            if !readers.is_empty() {
                self.key_bytes += key.len();
                self.items += readers.len();
                self.readers.insert(key, readers);
            }
        }
    }

    /// Sends each client in BCAST mode one message for each of its prefixes with changed keys.
    fn broadcast(&self, effects: &[Effect], source: SourceId) {
        for client in self.broadcast.iter().filter_map(|id| self.client_of(source, *id)) {
            let Some(wishes) = client.tracked.wishes() else { continue };
            let mut changed: BTreeMap<&[u8], BTreeSet<&[u8]>> = BTreeMap::new();
            let mut cause = Cause::Other;
            for effect in effects.iter().filter(|effect| !is_suppressed(effect, client)) {
                for prefix in wishes.prefixes_of(&effect.key) {
                    changed.entry(prefix).or_default().insert(&effect.key);
                    if effect.author == client.id {
                        cause = Cause::Own;
                    }
                }
            }
            for keys in changed.into_values() {
                send(client, Some(&Vec::from_iter(keys)), cause);
            }
        }
    }

    /// Updates the sizes after a key was removed.
    fn forget_entry(&mut self, key: &[u8], readers: &BTreeSet<u64>) {
        self.key_bytes -= key.len();
        self.items -= readers.len();
    }

    /// Invalidates all keys, because a command has changed a whole database or because changes may have been missed.
    fn forget(&mut self, flush: Option<&Effect>, source: SourceId) {
        if flush.is_none() {
            self.name_keys(self.clients.values().filter(|client| SourceId::of(client) == source));
        }
        let mut readers = std::mem::take(&mut self.readers);
        readers.retain(|_, readers| {
            readers.retain(|id| self.stays_reader(*id, source, flush));
            !readers.is_empty()
        });
        self.key_bytes = readers.keys().map(Vec::len).sum();
        self.items = readers.values().map(BTreeSet::len).sum();
        self.readers = readers;
        for client in self.clients.values().filter(|client| SourceId::of(client) == source) {
            if !flush.is_some_and(|flush| is_hidden(flush, client)) {
                send(client, None, flush.map_or(Cause::Other, |flush| Cause::of(flush, client)));
            }
        }
    }

    /// Whether a client still tracks a key that `source` has invalidated. A pending read may return the new
    /// value, so the next change concerns it.
    fn stays_reader(&self, id: u64, source: SourceId, cause: Option<&Effect>) -> bool {
        self.clients.get(&id).is_some_and(|client| {
            SourceId::of(client) != source
                || client.tracked.reads.load(Ordering::Acquire) > 0
                || cause.is_some_and(|effect| is_hidden(effect, client))
        })
    }
}

/// Whether a change is in a database that the client's user does not have.
fn is_hidden(effect: &Effect, client: &Client) -> bool {
    effect.only_database().is_some_and(|db| db != UNKNOWN_DATABASE && !client.sees_database(db))
}

/// Whether that or NOLOOP keeps a change from a client. An expiration is not the change of the client that triggers it.
fn is_suppressed(effect: &Effect, client: &Client) -> bool {
    is_hidden(effect, client)
        || effect.author == client.id
            && !is_expiration(effect)
            && client.tracked.wishes.lock().as_ref().is_some_and(|wishes| wishes.no_loop)
}

fn is_expiration(effect: &Effect) -> bool {
    matches!(effect.event, "expired" | "hexpired")
}

/// Whether slots have left the shard, which reports no further changes of their keys.
fn is_migration(effect: &Effect) -> bool {
    effect.event == "moved-out"
}

/// Sends the names of keys to forget; `None` for all keys.
fn send(client: &Arc<Client>, keys: Option<&[&[u8]]>, cause: Cause) {
    let redirect = client.tracked.wishes().and_then(|wishes| wishes.redirect);
    let is_redirected = redirect.is_some();
    let receiver = match redirect {
        None => Arc::clone(client),
        Some(Receiver { id, place: Place::Local(receiver) }) => {
            match receiver.upgrade().filter(|receiver| !receiver.is_killed()) {
                Some(receiver) => receiver,
                None => return broken(client, id),
            }
        }
        Some(Receiver { id, place: Place::Remote(receiver) }) => {
            if !receiver.send(keys) {
                broken(client, id);
            }
            return;
        }
    };
    let Some(out) = invalidation(&receiver, keys, is_redirected) else { return };
    if cause == Cause::Own && receiver.id == client.id && !client.is_killed() {
        client.tracked.own_invalidations.lock().extend_from_slice(out.bytes());
    }
    push(&receiver, &out);
}

/// The message that invalidates keys, in the protocol of its receiver.
fn invalidation(receiver: &Client, keys: Option<&[&[u8]]>, is_redirected: bool) -> Option<RespSink> {
    let mut out = RespSink::new(receiver.protocol());
    match receiver.protocol() {
        Protocol::Resp3 => {
            out.push(2);
            out.bulk(b"invalidate");
        }
        Protocol::Resp2 if is_redirected && receiver.is_subscriber() => {
            out.push(3);
            out.bulk(b"message");
            out.bulk(b"__redis__:invalidate");
        }
        // There is no way to tell it.
        Protocol::Resp2 => return None,
    }
    match keys {
        Some(keys) => {
            out.array(keys.len());
            keys.iter().for_each(|key| out.bulk(key));
        }
        None => out.null(),
    }
    Some(out)
}

/// Tells a client that the connection which got its messages has closed.
fn broken(client: &Client, receiver: u64) {
    if let Some(wishes) = &mut *client.tracked.wishes.lock() {
        wishes.is_broken = true;
    }
    if client.protocol() == Protocol::Resp3 {
        let mut out = RespSink::new(Protocol::Resp3);
        out.push(2);
        out.bulk(b"tracking-redir-broken");
        out.int(receiver.cast_signed());
        push(client, &out);
    }
}

fn push(receiver: &Client, message: &RespSink) {
    receiver.send(message.bytes(), OUTBOX_BYTES);
}

/// The wishes of a client that already has some.
fn joined(before: &Wishes, wishes: Wishes) -> Result<Wishes, Error> {
    if before.broadcast != wishes.broadcast {
        return Err(Error::new(
            "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it with a different mode.",
        ));
    }
    if before.opt_in && wishes.opt_out || before.opt_out && wishes.opt_in {
        return Err(Error::new(
            "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then re-enabling it with a different mode.",
        ));
    }
    check_prefixes(wishes.prefixes.iter().chain(before.prefixes.iter()))?;
    if let Some((new, old)) = overlap(&wishes.prefixes, &before.prefixes) {
        return Err(overlapping(new, "an existing prefix", old));
    }
    let prefixes = before.prefixes.iter().chain(wishes.prefixes.iter()).cloned().collect();
    Ok(Wishes { prefixes, ..wishes })
}

/// Two prefixes of which one begins with the other.
pub fn overlap<'a>(some: &'a [Vec<u8>], others: &'a [Vec<u8>]) -> Option<(&'a [u8], &'a [u8])> {
    // Any overlap shows between neighbours in sorted order. Only an error needs the first pair in the given order.
    let mut sorted: Vec<&Vec<u8>> = some.iter().chain(others).collect();
    sorted.sort_unstable();
    if sorted.windows(2).all(|pair| std::ptr::eq(pair[0], pair[1]) || !pair[1].starts_with(pair[0])) {
        return None;
    }
    let pairs = some.iter().flat_map(|one| others.iter().map(move |other| (one, other)));
    let mut pairs = pairs.filter(|(one, other)| !std::ptr::eq(*one, *other));
    pairs.find(|(one, other)| one.starts_with(other) || other.starts_with(one)).map(|(a, b)| (&a[..], &b[..]))
}

/// The error for two such prefixes.
pub fn overlapping(new: &[u8], what: &str, old: &[u8]) -> Error {
    let (new, old) = (String::from_utf8_lossy(new), String::from_utf8_lossy(old));
    Error::one_line(format!(
        "ERR Prefix '{new}' overlaps with {what} '{old}'. Prefixes for a single client must not overlap."
    ))
}

/// The number of the connection that gets the messages: 0 for the client's own, -1 when there are none.
pub fn redirect(wishes: Option<&Wishes>) -> i64 {
    wishes.map_or(-1, |wishes| wishes.redirect.as_ref().map_or(0, |receiver| receiver.id.cast_signed()))
}
