//! Reads the state of `import-mode` on this server.
//!
//! While it needs the mode, `kvorum import` keeps a named connection active.

use std::time::Duration;

use kvorum_frontend::ServerStatus;
use kvorum_node::Node;

/// The importer sends a heartbeat every second.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn is_mode_on(node: &Node) -> bool {
    node.view().is_some_and(|view| kvorum_cluster::is_importing(&view.topology.settings))
}

/// Whether an importer is sending heartbeats to this server. `None` while the mode is off.
pub(crate) fn has_importer(node: &Node, status: &ServerStatus) -> Option<bool> {
    is_mode_on(node).then(|| status.all_ports().iter().any(|port| port.has_importer(HEARTBEAT_TIMEOUT)))
}
