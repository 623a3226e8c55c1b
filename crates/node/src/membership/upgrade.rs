//! The active level of a cluster: asks servers for their versions before it is raised, and records it afterwards. See `docs/upgrade.md`.
//!
//! Contract: the level is raised only to one that every server of the topology has just reported. A server that goes
//! back between its report and the entry stops at that entry, and the others refuse it until it is upgraded again.

use crate::local::LocalServer;
use crate::local::views::Views;
use crate::peer::rpc::{Answer, Call, PeerRpc};
use crate::peer::versions::Build;
use kvorum_cluster::{BASE_LEVEL, Server, ServerId, Topology};
use kvorum_proto::admin as rpc;
use std::sync::Arc;
use std::time::Duration;
use tracing::{info, warn};

/// Time-out for the version of a server.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Pause after the identity could not be written.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The job that records the active level in the data directory.
pub(crate) struct LevelRecorder {
    pub(crate) local: Arc<LocalServer>,
    pub(crate) views: Arc<Views>,
}

impl LevelRecorder {
    /// Writes each new active level into the identity, so that an older program refuses the directory at its start.
    pub(crate) async fn run(self) {
        let mut views = self.views.subscribe();
        loop {
            let level = views.borrow_and_update().as_ref().map_or(BASE_LEVEL, |view| view.topology.level);
            match self.local.record_level(level) {
                Ok(true) => info!(level, "the data directory has the cluster's level"),
                Ok(false) => {}
                Err(error) => {
                    warn!(%error, level, "the cluster's level cannot be recorded");
                    tokio::time::sleep(RETRY_PAUSE).await;
                    continue;
                }
            }
            if views.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Asks a server for the build that it runs now. One that is down may come back with an older program.
pub(super) async fn present_build(
    local: &LocalServer,
    peer_rpc: &dyn PeerRpc,
    topology: &Topology,
    server: &Server,
) -> Result<(ServerId, Build), String> {
    let id = server.id;
    if local.identity().server_id == Some(id) {
        return Ok((id, local.config().build.clone()));
    }
    let describe = Call::Describe(rpc::DescribeRequest {});
    match peer_rpc.call(id, &server.peer_addr(), describe, DESCRIBE_TIMEOUT).await {
        Ok(Answer::Describe(found)) if found.cluster_id == topology.cluster_id && found.server_id == id.0 => {
            Ok((id, Build::reported(found.build)))
        }
        _ => Err(format!(
            "server {id} does not report its version: start it, or remove it with `kvorum cluster remove --id {id}`"
        )),
    }
}
