//! The commands that the server runs itself: about connections, the server and the cluster.
//!
//! A file has the rows of its commands and their functions. A row also says when its command runs: at once, or after the replies to all
//! earlier requests of the connection ([`in_order`]). So an INFO after a SET shows its effect.

mod acl;
mod client;
mod cluster;
mod config;
mod connection;
mod debug;
mod failover;
pub(crate) mod info;
mod introspection;
mod latency;
mod later;
mod memory;
mod persistence;
mod pubsub;
mod replication;
mod secrets;
mod server;
mod slowlog;
#[cfg(test)]
mod tests;
mod transaction;

pub(crate) use client::check_name;
pub(crate) use debug::NOT_ALLOWED as DEBUG_NOT_ALLOWED;
pub(crate) use kvorum_keyspace::command::integer;
pub(crate) use later::{Later, Reply, UNBLOCKED, reply};
pub(crate) use pubsub::not_for_subscribers;
pub(crate) use transaction::refused_in_multi;

use crate::client::session::Session;
use crate::port::PortContext;
use crate::resp::RespSink;
use kvorum_cluster::Mode;
use kvorum_keyspace::command::transaction::Transaction;
use kvorum_keyspace::command::{Table, data};
use kvorum_keyspace::{Args, Command, Error, Run};
use std::sync::LazyLock;

/// A command that is to run.
pub(crate) struct Call<'a> {
    pub(crate) session: &'a mut Session,
    pub(crate) command: &'static Command,
    /// The arguments, the name included. Their number fits the command's arity.
    pub(crate) args: Args<'a>,
    pub(crate) place: PortContext<'a>,
    pub(crate) out: &'a mut RespSink,
}

/// The result of a command that has written its reply. An error is the reply of a command that has written none.
pub(crate) type Answer = Result<Next, Error>;

/// The reply is written.
const DONE: Answer = Ok(Next::Continue);

/// How a connection continues after a command.
pub(crate) enum Next {
    /// Handle the next request.
    Continue,
    /// Close the connection once all replies are written.
    Close,
    /// The reply comes later.
    Later(Box<Later>),
    /// The reply is that of this transaction.
    Run(Box<Transaction>),
}

/// The function of a command, and when it runs.
#[derive(Clone, Copy)]
struct Service {
    run: fn(Call<'_>) -> Answer,
    in_order: bool,
    in_cluster: bool,
}

/// Runs as soon as the request is read. The reply still takes its place behind those to earlier requests.
const fn at_once(run: fn(Call<'_>) -> Answer) -> Service {
    Service { run, in_order: false, in_cluster: false }
}

/// Runs after the replies to all earlier requests, because it shows what they may have changed, or has a large reply.
const fn in_order(run: fn(Call<'_>) -> Answer) -> Service {
    Service { run, in_order: true, in_cluster: false }
}

impl Service {
    /// Answers an error in standalone mode.
    const fn in_cluster(self) -> Service {
        Service { in_cluster: true, ..self }
    }
}

/// A row for a command of this crate.
const fn serve(name: &'static str, arity: i8, service: &'static Service) -> Command {
    Command::new(name, arity, Run::Server(service))
}

/// All commands of a data port. The rows here come first, because MEMORY and DEBUG have more subcommands here than on bare data.
static TABLE: LazyLock<Table> = LazyLock::new(|| {
    let own = [
        connection::COMMANDS,
        acl::COMMANDS,
        client::COMMANDS,
        cluster::COMMANDS,
        config::COMMANDS,
        debug::COMMANDS,
        failover::COMMANDS,
        info::COMMANDS,
        introspection::COMMANDS,
        latency::COMMANDS,
        memory::COMMANDS,
        persistence::COMMANDS,
        pubsub::COMMANDS,
        replication::COMMANDS,
        server::COMMANDS,
        slowlog::COMMANDS,
        transaction::COMMANDS,
    ];
    Table::new(own.into_iter().flatten().chain(data().commands().iter().copied()))
});

/// The table of all commands of a data port.
pub(crate) fn table() -> &'static Table {
    &TABLE
}

/// The command with this name, in upper or lower case.
pub(crate) fn lookup(name: &[u8]) -> Option<&'static Command> {
    TABLE.lookup(name)
}

/// Whether a command of this crate runs after the replies to all earlier requests.
pub(crate) fn is_in_order(command: &Command) -> bool {
    service(command).is_some_and(|service| service.in_order)
}

/// Runs a command of this crate.
pub(crate) fn run(call: Call<'_>) -> Answer {
    match service(call.command) {
        Some(service) if service.in_cluster && call.place.mode() == Mode::Standalone => {
            Err(cluster::DISABLED)
        }
        Some(service) => (service.run)(call),
        None => Err(Error::SYNTAX),
    }
}

fn service(command: &Command) -> Option<&'static Service> {
    match command.run {
        Run::Server(service) => service.downcast_ref(),
        _ => None,
    }
}

/// Answers HELP of a container.
fn help(call: Call<'_>) -> Answer {
    let container = lookup(call.args[0]).ok_or(Error::SYNTAX)?;
    kvorum_keyspace::command::help::write(container, call.out);
    DONE
}
