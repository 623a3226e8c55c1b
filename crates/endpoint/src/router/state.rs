//! The state that a router shares with its tasks: the view, the links, and the routes that follow from both.

use super::task;
use crate::ShardBatch;
use crate::cache::CacheFeed;
use crate::link::{ShardLink, Subscription};
use crate::replies::Outcome;
use crate::routes::Routes;
use crate::stalls::StallGuard;
use crate::stats::LinkStats;
use crate::transport::{PushListener, Transport};
use crate::view::{ClusterView, Views};
use kvorum_cluster::{ShardId, SlotSet};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;
use tokio::sync::Notify;
use tokio::time::Instant;

pub(super) struct Shared {
    /// Distinguishes the routers of a process.
    pub(super) id: u64,
    pub(super) cache: OnceLock<CacheFeed>,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) stats: Arc<LinkStats>,
    pub(super) stalls: Arc<StallGuard>,
    pub(super) state: Mutex<State>,
    pub(super) subscribed: Notify,
}

pub(super) struct State {
    views: Views,
    view: Option<Arc<ClusterView>>,
    pub(super) routes: Option<Arc<Routes>>,
    /// Each entry has a task, and only that task removes it.
    pub(super) links: BTreeMap<ShardId, Entry>,
    pub(super) subscription: Subscription,
    pub(super) listener: Option<Arc<dyn PushListener>>,
    pub(super) keeps_connected: bool,
    /// Whether any link may have some. This spares each batch a look at all links.
    pub(super) has_unfenced_writes: bool,
    is_closed: bool,
}

pub(super) struct Entry {
    pub(super) link: ShardLink,
    /// Taken by whoever wakes the task.
    pub(super) waker: Option<Waker>,
}

impl Entry {
    pub(super) fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Shared {
    pub(super) fn new(
        transport: Arc<dyn Transport>,
        views: Views,
        stats: Arc<LinkStats>,
        stalls: Arc<StallGuard>,
    ) -> Shared {
        let state = State {
            views,
            view: None,
            routes: None,
            links: BTreeMap::new(),
            subscription: Subscription::default(),
            listener: None,
            keeps_connected: false,
            has_unfenced_writes: false,
            is_closed: false,
        };
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        Shared {
            id,
            cache: OnceLock::new(),
            transport,
            stats,
            stalls,
            state: Mutex::new(state),
            subscribed: Notify::new(),
        }
    }

    /// Locks the state, and applies the latest view.
    pub(super) fn current(self: &Arc<Self>) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        if state.view.is_none() || state.views.has_changed().unwrap_or(false) {
            state.follow_view(self);
        }
        state
    }

    /// Handles the outcome of a batch whose client has left.
    pub(super) fn discard(&self, outcome: Outcome) {
        if let Outcome::Replies(replies) = outcome
            && !replies.messages.is_empty()
        {
            self.transport.publish(replies.messages);
        }
    }
}

impl State {
    fn follow_view(&mut self, shared: &Arc<Shared>) {
        let Some(view) = self.views.borrow_and_update().clone() else { return };
        for (shard, entry) in &mut self.links {
            if let Some(shard) = view.shard(*shard) {
                entry.link.on_view(shard, Instant::now());
            }
            entry.wake();
        }
        self.view = Some(view);
        self.update_routes();
        if self.keeps_connected || self.subscription.request.is_some() {
            self.start_all(shared);
        }
    }

    /// Whether the task of this shard should go on.
    pub(super) fn serves(&self, shard: ShardId) -> bool {
        !self.is_closed && self.view.as_ref().is_some_and(|view| view.shard(shard).is_some())
    }

    /// Whether the cluster has enabled `adaptive-failover-hold`.
    pub(super) fn applies_deadlines(&self) -> bool {
        self.view.as_ref().is_some_and(|view| view.adaptive_hold)
    }

    /// Whether no write that has timed out can still reach this shard through its own link.
    pub(super) fn has_fenced(&self, shard: ShardId) -> bool {
        self.links.get(&shard).is_some_and(|entry| entry.link.claim().is_some())
    }

    /// Whether a batch could overtake a write of its client that has timed out on another link.
    pub(super) fn could_overtake(&mut self, shard: ShardId, batch: &ShardBatch) -> bool {
        self.has_unfenced_writes && self.check_other_links(shard, batch)
    }

    #[cold]
    fn check_other_links(&mut self, shard: ShardId, batch: &ShardBatch) -> bool {
        self.has_unfenced_writes = self.links.values().any(|entry| entry.link.has_unfenced_writes());
        let mut others = self.links.iter_mut().filter(|(other, _)| **other != shard);
        others.any(|(_, entry)| entry.link.must_fence_before(batch).then(|| entry.wake()).is_some())
    }

    /// The link to a shard, which is started if necessary; `None` if there is no such shard.
    pub(super) fn start(&mut self, shard: ShardId, shared: &Arc<Shared>) -> Option<&mut Entry> {
        let view = self.view.as_ref().filter(|_| !self.is_closed)?.shard(shard)?;
        Some(self.links.entry(shard).or_insert_with(|| {
            tokio::spawn(task::run(Arc::clone(shared), shard, self.views.clone()));
            Entry {
                link: ShardLink::new(
                    view,
                    self.subscription.clone(),
                    Arc::clone(&shared.stats),
                    Arc::clone(&shared.stalls),
                    shared.transport.server(),
                    shared.cache.get().map(|feed| Arc::clone(&feed.cache)),
                ),
                waker: None,
            }
        }))
    }

    pub(super) fn start_all(&mut self, shared: &Arc<Shared>) {
        let Some(view) = self.view.clone() else { return };
        for shard in &view.shards {
            self.start(shard.id, shared);
        }
    }

    pub(super) fn subscribe(&mut self, subscription: Subscription) {
        for entry in self.links.values_mut() {
            entry.link.subscribe(subscription.clone());
            entry.wake();
        }
        self.subscription = subscription;
    }

    pub(super) fn close(&mut self) {
        self.is_closed = true;
        for entry in self.links.values_mut() {
            entry.wake();
        }
    }

    /// Open sessions override the topology. A released slot stays with its old shard, where batches wait,
    /// until its new owner is known or the hold time is over.
    pub(super) fn update_routes(&mut self) {
        let Some(view) = &self.view else { return };
        let mut shards: Vec<_> = view.shards.iter().map(|shard| (shard.id, shard.slots.clone())).collect();
        for (index, shard) in view.shards.iter().enumerate() {
            let claim = self.links.get(&shard.id).and_then(|entry| entry.link.claim());
            let Some(claim) = claim.filter(|claim| *claim.slots != shard.slots) else { continue };
            for (_, slots) in &mut shards {
                *slots = slots.without(claim.slots);
            }
            let slots: &mut SlotSet = &mut shards[index].1;
            *slots = if claim.is_exclusive { claim.slots.clone() } else { slots.with(claim.slots) };
        }
        let mut routes = Routes::new(view.mode, view.all_databases(), view.level, shards);
        routes.cross_slot = view.cross_slot;
        if self.routes.as_deref() != Some(&routes) {
            self.routes = Some(Arc::new(routes));
            for entry in self.links.values_mut() {
                entry.link.on_new_routes();
                entry.wake();
            }
        }
    }
}
