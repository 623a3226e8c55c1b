//! The leader's side of tracking through an endpoint: collects the changes that one link needs to know.
//!
//! Contract: a feed reports every change of a key that was read over its link, or that has a subscribed prefix.
//! It remembers reads in a fixed-size hash filter, so it may report other keys too; the endpoint has the exact
//! table. A change is in the feed before its write is answered. If the link does not keep up, the pending
//! records are replaced by one that invalidates all keys.

use super::wire::{BY_COMMAND, Kind, Prefixes, RECORD_BYTES, Record, tag};
use super::{ChangeCount, Table, Tracking, is_expiration, is_hidden, is_migration};
use crate::client::Client;
use kvorum_keyspace::command::transaction;
use kvorum_keyspace::{Args, Command, Effect, Error, Feature, FeatureLevel};
use parking_lot::{Mutex, MutexGuard};
use smallvec::SmallVec;
use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use tokio::sync::Notify;

/// Most bytes of records that wait for one link.
pub(super) const PENDING_BYTES: usize = 1 << 20;
/// The size of a filter. After reads of 50,000 keys, a tenth of all other keys match it.
const FILTER_BYTES: usize = 64 << 10;
/// Set in the ID of every feed, so that its authors differ from all client IDs.
const FEED_BIT: u32 = 1 << 31;

/// The pending invalidations of one link.
#[derive(Debug)]
pub struct TrackingFeed {
    id: u32,
    /// The connection of a proxy's link. It serves one user, and gets only the changes that this user may see.
    proxy: Option<Arc<Client>>,
    /// An endpoint's link serves all users, so the endpoint has to know the database of each change.
    names_databases: AtomicBool,
    has_pending: AtomicBool,
    pending: Mutex<Vec<u8>>,
    wakeup: Notify,
}

/// A feed, and the keys that it reports.
#[derive(Debug)]
pub(super) struct Interest {
    pub(super) feed: Arc<TrackingFeed>,
    prefixes: Prefixes,
    /// Empty until the first read.
    filter: Vec<u8>,
    runs_scripts: bool,
}

/// A feed, and its pending records once they are locked.
type LockedFeed<'a> = (&'a Interest, Option<MutexGuard<'a, Vec<u8>>>);

impl TrackingFeed {
    pub fn new(proxy: Option<Arc<Client>>) -> Arc<TrackingFeed> {
        static NEXT_ID: AtomicU32 = AtomicU32::new(0);
        Arc::new(TrackingFeed {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed) | FEED_BIT,
            proxy,
            names_databases: AtomicBool::new(false),
            has_pending: AtomicBool::new(false),
            pending: Mutex::default(),
            wakeup: Notify::new(),
        })
    }

    /// Follows the feature level of the shard, which decides what an endpoint understands.
    pub fn set_level(&self, level: u16) {
        let names_databases = self.proxy.is_none() && level.supports(Feature::ConfinedUsers);
        self.names_databases.store(names_databases, Ordering::Relaxed);
    }

    /// The author of the changes that a client makes over this link. No other link can claim it.
    pub fn author(&self, client: u64) -> u64 {
        u64::from(self.id) << 32 | u64::from(tag(client))
    }

    /// Takes the payload of the next push. It must precede any response that is ready now.
    pub fn take(&self) -> Option<Vec<u8>> {
        if !self.has_pending.load(Ordering::Acquire) {
            return None;
        }
        let mut pending = self.pending.lock();
        self.has_pending.store(false, Ordering::Release);
        Some(std::mem::take(&mut pending))
    }

    /// Waits until there is something to take.
    pub async fn ready(&self) {
        while !self.has_pending.load(Ordering::Acquire) {
            self.wakeup.notified().await;
        }
    }

    /// Makes the endpoint invalidate all keys.
    pub fn report_loss(&self) {
        self.push(Kind::Flushed, 0, b"");
    }

    fn push(&self, kind: Kind, author: u64, key: &[u8]) {
        self.append(&mut self.pending.lock(), kind, None, author, key);
    }

    fn append(&self, pending: &mut Vec<u8>, kind: Kind, db: Option<u16>, author: u64, key: &[u8]) {
        if pending.len() + RECORD_BYTES + key.len() > PENDING_BYTES {
            *pending = Vec::new();
            Record::LOST.encode(pending);
        } else {
            let client = if feed_of(author) == self.id { author as u32 } else { 0 };
            let db = db.filter(|_| self.names_databases.load(Ordering::Relaxed));
            Record { kind, db, client, key }.encode(pending);
        }
        if !self.has_pending.swap(true, Ordering::AcqRel) {
            self.wakeup.notify_one();
        }
    }
}

fn feed_of(author: u64) -> u32 {
    (author >> 32) as u32
}

/// The byte and the bit of a key in a filter.
fn position(key: &[u8]) -> (usize, u8) {
    let mut hasher = DefaultHasher::new();
    hasher.write(key);
    let hash = hasher.finish() as usize;
    (hash / 8 % FILTER_BYTES, 1 << (hash % 8))
}

impl Interest {
    fn remember(&mut self, key: &[u8]) {
        self.filter.resize(FILTER_BYTES, 0);
        let (byte, bit) = position(key);
        self.filter[byte] |= bit;
    }

    fn remember_reads(&mut self, command: &Command, args: Args<'_>) {
        if command.transaction {
            transaction::for_each_command(args, &mut |command, args| self.remember_reads(command, args));
        } else if command.shows_keys() {
            command.for_each_key(args, &mut |key| self.remember(key));
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.filter.len() + self.prefixes.memory_bytes() + self.feed.pending.lock().capacity()
    }
}

impl Tracking {
    /// Sets the prefixes that a feed reports, from the subscription of its link.
    pub fn subscribe_feed(&self, feed: &Arc<TrackingFeed>, request: &[u8]) -> Result<(), Error> {
        let prefixes = Prefixes::decode(request)?;
        let mut table = self.table.lock();
        table.interest(feed).prefixes = prefixes;
        self.record_listeners(&mut table);
        Ok(())
    }

    /// Remembers the keys that a command of a tracking client is about to read.
    pub(crate) fn feed_runs(&self, feed: &Arc<TrackingFeed>, command: &Command, args: Args<'_>) {
        let runs_lua = command.runs_lua(args);
        let mut table = self.table.lock();
        if runs_lua {
            table.last_changes.get_or_insert_default();
        }
        let interest = table.interest(feed);
        interest.runs_scripts |= runs_lua;
        interest.remember_reads(command, args);
        self.record_listeners(&mut table);
    }

    pub fn remove_feed(&self, feed: &TrackingFeed) {
        let mut table = self.table.lock();
        if table.feeds.remove(&feed.id).is_some() {
            self.record_listeners(&mut table);
        }
    }
}

impl Table {
    fn interest(&mut self, feed: &Arc<TrackingFeed>) -> &mut Interest {
        self.feeds.entry(feed.id).or_insert_with(|| Interest {
            feed: Arc::clone(feed),
            prefixes: Prefixes::default(),
            filter: Vec::new(),
            runs_scripts: false,
        })
    }

    pub(super) fn feed_changes(&self, effects: &[Effect]) {
        if self.feeds.is_empty() {
            return;
        }
        // A feed stays locked from its first record on, so that the keys of one write share a push.
        let mut feeds: SmallVec<LockedFeed<'_>, 8> =
            self.feeds.values().map(|interest| (interest, None)).collect();
        // Another event follows each `new`.
        for effect in effects.iter().filter(|effect| !effect.is_detail()) {
            let (kind, key) = match effect {
                _ if is_migration(effect) => (Kind::Flushed, Record::LOST.key),
                _ if effect.is_of_database() => (Kind::Flushed, BY_COMMAND),
                _ if is_expiration(effect) => (Kind::Expired, effect.key.as_slice()),
                _ => (Kind::Changed, effect.key.as_slice()),
            };
            let (byte, bit) = position(&effect.key);
            for (interest, pending) in &mut feeds {
                let Interest { feed, prefixes, filter, .. } = *interest;
                let was_read = filter.get(byte).is_some_and(|byte| byte & bit != 0);
                let is_wanted = kind == Kind::Flushed || was_read || prefixes.matches(&effect.key);
                if is_wanted && !feed.proxy.as_ref().is_some_and(|proxy| is_hidden(effect, proxy)) {
                    let pending = pending.get_or_insert_with(|| feed.pending.lock());
                    feed.append(pending, kind, effect.only_database(), effect.author, key);
                }
            }
        }
    }

    /// Reports the keys that a script reads to the link of its client, which cannot know them.
    pub(super) fn feed_script_reads(
        &mut self,
        author: u64,
        command: &Command,
        args: Args<'_>,
        seen: ChangeCount,
    ) {
        if !self.feeds.get(&feed_of(author)).is_some_and(|interest| interest.runs_scripts) {
            return;
        }
        command.for_each_key(args, &mut |key| {
            let kind = if self.may_have_changed(key, seen) { Kind::StaleRead } else { Kind::Read };
            if let Some(interest) = self.feeds.get_mut(&feed_of(author)) {
                interest.remember(key);
                interest.feed.push(kind, author, key);
            }
        });
    }
}
