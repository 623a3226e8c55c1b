//! Finds the function of a server command by the name of its row.

use super::cluster::search;
use super::endpoint::leaders;
use super::endpoint::servers::Ports;
use crate::backend::vacancy::OnServer;
use crate::users::confirm::confirm;
use kvorum_connection::client::auth::Author;
use kvorum_connection::command::{Answer, Call, Handler, Next, run_without_service, service};
use kvorum_keyspace::{Command, Flags};
use std::collections::HashMap;
use std::sync::LazyLock;

static BY_NAME: LazyLock<HashMap<&str, &Handlers>> = LazyLock::new(|| {
    super::HANDLERS.iter().copied().flatten().map(|handlers| (handlers.name, handlers)).collect()
});

/// The functions of one command.
#[derive(Clone, Copy)]
pub(crate) struct Handlers {
    name: &'static str,
    on_data_port: Handler,
    at_endpoint: Handler,
    part: Option<Part>,
}

/// What each server runs for the endpoint's function.
#[derive(Clone, Copy)]
pub(super) struct Part {
    pub(super) ports: Ports,
    pub(super) run: Handler,
}

/// A command that runs in the same way on a data port and at the endpoint.
pub(crate) const fn handle(name: &'static str, run: Handler) -> Handlers {
    Handlers { name, on_data_port: run, at_endpoint: run, part: None }
}

impl Handlers {
    pub(super) const fn at_endpoint(self, at_endpoint: Handler) -> Handlers {
        Handlers { at_endpoint, ..self }
    }

    /// At the endpoint, it runs on the leader in standalone mode, and is rejected in cluster mode.
    pub(super) const fn on_standalone_leader(self) -> Handlers {
        self.at_endpoint(leaders::standalone_only)
    }

    /// At the endpoint, `gather` has every server run the command on some of its ports.
    pub(super) const fn on_servers(self, ports: Ports, gather: Handler) -> Handlers {
        self.in_parts(ports, self.on_data_port, gather)
    }

    /// The same, with another function for those ports.
    pub(super) const fn in_parts(self, ports: Ports, run: Handler, gather: Handler) -> Handlers {
        Handlers { part: Some(Part { ports, run }), ..self.at_endpoint(gather) }
    }
}

pub(crate) fn run_on_data_port(call: Call<'_>) -> Answer {
    run(call, |handlers| handlers.on_data_port)
}

pub(crate) fn run_at_endpoint(call: Call<'_>) -> Answer {
    match service(call.command).and_then(|service| service.endpoint_handler()) {
        Some(handler) => handler(call),
        None => run(call, |handlers| handlers.at_endpoint),
    }
}

pub(super) fn part_of(command: &Command) -> Option<Part> {
    BY_NAME.get(command.name)?.part
}

fn run(call: Call<'_>, choose: fn(&Handlers) -> Handler) -> Answer {
    let handler = match service(call.command) {
        Some(service) if service.is_run_by_server => choose(BY_NAME[call.command.name]),
        Some(service) => service.run,
        None if call.command.flags.has(Flags::SEARCHES) => search::in_all_shards,
        None => run_without_service,
    };
    let Call { session, command, args, context, out } = call;
    match handler(Call { session, command, args, context, out })? {
        Next::Later(later)
            if later.confirms_author
                && let Some(node) = context.node() =>
        {
            let author = Author::new(&session.client, command, args);
            let node = node.clone();
            later.after(async move { confirm(&author, &node).await }).answer()
        }
        next => Ok(next),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn each_row_that_a_server_runs_has_its_functions() {
        let commands = kvorum_connection::command::table().commands().iter();
        let rows = commands.flat_map(|command| std::iter::once(*command).chain(command.subcommands));
        let mut names = BTreeSet::new();
        for row in rows {
            let Some(service) = service(row).filter(|service| service.is_run_by_server) else { continue };
            names.insert(row.name);
            assert!(part_of(row).is_none() || service.is_remote(), "{}", row.name);
        }
        assert_eq!(names, BY_NAME.keys().copied().collect());
    }
}
