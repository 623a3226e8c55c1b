//! Ends the locks whose epoch will never commit, for example because its coordinator has died.

use super::{CrossSlotService, protocol};
use crate::shard::Shard;
use kvorum_cluster::{Delivery, EpochPart};
use kvorum_proto::admin as rpc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::timeout;

/// A leader asks this often about a lock that it still holds.
const QUESTION_INTERVAL: Duration = Duration::from_millis(100);
const QUESTION_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn watch(service: Arc<CrossSlotService>, shard: Shard) {
    let mut applied = shard.epochs().subscribe();
    loop {
        let held = applied.wait_for(|applied| applied.lock.is_some()).await.ok();
        let Some((epoch, id)) = held.and_then(|held| held.lock.as_ref().map(|lock| (lock.epoch, lock.id)))
        else {
            return;
        };
        let has_ended =
            timeout(QUESTION_INTERVAL, applied.wait_for(|now| now.lock_id() != Some(id))).await.is_ok();
        if has_ended || !shard.serves() {
            shard.epochs().is_stranded.store(false, Ordering::Relaxed);
            continue;
        }
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::ParticipantNeverAsks) {
            continue;
        }
        let abort = protocol::request(&EpochPart::Finish(Delivery::abort(shard.id(), epoch, id)));
        let question = rpc::EpochRequest { is_question: true, ..abort.clone() };
        // A shard gives up slot 0 only with an empty outbox, and commits nothing afterwards.
        let may_abort = service.is_removed(epoch.shard, epoch) || {
            let reply = service.call_leader(epoch.shard, question, QUESTION_TIMEOUT).await;
            shard.epochs().is_stranded.store(reply.is_err(), Ordering::Relaxed);
            reply.is_ok_and(|reply| reply.ok)
        };
        #[cfg(feature = "bugs")]
        let may_abort = may_abort || kvorum_bugs::has(kvorum_bugs::Bug::LockTimer);
        if may_abort {
            shard.finish_epoch(abort.part, epoch).await;
        }
    }
}
