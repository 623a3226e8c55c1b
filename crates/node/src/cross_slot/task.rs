//! The coordinator's task. It performs the actions of the [`Coordinator`], and reports their results as events.

use super::coordinator::{
    Action, Coordinator, Decision, Event, Home, Message, ReplicaView, Route, WaitingRound,
};
use super::executor::Executor;
use super::{CrossSlotService, protocol};
use crate::shard::Shard;
use crate::shard::epochs::{Inboxes, ProposerClaim};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use kvorum_cluster::{Delivery, EpochId, EpochPart, PartId, RoundPart, RunQueue, ShardId, SlotSet, Topology};
use kvorum_keyspace::Slot;
use kvorum_keyspace::cross_slot::Account;
use kvorum_proto::admin as rpc;
use kvorum_raft::FutureSet;
use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedRwLockReadGuard;
use tokio::time::{Instant, sleep, sleep_until};

/// An epoch may always take this much memory, so that small requests run on a full server.
const GRANTED_BYTES: usize = 4 << 20;
/// The pause before a commit is proposed again, or a shard is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The timeout of a delivery doubles up to this, so that a large one passes a slow network.
const LONGEST_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a shard may be without a leader before a piece is given up. Other requests wait meanwhile.
const FAILOVER_TIME: Duration = Duration::from_secs(3);

pub(super) struct CoordinatorTask {
    replica: Replica,
    coordinator: Coordinator,
    executor: Option<Executor>,
    /// Whether the executor has its turn.
    is_executing: bool,
    is_entering: bool,
    /// Keeps a pause from beginning during an epoch.
    unpaused: Option<OwnedRwLockReadGuard<()>>,
    claim: Option<ProposerClaim>,
    messages: FutureSet<BoxFuture<'static, Event>>,
    /// Decisions, deliveries and the cleaning of the outbox.
    waits: FutureSet<BoxFuture<'static, Event>>,
}

/// The coordinator's replica on its server.
#[derive(Clone)]
struct Replica {
    service: Arc<CrossSlotService>,
    shard: Shard,
}

impl CoordinatorTask {
    pub(super) fn new(service: Arc<CrossSlotService>, shard: Shard) -> CoordinatorTask {
        let piece_bytes = service.local.config().chunk_bytes;
        CoordinatorTask {
            coordinator: Coordinator::new(Home { shard: shard.id(), group: shard.group_id(), piece_bytes }),
            replica: Replica { service, shard },
            executor: None,
            is_executing: false,
            is_entering: false,
            unpaused: None,
            claim: None,
            messages: FutureSet::default(),
            waits: FutureSet::default(),
        }
    }

    pub(super) async fn run(mut self, mut inbox: Inboxes) {
        let shard = self.replica.shard.clone();
        let mut applied = shard.epochs().subscribe();
        let mut timer = Box::pin(sleep(Duration::ZERO));
        let mut event = Event::Woken;
        loop {
            for action in self.coordinator.on_event(event, Instant::now(), &self.replica) {
                self.perform(action);
            }
            let deadline = self.coordinator.deadline();
            if let Some(deadline) = deadline.filter(|deadline| *deadline != timer.deadline()) {
                timer.set(sleep_until(deadline));
            }
            let room = self.coordinator.room();
            let has_outbox = applied.borrow().has_outbox;
            let round_room = self.coordinator.room_for_rounds();
            let mut arrived = Vec::new();
            let mut rounds = Vec::new();
            let turn = async {
                match &mut self.executor {
                    Some(executor) => executor.next().await,
                    None => pending().await,
                }
            };
            event = tokio::select! {
                biased;
                // Batches that have arrived during an epoch must be in the queue when the next one begins.
                1.. = inbox.batches.recv_many(&mut arrived, room), if room > 0 => Event::Arrived(arrived),
                1.. = inbox.rounds.recv_many(&mut rounds, round_room), if round_room > 0 => Event::RoundsArrived(rounds),
                Some(event) = self.waits.next() => event,
                Some(event) = self.messages.next() => event,
                turn = turn, if self.is_executing => {
                    self.is_executing = false;
                    Event::Executed(turn)
                }
                unpaused = Arc::clone(&shard.epochs().coordinating).read_owned(), if self.is_entering => {
                    self.is_entering = false;
                    self.unpaused = Some(unpaused);
                    self.claim = shard.claim_proposer();
                    Event::Entered { has_claim: self.claim.is_some() }
                }
                () = timer.as_mut(), if deadline.is_some() => Event::Woken,
                () = async { _ = applied.wait_for(|now| now.has_outbox).await }, if !has_outbox => Event::Woken,
            };
        }
    }

    fn perform(&mut self, action: Action) {
        let replica = self.replica.clone();
        let epochs = self.replica.shard.epochs();
        match action {
            Action::Answer(mut queued, commands) => {
                epochs.record_requests((0..commands).map(|index| queued.batch.command(index)));
                queued.out.send_messages(&mut |_| ());
                let _ = queued.reply.send(Ok(queued.out));
            }
            Action::Fail(queued, error) => _ = queued.reply.send(Err(error)),
            Action::Enter => self.is_entering = true,
            Action::Execute(execution) => {
                *epochs.undecided.lock() = Some(execution.epoch);
                // A long request has a lock on this shard instead.
                self.claim.take_if(|_| execution.is_long);
                self.executor = Some(Executor::start(
                    replica.service.local.environment(),
                    replica.shard.clone(),
                    execution,
                ));
                self.is_executing = true;
            }
            Action::Resume(resumption) => {
                self.executor.as_ref().expect("it has asked for the answers").resume(resumption);
                self.is_executing = true;
            }
            Action::Send(message) => {
                let shard = message.shard;
                self.messages.push(async move { Event::Replied(shard, replica.send(message).await) }.boxed());
            }
            Action::CancelMessages => self.messages = FutureSet::default(),
            Action::Commit(epoch, part) => {
                self.waits.push(async move { Event::Decided(replica.commit(epoch, part).await) }.boxed());
            }
            Action::Confirm(epoch) => {
                self.waits.push(async move { Event::Decided(replica.confirm(epoch).await) }.boxed())
            }
            Action::Resolve => {
                self.claim = None;
                *epochs.undecided.lock() = None;
            }
            Action::Deliver { term, delivery, timeout } => {
                self.waits.push(replica.deliver(term, delivery, timeout).boxed())
            }
            Action::Leave(summary) => {
                self.executor = None;
                self.claim = None;
                self.unpaused = None;
                summary.inspect(|summary| epochs.record_epoch(summary));
            }
            Action::Forget => {
                let forget = async move { replica.shard.forget_delivered().await };
                self.waits.push(forget.map(|_| Event::Woken).boxed());
            }
            Action::Decide { version, rounds } => self.waits.push(replica.decide(version, rounds).boxed()),
            Action::Return(round) => _ = round.returned.send(()),
            Action::Run { term, shard, version, parts } => {
                self.waits.push(replica.run(term, shard, version, parts).boxed())
            }
            Action::Delivered { shard, last } => {
                _ = replica.shard.local_rounds().delivered.lock().insert(shard, last)
            }
        }
    }
}

impl Replica {
    async fn send(&self, Message { shard, route, request }: Message) -> Option<rpc::EpochReply> {
        match route {
            Route::ThisServer => protocol::answer_on(&self.service.shards.get(shard)?, request).await.ok(),
            Route::Leader(timeout) => self.service.call_leader(shard, request, timeout).await.ok(),
            Route::LivingLeader => self.service.call_living_leader(shard, request).await.ok(),
            Route::AnyLeader => {
                let mut failing_since = None;
                loop {
                    if let Ok(reply) = self.service.call_living_leader(shard, request.clone()).await {
                        return Some(reply);
                    }
                    if failing_since.get_or_insert_with(Instant::now).elapsed() >= FAILOVER_TIME {
                        return None;
                    }
                    sleep(RETRY_PAUSE).await;
                }
            }
        }
    }

    async fn confirm(&self, epoch: EpochId) -> Decision {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::ReadOnlyEpochUnconfirmed) {
            return Decision::Confirmed;
        }
        // Only a later leader could have aborted a lock, and let the epoch see half of another write.
        let has_led = self.shard.confirm_leadership().await.is_ok() && self.shard.leads_in(epoch.term);
        if has_led { Decision::Confirmed } else { Decision::Aborted }
    }

    async fn commit(&self, epoch: EpochId, part: Bytes) -> Decision {
        self.shard.epochs().drop_overlay();
        while self.shard.log_epoch_parts(part.clone()).await.is_err() {
            if self.shard.status().term != epoch.term {
                return Decision::Unknown;
            }
            sleep(RETRY_PAUSE).await;
        }
        let decision = self.shard.with_loaded(|machine| match machine.epochs().has_committed(epoch) {
            true => Decision::Committed,
            false if machine.term() == epoch.term => Decision::Aborted,
            false => Decision::Unknown,
        });
        decision.unwrap_or(Decision::Unknown)
    }

    async fn decide(self, version: u64, rounds: Vec<WaitingRound>) -> Event {
        let unpaused = self.shard.epochs().coordinating.try_read();
        // Behind a long script, the slots of these rounds would stay marked on all their shards.
        let Some(_guards) = unpaused.ok().zip(self.shard.claim_proposer()) else {
            return Event::RoundsDecided(rounds);
        };
        let decisions =
            rounds.into_iter().map(|round| RoundPart::Decide { version, parts: round.queued.parts });
        let logged = self.shard.log_round_steps(self.shard.delivered_runs().into_iter().chain(decisions));
        // Only the end of the term makes a proposal fail, and the next one begins with the replicated queues.
        let _ = logged.await;
        Event::RoundsDecided(Vec::new())
    }

    async fn run(self, term: u64, shard: ShardId, version: u64, parts: Vec<PartId>) -> Event {
        let last = *parts.last().expect("an empty queue is not sent");
        let request =
            rpc::EpochRequest { run_parts: protocol::encode_parts(&parts), ..rpc::EpochRequest::default() };
        let has_run = self.service.is_removed(shard, version)
            || self.service.call_living_leader(shard, request).await.is_ok_and(|reply| reply.ok);
        Event::Ran { term, shard, last, has_run }
    }

    async fn deliver(self, term: u64, delivery: Delivery<'static>, timeout: Duration) -> Event {
        let Delivery { shard, epoch, lock, .. } = delivery;
        let is_in_outbox = delivery.has_effects();
        let mut request = protocol::request(&EpochPart::Finish(delivery));
        let mut timeout = timeout.min(LONGEST_TIMEOUT);
        let first_sent = Instant::now();
        while self.shard.leads_in(term) {
            let began = Instant::now();
            let is_ready = match self.service.is_removed(shard, epoch.version) {
                true => Ok(true),
                false => {
                    self.service.call_leader(shard, request.clone(), timeout).await.map(|reply| reply.ok)
                }
            };
            if let Ok(is_ready) = is_ready {
                if is_in_outbox && self.shard.leads_in(term) {
                    self.shard.epochs().delivered.lock().insert(shard, epoch);
                }
                if is_ready {
                    return Event::Settled { term, shard, took: first_sent.elapsed() };
                }
                request = protocol::request(&EpochPart::Finish(Delivery::abort(shard, epoch, lock)));
            } else if began.elapsed() >= timeout {
                timeout = (2 * timeout).min(LONGEST_TIMEOUT);
            }
            sleep(RETRY_PAUSE).await;
        }
        Event::Woken
    }
}

impl ReplicaView for Replica {
    fn leading_term(&self) -> Option<u64> {
        Some(self.shard.status().term).filter(|term| self.shard.leads_in(*term))
    }

    fn serves(&self) -> bool {
        self.shard.serves()
    }

    fn topology(&self) -> Option<Arc<Topology>> {
        let view = self.service.views.current().filter(|_| self.shard.owns(Slot::FIRST))?;
        Some(Arc::clone(&view.topology))
    }

    fn has_outbox(&self) -> bool {
        self.shard.epochs().has_outbox()
    }

    fn outbox(&self) -> Vec<Delivery<'static>> {
        self.shard.with_loaded(|machine| machine.epochs().outbox().to_vec()).unwrap_or_default()
    }

    fn run_queues(&self) -> BTreeMap<ShardId, RunQueue> {
        self.shard.with_loaded(|machine| machine.rounds().queues().clone()).unwrap_or_default()
    }

    fn wall_ms(&self) -> u64 {
        let clock = self.shard.clock();
        clock.now_ms().saturating_sub(clock.lead_ms().unwrap_or_else(|| clock.offset_ms()))
    }

    fn memory(&self) -> Account {
        self.shard.epoch_memory(GRANTED_BYTES)
    }

    fn leads(&self, shard: ShardId) -> bool {
        self.service.shards.get(shard).is_some_and(|replica| replica.serves())
    }

    fn has_locked(&self, shard: ShardId, lock: (EpochId, u64), slots: &SlotSet) -> bool {
        self.service.shards.get(shard).is_some_and(|replica| replica.has_locked(lock, slots))
    }
}
