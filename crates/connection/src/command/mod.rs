//! The commands that the server runs itself: about connections, the server and the cluster.
//!
//! A file has the rows of its commands, and the functions that a proxy runs too. A row also says when its command runs:
//! see [`Timing`]. The functions of the [`by_server`] rows are in the file of the same name in `kvorum-frontend`.

pub mod admin;
pub mod client;
pub mod cluster;
mod deferred_reply;
pub mod diagnostics;
pub mod endpoint;
pub mod proxy_protocol;
pub mod pubsub;
pub mod role;
pub mod scripting;
mod secrets;
pub mod session;
#[cfg(test)]
mod tests;
pub mod transaction;

pub use crate::command::role::relay::ProxyStep;
pub use crate::command::role::relay::proxy_step;
use crate::port::PortContext;
pub(crate) use admin::sync::Export;
pub(crate) use client::check_name;
pub(crate) use client::tracking::restore_tracking;
pub use deferred_reply::DeferredReply;
pub use deferred_reply::Reply;
pub(crate) use deferred_reply::UNBLOCKED;
pub use deferred_reply::reply;
pub use diagnostics::debug::NOT_ALLOWED as DEBUG_NOT_ALLOWED;
pub(crate) use endpoint::is_upstream;
pub use kvorum_keyspace::command::integer;
pub(crate) use pubsub::not_for_subscribers;
pub(crate) use secrets::of_sentinel_set;
pub use transaction::NOT_INSIDE_MULTI;
pub(crate) use transaction::Prepared;

use self::admin::{acl, config, migrate, persistence, server, sync};
use self::client::connection;
use self::cluster::{failover, replication};
use self::diagnostics::{debug, hotkeys, info, introspection, latency, memory, slowlog};
use self::proxy_protocol::link;
use self::scripting::script_debug;
use crate::command::session::Session;
use crate::executor::audit;
use kvorum_keyspace::command::{Table, data};
use kvorum_keyspace::{Args, Command, Error, Run, Sink};
use kvorum_resp::RespSink;
use std::sync::{Arc, LazyLock};

/// A command that is to run.
pub struct Call<'a> {
    pub session: &'a mut Session,
    pub command: &'static Command,
    /// The arguments, the name included. Their number fits the command's arity.
    pub args: Args<'a>,
    pub context: PortContext<'a>,
    pub out: &'a mut RespSink,
}

/// The result of a command that has written its reply. An error is the reply of a command that has written none.
pub type Answer = Result<Next, Error>;

/// The function of a command.
pub type Handler = fn(Call<'_>) -> Answer;

pub const NEEDS_SERVER: Error =
    Error::new("ERR this command is not available through a proxy: connect to a server");

/// The reply is written.
pub const DONE: Answer = Ok(Next::Continue);

/// How a connection continues after a command.
pub enum Next {
    /// Handle the next request.
    Continue,
    /// Close the connection once all replies are written.
    Close,
    /// The reply comes later.
    Later(Box<DeferredReply>),
    /// The reply is that of this transaction.
    Run(Box<Prepared>),
}

/// The function of a command, and when it runs.
#[derive(Clone, Copy)]
pub struct Service {
    /// The function in a process that has no other one.
    pub run: Handler,
    /// A server has its own function, which may use the node.
    pub is_run_by_server: bool,
    pub(crate) timing: fn(Args<'_>) -> Timing,
    pub in_cluster: bool,
    names_leaders: bool,
    selects_database: bool,
    uses_counters: bool,
    lists_settings: bool,
    changes_settings: bool,
    is_uncounted: bool,
    scope: endpoint::Scope,
    pub(crate) proxy_step: Option<ProxyStep>,
    /// Whether its effect in a transaction depends on the outcome.
    needs_checkpoint: fn(&Session, &[Vec<u8>]) -> bool,
    /// Replaces `run` in a transaction, on every kind of port.
    schedule: Option<fn(Call<'_>) -> Answer>,
}

/// When a command runs, if earlier requests of its connection are not answered yet. Its reply always stands behind theirs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Timing {
    /// As soon as the request is read.
    AtOnce,
    /// After the earlier requests. Later commands on data go on meanwhile, because it changes nothing and does not count them.
    Observing,
    /// After the earlier requests and before the later ones. So INFO after SET shows exactly its effect.
    InOrder,
}

pub const fn timed(run: fn(Call<'_>) -> Answer, timing: fn(Args<'_>) -> Timing) -> Service {
    Service {
        run,
        is_run_by_server: false,
        timing,
        in_cluster: false,
        names_leaders: false,
        selects_database: false,
        uses_counters: false,
        lists_settings: false,
        changes_settings: false,
        is_uncounted: false,
        scope: endpoint::Scope::Process,
        proxy_step: None,
        needs_checkpoint: |_, _| false,
        schedule: None,
    }
}

pub const AT_ONCE: fn(Args<'_>) -> Timing = |_| Timing::AtOnce;
pub const OBSERVING: fn(Args<'_>) -> Timing = |_| Timing::Observing;
pub const IN_ORDER: fn(Args<'_>) -> Timing = |_| Timing::InOrder;

/// A command whose function is in `kvorum-frontend`.
pub const fn by_server(timing: fn(Args<'_>) -> Timing) -> Service {
    Service { is_run_by_server: true, ..timed(|_| Err(NEEDS_SERVER), timing) }
}

pub const fn at_once(run: fn(Call<'_>) -> Answer) -> Service {
    timed(run, AT_ONCE)
}

pub const fn observing(run: fn(Call<'_>) -> Answer) -> Service {
    timed(run, OBSERVING)
}

pub const fn in_order(run: fn(Call<'_>) -> Answer) -> Service {
    timed(run, IN_ORDER)
}

impl Service {
    /// The function of a [`by_server`] command in a proxy that does not forward it.
    const fn or_else(self, run: Handler) -> Service {
        Service { run, ..self }
    }

    /// Answers an error in standalone mode.
    const fn in_cluster(self) -> Service {
        Service { in_cluster: true, ..self }
    }

    /// A proxy treats it specially.
    const fn in_proxy(self, step: ProxyStep) -> Service {
        Service { proxy_step: Some(step), ..self }
    }

    /// It changes the connection's database, so its reply depends on the cluster's number of databases.
    const fn selecting_database(self) -> Service {
        Service { selects_database: true, ..self }
    }

    /// It shows or resets the counters of commands.
    const fn using_counters(self) -> Service {
        Service { uses_counters: true, ..self }
    }

    /// Its arguments are patterns for the names of settings.
    const fn listing_settings(self) -> Service {
        Service { lists_settings: true, ..self }
    }

    /// Its arguments are the names and new values of settings.
    const fn changing_settings(self) -> Service {
        Service { changes_settings: true, ..self }
    }

    /// It is left out of the statistics, because it only polls or carries what counts instead.
    const fn uncounted(self) -> Service {
        Service { is_uncounted: true, ..self }
    }

    /// It changes the session, which an aborted transaction has to undo.
    const fn stateful(self) -> Service {
        self.stateful_if(|_, _| true)
    }

    /// The same, depending on its arguments and on the session before EXEC.
    const fn stateful_if(self, needs_checkpoint: fn(&Session, &[Vec<u8>]) -> bool) -> Service {
        Service { needs_checkpoint, ..self }
    }

    /// In a transaction, `schedule` replies, and the command runs after the commit.
    const fn scheduled_by(self, schedule: fn(Call<'_>) -> Answer) -> Service {
        Service { schedule: Some(schedule), ..self.stateful() }
    }

    /// Clients route by its reply.
    const fn naming_leaders(self) -> Service {
        Service { names_leaders: true, ..self }
    }
}

/// A row for a command of this crate.
pub const fn serve(name: &'static str, arity: i8, service: &'static Service) -> Command {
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
        link::COMMANDS,
        memory::COMMANDS,
        migrate::COMMANDS,
        persistence::COMMANDS,
        pubsub::COMMANDS,
        replication::COMMANDS,
        server::COMMANDS,
        slowlog::COMMANDS,
        hotkeys::COMMANDS,
        sync::COMMANDS,
        transaction::COMMANDS,
    ];
    Table::new(own.into_iter().flatten().chain(data().commands().iter().copied()))
});

/// The table of all commands of a data port.
pub fn table() -> &'static Table {
    &TABLE
}

/// The command with this name, in upper or lower case.
pub fn lookup(name: &[u8]) -> Option<&'static Command> {
    TABLE.lookup(name)
}

/// Whether an endpoint cannot answer this command before it belongs to a cluster.
pub fn needs_cluster(command: &Command) -> bool {
    command.is_read() || command.is_write() || selects_database(command)
}

/// Whether the command is SELECT.
pub(crate) fn selects_database(command: &Command) -> bool {
    service(command).is_some_and(|service| service.selects_database)
}

/// Whether clients route by the reply of this command.
pub(crate) fn names_leaders(command: &Command) -> bool {
    service(command).is_some_and(|service| service.names_leaders)
}

/// Whether a proxy has to report its counts before this command runs.
pub fn uses_counters(command: &Command) -> bool {
    service(command).is_some_and(|service| service.uses_counters)
}

/// Whether the command is CONFIG GET.
pub(crate) fn lists_settings(command: &Command) -> bool {
    service(command).is_some_and(|service| service.lists_settings)
}

/// Whether the command is CONFIG SET.
pub fn changes_settings(command: &Command) -> bool {
    service(command).is_some_and(|service| service.changes_settings)
}

/// Whether the statistics omit this command.
pub(crate) fn is_uncounted(command: &Command) -> bool {
    service(command).is_some_and(|service| service.is_uncounted)
}

/// Runs a command that the session answers.
pub fn run(call: Call<'_>) -> Answer {
    audit(&call.session.client, call.command, call.args);
    if call.session.sees_one_database(call.command, call.args, call.context) {
        call.out.map(1);
        call.out.bulk(call.args[2]);
        call.out.bulk(b"1");
        return DONE;
    }
    Arc::clone(&call.session.role).run(call)
}

/// Runs a command on data that the session answers in every role.
pub fn run_without_service(call: Call<'_>) -> Answer {
    if call.session.debugging.intercepts(call.command) {
        return script_debug::run(call);
    }
    // DEBUG in a transaction, with an unknown subcommand.
    call.command.resolve(call.args).and(Err(Error::SYNTAX))
}

/// What the row of a command that is not one on data says about it.
pub fn service(command: &Command) -> Option<&'static Service> {
    match command.run {
        Run::Server(service) => service.downcast_ref(),
        _ => None,
    }
}

/// Answers HELP of a container.
pub fn help(call: Call<'_>) -> Answer {
    let container = lookup(call.args[0]).ok_or(Error::SYNTAX)?;
    kvorum_keyspace::command::help::write(container, call.out);
    DONE
}
