//! Client-side caching: tells clients that keys have changed which they may have read (CLIENT TRACKING).
//!
//! Contract: a client is remembered before its read runs, and a change is told after it is visible. So a client that keeps a value until it is told
//! of a change never keeps an old one for longer than the message takes. While a read is on its way, its client stays in the table, because the
//! read may run after a change that was already told.
//!
//! When the replica behind the port gets another leader, all clients are told to forget everything: changes may have been missed.

use crate::client::{Client, Clients};
use crate::resp::{Protocol, RespSink};
use kvorum_keyspace::{Args, Command, Effect, Error, Sink};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

/// What a client wants to be told.
#[derive(Clone, Debug, Default)]
pub(crate) struct Wishes {
    /// All keys with one of these prefixes, whether it has read them or not.
    pub(crate) broadcast: bool,
    pub(crate) prefixes: Vec<Vec<u8>>,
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

/// A connection that gets the messages of another one.
#[derive(Clone, Debug)]
pub(crate) struct Receiver {
    pub(crate) id: u64,
    client: Weak<Client>,
}

/// The state of a client that is being told of changes.
#[derive(Debug, Default)]
pub(crate) struct Tracked {
    /// `None`: it wants to be told nothing.
    wishes: Mutex<Option<Wishes>>,
    /// The answer of CLIENT CACHING for the next command.
    caching: Mutex<Option<bool>>,
    /// Whether reads are on their way.
    reads: AtomicUsize,
}

impl Tracked {
    /// What the client wants to be told; `None` for nothing.
    pub(crate) fn wishes(&self) -> Option<Wishes> {
        self.wishes.lock().clone()
    }

    /// The answer of CLIENT CACHING for the next command, if there is one.
    pub(crate) fn caching(&self) -> Option<bool> {
        *self.caching.lock()
    }

    /// Sets the answer of CLIENT CACHING for the next command.
    pub(crate) fn set_caching(&self, wanted: bool) {
        *self.caching.lock() = Some(wanted);
    }

    /// All its commands have their replies.
    pub(crate) fn settled(&self) {
        self.reads.store(0, Ordering::Release);
    }
}

/// The clients of a port that are told of changes.
#[derive(Debug, Default)]
pub(crate) struct Tracking {
    count: AtomicUsize,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    /// The clients that have read each key.
    readers: BTreeMap<Vec<u8>, BTreeSet<u64>>,
    /// Number of readers of all keys.
    items: usize,
    /// Bytes of the keys.
    key_bytes: usize,
    clients: BTreeMap<u64, Arc<Client>>,
    /// Those that want to be told of all keys with some prefixes.
    broadcast: BTreeSet<u64>,
}

/// Bytes of messages that may wait for a client; the default for subscribers.
const OUTBOX_BYTES: usize = 32 << 20;
/// Most memory of the remembered keys and their readers.
const MOST_BYTES: usize = 256 << 20;
/// Most prefixes of a client, and most bytes of them together.
const PREFIXES: usize = 10_000;
const PREFIX_BYTES: usize = 1 << 20;
/// Memory of a reader of a key.
const READER_BYTES: usize = 16;

/// Checks that a client may have these prefixes.
pub(crate) fn check_prefixes<'a>(prefixes: impl Iterator<Item = &'a Vec<u8>>) -> Result<(), Error> {
    let (count, bytes) = prefixes.fold((0, 0), |(count, bytes), prefix| (count + 1, bytes + prefix.len()));
    if count > PREFIXES || bytes > PREFIX_BYTES {
        return Err(Error::new("ERR a connection may track 10000 prefixes of 1 MiB together at most"));
    }
    Ok(())
}

impl Tracking {
    /// Whether no client wants to be told anything.
    pub(crate) fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Number of clients that are told of changes.
    pub(crate) fn len(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// The numbers of remembered keys, of their readers, and of prefixes.
    pub(crate) fn sizes(&self) -> [usize; 3] {
        let table = self.table.lock();
        let wishes = table.broadcast.iter().filter_map(|id| table.clients.get(id)?.tracked.wishes());
        let prefixes: BTreeSet<Vec<u8>> = wishes.flat_map(|wishes| wishes.prefixes).collect();
        [table.readers.len(), table.items, prefixes.len()]
    }

    /// Begins or changes what a client is told.
    pub(crate) fn start(&self, client: &Arc<Client>, wishes: Wishes) -> Result<(), Error> {
        let mut table = self.table.lock();
        let mut own = client.tracked.wishes.lock();
        let wishes = match own.as_ref() {
            Some(before) => joined(before, wishes)?,
            None => wishes,
        };
        if wishes.broadcast {
            table.broadcast.insert(client.id);
        }
        *own = Some(wishes);
        table.clients.insert(client.id, Arc::clone(client));
        self.count.store(table.clients.len(), Ordering::Release);
        Ok(())
    }

    /// The client is told nothing from now on.
    pub(crate) fn stop(&self, client: &Client) {
        if client.tracked.wishes.lock().take().is_none() {
            return;
        }
        let mut table = self.table.lock();
        table.clients.remove(&client.id);
        table.broadcast.remove(&client.id);
        if table.clients.is_empty() {
            table.readers.clear();
            (table.items, table.key_bytes) = (0, 0);
        }
        self.count.store(table.clients.len(), Ordering::Release);
    }

    /// A client is about to run a command on data.
    pub(crate) fn runs(&self, client: &Client, command: &Command, args: Args<'_>, most_keys: usize) {
        let caching = client.tracked.caching.lock().take();
        let Some(wishes) = client.tracked.wishes() else { return };
        let wants = match caching {
            Some(wanted) => wanted,
            None => !wishes.opt_in,
        };
        if !(command.transaction || command.shows_keys()) || wishes.broadcast || !wants {
            return;
        }
        client.tracked.reads.fetch_add(1, Ordering::AcqRel);
        let mut table = self.table.lock();
        command.for_each_shown_key(args, &mut |key| {
            while (table.readers.len() >= most_keys && !table.readers.contains_key(key)
                || table.key_bytes + READER_BYTES * table.items > MOST_BYTES)
                && let Some((oldest, readers)) = table.readers.pop_first()
            {
                table.forget_entry(&oldest, &readers);
                table.notify(&readers, Some(&[&oldest]));
            }
            let readers = table.readers.entry(key.to_vec()).or_default();
            let name_bytes = if readers.is_empty() { key.len() } else { 0 };
            if readers.insert(client.id) {
                table.key_bytes += name_bytes;
                table.items += 1;
            }
        });
    }

    /// Tells the clients of changes that are visible now.
    pub(crate) fn changed(&self, effects: &[Effect]) {
        if self.is_empty() {
            return;
        }
        let mut table = self.table.lock();
        for (n, effects) in effects.split(Effect::is_of_database).enumerate() {
            if n > 0 {
                table.forget();
            }
            Tracking::keys_changed(&mut table, effects);
        }
    }

    fn keys_changed(table: &mut Table, effects: &[Effect]) {
        // Another event follows each `new`.
        for Effect { key, author, .. } in effects.iter().filter(|effect| effect.event != "new") {
            let Some(mut readers) = table.readers.remove(key) else { continue };
            table.forget_entry(key, &readers);
            let others = readers.iter().copied().filter(|id| id != author || !table.skips_own(*id)).collect();
            table.notify(&others, Some(&[key]));
            // A read that is on its way may return the new value, and the next change concerns it.
            readers.retain(|id| table.is_reading(*id));
            if !readers.is_empty() {
                table.key_bytes += key.len();
                table.items += readers.len();
                table.readers.insert(key.clone(), readers);
            }
        }
        for id in &table.broadcast {
            let Some(client) = table.clients.get(id) else { continue };
            let Some(wishes) = client.tracked.wishes() else { continue };
            let others = effects.iter().filter(|effect| !(wishes.no_loop && effect.author == *id));
            let mut told: BTreeMap<&[u8], BTreeSet<&[u8]>> = BTreeMap::new();
            for Effect { key, .. } in others {
                if let Some(prefix) = wishes.prefixes.iter().find(|prefix| key.starts_with(prefix)) {
                    told.entry(prefix).or_default().insert(key);
                }
            }
            told.into_values().for_each(|keys| table.send(client, Some(&Vec::from_iter(keys))));
        }
    }

    /// Tells all clients to forget everything.
    pub(crate) fn lost(&self) {
        if !self.is_empty() {
            self.table.lock().forget();
        }
    }
}

impl Table {
    /// Updates the sizes after a key was removed.
    fn forget_entry(&mut self, key: &[u8], readers: &BTreeSet<u64>) {
        self.key_bytes -= key.len();
        self.items -= readers.len();
    }

    fn forget(&mut self) {
        let mut readers = std::mem::take(&mut self.readers);
        readers.retain(|_, readers| {
            readers.retain(|id| self.is_reading(*id));
            !readers.is_empty()
        });
        self.key_bytes = readers.keys().map(Vec::len).sum();
        self.items = readers.values().map(BTreeSet::len).sum();
        self.readers = readers;
        self.clients.values().for_each(|client| self.send(client, None));
    }

    /// Whether reads of a client are on their way.
    fn is_reading(&self, id: u64) -> bool {
        self.clients.get(&id).is_some_and(|client| client.tracked.reads.load(Ordering::Acquire) > 0)
    }

    /// Whether a client does not want to be told of its own changes.
    fn skips_own(&self, id: u64) -> bool {
        let wishes = self.clients.get(&id).and_then(|client| client.tracked.wishes());
        wishes.is_some_and(|wishes| wishes.no_loop)
    }

    fn notify(&self, readers: &BTreeSet<u64>, keys: Option<&[&[u8]]>) {
        readers.iter().filter_map(|id| self.clients.get(id)).for_each(|client| self.send(client, keys));
    }

    /// Sends the names of keys to forget; `None` for all keys.
    fn send(&self, client: &Arc<Client>, keys: Option<&[&[u8]]>) {
        let redirect = client.tracked.wishes().and_then(|wishes| wishes.redirect);
        let is_redirected = redirect.is_some();
        let receiver = match redirect {
            None => Arc::clone(client),
            Some(Receiver { id, client: receiver }) => {
                match receiver.upgrade().filter(|receiver| !receiver.is_killed()) {
                    Some(receiver) => receiver,
                    None => return broken(client, id),
                }
            }
        };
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
            Protocol::Resp2 => return,
        }
        match keys {
            Some(keys) => {
                out.array(keys.len());
                keys.iter().for_each(|key| out.bulk(key));
            }
            None => out.null(),
        }
        push(&receiver, &out);
    }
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
    check_prefixes(wishes.prefixes.iter().chain(&before.prefixes))?;
    if let Some((new, old)) = overlap(&wishes.prefixes, &before.prefixes) {
        return Err(overlapping(new, "an existing prefix", old));
    }
    let prefixes = before.prefixes.iter().cloned().chain(wishes.prefixes).collect();
    Ok(Wishes { prefixes, ..wishes })
}

/// Two prefixes of which one begins with the other.
pub(crate) fn overlap<'a>(some: &'a [Vec<u8>], others: &'a [Vec<u8>]) -> Option<(&'a [u8], &'a [u8])> {
    let pairs = some.iter().flat_map(|one| others.iter().map(move |other| (one, other)));
    let mut pairs = pairs.filter(|(one, other)| !std::ptr::eq(*one, *other));
    pairs.find(|(one, other)| one.starts_with(other) || other.starts_with(one)).map(|(a, b)| (&a[..], &b[..]))
}

/// The error for two such prefixes.
pub(crate) fn overlapping(new: &[u8], what: &str, old: &[u8]) -> Error {
    let (new, old) = (String::from_utf8_lossy(new), String::from_utf8_lossy(old));
    Error::one_line(format!(
        "ERR Prefix '{new}' overlaps with {what} '{old}'. Prefixes for a single client must not overlap."
    ))
}

/// The client with this number, for REDIRECT.
pub(crate) fn receiver(clients: &Clients, id: u64) -> Result<Receiver, Error> {
    let client =
        clients.get(id).ok_or(Error::new("ERR The client ID you want redirect to does not exist"))?;
    Ok(Receiver { id, client: Arc::downgrade(&client) })
}

/// The number of the connection that gets the messages: 0 for the client's own, -1 when there are none.
pub(crate) fn redirect(wishes: Option<&Wishes>) -> i64 {
    wishes.map_or(-1, |wishes| wishes.redirect.as_ref().map_or(0, |receiver| receiver.id.cast_signed()))
}
