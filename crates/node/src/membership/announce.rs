//! Announcements: every server repeatedly tells every other one which shards it leads, how much room it has, and the
//! checksums of its replicas. Announcements and their replies also show that a server is alive.

use crate::control::{ControlError, Indefinite};
use crate::data_dir::running::Running;
use crate::health::budgets::Budgets;
use crate::health::placement::Placement;
use crate::health::ready::Readiness;
use crate::leadership::timeline::Introductions;
use crate::local::capacity::{Capacity, Resources, Room};
use crate::local::config::ANNOUNCE_INTERVAL;
use crate::local::recovery_fence::FenceState;
use crate::local::views::Views;
use crate::local::{LocalServer, REMOVED};
use crate::membership::divergence::{CHECK_TURNS, Divergence};
use crate::meta::serving::Serving;
use crate::peer::addresses::Addresses;
use crate::peer::liveness::{Peers, own_leadership};
use crate::shard::Shard;
use crate::shard::clock::WallClocks;
use crate::shard::registry::Shards;
use kvorum_cluster::{Leader, ReplicaId, ServerId, ShardId, Topology};
use kvorum_proto::admin as rpc;
use kvorum_raft::Host;
use kvorum_raft::wal::Wal;
use prost::Message;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tracing::{debug, warn};

/// Time-out of the last message from a server whose log has failed.
const LAST_WORD_TIMEOUT: Duration = Duration::from_secs(1);

/// Time-out of an announcement.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_millis(400);

/// Sends the announcements of this server, and answers those of the others.
pub(crate) struct Announcements {
    pub(crate) local: Arc<LocalServer>,
    pub(crate) wal: Wal,
    pub(crate) host: Host,
    pub(crate) running: Arc<Running>,
    pub(crate) views: Arc<Views>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) clocks: Arc<WallClocks>,
    pub(crate) capacity: Arc<Capacity>,
    pub(crate) resources: Arc<Resources>,
    pub(crate) budgets: Arc<Budgets>,
    pub(crate) placement: Arc<Placement>,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) serving: Arc<Serving>,
    pub(crate) divergence: Arc<Divergence>,
    pub(crate) introductions: Arc<Introductions>,
    pub(crate) addresses: Arc<Addresses>,
}

impl Announcements {
    /// Repeatedly announces to every other server which shards this one leads.
    pub(crate) async fn run(self: Arc<Self>, me: ServerId) {
        let mut turn = tokio::time::interval(ANNOUNCE_INTERVAL);
        turn.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut views = self.views.subscribe();
        let mut peers: BTreeMap<ServerId, Announcer> = BTreeMap::new();
        let mut turns = 0_usize;
        loop {
            tokio::select! {
                _ = turn.tick() => {
                    turn.reset_at(self.local.environment().next_turn(ANNOUNCE_INTERVAL));
                    self.clocks.learn_own(me);
                    self.clocks.learn_leads(self.clock_leads());
                    turns += 1;
                    if turns.is_multiple_of(CHECK_TURNS) {
                        self.divergence.check_replicas();
                    }
                }
                Ok(()) = views.changed() => {}
                () = self.host.connections_changed() => {}
            }
            self.capacity.learn(me, self.resources.room(), self.local.now());
            self.shards.all().iter().for_each(Shard::record_lease);
            let Some(view) = views.borrow_and_update().clone() else { continue };
            self.shards.all().iter().for_each(|shard| shard.group().shorten_promises());
            self.shards.meta_group().inspect(|meta| meta.shorten_promises());
            if self.shards.meta_group().is_some_and(|meta| meta.status().borrow().ready) {
                self.views.fence.mark_informed();
            }
            self.serving.follow(&view.topology);
            self.budgets.follow(&view.topology);
            self.budgets.divide_memory();
            self.addresses.follow(me, &view.topology);
            let others = || view.topology.servers.values().filter(|server| server.id != me);
            self.views.check_liveness(|topology, leaders| self.peers.check_liveness(me, topology, leaders));
            peers.retain(|server, _| view.topology.server(*server).is_some());
            for server in others() {
                let addr = server.peer_addr();
                let peer = peers
                    .entry(server.id)
                    .or_insert_with(|| Announcer::start(Arc::clone(&self), me, server.id, addr.clone()));
                peer.announce(&addr);
            }
        }
    }

    /// Sends an announcement to one server whenever one is wanted.
    async fn announce_to(
        self: Arc<Self>,
        (me, to): (ServerId, ServerId),
        addrs: watch::Receiver<String>,
        wanted: Arc<Notify>,
    ) {
        for turn in 0_usize.. {
            wanted.notified().await;
            if addrs.has_changed().is_err() {
                return;
            }
            let addr = addrs.borrow().clone();
            let Some(cluster_id) = self.local.cluster_id() else { continue };
            let mut request = self.announcement(me, cluster_id);
            if turn.is_multiple_of(CHECK_TURNS) {
                request.notes = self.divergence.notes();
            }
            let (asked, asked_us) = (self.local.now(), self.clocks.monotonic_us());
            let note = self.host.note(to.0, &addr, request.encode_to_vec().into(), ANNOUNCE_TIMEOUT).await;
            let reply = note.map_err(ControlError::from).and_then(|note| {
                rpc::AnnounceReply::decode(note).map_err(|error| Indefinite::invalid_response(error).into())
            });
            match reply {
                Ok(reply) => {
                    self.peers.hear(to);
                    if request.awaits_exit {
                        self.peers.exit_poll.learn(
                            to,
                            reply.exit_facts.unwrap_or_default(),
                            self.local.now(),
                        );
                    }
                    self.learn_recoveries(reply.recoveries);
                    self.addresses.hint(reply.moved);
                    self.clocks.learn(to, reply.wall_ms, asked_us);
                    self.learn_leaders(&reply.leaders, Some(asked));
                    self.divergence.learn_notes(to, &reply.notes);
                    self.introductions.learn(to, &reply.server_hex, reply.sentinel_port);
                    let (disk_full, memory_short) = (reply.disk_full, reply.memory_short);
                    self.capacity.learn(to, Room { disk_full, memory_short }, self.local.now());
                }
                Err(ControlError::Removed) => {
                    if self.local.mark_removed() {
                        warn!(server = me.0, by = to.0, "{REMOVED}");
                    }
                }
                Err(error) => debug!(to = to.0, %error, "announcement failed"),
            }
        }
    }

    /// The announcement of this server to the others, without checksum notes.
    fn announcement(&self, me: ServerId, cluster_id: String) -> rpc::AnnounceRequest {
        rpc::AnnounceRequest {
            leaders: self.leaders(),
            recoveries: self.recoveries(),
            from_server: me.0,
            cluster_id,
            notes: Vec::new(),
            sentinel_port: Some(self.introductions.own_port()),
            server_hex: self.local.identity().server_hex,
            last_life: None,
            disk_full: self.resources.is_disk_full(),
            memory_short: self.resources.room().memory_short,
            synced_frame: self.wal.stats().synced_frame,
            topology: self.views.note(),
            clock_leads_ms: self.clock_leads().collect(),
            holdings: Some(self.budgets.holdings()),
            disk_free_bytes: self.placement.disk_free_bytes(),
            location: Some(self.addresses.own_claim()),
            awaits_exit: self.peers.exit_poll.is_open(),
            stopping: self.views.is_stopping(me),
            unreachable: self.peers.unreachable(),
        }
    }

    /// How far the clocks of the shards that this server leads are ahead of the wall clocks.
    fn clock_leads(&self) -> impl Iterator<Item = (u32, u64)> {
        let led = self.shards.all().into_iter().filter(|shard| shard.serves());
        led.filter_map(|shard| Some((shard.id().0.into(), shard.clock().lead_ms()?)))
    }

    /// Tells all other servers which start of this one was the last.
    pub(crate) async fn report_last_run(&self, last_life: rpc::Greeting) {
        let (Some(me), Some(cluster_id), Some(view)) =
            (self.local.identity().server_id, self.local.cluster_id(), self.views.current())
        else {
            return;
        };
        let last_life = Some(last_life);
        let note = rpc::AnnounceRequest { last_life, ..self.announcement(me, cluster_id) }.encode_to_vec();
        let telling = view.topology.servers.values().filter(|server| server.id != me).map(|server| {
            let (host, addr, note) = (&self.host, server.peer_addr(), note.clone().into());
            async move {
                if let Err(error) = host.note(server.id.0, &addr, note, LAST_WORD_TIMEOUT).await {
                    warn!(server = server.id.0, %error, "cannot notify a peer of the log failure");
                }
            }
        });
        futures::future::join_all(telling).await;
    }

    /// Starts to answer the announcements of other servers.
    pub(crate) fn register(self: &Arc<Self>) {
        // Weak, because a cycle through the host would keep the log of a stopped server open.
        let announcements = Arc::downgrade(self);
        self.host.take_notes(Arc::new(move |note| {
            let announcements = announcements.upgrade().ok_or(Indefinite::ShuttingDown)?;
            let request = rpc::AnnounceRequest::decode(note)?;
            Ok(announcements.answer_announce(&request)?.encode_to_vec().into())
        }));
    }

    fn answer_announce(&self, request: &rpc::AnnounceRequest) -> Result<rpc::AnnounceReply, ControlError> {
        self.local.check_cluster(&request.cluster_id)?;
        let from = ServerId(request.from_server);
        let left = |topology: &Topology| topology.server(from).is_none() && from <= topology.last_server();
        if self.views.current().is_some_and(|view| left(&view.topology)) {
            return Err(ControlError::Removed);
        }
        if let Some(last_life) = &request.last_life {
            warn!(server = from.0, "a peer reports that its log failed");
            self.running.meet(from.0, last_life.clone()).map_err(Indefinite::storage)?;
        }
        request.location.iter().for_each(|claim| self.addresses.learn(from, claim));
        self.peers.hear(from);
        self.peers.learn_unreachable(from, &request.unreachable);
        self.learn_recoveries(request.recoveries);
        self.views.learn_stopping(from, request.stopping);
        if request.awaits_exit {
            self.peers.exit_poll.learn_waiting(from);
        }
        self.learn_leaders(&request.leaders, None);
        self.divergence.learn_notes(from, &request.notes);
        self.divergence.compare_topology(from, request.topology);
        let introductions = &self.introductions;
        introductions.learn(ServerId(request.from_server), &request.server_hex, request.sentinel_port);
        let (disk_full, memory_short) = (request.disk_full, request.memory_short);
        self.capacity.learn(from, Room { disk_full, memory_short }, self.local.now());
        self.budgets.learn(from, request.holdings.as_ref());
        self.clocks.learn_leads(request.clock_leads_ms.clone());
        self.placement.learn(request);
        self.readiness.learn(from, request.topology.map_or(0, |note| note.version));
        self.running.learn_frame(from.0, request.synced_frame);
        Ok(rpc::AnnounceReply {
            leaders: self.leaders(),
            recoveries: self.recoveries(),
            notes: if request.notes.is_empty() { Vec::new() } else { self.divergence.notes() },
            sentinel_port: Some(introductions.own_port()),
            server_hex: self.local.identity().server_hex,
            wall_ms: self.local.wall_ms(),
            exit_facts: request.awaits_exit.then(|| rpc::ExitFacts {
                awaits_exit: self.peers.exit_poll.is_open(),
                is_unready: !self.readiness.unready().is_empty(),
            }),
            moved: self.addresses.moved(),
            disk_full: self.resources.is_disk_full(),
            memory_short: self.resources.room().memory_short,
        })
    }

    /// The number of shard recoveries, unless this server may have missed one.
    fn recoveries(&self) -> Option<u64> {
        let is_informed = self.views.fence.state() == FenceState::Informed && !self.local.is_removed();
        let view = self.views.current().filter(|_| is_informed)?;
        view.topology.server(self.local.identity().server_id?)?;
        Some(view.topology.recoveries.len() as u64)
    }

    fn learn_recoveries(&self, announced: Option<u64>) {
        let known = self.views.current().map(|view| view.topology.recoveries.len() as u64);
        if announced.is_some() && known >= announced {
            self.views.fence.mark_informed();
        }
    }

    fn leaders(&self) -> Vec<rpc::ShardLeader> {
        let led = self.shards.led().into_iter();
        led.filter_map(|shard| {
            let status = shard.status();
            let Leader { term, replica } = own_leadership(&status)?;
            // Read the applied index before the lease: a lease that holds now also held when the index was read.
            let unconfirmed = shard.unconfirmed_for();
            let index = unconfirmed.map(|_| status.applied);
            let unconfirmed_ms =
                unconfirmed.map_or(0, |time| time.as_micros().div_ceil(1000).try_into().unwrap_or(u32::MAX));
            Some(rpc::ShardLeader {
                shard: shard.id().0.into(),
                term,
                replica: replica.0,
                index,
                heard_ms: None,
                unconfirmed_ms,
            })
        })
        .chain(self.peers.heard_leaders())
        .collect()
    }

    /// Learns the leaders that another server announced. `asked` is set if this is a reply: the time when the request was sent.
    fn learn_leaders(&self, leaders: &[rpc::ShardLeader], asked: Option<Duration>) {
        for leader in leaders {
            let Ok(shard) = u16::try_from(leader.shard) else { continue };
            let id = ShardId(shard);
            self.peers.hear_leader(id, leader, asked.unwrap_or_else(|| self.local.now()));
            self.views.learn_leader(id, leader.term, ReplicaId(leader.replica));
            if leader.index.is_some() {
                self.serving.learn(id, ReplicaId(leader.replica));
            }
            // After a recovery, the index may be one of another group's log.
            let follower = self.shards.get(id).filter(|it| it.status().members.contains_key(&leader.replica));
            if let (Some(asked), Some(index), Some(shard)) = (asked, leader.index, follower) {
                shard.leader_had(
                    asked.saturating_sub(Duration::from_millis(leader.unconfirmed_ms.into())),
                    index,
                );
            }
        }
    }
}

/// Announces to one other server which shards this one leads, with one request at a time.
struct Announcer {
    addr: watch::Sender<String>,
    wanted: Arc<Notify>,
}

impl Announcer {
    /// Starts the task on the current runtime. It ends when the announcer is dropped.
    fn start(announcements: Arc<Announcements>, me: ServerId, to: ServerId, addr: String) -> Announcer {
        let (addr, addrs) = watch::channel(addr);
        let wanted = Arc::new(Notify::new());
        let environment = announcements.local.environment().clone();
        environment.spawn(announcements.announce_to((me, to), addrs, Arc::clone(&wanted)));
        Announcer { addr, wanted }
    }

    /// Requests another announcement soon.
    fn announce(&self, addr: &str) {
        self.addr.send_if_modified(|current| {
            let moved = current != addr;
            if moved {
                addr.clone_into(current);
            }
            moved
        });
        self.wanted.notify_one();
    }
}

impl Drop for Announcer {
    /// Wakes the task, which then notices that the announcer is gone.
    fn drop(&mut self) {
        self.wanted.notify_one();
    }
}
