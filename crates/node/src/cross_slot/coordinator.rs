//! Queues the batches for the coordinator, and chooses those of the next epoch.
//!
//! A batch waits while a shard that its next request needs is not ready. Other batches pass it.

use super::CrossSlotService;
use super::delivery::Deliveries;
use super::epoch::{EPOCH_BYTES, Epoch};
use crate::shard::Shard;
use crate::shard::epochs::QueuedBatch;
use crate::shard::proposer::submission::SubmitError;
use kvorum_cluster::{EpochId, SlotSet, Topology};
use kvorum_keyspace::Slot;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

/// The most requests of an epoch, and the most batches beside those in the inbox.
const EPOCH_REQUESTS: usize = 1024;
/// A batch is returned after waiting this long for a shard. Its endpoint sends it again, until its hold time is over.
const SHARD_WAIT: Duration = Duration::from_millis(250);
/// It is also returned after so many epochs without a reply.
const ATTEMPTS: u32 = 8;
/// How often waiting batches are looked at.
const WAIT_INTERVAL: Duration = Duration::from_millis(10);
/// An outbox is cleaned after this time without an epoch. A follower that has one checks as often whether it leads.
const IDLE_INTERVAL: Duration = Duration::from_millis(100);
/// A shard has this long to answer, beside four usual rounds.
pub(super) const ROUND_TIMEOUT: Duration = Duration::from_millis(100);

/// A batch in the queue.
pub(super) struct Job {
    pub(super) queued: QueuedBatch,
    /// A slot that its first request does not declare, and that was not ready.
    pub(super) awaits: Option<Slot>,
    /// The number of epochs that were interrupted in it. Each doubles the time that shards get.
    pub(super) attempts: u32,
    blocked_since: Option<Instant>,
}

impl Job {
    pub(super) fn fail(self, error: SubmitError) {
        let _ = self.queued.reply.send(Err(error));
    }
}

/// What a coordinator has learned in its term.
pub(super) struct TermState {
    pub(super) deliveries: Arc<Deliveries>,
    epochs: u64,
    /// A moving average of the time that locking takes.
    pub(super) usual_round: Duration,
    /// Slots that a migration has taken from their owner in the topology, and until when they are left alone.
    pub(super) unowned: Option<(SlotSet, Instant)>,
    /// A lower limit for the requests of the next epoch, because their replies were too large.
    pub(super) next_requests: Option<usize>,
}

impl TermState {
    pub(super) fn round_timeout(&self) -> Duration {
        ROUND_TIMEOUT + 4 * self.usual_round
    }

    /// Whether an epoch may lock a slot.
    pub(super) fn is_ready(&self, topology: &Topology, slot: Slot) -> bool {
        let is_unowned = self.unowned.as_ref().is_some_and(|(slots, _)| slots.contains(slot));
        let unsettled = self.deliveries.unsettled.borrow();
        !is_unowned && topology.shard_of_slot(slot).is_some_and(|shard| !unsettled.contains(&shard.id))
    }
}

pub(super) struct Coordinator {
    service: Arc<CrossSlotService>,
    shard: Shard,
    queue: Vec<Job>,
    state: Option<TermState>,
}

impl Coordinator {
    pub(super) fn new(service: Arc<CrossSlotService>, shard: Shard) -> Coordinator {
        Coordinator { service, shard, queue: Vec::new(), state: None }
    }

    pub(super) async fn run(mut self, mut inbox: mpsc::Receiver<QueuedBatch>) {
        let mut applied = self.shard.epochs().subscribe();
        let mut arrived = Vec::new();
        loop {
            let has_outbox = applied.borrow().has_outbox;
            let room = EPOCH_REQUESTS.saturating_sub(self.queue.len());
            let mut is_idle = false;
            tokio::select! {
                biased;
                _ = inbox.recv_many(&mut arrived, room), if room > 0 => {}
                () = async { sleep(WAIT_INTERVAL).await }, if !self.queue.is_empty() => {}
                () = async { sleep(IDLE_INTERVAL).await }, if has_outbox => is_idle = true,
                () = async { _ = applied.wait_for(|now| now.has_outbox).await }, if !has_outbox => {}
            }
            loop {
                let room = EPOCH_REQUESTS.saturating_sub(self.queue.len() + arrived.len());
                arrived.extend(std::iter::from_fn(|| inbox.try_recv().ok()).take(room));
                let new_job = |queued| Job { queued, awaits: None, attempts: 0, blocked_since: None };
                self.queue.extend(arrived.drain(..).map(new_job));
                if !self.run_epoch().await {
                    break;
                }
                is_idle = false;
            }
            if is_idle && self.state.is_some() {
                self.shard.forget_delivered().await;
            }
        }
    }

    /// Returns false if no batch can run now.
    async fn run_epoch(&mut self) -> bool {
        let _unpaused = Arc::clone(&self.shard.epochs().coordinating).read_owned().await;
        self.follow_term();
        let view =
            self.service.views.current().filter(|_| self.queue.is_empty() || self.shard.owns(Slot::FIRST));
        let (Some(view), Some(state)) = (view, &mut self.state) else {
            self.queue.drain(..).for_each(|job| job.fail(SubmitError::TimedOut));
            return false;
        };
        let jobs = choose(&mut self.queue, state, &view.topology);
        if jobs.is_empty() {
            return false;
        }
        state.next_requests = None;
        state.epochs += 1;
        let id = EpochId {
            shard: self.shard.id(),
            group: self.shard.group_id(),
            term: state.deliveries.term,
            number: state.epochs,
            version: view.topology.version,
        };
        let unanswered = Epoch::new(id, state, Arc::clone(&view.topology), jobs).run().await;
        self.queue.splice(..0, unanswered);
        true
    }

    /// Drops the state of an earlier term. A new term begins with the deliveries that earlier leaders have left.
    fn follow_term(&mut self) {
        self.state.take_if(|state| !self.shard.leads_in(state.deliveries.term));
        let term = self.shard.status().term;
        if self.state.is_some() || !self.shard.serves() || !self.shard.leads_in(term) {
            return;
        }
        let deliveries = Arc::new(Deliveries {
            service: Arc::clone(&self.service),
            coordinator: self.shard.clone(),
            term,
            unsettled: watch::Sender::default(),
            slow_shards: parking_lot::Mutex::default(),
        });
        for delivery in
            self.shard.with_loaded(|machine| machine.epochs().outbox().to_vec()).unwrap_or_default()
        {
            deliveries.start(delivery, 4 * ROUND_TIMEOUT);
        }
        self.state = Some(TermState {
            deliveries,
            epochs: 0,
            usual_round: Duration::ZERO,
            unowned: None,
            next_requests: None,
        });
    }
}

/// Takes the jobs of the next epoch out of the queue, each with the number of its commands that take part.
fn choose(queue: &mut Vec<Job>, state: &mut TermState, topology: &Topology) -> Vec<(Job, usize)> {
    let now = Instant::now();
    state.unowned.take_if(|(_, until)| *until <= now);
    let mut room = (state.next_requests.unwrap_or(EPOCH_REQUESTS), EPOCH_BYTES);
    let is_home_ready = !state.deliveries.unsettled.borrow().contains(&state.deliveries.coordinator.id());
    let is_ready = |slot: &Slot| state.is_ready(topology, *slot);
    let mut chosen = Vec::new();
    for mut job in std::mem::take(queue) {
        let QueuedBatch { batch, slots, reply, .. } = &job.queued;
        let may_begin = is_home_ready && job.awaits.iter().all(is_ready);
        let ready = slots.iter().take_while(|slots| may_begin && slots.iter().all(is_ready)).count();
        job.blocked_since = (ready == 0).then(|| job.blocked_since.unwrap_or(now));
        if batch.is_fenced() {
            job.fail(SubmitError::SessionClosed);
        } else if reply.is_closed()
            || job.attempts >= ATTEMPTS
            || job.blocked_since.is_some_and(|since| now > since + SHARD_WAIT)
        {
            job.fail(SubmitError::TimedOut);
        } else {
            let mut count = 0;
            while count < ready && room.0 > 0 && room.1 > 0 {
                room = (room.0 - 1, room.1.saturating_sub(batch.item(count).packed.len()));
                count += 1;
            }
            if count > 0 { chosen.push((job, count)) } else { queue.push(job) }
        }
    }
    chosen
}
