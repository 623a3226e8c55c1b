//! Ends the locks whose epoch will never commit, for example because its coordinator has died, and drops the
//! prepared parts whose round will never be decided, for example because their endpoint has.

use super::{CrossSlotService, protocol};
use crate::shard::Shard;
use kvorum_cluster::{Delivery, EpochPart, PartId, PartName, PreparedPart, RoundPart};
use kvorum_proto::admin as rpc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// A leader asks this often about a lock that it still holds.
const QUESTION_INTERVAL: Duration = Duration::from_millis(100);
/// It looks this often for parts that are overdue.
const PARTS_INTERVAL: Duration = Duration::from_millis(25);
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
        let may_abort = service.is_removed(epoch.shard, epoch.version) || {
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

pub(super) async fn watch_parts(service: Arc<CrossSlotService>, shard: Shard) {
    loop {
        shard.has_prepared_part().await;
        sleep(PARTS_INTERVAL).await;
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::OrphanedPartStays) {
            continue;
        }
        let mut overdue = if shard.serves() { shard.overdue_parts() } else { Vec::new() };
        while let Some(newest) = overdue.last().cloned() {
            let is_fenced_too = |part: &mut Arc<PreparedPart>| {
                part.coordinator == newest.coordinator && part.id.group == newest.id.group
            };
            let fenced: Vec<PartId> = overdue.extract_if(.., is_fenced_too).map(|part| part.id).collect();
            let Some(decided) = fence(&service, &shard, &newest).await else { continue };
            let drops: Vec<_> =
                fenced.into_iter().filter(|id| !decided.contains(id)).map(RoundPart::Drop).collect();
            if !drops.is_empty() {
                let _ = timeout(QUESTION_TIMEOUT, shard.log_round_steps(drops)).await;
            }
        }
    }
}

/// Makes the coordinator refuse a part and all earlier ones from now on. Returns the shard's decided parts, or `None`
/// if the coordinator has not answered.
async fn fence(service: &CrossSlotService, shard: &Shard, part: &PreparedPart) -> Option<Vec<PartId>> {
    // A shard gives up slot 0 only with empty queues, and decides nothing afterwards.
    if service.is_removed(part.coordinator, part.version) {
        return Some(Vec::new());
    }
    let mut name = Vec::new();
    PartName { shard: shard.id(), id: part.id }.put(&mut name);
    let question = rpc::EpochRequest { fenced_part: name.into(), ..rpc::EpochRequest::default() };
    let reply = service.call_leader(part.coordinator, question, QUESTION_TIMEOUT).await.ok()?;
    protocol::decode_parts(&reply.decided_parts)
}
