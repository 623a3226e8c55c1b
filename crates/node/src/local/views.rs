//! The cluster as this server knows it, published as one immutable [`View`]: the topology from the meta group, and the
//! leaders from its own replicas and from the announcements of other servers.

use crate::local::recovery_fence::RecoveryFence;
use kvorum_cluster::{
    BASE_LEVEL, FeatureLevel, Leaders, Liveness, MAX_MEMORY, ReplicaId, ServerId, ShardId, Topology,
    UnservedLevel, View,
};
use kvorum_proto::admin::TopologyNote;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use tokio::sync::watch;

/// Owner of this server's [`View`].
pub(crate) struct Views {
    state: Mutex<State>,
    published: watch::Sender<Option<Arc<View>>>,
    /// Copy of the topology's level, which every entry needs.
    level: AtomicU16,
    /// The same for `maxmemory`; `u64::MAX` for no limit.
    max_memory: AtomicU64,
    /// Whether the policy of any database evicts.
    evicts: AtomicBool,
    pub(crate) fence: RecoveryFence,
}

#[derive(Default)]
struct State {
    topology: Option<Arc<Topology>>,
    /// Moves whose targets own the slots, although the topology does not say so yet.
    arrived: BTreeSet<u64>,
    /// The topology with these owners, if there are any.
    routed: Option<Arc<Topology>>,
    note: Option<TopologyNote>,
    /// Computed on first use, because only forwarded commands need it.
    users_note: Option<TopologyNote>,
    leaders: Leaders,
    /// Clients are not redirected to a silent leader. They are held until it is heard again or another replica leads.
    liveness: Liveness,
    /// The servers that are shutting down.
    stopping: BTreeSet<ServerId>,
    on_topology: Option<TakesTopology>,
}

impl State {
    fn has_removed(&self, shard: ShardId) -> bool {
        self.topology.as_ref().is_some_and(|topology| topology.has_removed(shard))
    }
}

type TakesTopology = Box<dyn Fn(&Topology) + Send>;

impl Views {
    pub(crate) fn new() -> Arc<Views> {
        Arc::new(Views {
            state: Mutex::default(),
            published: watch::Sender::new(None),
            level: AtomicU16::new(BASE_LEVEL),
            max_memory: AtomicU64::new(u64::MAX),
            evicts: AtomicBool::new(false),
            fence: RecoveryFence::default(),
        })
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Arc<View>>> {
        self.published.subscribe()
    }

    pub(crate) fn current(&self) -> Option<Arc<View>> {
        self.published.borrow().clone()
    }

    /// The active level of the cluster, as far as this server knows it.
    pub(crate) fn level(&self) -> u16 {
        self.level.load(Ordering::Relaxed)
    }

    /// Fails while the cluster's level is too low to serve clients and operators.
    pub(crate) fn check_served(&self) -> Result<(), UnservedLevel> {
        let level = self.level();
        if level.is_served() { Ok(()) } else { Err(UnservedLevel(level)) }
    }

    /// Whether the policy of any database evicts. A shard learns that a moment later.
    pub(crate) fn evicts(&self) -> bool {
        self.evicts.load(Ordering::Relaxed)
    }

    /// Bytes that the data of a shard may take; `u64::MAX` for no limit.
    pub(crate) fn max_memory(&self) -> u64 {
        self.max_memory.load(Ordering::Acquire)
    }

    /// Version and checksum of the topology.
    pub(crate) fn note(&self) -> Option<TopologyNote> {
        self.state.lock().note
    }

    /// Version of the topology, and checksum of its users.
    pub(crate) fn users_note(&self) -> Option<TopologyNote> {
        let State { topology, users_note, .. } = &mut *self.state.lock();
        let topology = topology.as_ref()?;
        Some(*users_note.get_or_insert_with(|| {
            let users = serde_json::to_vec(&topology.users).expect("users are plain data");
            TopologyNote { version: topology.version, checksum: crc32c::crc32c(&users) }
        }))
    }

    /// Whether the server with this [`users_note`](Self::users_note) lacks a change of users that this one has.
    pub(crate) fn has_newer_users(&self, theirs: TopologyNote) -> bool {
        self.users_note().is_some_and(|own| own.version > theirs.version && own.checksum != theirs.checksum)
    }

    /// Calls `take` with the current topology, and with each later one before any view has it. It must not use the views.
    pub(crate) fn on_topology(&self, take: TakesTopology) {
        let mut state = self.state.lock();
        state.topology.iter().for_each(|topology| take(topology));
        state.on_topology = Some(take);
    }

    /// Learns a topology. Ignores one that is not newer than the current one.
    pub(crate) fn learn_topology(&self, topology: Arc<Topology>) {
        let text = serde_json::to_vec(&*topology).expect("a topology is plain data");
        self.learn_encoded_topology(topology, &text);
    }

    /// Like [`learn_topology`](Self::learn_topology), for a caller that has its JSON already.
    pub(crate) fn learn_encoded_topology(&self, topology: Arc<Topology>, text: &[u8]) {
        let mut state = self.state.lock();
        let newer = state.topology.as_ref().is_none_or(|current| current.version < topology.version);
        if newer {
            state.note = Some(TopologyNote { version: topology.version, checksum: crc32c::crc32c(text) });
            state.users_note = None;
            self.level.store(topology.level, Ordering::Relaxed);
            self.evicts.store(topology.evicts(), Ordering::Relaxed);
            let max_memory = u64::try_from(topology.setting(MAX_MEMORY)).ok().filter(|bytes| *bytes > 0);
            state.on_topology.iter().for_each(|take| take(&topology));
            state.leaders.follow(&topology);
            state.stopping.retain(|server| topology.server(*server).is_some());
            state.topology = Some(topology);
            self.route(&mut state);
            // Last, so that nobody evicts for a new limit without seeing the policies that came with it.
            self.max_memory.store(max_memory.unwrap_or(u64::MAX), Ordering::Release);
        }
    }

    /// Learns that the target of a move owns the slots. So no client waits for the meta group.
    pub(crate) fn learn_arrival(&self, id: u64) {
        let mut state = self.state.lock();
        if state.arrived.insert(id) {
            self.route(&mut state);
        }
    }

    fn route(&self, state: &mut State) {
        let Some(topology) = &state.topology else { return };
        state.arrived.retain(|id| *id > topology.moves.last || topology.moves.queued(*id).is_some());
        state.routed = topology.with_arrived(&state.arrived).map(Arc::new);
        self.publish(state);
    }

    /// Learns that a replica leads its shard in this term.
    pub(crate) fn learn_leader(&self, shard: ShardId, term: u64, replica: ReplicaId) {
        let mut state = self.state.lock();
        if !state.has_removed(shard) && state.leaders.announce(shard, term, replica) {
            // The new leader was elected by a majority.
            state.liveness.outage.shards.remove(&shard);
            self.publish(&state);
        }
    }

    /// Learns that the shard has reached this term, whose leader is not known.
    pub(crate) fn learn_vacancy(&self, shard: ShardId, term: u64) {
        let mut state = self.state.lock();
        if !state.has_removed(shard) && state.leaders.depose(shard, term) {
            self.publish(&state);
        }
    }

    /// Learns whether a server, which may be this one, is shutting down.
    pub(crate) fn learn_stopping(&self, server: ServerId, is_stopping: bool) {
        let mut state = self.state.lock();
        let is_new = if is_stopping { state.stopping.insert(server) } else { state.stopping.remove(&server) };
        if is_new {
            self.publish(&state);
        }
    }

    pub(crate) fn is_stopping(&self, server: ServerId) -> bool {
        self.state.lock().stopping.contains(&server)
    }

    /// Decides again which servers and leaders are alive. `evaluate` gets the topology and the leaders from the last announcements.
    pub(crate) fn check_liveness(&self, evaluate: impl FnOnce(&Topology, &Leaders) -> Liveness) {
        let (topology, leaders) = {
            let state = self.state.lock();
            let Some(topology) = state.topology.clone() else { return };
            (topology, state.leaders.clone())
        };
        let liveness = evaluate(&topology, &leaders);
        let mut state = self.state.lock();
        if state.liveness != liveness {
            state.liveness = liveness;
            self.publish(&state);
        }
    }

    fn publish(&self, state: &State) {
        let Some(topology) = state.routed.as_ref().or(state.topology.as_ref()) else { return };
        let mut leaders = state.leaders.clone();
        state.liveness.overdue_leaders.iter().for_each(|(shard, term)| leaders.mark_overdue(*shard, *term));
        for shard in &topology.shards {
            let Some(leader) = leaders.leader(shard.id) else { continue };
            if state.liveness.silent_leaders.get(&shard.id) == Some(&leader.term) {
                // Change only the published copy: when the leader is heard again, it leads as before.
                leaders.depose(shard.id, leader.term + 1);
            }
        }
        let Liveness { silent, mut outage, .. } = state.liveness.clone();
        outage.stopping.clone_from(&state.stopping);
        let view = View { topology: Arc::clone(topology), leaders, silent, outage };
        self.published.send_replace(Some(Arc::new(view)));
    }
}
