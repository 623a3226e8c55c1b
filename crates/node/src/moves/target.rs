//! The leader of a target: proposes the steps that the source sends.
//!
//! Pieces travel in concurrent requests, so they are put back in order here. Only throughput depends on that:
//! the state machine ignores a piece that is not the next one.

use super::Moves;
use super::protocol::StepResponse;
use crate::control::{ControlError, Indefinite, Unavailable};
use crate::shard::Shard;
use crate::shard::proposer::steps::StepError;
use bytes::Bytes;
use kvorum_cluster::{Phase, Step};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long a piece waits for the one before it.
const REORDER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a piece waits for caches to make room, if its migration may evict. An idle cache notices within a second, and the
/// source waits two for the response.
const EVICTION_TIMEOUT: Duration = Duration::from_millis(1500);
const EVICTION_POLL: Duration = Duration::from_millis(10);

/// Identifies a piece. Later ones compare greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct PieceId {
    id: u64,
    attempt: u64,
    piece: u64,
}

impl Moves {
    pub(super) async fn receive(
        &self,
        shard: &Shard,
        steps: Vec<Step>,
        data: Bytes,
    ) -> Result<StepResponse, ControlError> {
        // A server that does not know the move would send clients back to the source.
        if let Some(Step::Begin { id, .. }) = steps.first() {
            let topology = self.topology_with(|topology| topology.moves.last >= *id).await?;
            topology.moves.queued(*id).ok_or(Unavailable::UnknownMigration)?;
        }
        // The source checks the room too, but by announcements, which lag.
        if !data.is_empty() && !self.has_room_for_piece(shard).await {
            return Ok(StepResponse::Full(StepError::Full.to_string()));
        }
        let mut next = None;
        if let Some(&Step::Stage { id, attempt, piece }) = steps.last() {
            let turn = self.await_turn(shard, PieceId { id, attempt, piece });
            timeout(REORDER_TIMEOUT, turn).await.map_err(|_| Unavailable::ChunkMissing)?;
            next = Some(PieceId { id, attempt, piece: piece.saturating_add(1) });
        }
        let applied = shard.take_steps(steps, data);
        if let Some(next) = next {
            self.next_pieces.send_modify(|pieces| _ = pieces.insert(shard.id(), next));
        }
        match applied.await {
            Ok(_) => Ok(StepResponse::Applied(shard.last_move())),
            Err(error @ StepError::Full) => Ok(StepResponse::Full(error.to_string())),
            Err(StepError::NotLeader) => Err(Indefinite::ProposalLost.into()),
        }
    }

    /// A pinned database cannot migrate in small steps, so its pieces arrive faster than the caches shrink.
    async fn has_room_for_piece(&self, shard: &Shard) -> bool {
        let may_evict = self.views.evicts()
            && self.views.current().is_some_and(|view| {
                view.topology.moves.running_on(shard.id()).is_some_and(|it| it.may_evict)
            });
        let deadline = Instant::now() + if may_evict { EVICTION_TIMEOUT } else { Duration::ZERO };
        while self.budgets.is_overcommitted() {
            if Instant::now() >= deadline {
                return false;
            }
            sleep(EVICTION_POLL).await;
        }
        true
    }

    /// Waits until the piece before this one is applied, or in the proposer's queue.
    async fn await_turn(&self, shard: &Shard, own: PieceId) {
        let is_early = shard.last_move().is_some_and(|last| {
            (last.id, last.attempt) == (own.id, own.attempt)
                && matches!(last.phase, Phase::Receiving { pieces, .. } if pieces < own.piece)
        });
        if is_early {
            let _ = self.next_pieces.subscribe().wait_for(|next| next.get(&shard.id()) >= Some(&own)).await;
        }
    }
}
