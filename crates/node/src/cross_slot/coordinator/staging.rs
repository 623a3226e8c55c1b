//! Sends the effects of a long request to its shards, in pieces, before it commits.
//!
//! The last piece closes a lock, and reads wait from then on. So all last pieces go out together, after all others.

use super::ledger::{Ledger, Obstacle};
use super::{Action, Message, Route, Step};
use crate::cross_slot::protocol;
use kvorum_cluster::{EpochPart, ShardId, StagedPiece};
use kvorum_keyspace::Error;
use kvorum_proto::admin as rpc;
use std::collections::BTreeMap;

pub(super) struct Staging {
    piece_bytes: usize,
    uploads: BTreeMap<ShardId, Upload>,
}

#[derive(Default)]
struct Upload {
    sent_bytes: usize,
    state: UploadState,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum UploadState {
    #[default]
    Ready,
    AwaitsPiece,
    AwaitsLastPiece,
    Complete,
}

impl Staging {
    pub(super) fn begin(ledger: &Ledger, piece_bytes: usize, step: &mut Step<'_>) -> Staging {
        // The closed lock keeps long scripts from delaying the commit on the coordinator's shard.
        let shards = ledger
            .participants
            .iter()
            .filter(|(shard, it)| it.effects.bytes() > 0 || **shard == ledger.epoch.shard);
        let uploads = shards.map(|(shard, _)| (*shard, Upload::default())).collect();
        let mut staging = Staging { piece_bytes, uploads };
        staging.send(ledger, step);
        staging
    }

    /// Whether all shards have acknowledged their last pieces.
    pub(super) fn is_complete(&self) -> bool {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::CommitPrecedesLastPiece) {
            return self.uploads.values().any(|upload| upload.state == UploadState::Complete);
        }
        self.uploads.values().all(|upload| upload.state == UploadState::Complete)
    }

    pub(super) fn on_reply(
        &mut self,
        shard: ShardId,
        reply: Option<rpc::EpochReply>,
        ledger: &Ledger,
        step: &mut Step<'_>,
    ) -> Result<(), Obstacle> {
        let reply = reply.unwrap_or_default();
        if !reply.refusal.is_empty() {
            return Err(Obstacle::Failed(Error::owned(reply.refusal)));
        }
        if !reply.ok {
            return Err(Obstacle::Unready { call: None, has_timed_out: false });
        }
        let state = &mut self.uploads.get_mut(&shard).expect("a piece was sent to the shard").state;
        *state =
            if *state == UploadState::AwaitsLastPiece { UploadState::Complete } else { UploadState::Ready };
        self.send(ledger, step);
        Ok(())
    }

    fn send(&mut self, ledger: &Ledger, step: &mut Step<'_>) {
        let is_at_last = |shard: &ShardId, upload: &Upload| {
            ledger.participants[shard].effects.bytes() - upload.sent_bytes <= self.piece_bytes
        };
        let is_final_round = self
            .uploads
            .iter()
            .all(|(shard, upload)| upload.state == UploadState::Ready && is_at_last(shard, upload));
        for (shard, upload) in &mut self.uploads {
            if upload.state != UploadState::Ready || is_at_last(shard, upload) && !is_final_round {
                continue;
            }
            let participant = &ledger.participants[shard];
            let records = participant.effects.records_of(1);
            let end = records.len().min(upload.sent_bytes + self.piece_bytes);
            let piece = StagedPiece {
                epoch: ledger.epoch,
                lock: participant.lock,
                offset: upload.sent_bytes as u64,
                total: records.len() as u64,
                growth: participant.growth_bytes,
                bytes: &records[upload.sent_bytes..end],
            };
            upload.sent_bytes = end;
            upload.state =
                if is_final_round { UploadState::AwaitsLastPiece } else { UploadState::AwaitsPiece };
            let request = protocol::request(&EpochPart::Stage(piece));
            step.actions.push(Action::Send(Message { shard: *shard, route: Route::AnyLeader, request }));
        }
    }
}
