//! Server commands at an endpoint, which looks like one Redis on every server and proxy.
//!
//! A command's row states its `Scope`. Commands that involve other servers return a
//! [remote](super::DeferredReply::remote) reply.

pub mod topology;

use super::{Call, Handler, Service, cluster, service};
use kvorum_cluster::Mode;
use kvorum_keyspace::{Command, Error, Slot, home_slot};
use kvorum_replica::StandaloneFeature;

/// Where a command runs when an endpoint receives it.
#[derive(Clone, Copy)]
pub(super) enum Scope {
    /// In the process that has the connection, as on a data port.
    Process,
    /// Like `Process`, with another handler, which shows the cluster as one node.
    Topology(Handler),
    /// On one server, as on a data port. A proxy forwards this scope and the following ones.
    Server,
    /// On one server, whose handler involves other servers.
    Cluster,
}

impl Service {
    pub(super) const fn as_one_node(self, handler: Handler) -> Service {
        Service { scope: Scope::Topology(handler), ..self }
    }

    pub(super) const fn on_server(self) -> Service {
        Service { scope: Scope::Server, ..self }
    }

    pub(super) const fn across_servers(self) -> Service {
        Service { scope: Scope::Cluster, ..self }
    }

    /// The function that runs the command at an endpoint, if that differs from a data port's and needs no other server.
    pub fn endpoint_handler(&self) -> Option<Handler> {
        match self.scope {
            Scope::Topology(handler) => Some(handler),
            Scope::Process | Scope::Server if self.in_cluster => {
                Some(|call| match call.context.original_mode() {
                    Mode::Standalone => Err(cluster::DISABLED),
                    Mode::Cluster => Err(needs_data_port(call.command)),
                })
            }
            Scope::Process | Scope::Server | Scope::Cluster => None,
        }
    }

    /// Whether the reply at an endpoint may have to wait for other servers.
    pub fn is_remote(&self) -> bool {
        matches!(self.scope, Scope::Cluster)
    }
}

/// Whether a proxy forwards this server command or label query to a server's endpoint.
pub(crate) fn is_upstream(command: &Command) -> bool {
    match service(command) {
        Some(service) => !matches!(service.scope, Scope::Process | Scope::Topology(_)),
        None => command.flags.has(kvorum_keyspace::Flags::SEARCHES),
    }
}

/// Whether a server's endpoint answers this command by itself.
pub fn is_immediate(command: &Command) -> bool {
    service(command).is_some_and(|service| !service.is_remote())
}

/// The home slot of the client's database, if that is pinned.
pub fn pinned_slot(call: &Call<'_>) -> Option<Slot> {
    home_slot(call.session.client.db()).filter(|_| call.context.mode() == Mode::Cluster)
}

/// Rejects a command that an endpoint runs only in standalone mode, or notes who uses it.
pub fn require_standalone(call: &Call<'_>) -> Result<(), Error> {
    if call.context.mode() == Mode::Cluster {
        return Err(needs_data_port(call.command));
    }
    call.context
        .port
        .server
        .standalone_uses
        .record(StandaloneFeature::ServerCommand, call.session.client.label());
    Ok(())
}

/// The error for a command that is about a single shard or node.
pub(super) fn needs_data_port(command: &Command) -> Error {
    Error::owned(format!(
        "ERR {} is not available at the endpoint in cluster mode: send it to a shard's data port",
        display_name(command)
    ))
}

fn display_name(command: &Command) -> String {
    command.name.to_ascii_uppercase().replace('|', " ")
}

/// The text of an encoded reply, if it is an error.
pub fn error_of(reply: &[u8]) -> Option<&[u8]> {
    reply.strip_prefix(b"-")?.strip_suffix(b"\r\n")
}
