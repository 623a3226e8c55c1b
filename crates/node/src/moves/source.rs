//! The leader of a source: takes a move from the state that the log has to its end.

use super::error::{AttemptError, Remedy};
use super::protocol::StepResponse;
use super::stream::Stream;
use super::{Moves, RETRY_PAUSE};
use crate::shard::Shard;
use bytes::Bytes;
use kvorum_cluster::{MetaCommand, MoveEnd, MoveState, Phase, SlotMove, Step, Topology};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tracing::{debug, error, info, warn};

/// A move fails when the stream of one leader was interrupted this many times.
const ATTEMPTS: usize = 5;
/// Time for a client to load a library on the other shard, before the next attempt.
const DEPLOYMENT_PAUSE: Duration = Duration::from_millis(500);

impl Moves {
    /// Returns when the meta group has recorded the end of the move.
    pub(super) async fn drive(self: &Arc<Self>, shard: &Shard, id: u64) {
        let mut interruptions = 0;
        #[cfg(feature = "bugs")]
        let mut is_new = true;
        while let Some(wanted) = self.views.current().and_then(|view| view.topology.moves.queued(id).cloned())
        {
            let last = shard.last_move().filter(|last| last.id >= id);
            #[cfg(feature = "bugs")]
            let last =
                match std::mem::take(&mut is_new) && kvorum_bugs::has(kvorum_bugs::Bug::ReleasedMoveUndone) {
                    true => last.map(|last| MoveState {
                        phase: Phase::Undone(MoveEnd::Failed("a new leader".into())),
                        ..last
                    }),
                    false => last,
                };
            let undo = async |end| {
                shard
                    .take_steps(vec![Step::Undo { id, end }], Bytes::new())
                    .await
                    .map(drop)
                    .map_err(AttemptError::Step)
            };
            let outcome = match last {
                // The topology here is behind.
                Some(last) if last.id > id => return,
                Some(MoveState { phase: Phase::Released { clock_ms, .. }, attempt, .. }) => {
                    self.finish(&wanted, Step::Activate { id, attempt, clock_ms }).await
                }
                Some(MoveState { phase: Phase::Undone(end), .. }) => self.record_end(&wanted, end).await,
                // The level cannot rise during a migration.
                _ if wanted.cancelled || self.views.check_served().is_err() => undo(MoveEnd::Cancelled).await,
                _ => {
                    let is_cancelled =
                        |topology: &Topology| topology.moves.queued(id).is_none_or(|it| it.cancelled);
                    let send = async {
                        self.check_clocks(shard, &wanted)?;
                        Stream::send(self, shard, &wanted).await
                    };
                    let sent = tokio::select! {
                        biased;
                        () = self.until(is_cancelled) => Ok(()),
                        sent = send => sent,
                    };
                    let Err(error) = sent else { continue };
                    let remedy = error.remedy();
                    interruptions += usize::from(matches!(remedy, Remedy::Restart | Remedy::RestartLater));
                    match remedy {
                        Remedy::Restart if interruptions < ATTEMPTS => {
                            info!(id, why = %error, "restarting slot migration");
                            Ok(())
                        }
                        Remedy::RestartLater if interruptions < ATTEMPTS => {
                            sleep(DEPLOYMENT_PAUSE).await;
                            Err(error)
                        }
                        Remedy::Abort | Remedy::Restart | Remedy::RestartLater => {
                            undo(MoveEnd::Failed(error.to_string())).await
                        }
                        Remedy::Resume => Err(error),
                    }
                }
            };
            if let Err(why) = outcome {
                debug!(id, %why, "retrying a slot migration step");
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Has the target take the slots, which are released.
    async fn finish(self: &Arc<Self>, wanted: &SlotMove, activate: Step) -> Result<(), AttemptError> {
        let (id, shard) = (wanted.id, wanted.transfer.target);
        let state = match self.send_steps(shard, vec![activate], Bytes::new()).await? {
            StepResponse::Applied(state) => state,
            StepResponse::Full(message) => return Err(AttemptError::TargetRejected(message)),
        };
        match state {
            Some(last) if last.id > id || last.id == id && last.phase == Phase::Arrived => {}
            last => {
                error!(
                    id,
                    shard = shard.0,
                    ?last,
                    "the target of a slot migration is missing keys that it acknowledged"
                );
                sleep(super::QUIET_TURN).await;
                return Err(AttemptError::UnexpectedState(last.map(Box::new)));
            }
        }
        self.views.learn_arrival(id);
        self.record_end(wanted, MoveEnd::Finished).await
    }

    async fn record_end(
        &self,
        SlotMove { id, transfer, .. }: &SlotMove,
        end: MoveEnd,
    ) -> Result<(), AttemptError> {
        let (slots, source, target) = (transfer.slots.len(), transfer.source.0, transfer.target.0);
        // This server may learn of the end, and drop this work, before the meta group answers.
        match &end {
            MoveEnd::Failed(why) => warn!(id, slots, source, target, why, "slot migration failed"),
            end => info!(id, slots, source, target, ?end, "slot migration ended"),
        }
        self.change(&MetaCommand::EndMove { id: *id, end }).await?;
        self.topology_with(|topology| topology.moves.queued(*id).is_none()).await?;
        Ok(())
    }
}
