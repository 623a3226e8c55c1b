//! Server commands on a base port without a replica, in cluster mode. Cluster clients use it as a seed, so
//! the first shard's leader answers the commands that concern one node.

use super::leaders::forward_as_is;
use crate::command::session::Session;
use crate::command::{Answer, Call};
use kvorum_keyspace::{Command, Slot};

/// Whether the first shard's leader answers this client's command.
pub(in crate::command) fn is_forwarded(session: &Session, command: &Command) -> bool {
    session.is_at_base_port()
        && matches!(command.container(), "cluster" | "info" | "role" | "debug" | "migrate")
}

pub(in crate::command) fn forward(call: Call<'_>) -> Answer {
    let view = call.context.replica.map(|replica| replica.view());
    let slot = view.and_then(|view| view.topology.shards.first()?.slots.iter().next());
    forward_as_is(&call, slot.or(Slot::new(0)))
}
