//! One attempt at a move: sends the keys and their later changes to the target, and releases the slots when the target has everything.
//!
//! Slots are copied a few at a time, so that few changes wait and few values exist twice. Writes pause only for the last piece, and while the
//! target falls behind.

use super::{Moves, Question, RETRY_PAUSE, Stepped};
use crate::shard::Shard;
use bytes::Bytes;
use kvorum_cluster::{MoveState, Phase, SlotMove, Step};
use kvorum_keyspace::{Export, Keyspace, Piece, Slot};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::debug;

/// Slots are copied together up to this size.
const GROUP_BYTES: u64 = 4 << 20;
/// A smaller copy is encoded at once, and a larger one on another thread.
const SMALL_COPY_BYTES: u64 = 64 << 10;
/// Writes pause when no more than this is left to send.
const LAST_BYTES: usize = 32 << 10;
/// Above so many bytes of changes that wait, writes pause during each piece, and the limit of bandwidth does not count.
const BEHIND_BYTES: usize = 32 << 20;
/// After so many rounds of changes, writes pause during each piece. After twice as many, they pause until the end.
const ROUNDS: usize = 4;
/// The longest pause at first. It doubles each time that it was too short.
const PAUSE: Duration = Duration::from_millis(50);
/// The longest pause of all; far below the write time-out.
const PAUSE_MAX: Duration = Duration::from_millis(1600);

/// Why an attempt ends without a release.
#[derive(Debug)]
pub(super) enum Stop {
    /// No attempt can succeed.
    Refused(String),
    /// The stream has a gap.
    Interrupted(String),
    /// The replica may not lead any more.
    Displaced(String),
}

/// An attempt.
pub(super) struct Stream<'a> {
    moves: &'a Arc<Moves>,
    shard: &'a Shard,
    wanted: &'a SlotMove,
    attempt: u64,
    /// Goes with the first piece.
    begin: Option<Step>,
    /// Number of pieces that the target has.
    pieces: u64,
    /// Not sent yet.
    next: Piece,
}

impl Drop for Stream<'_> {
    fn drop(&mut self) {
        self.shard.with_outlet(Keyspace::end_redo);
    }
}

impl Stream<'_> {
    /// Makes an attempt. Without an error, the log has decided the move.
    pub(super) async fn send(moves: &Arc<Moves>, shard: &Shard, wanted: &SlotMove) -> Result<(), Stop> {
        let (id, slots) = (wanted.id, wanted.transfer.slots.clone());
        let attempt = step(shard, Step::Open { id, slots: slots.clone() }).await?;
        let mut stream =
            Stream { moves, shard, wanted, attempt, begin: None, pieces: 0, next: Piece::default() };
        if stream.is_open() {
            // A change of the settings from here on interrupts the stream.
            shard.with_outlet(Keyspace::begin_redo);
            stream.begin = Some(Step::Begin { id, attempt, slots, settings: shard.settings() });
            stream.copy().await?;
            stream.catch_up().await?;
        }
        Ok(())
    }

    fn is_open(&self) -> bool {
        self.shard
            .last_move()
            .is_some_and(|last| last.attempt == self.attempt && last.phase == Phase::Sending)
    }

    async fn copy(&mut self) -> Result<(), Stop> {
        let slots: Vec<Slot> = self.wanted.transfer.slots.iter().collect();
        let (mut rest, mut copied, mut due) = (slots.as_slice(), 0, Instant::now());
        while !rest.is_empty() {
            let (changes, export, bytes) = self.shard.with_outlet(|keyspace| {
                let (group, bytes) = take_group(keyspace, &mut rest);
                (keyspace.take_redo(), keyspace.export(group), bytes)
            });
            self.add_all(changes, false).await?;
            let is_small = bytes <= SMALL_COPY_BYTES || self.moves.local.environment().is_simulated();
            let (mut pieces, mut sent) = (encode(export, is_small), 0);
            while let Some(piece) = pieces.recv().await {
                let is_behind = self.is_behind();
                due = due.max(Instant::now()) + self.time_of(piece.bytes.len());
                sent += piece.bytes.len() as u64;
                self.add(piece, is_behind).await?;
                self.report(copied + sent.min(bytes));
                if !is_behind && due > Instant::now() {
                    sleep_until(due).await;
                }
            }
            copied += bytes;
            self.report(copied);
        }
        Ok(())
    }

    /// Sends changes until few are left, and then the rest and the release during a pause.
    async fn catch_up(&mut self) -> Result<(), Stop> {
        let (shard, mut limit) = (self.shard, PAUSE);
        // The simulation has tiny chunks, and so goes through the rounds with few keys.
        let last_bytes = LAST_BYTES.min(self.moves.local.config().chunk_bytes);
        while self.is_open() {
            for round in 0..2 * ROUNDS {
                if self.next.bytes.len() + shard.with_keyspace(Keyspace::redo_bytes) <= last_bytes {
                    break;
                }
                self.add_all(shard.with_outlet(Keyspace::take_redo), round >= ROUNDS).await?;
                self.flush(round >= ROUNDS).await?;
            }
            #[cfg(feature = "bugs")]
            if kvorum_bugs::has(kvorum_bugs::Bug::ReleaseUnguarded) {
                return self.release().await;
            }
            shard.paused(limit, self.release()).await?;
            limit = (2 * limit).min(PAUSE_MAX);
        }
        Ok(())
    }

    /// Sends the last changes, and proposes the release. That counts only if no other change has come since.
    async fn release(&mut self) -> Result<(), Stop> {
        let (changes, sequence) =
            self.shard.with_outlet(|keyspace| (keyspace.take_redo(), keyspace.sequence()));
        for piece in changes.map_err(|why| Stop::Interrupted(why.to_owned()))? {
            self.add(piece, false).await?;
        }
        self.flush(false).await?;
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::ActivatedEarly) {
            let activate = Step::Activate { id: self.wanted.id, attempt: self.attempt, clock_ms: 0 };
            let shard = self.wanted.transfer.target;
            let _ = self
                .moves
                .ask::<Stepped>(shard, &Question::Steps { shard, steps: vec![activate] }, Bytes::new())
                .await;
        }
        step(self.shard, Step::Release { attempt: self.attempt, sequence, pieces: self.pieces })
            .await
            .map(drop)
    }

    async fn add_all(&mut self, changes: Result<VecDeque<Piece>, &str>, slows: bool) -> Result<(), Stop> {
        for piece in changes.map_err(|why| Stop::Interrupted(why.to_owned()))? {
            self.add(piece, slows || self.is_behind()).await?;
        }
        Ok(())
    }

    async fn add(&mut self, piece: Piece, slows: bool) -> Result<(), Stop> {
        if !self.next.join(&piece) {
            self.flush(slows).await?;
            self.next = piece;
        }
        Ok(())
    }

    /// Sends the next piece, until the target has it. With `slows`, writes pause meanwhile.
    async fn flush(&mut self, slows: bool) -> Result<(), Stop> {
        let (id, attempt, shard) = (self.wanted.id, self.attempt, self.wanted.transfer.target);
        let steps = self.begin.take().into_iter().chain([Step::Stage { id, attempt, piece: self.pieces }]);
        let question = Question::Steps { shard, steps: steps.collect() };
        let piece = Bytes::from(std::mem::take(&mut self.next).bytes);
        let asking = async {
            loop {
                match self.moves.ask::<Stepped>(shard, &question, piece.clone()).await {
                    Ok(stepped) => return stepped,
                    Err(why) => debug!(id, why, "a piece is sent again"),
                }
                sleep(RETRY_PAUSE).await;
            }
        };
        let stepped = if slows { self.shard.paused(PAUSE, asking).await } else { asking.await };
        self.pieces += 1;
        match stepped.map_err(Stop::Refused)? {
            Some(last) if (last.id, last.attempt) > (id, attempt) => {
                Err(Stop::Displaced("a later attempt has begun".to_owned()))
            }
            Some(MoveState {
                phase: Phase::Receiving { pieces, .. },
                id: its_id,
                attempt: its_attempt,
                ..
            }) if (its_id, its_attempt, pieces) == (id, attempt, self.pieces) => Ok(()),
            Some(MoveState { phase: Phase::Refused(why), id: its_id, .. }) if its_id == id => {
                Err(Stop::Refused(why))
            }
            last => Err(Stop::Interrupted(format!("the target expects something else: {last:?}"))),
        }
    }

    fn is_behind(&self) -> bool {
        self.shard.with_keyspace(Keyspace::redo_bytes) > BEHIND_BYTES
    }

    /// The time that the limit of bandwidth asks for so many bytes. The moves that run with a limit share it.
    fn time_of(&self, bytes: usize) -> Duration {
        let Some(view) = self.moves.views.current().filter(|_| self.wanted.bandwidth > 0) else {
            return Duration::ZERO;
        };
        let sharing = view.topology.moves.running().filter(|it| it.bandwidth > 0).count().max(1);
        Duration::from_secs_f64((bytes * sharing) as f64 / self.wanted.bandwidth as f64)
    }

    fn report(&self, copied: u64) {
        self.moves.progress.lock().insert(self.shard.id(), (self.wanted.id, copied));
    }
}

async fn step(shard: &Shard, step: Step) -> Result<u64, Stop> {
    shard.take_steps(vec![step], Bytes::new()).await.map_err(|error| Stop::Displaced(error.to_string()))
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

/// The pieces of a copy. A large one is encoded as fast as they are taken.
fn encode(export: Export, is_small: bool) -> mpsc::Receiver<Piece> {
    let (pieces, received) = mpsc::channel(if is_small { 1 << 16 } else { 2 });
    if is_small {
        export.write(&mut |piece| pieces.try_send(piece).is_ok());
    } else {
        tokio::task::spawn_blocking(move || export.write(&mut |piece| pieces.blocking_send(piece).is_ok()));
    }
    received
}
