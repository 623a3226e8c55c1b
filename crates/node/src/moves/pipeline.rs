//! Delivers the pieces of one attempt to the target, several at a time.
//!
//! Contract: pieces are confirmed in order. After any failure, all unconfirmed ones are sent again; the target
//! ignores a piece that is not its next one.

use super::backlog::BacklogMemory;
use super::error::AttemptError;
use super::protocol::StepResponse;
use super::throttle::{MAX_HOLD, RedoOffsets, Throttle};
use super::window::{MAX_PIECES, Window};
use super::{Moves, RETRY_PAUSE, TURN};
use crate::control::ControlError;
use crate::shard::Shard;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesOrdered;
use kvorum_cluster::{MoveState, Phase, SlotMove, Step};
use kvorum_keyspace::Keyspace;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, warn};

/// A warning is logged when this many requests have failed in a row.
const WARN_AFTER_FAILURES: u64 = 100;

/// The result of sending a piece once, if the attempt can continue.
enum Delivery {
    Confirmed,
    /// The target lacks an earlier piece, and has ignored this one.
    Ignored,
    /// The target is unavailable, or the outcome is unknown. Resending is safe, and has no limit, because a
    /// migration waits for its target until an operator cancels it.
    Failed(ControlError),
}

/// A position in the stream of an attempt.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct StreamPosition {
    pub(super) pieces: u64,
    /// Accounted bytes of the copies.
    pub(super) copied: u64,
    /// Bytes of the redo stream.
    pub(super) changes: u64,
}

/// A piece, and the position behind it.
#[derive(Clone)]
pub(super) struct Outgoing {
    pub(super) bytes: Bytes,
    pub(super) end: StreamPosition,
}

/// The source's end of an attempt. It records the shard's changes until it is dropped.
pub(super) struct Pipeline<'a> {
    pub(super) moves: &'a Arc<Moves>,
    pub(super) shard: &'a Shard,
    pub(super) wanted: &'a SlotMove,
    pub(super) attempt: u64,
    /// Goes with the first piece.
    begin: Step,
    confirmed: watch::Sender<StreamPosition>,
    window: Mutex<Window>,
    throttle: Mutex<Throttle>,
    memory: Mutex<BacklogMemory>,
}

impl Drop for Pipeline<'_> {
    fn drop(&mut self) {
        self.shard.limit_redo(None);
        self.shard.with_outlet(Keyspace::end_redo);
    }
}

impl<'a> Pipeline<'a> {
    pub(super) fn open(moves: &'a Arc<Moves>, shard: &'a Shard, wanted: &'a SlotMove, attempt: u64) -> Self {
        // A change of the settings from here on interrupts the stream.
        shard.with_outlet(Keyspace::begin_redo);
        moves.progress.lock().remove(&shard.id());
        let slots = wanted.transfer.slots.clone();
        Pipeline {
            moves,
            shard,
            wanted,
            attempt,
            begin: Step::Begin { id: wanted.id, attempt, slots, settings: shard.settings() },
            confirmed: watch::Sender::default(),
            window: Mutex::new(Window::new(MAX_PIECES)),
            throttle: Mutex::default(),
            memory: Mutex::new(BacklogMemory::new(moves.local.memory_pool())),
        }
    }

    /// Sends pieces until the attempt fails.
    pub(super) async fn run(&self, mut pieces: mpsc::Receiver<Outgoing>) -> AttemptError {
        let mut unconfirmed = VecDeque::<Outgoing>::new();
        let mut requests = FuturesOrdered::new();
        let mut stalled_at = None;
        let mut failures = 0;
        self.admit_writes(0);
        loop {
            // Each piece is also in the buffer of its request.
            let in_flight = unconfirmed.iter().map(|piece| 2 * piece.bytes.len() as u64).sum();
            let capacity = self.account(in_flight);
            let window = self.window().pieces;
            for (ahead, piece) in unconfirmed.iter().cloned().enumerate().take(window).skip(requests.len()) {
                requests.push_back(async move {
                    let sent = Instant::now();
                    (self.deliver(piece).await, ahead, sent.elapsed())
                });
            }
            tokio::select! {
                biased;
                () = sleep_until(stalled_at.unwrap_or_else(Instant::now)), if stalled_at.is_some() => {
                    stalled_at = None;
                    self.adjust_throttle(Throttle::lift);
                }
                Some((delivered, ahead, latency)) = requests.next() => match delivered {
                    Ok(Delivery::Confirmed) => {
                        failures = 0;
                        self.window.lock().confirm(ahead, latency);
                        self.confirm(&unconfirmed.pop_front().expect("each request has its piece"));
                        stalled_at = (!unconfirmed.is_empty()).then(|| Instant::now() + MAX_HOLD);
                    }
                    Ok(delivery) => {
                        if let Delivery::Failed(error) = delivery {
                            failures += 1;
                            self.log_failure(&error, failures);
                        }
                        requests = FuturesOrdered::new();
                        self.window.lock().pieces = 1;
                        sleep(RETRY_PAUSE).await;
                    }
                    Err(error) => return error,
                },
                piece = pieces.recv(), if unconfirmed.len() < window && in_flight < capacity / 8 => {
                    if unconfirmed.is_empty() {
                        stalled_at = Some(Instant::now() + MAX_HOLD);
                    }
                    unconfirmed.push_back(piece.expect("the stream outlives this loop"));
                }
                () = sleep(TURN) => {}
            }
        }
    }

    /// Waits until the target has so many pieces.
    pub(super) async fn await_confirmed(&self, pieces: u64) {
        let _ = self.confirmed.subscribe().wait_for(|position| position.pieces >= pieces).await;
    }

    pub(super) fn window(&self) -> Window {
        *self.window.lock()
    }

    pub(super) fn redo(&self) -> RedoOffsets {
        let recorded = self.shard.with_keyspace(Keyspace::redo_offset);
        RedoOffsets {
            recorded,
            confirmed: self.confirmed.borrow().changes,
            capacity: self.memory.lock().capacity(),
        }
    }

    /// Records the attempt's memory in the pool, and caps the redo stream. Returns the capacity.
    fn account(&self, in_flight: u64) -> u64 {
        let redo = self.redo();
        let limit = self.memory.lock().record(redo.backlog(), in_flight);
        self.shard.with_outlet(|keyspace| keyspace.cap_redo(redo.confirmed + limit));
        redo.capacity
    }

    /// Changes the throttle, and passes its limit to the proposer.
    pub(super) fn adjust_throttle(&self, change: impl FnOnce(&mut Throttle)) {
        let mut throttle = self.throttle.lock();
        let before = throttle.limit;
        change(&mut throttle);
        if throttle.limit != before {
            self.shard.limit_redo(throttle.limit);
        }
    }

    fn confirm(&self, piece: &Outgoing) {
        self.confirmed.send_replace(piece.end);
        self.moves.progress.lock().insert(self.shard.id(), (self.wanted.id, piece.end));
        self.admit_writes(piece.bytes.len() as u64);
    }

    fn admit_writes(&self, confirmed_bytes: u64) {
        let redo = self.redo();
        self.adjust_throttle(|throttle| throttle.confirm(confirmed_bytes, redo, Instant::now()));
    }

    fn log_failure(&self, why: &ControlError, failures: u64) {
        let id = self.wanted.id;
        if failures == WARN_AFTER_FAILURES {
            warn!(id, %why, "slot migration is stalled; retrying until the target is available");
        } else {
            debug!(id, %why, "resending a slot migration chunk");
        }
    }

    /// Sends a piece once. The result is valid if the target has all earlier ones.
    async fn deliver(&self, Outgoing { bytes, end }: Outgoing) -> Result<Delivery, AttemptError> {
        let id = self.wanted.id;
        let attempt = self.attempt;
        let shard = self.wanted.transfer.target;
        let piece = end.pieces - 1;
        let mut steps = Vec::from_iter((piece == 0).then(|| self.begin.clone()));
        steps.push(Step::Stage { id, attempt, piece });
        let state = match self.moves.send_steps(shard, steps, bytes).await {
            Ok(StepResponse::Applied(state)) => state,
            Ok(StepResponse::Full(message)) => return Err(AttemptError::TargetRejected(message)),
            Err(ControlError::Rejected(rejection)) => return Err(AttemptError::ChunkRejected(rejection)),
            Err(error) => return Ok(Delivery::Failed(error)),
        };
        match state {
            Some(last) if (last.id, last.attempt) > (id, attempt) => Err(AttemptError::Superseded),
            Some(MoveState {
                phase: Phase::Receiving { pieces, .. },
                id: its_id,
                attempt: its_attempt,
                ..
            }) if (its_id, its_attempt) == (id, attempt) => {
                Ok(if pieces > piece { Delivery::Confirmed } else { Delivery::Ignored })
            }
            Some(MoveState { phase: Phase::Refused(why), id: its_id, .. }) if its_id == id => {
                Err(AttemptError::from_target(why))
            }
            last => Err(AttemptError::UnexpectedState(last.map(Box::new))),
        }
    }
}
