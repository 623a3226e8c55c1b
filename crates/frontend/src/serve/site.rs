//! Tells the endpoint of a server when its site cannot serve clients.

use kvorum_connection::port::Port;
use kvorum_node::{Node, SiteState};
use std::sync::Arc;

/// Keeps the endpoint of a server current, until the future is dropped.
pub(crate) async fn follow_site(endpoint: Arc<Port>, node: Node) {
    let mut changes = node.backup_status().subscribe();
    let mut views = node.views();
    loop {
        endpoint.set_replaced(node.is_replaced());
        endpoint.server.is_blocked.set(matches!(node.site_state(), SiteState::Blocked(_)));
        let changed = tokio::select! {
            changed = changes.changed() => changed,
            changed = views.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}
