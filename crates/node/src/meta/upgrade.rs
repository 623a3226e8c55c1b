//! The active level of a cluster: asks servers for their versions before it is raised, and records it afterwards. See `docs/upgrade/rolling.md`.
//!
//! Contract: the level is raised only to one that every server of the topology has just reported. A server that goes
//! back between its report and the entry stops at that entry, and the others refuse it until it is upgraded again.

use crate::control::rpc::PeerRpc;
use crate::control::version::Build;
use crate::control::{ControlError, Rejection};
use crate::health::budgets::Budgets;
use crate::local::LocalServer;
use crate::local::access::members::PeerPort;
use crate::local::views::Views;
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
                Ok(true) => info!(level, "feature level recorded in the data directory"),
                Ok(false) => {}
                Err(error) => {
                    warn!(%error, level, "cannot record the feature level");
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

/// What a server says about itself before an upgrade is finished.
pub(super) struct Report {
    pub(super) server: ServerId,
    pub(super) build: Build,
    pub(super) recount: rpc::Recount,
    pub(super) port: Option<PeerPort>,
}

/// Asks a server for the build that it runs now, and for its recount. One that is down may come back with an older program.
pub(super) async fn report(
    local: &LocalServer,
    budgets: &Budgets,
    peer_rpc: &dyn PeerRpc,
    topology: &Topology,
    server: &Server,
) -> Result<Report, ControlError> {
    let id = server.id;
    if local.identity().server_id == Some(id) {
        let config = local.config();
        let port = PeerPort::of(config);
        return Ok(Report { server: id, build: config.build.clone(), recount: budgets.recount(), port });
    }
    let describe = rpc::DescribeRequest { with_recount: true };
    match peer_rpc.call(id, &server.peer_addr(), describe, DESCRIBE_TIMEOUT).await {
        Ok(found) if found.cluster_id == topology.cluster_id && found.server_id == id.0 => Ok(Report {
            server: id,
            build: Build::reported(found.build),
            recount: *found.recount.unwrap_or_default(),
            port: found.peer_port.map(PeerPort::from),
        }),
        _ => Err(Rejection::VersionUnknown(id).into()),
    }
}
