//! `REPLCONF cut`: lets `kvorum export` copy all shards while no cross-slot transaction is partly applied.
//!
//! - `begin`, on the leader of slot 0's shard, pauses epochs. It replies 0 instead of 1 if `cross-slot` is off.
//! - `join`, before each SYNC, confirms that the replica leads, and so has the effects of all earlier epochs.
//! - `end`, once all copies have begun, resumes epochs. It fails if the pause has not lasted until then.

use crate::backend::vacancy::OnServer;
use kvorum_connection::command::admin::sync::ExportCut;
use kvorum_connection::command::{Answer, Call, DONE, DeferredReply, reply};
use kvorum_keyspace::{Error, Sink};
use kvorum_node::Shard;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The longest pause. Common clients resend a write that has waited for three seconds.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// The longest wait for the running request, which may take `cross-slot-script-limit-ms`. The export tries again then.
const MAX_WAIT: Duration = Duration::from_secs(35);

const FAILED: Error =
    Error::new("TRYAGAIN cross-slot requests did not pause for the export, or a shard changed its leader");

/// Reports success. Dropping it reports failure.
type Confirmation = oneshot::Sender<()>;

pub(super) fn step(Call { session, context, out, .. }: Call<'_>, step: &[u8]) -> Answer {
    let (confirmation, confirmed) = oneshot::channel();
    match step.to_ascii_lowercase().as_slice() {
        b"begin" if context.replica.is_none_or(|it| !it.view().topology.has_coordinator()) => {
            out.int(0);
            return DONE;
        }
        b"begin" => {
            let (end, ended) = oneshot::channel();
            tokio::spawn(pause(context.shard().ok_or(FAILED)?, confirmation, ended));
            session.export_cut = Some(ExportCut(end));
        }
        b"join" => {
            let shard = context.shard().ok_or(FAILED)?;
            return answer(async move { shard.confirmed_term().await.is_some() });
        }
        b"end" => _ = session.export_cut.take().ok_or(FAILED)?.0.send(confirmation),
        _ => return Err(Error::SYNTAX),
    }
    answer(async { confirmed.await.is_ok() })
}

fn answer(succeeds: impl Future<Output = bool> + Send + 'static) -> Answer {
    let outcome = async {
        let has_succeeded = succeeds.await;
        reply(move |out| if has_succeeded { out.int(1) } else { out.error(FAILED.text()) })
    };
    DeferredReply::new(outcome).before_next().answer()
}

/// Pauses epochs until the client ends the cut or leaves.
async fn pause(shard: Shard, begun: Confirmation, ended: oneshot::Receiver<Confirmation>) -> Option<()> {
    let term = shard.confirmed_term().await?;
    let _paused = Some(shard.pause_epochs_within(MAX_WAIT).await).filter(|pause| pause.is_settled)?;
    begun.send(()).ok()?;
    let confirmation = timeout(MAX_PAUSE, ended).await.ok()?.ok()?;
    // Another leader could have run epochs meanwhile.
    shard.confirmed_term().await.filter(|now| *now == term)?;
    confirmation.send(()).ok()
}
