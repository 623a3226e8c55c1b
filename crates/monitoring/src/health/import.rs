//! Distinguishes a running import from an `import-mode` that was left on.
//!
//! While it needs the mode, `kvorum import` keeps a named connection active.

use std::time::Duration;

use kvorum_cluster::IMPORT_MODE;
use kvorum_frontend::ServerStatus;
use kvorum_node::Node;

use super::problems::{Found, Level, found, remedy};

/// The importer sends a heartbeat every second.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of `import-mode` in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ImportState {
    Off,
    Running,
    Orphaned,
}

impl ImportState {
    /// `reports` has each server's [`has_importer`], or `None` if its version does not report it.
    pub(crate) fn of(node: &Node, mut reports: impl Iterator<Item = Option<bool>>) -> ImportState {
        if !is_mode_on(node) {
            ImportState::Off
        } else if reports.all(|has_importer| has_importer == Some(false)) {
            ImportState::Orphaned
        } else {
            ImportState::Running
        }
    }

    /// `address` is a client address of the cluster.
    pub(crate) fn problem(self, address: Option<&str>) -> Option<Found> {
        let (level, title, action) = match self {
            ImportState::Off => return None,
            ImportState::Running => (Level::Advice, "An import is in progress", "Finish the cutover"),
            ImportState::Orphaned => (
                Level::Risk,
                "import-mode is on, but no importer is running",
                "Rerun the import to resume it",
            ),
        };
        let means = "Expiration and eviction are suspended: locks and sessions outlive their TTL.";
        let command = address.map(|address| format!("kvorum import --abandon --to {address}"));
        let remedies = vec![remedy(format!("{action}, or abandon the import and keep its keys:"), command)];
        Some(found(level, title.to_owned(), None, means, remedies))
    }
}

pub(crate) fn is_mode_on(node: &Node) -> bool {
    node.view().is_some_and(|view| view.topology.setting(IMPORT_MODE) == 1)
}

/// Whether an importer is sending heartbeats to this server. `None` while the mode is off.
pub(crate) fn has_importer(node: &Node, status: &ServerStatus) -> Option<bool> {
    is_mode_on(node).then(|| status.all_ports().iter().any(|port| port.has_importer(HEARTBEAT_TIMEOUT)))
}
