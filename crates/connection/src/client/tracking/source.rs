//! The endpoint's side of tracking: subscribes routers to the leaders' feeds, and applies what they push.
//!
//! Contract: a client learns of changes only through the router that carries its commands. So it gets each
//! invalidation once and before the reply to its own write, and in a proxy only with its own user's
//! permissions. A router without a cache is subscribed exactly while one of its clients uses tracking.

use super::wire::{BY_COMMAND, Kind, Prefixes, Record, tag};
use super::{Cause, Table, Tracking, UNKNOWN_DATABASE, send};
use crate::client::Client;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use kvorum_endpoint::{PushListener, Router};
use kvorum_keyspace::Effect;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

/// Where the changes for a client come from: the ID of a router, or [`SourceId::REPLICA`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct SourceId(u64);

impl SourceId {
    /// The replica behind a data port. Router IDs start at 1.
    pub(super) const REPLICA: SourceId = SourceId(0);

    pub(super) fn of(client: &Client) -> SourceId {
        SourceId(client.tracked.source.load(Ordering::Relaxed))
    }
}

/// A subscribed router.
#[derive(Debug)]
pub(super) struct Source {
    router: Router,
    listener: Arc<Listener>,
    /// Its tracking clients, by [`tag`].
    clients: BTreeMap<u32, Arc<Client>>,
    /// Set once it subscribes to all keys. Resolves when the leaders know that.
    all_keys: Option<Shared<BoxFuture<'static, ()>>>,
}

#[derive(Debug)]
pub(super) struct Listener {
    source: SourceId,
    table: Weak<Mutex<Table>>,
}

impl Tracking {
    /// Takes a tracking client's changes from `router`, after its options or its router have changed.
    ///
    /// Reads need not wait, because they follow the subscription on each link. For a client in BCAST mode, the
    /// returned future resolves once the leaders know its prefixes.
    pub fn follow(&self, client: &Arc<Client>, router: &Router) -> Option<BoxFuture<'static, ()>> {
        let is_broadcast = client.tracked.wishes.lock().as_ref()?.broadcast;
        let id = SourceId(router.id());
        let mut table = self.table.lock();
        if SourceId::of(client) != id && table.leave_source(client) {
            table.name_keys(std::iter::once(client));
            send(client, None, Cause::Other);
        }
        client.tracked.source.store(id.0, Ordering::Relaxed);
        let source = table.sources.entry(id).or_insert_with(|| Source {
            router: router.clone(),
            listener: Arc::new(Listener { source: id, table: Arc::downgrade(&self.table) }),
            clients: BTreeMap::new(),
            all_keys: None,
        });
        let is_first = source.clients.is_empty();
        source.clients.insert(tag(client.id), Arc::clone(client));
        (is_first || is_broadcast).then(|| source.subscribe()).filter(|_| is_broadcast)
    }

    /// The same if the client has another router now, as after AUTH in a proxy.
    pub(crate) fn change_router(&self, client: &Arc<Client>, router: &Router) {
        if SourceId::of(client) != SourceId(router.id()) {
            self.follow(client, router);
        }
    }

    /// Subscribes a client's router to all keys, because the coordinator's reads reach no shard's feed. That lasts
    /// until its last tracking client leaves. The future resolves once the leaders know it.
    pub(crate) fn follow_all_keys(&self, client: &Client) -> BoxFuture<'static, ()> {
        let is_broadcast = client.tracked.wishes().is_some_and(|wishes| wishes.broadcast);
        let mut table = self.table.lock();
        let Some(source) = table.sources.get_mut(&SourceId::of(client)).filter(|_| !is_broadcast) else {
            return std::future::ready(()).boxed();
        };
        let subscribed = source.all_keys.take().unwrap_or_else(|| source.subscribe_to(true).shared());
        source.all_keys.insert(subscribed).clone().boxed()
    }

    /// What the router of a client calls.
    #[cfg(test)]
    pub(super) fn listener_of(&self, client: &Client) -> Arc<Listener> {
        Arc::clone(&self.table.lock().sources[&SourceId::of(client)].listener)
    }
}

impl Source {
    fn subscribe(&self) -> BoxFuture<'static, ()> {
        self.subscribe_to(self.all_keys.is_some())
    }

    fn subscribe_to(&self, all_keys: bool) -> BoxFuture<'static, ()> {
        let wishes = self.clients.values().filter_map(|client| client.tracked.wishes());
        let lists = wishes.map(|wishes| wishes.prefixes.to_vec());
        let cached = self.router.cache().map(|cache| cache.prefixes().to_vec());
        let prefixes = Prefixes::union(lists.chain(cached).chain(all_keys.then(|| vec![Vec::new()])));
        let listener = Arc::clone(&self.listener) as Arc<dyn PushListener>;
        self.router.subscribe(Some((Bytes::from(prefixes.encode()), listener)))
    }
}

impl Table {
    /// Removes a client from its router's subscription. Returns whether it had one.
    pub(super) fn leave_source(&mut self, client: &Client) -> bool {
        let id = SourceId(client.tracked.source.swap(SourceId::REPLICA.0, Ordering::Relaxed));
        let Some(source) = self.sources.get_mut(&id) else { return false };
        source.clients.remove(&tag(client.id));
        if source.clients.is_empty() {
            drop(source.router.subscribe(None));
            self.sources.remove(&id);
        } else if self.broadcast.contains(&client.id) {
            drop(source.subscribe());
        }
        true
    }
}

impl PushListener for Listener {
    fn push(&self, payload: &[u8]) {
        let Some(table) = self.table.upgrade() else { return };
        let mut table = table.lock();
        let mut effects = Vec::new();
        for Record { kind, db, client, key } in Record::decode_all(payload) {
            let source = table.sources.get(&self.source).filter(|_| client != 0);
            let client = source.and_then(|source| source.clients.get(&client)).cloned();
            let event = match kind {
                Kind::Changed => "changed",
                Kind::Expired => "expired",
                Kind::Flushed if key == BY_COMMAND => "flushdb",
                Kind::Flushed => {
                    table.apply(&std::mem::take(&mut effects), self.source);
                    table.forget(None, self.source);
                    continue;
                }
                Kind::Read | Kind::StaleRead => {
                    table.apply(&std::mem::take(&mut effects), self.source);
                    if let Some(client) = client {
                        table.script_reads(&client, key, kind == Kind::StaleRead);
                    }
                    continue;
                }
            };
            let author = client.map_or(0, |client| client.id);
            effects.push(Effect { db: db.unwrap_or(UNKNOWN_DATABASE), event, key: key.to_vec(), author });
        }
        table.apply(&effects, self.source);
    }

    fn lost(&self) {
        if let Some(table) = self.table.upgrade() {
            table.lock().forget(None, self.source);
        }
    }
}
