//! One attempt at a move: sends the keys and their later changes to the target, and releases the slots when the target has everything.
//!
//! Slots are copied a few at a time, so that few changes wait and few values exist twice. Writes are
//! throttled while the target falls behind, and pause only for the last pieces.

use super::error::AttemptError;
use super::export::ExportPieces;
use super::pipeline::{Outgoing, Pipeline, StreamPosition};
use super::{Moves, TURN};
use crate::memory::copies::CopyKind;
use crate::shard::Shard;
use bytes::Bytes;
use kvorum_cluster::{Phase, SlotMove, Step};
use kvorum_keyspace::{Keyspace, Piece, Slot};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

/// Slots are copied together up to this size.
const GROUP_BYTES: u64 = 4 << 20;
/// A smaller copy is encoded at once, and a larger one on another thread.
const SMALL_COPY_BYTES: u64 = 64 << 10;
/// Writes pause when no more than this is left to send.
const LAST_BYTES: usize = 32 << 10;
/// After so many rounds of changes, writes pause whatever is left.
const ROUNDS: usize = 16;
/// The longest pause at first, between nearby servers. It doubles each time that it was too short.
const PAUSE: Duration = Duration::from_millis(50);
/// The longest pause of all; far below the write time-out.
const PAUSE_MAX: Duration = Duration::from_millis(1600);
/// Cross-slot requests run for this long after they could not be paused, for example because a shard is down.
const EPOCH_RETRY: Duration = Duration::from_secs(1);
/// How long the final pause waits for the prepared parts on its slots.
const PARTS_WAIT: Duration = Duration::from_millis(200);

/// An attempt.
pub(super) struct Stream<'a> {
    pipeline: &'a Pipeline<'a>,
    outgoing: mpsc::Sender<Outgoing>,
    /// Not sent yet.
    next: Piece,
    /// Includes the bytes of `next`, but does not count it as a piece.
    position: StreamPosition,
}

impl Stream<'_> {
    /// Makes an attempt. Without an error, the log has decided the move.
    pub(super) async fn send(
        moves: &Arc<Moves>,
        shard: &Shard,
        wanted: &SlotMove,
    ) -> Result<(), AttemptError> {
        moves.await_room(shard, wanted).await?;
        let attempt = step(shard, Step::Open { id: wanted.id, slots: wanted.transfer.slots.clone() }).await?;
        if !is_open(shard, attempt) {
            return Ok(());
        }
        moves.history.lock().record(wanted.id, |stats| stats.attempts += 1);
        let pipeline = &Pipeline::open(moves, shard, wanted, attempt);
        let (outgoing, pieces) = mpsc::channel(1);
        let mut stream =
            Stream { pipeline, outgoing, next: Piece::default(), position: StreamPosition::default() };
        let producing = async {
            stream.copy().await?;
            stream.catch_up().await
        };
        tokio::select! {
            biased;
            stop = pipeline.run(pieces) => Err(stop),
            stop = moves.watch_room(shard, wanted) => Err(stop),
            outcome = producing => outcome,
        }
    }

    async fn copy(&mut self) -> Result<(), AttemptError> {
        let pipeline = self.pipeline;
        let slots: Vec<Slot> = pipeline.wanted.transfer.slots.iter().collect();
        let mut rest = slots.as_slice();
        while !rest.is_empty() {
            let (changes, export, lease, bytes) = pipeline.shard.with_outlet(|keyspace| {
                let (group, bytes) = take_group(keyspace, &mut rest);
                let changes = keyspace.take_redo();
                let mut export = keyspace.export(group);
                let is_small = bytes <= SMALL_COPY_BYTES || pipeline.moves.local.environment().is_simulated();
                let lease = (!is_small).then(|| pipeline.shard.copies().lease(CopyKind::Stream { bytes }));
                if let Some(lease) = &lease {
                    export.stream_from(keyspace, lease.clone());
                }
                (changes, export, lease, bytes)
            });
            let mut pieces = ExportPieces::start(export, lease)?;
            self.add_changes(changes).await?;
            pipeline.adjust_throttle(|throttle| throttle.group_bytes = bytes);
            let end = self.position.copied + bytes;
            while let Some(piece) = pieces.next().await? {
                let len = piece.bytes.len();
                let due = Instant::now() + self.time_of(len);
                self.add(piece).await;
                self.position.copied = end.min(self.position.copied + len as u64);
                if due > Instant::now() {
                    self.flush().await;
                    while due > Instant::now() && !pipeline.redo().is_behind() {
                        sleep_until(due.min(Instant::now() + TURN)).await;
                    }
                }
            }
            self.position.copied = end;
            pipeline.adjust_throttle(|throttle| throttle.group_bytes = 0);
        }
        Ok(())
    }

    /// Sends changes until few are left, and then the rest and the release during a pause.
    async fn catch_up(&mut self) -> Result<(), AttemptError> {
        let pipeline = self.pipeline;
        let mut limit = PAUSE;
        while is_open(pipeline.shard, pipeline.attempt) {
            self.reduce_backlog().await?;
            #[cfg(feature = "bugs")]
            if kvorum_bugs::has(kvorum_bugs::Bug::ReleaseUnguarded) {
                return self.release().await;
            }
            // The pause has to cover the entries in flight and the last pieces.
            limit = limit.max(4 * pipeline.window().base_latency).min(PAUSE_MAX);
            let no_epochs = pipeline.shard.pause_epochs().await;
            let slots = &pipeline.wanted.transfer.slots;
            pipeline.shard.await_no_part(PARTS_WAIT, |part| part.footprint.meets(slots)).await;
            if !pipeline.shard.may_release(slots) {
                drop(no_epochs);
                sleep_until(Instant::now() + EPOCH_RETRY).await;
                continue;
            }
            let began = Instant::now();
            let released = pipeline.shard.paused(limit, self.release()).await;
            drop(no_epochs);
            let pause = began.elapsed().min(limit);
            pipeline.moves.history.lock().record(pipeline.wanted.id, |stats| stats.write_pause += pause);
            released?;
            limit *= 2;
        }
        Ok(())
    }

    /// Sends changes in rounds. If a round does not halve the backlog, writes are throttled, unless the
    /// backlog fits into one round trip.
    async fn reduce_backlog(&mut self) -> Result<(), AttemptError> {
        let pipeline = self.pipeline;
        // The simulation has tiny chunks, and so goes through the rounds with few keys.
        let last_bytes = LAST_BYTES.min(pipeline.moves.local.config().chunk_bytes) as u64;
        let mut previous = u64::MAX;
        for _ in 0..ROUNDS {
            pipeline.await_confirmed(self.position.pieces).await;
            let left = pipeline.redo().backlog() + self.next.bytes.len() as u64;
            let is_stuck = left > previous / 2;
            if left <= last_bytes || is_stuck && left <= last_bytes * pipeline.window().pieces as u64 {
                break;
            }
            previous = left;
            pipeline.adjust_throttle(|throttle| throttle.is_finishing |= is_stuck);
            self.add_changes(pipeline.shard.with_outlet(Keyspace::take_redo)).await?;
            self.flush().await;
        }
        Ok(())
    }

    /// Sends the last changes, and proposes the release. That counts only if no other change has come since.
    async fn release(&mut self) -> Result<(), AttemptError> {
        let Pipeline { shard, attempt, .. } = *self.pipeline;
        let (changes, sequence) =
            shard.with_outlet(|keyspace| (keyspace.take_last_redo(), keyspace.sequence()));
        self.add_changes(changes).await?;
        self.flush().await;
        let pieces = self.position.pieces;
        self.pipeline.await_confirmed(pieces).await;
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::ActivatedEarly) {
            let Pipeline { moves, wanted, .. } = *self.pipeline;
            let steps = vec![Step::Activate { id: wanted.id, attempt, clock_ms: 0 }];
            let _ = moves.send_steps(wanted.transfer.target, steps, Bytes::new()).await;
        }
        self.pipeline.moves.check_room(shard, self.pipeline.wanted)?;
        let Pipeline { moves, wanted, .. } = *self.pipeline;
        moves.history.lock().record(wanted.id, |stats| stats.copied_bytes = Some(self.position.copied));
        step(shard, Step::Release { attempt, sequence, pieces }).await.map(drop)
    }

    async fn add_changes(&mut self, changes: Result<VecDeque<Piece>, &str>) -> Result<(), AttemptError> {
        for piece in changes.map_err(|why| AttemptError::RedoGap(why.to_owned()))? {
            let len = piece.bytes.len() as u64;
            self.add(piece).await;
            self.position.changes += len;
        }
        Ok(())
    }

    async fn add(&mut self, piece: Piece) {
        if !self.next.join(&piece) {
            self.flush().await;
            self.next = piece;
        }
    }

    /// Passes the next piece to the pipeline. Waits while its window is full.
    async fn flush(&mut self) {
        self.position.pieces += 1;
        let bytes = Bytes::from(std::mem::take(&mut self.next).bytes);
        // The attempt ends together with the receiver.
        let _ = self.outgoing.send(Outgoing { bytes, end: self.position }).await;
    }

    /// The time that the bandwidth limit asks for so many bytes. The moves that run with a limit share it.
    /// It does not apply while it would throttle writes.
    fn time_of(&self, bytes: usize) -> Duration {
        let Pipeline { moves, wanted, .. } = *self.pipeline;
        let is_limited = wanted.bandwidth > 0 && !self.pipeline.redo().is_behind();
        let Some(view) = moves.views.current().filter(|_| is_limited) else { return Duration::ZERO };
        let sharing = view.topology.moves.running().filter(|it| it.bandwidth > 0).count().max(1);
        Duration::from_secs_f64((bytes * sharing) as f64 / wanted.bandwidth as f64)
    }
}

fn is_open(shard: &Shard, attempt: u64) -> bool {
    shard.last_move().is_some_and(|last| last.attempt == attempt && last.phase == Phase::Sending)
}

async fn step(shard: &Shard, step: Step) -> Result<u64, AttemptError> {
    shard.take_steps(vec![step], Bytes::new()).await.map_err(AttemptError::Step)
}

/// Takes the slots for the next copy off the front. Returns them with their bytes.
fn take_group<'s>(keyspace: &Keyspace, rest: &mut &'s [Slot]) -> (&'s [Slot], u64) {
    let (mut count, mut bytes) = (0, 0);
    while count < rest.len() && bytes < GROUP_BYTES {
        bytes += keyspace.totals_of([rest[count]].into_iter()).bytes;
        count += 1;
    }
    (rest.split_off(..count).unwrap_or_default(), bytes)
}
