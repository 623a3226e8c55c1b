//! The side of a shard's leader in a cut: four requests open, hold, release and stream the shard, in that order.
//!
//! A leader that is held applies no entry, and so acknowledges no write. It still serves reads.

use super::hold_limit::{MAX_HOLD, MIN_HOLD};
use super::{BackupContext, BackupError, PartSender, Parts, json, parts_of, send};
use crate::shard::Shard;
use crate::shard::copy::CopyError;
use crate::shard::epochs::EpochPause;
use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt};
use kvorum_cluster::ShardId;
use kvorum_keyspace::Slot;
use kvorum_proto::admin as rpc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::timeout;

type Requests = BoxStream<'static, rpc::CopyRequest>;

/// Takes all four steps, for a backup.
pub(crate) fn serve_copy(context: BackupContext, mut requests: Requests) -> Parts {
    parts_of(async move |parts| {
        let mut content = cut(&context, &mut requests, &parts, Shard::copy_for_backup).await?;
        requests.next().await.ok_or(BackupError::Cancelled)?;
        while let Some(piece) = content.next_piece().await? {
            send(&parts, piece).await?;
        }
        send(&parts, Bytes::new()).await
    })
}

/// Takes the first three steps, and copies nothing.
pub(crate) fn serve_mark(context: BackupContext, mut requests: Requests) -> Parts {
    parts_of(async move |parts| cut(&context, &mut requests, &parts, |_, _| Ok(())).await)
}

/// Returns what `copy` took during the hold, if that was the shard's state until the release.
async fn cut<T>(
    context: &BackupContext,
    requests: &mut Requests,
    parts: &PartSender,
    copy: fn(&Shard, bool) -> Result<T, CopyError>,
) -> Result<T, BackupError> {
    let first = requests.next().await.ok_or(BackupError::Cancelled)?;
    let is_own = context.local.cluster_id().as_deref() == Some(&*first.cluster_id);
    let shard =
        u16::try_from(first.shard).ok().filter(|_| is_own).and_then(|id| context.shards.get(ShardId(id)));
    let shard = shard.filter(|shard| shard.serves()).ok_or(BackupError::NotLeader)?;
    let limit = Duration::from_millis(first.hold_limit_ms.into()).clamp(MIN_HOLD, MAX_HOLD);
    let mut no_epochs = pause_epochs(context, &shard).await;
    send(parts, Bytes::new()).await?;

    next_step(requests, &mut no_epochs, limit).await?;
    let pausing = {
        // The shard's own thread ends the pause in time, even if this one is busy.
        let _there = context.local.platform().threads.of(shard.group().id()).map(Handle::enter);
        shard.group().pause_apply(limit)
    };
    let pause = pausing.await.ok_or(BackupError::NotLeader)?;
    let position = pause.position();
    let mut description = shard.describe_cut(position);
    let copied = copy(&shard, first.replayable)?;
    send(parts, Bytes::new()).await?;

    next_step(requests, &mut no_epochs, limit).await?;
    description.held = pause.resume().await.ok_or(CopyError::HoldOver(limit))?;
    drop(no_epochs);
    // A replica that still leads in the term of its last entry had no successor meanwhile, and had all
    // entries of its predecessors.
    let leads = shard.confirm_leadership().await.is_ok() && shard.is_configured();
    if !leads || shard.status().term != position.term {
        return Err(BackupError::NotLeader);
    }
    send(parts, json(&description)).await?;
    Ok(copied)
}

/// Only the coordinator pauses, because a participant that refused locks would delay the running epoch.
async fn pause_epochs(context: &BackupContext, shard: &Shard) -> Option<EpochPause> {
    let view = context.views.current().filter(|view| view.topology.has_coordinator())?;
    view.topology.shard(shard.id()).filter(|it| it.slots.contains(Slot::FIRST))?;
    Some(shard.pause_epochs().await)
}

/// Waits for the next request. Epochs resume after `limit`, so that a stalled server does not stop them.
async fn next_step(
    requests: &mut Requests,
    no_epochs: &mut Option<EpochPause>,
    limit: Duration,
) -> Result<(), BackupError> {
    let request = if let Ok(request) = timeout(limit, requests.next()).await {
        request
    } else {
        *no_epochs = None;
        requests.next().await
    };
    request.map(drop).ok_or(BackupError::Cancelled)
}
