//! The commands that the server runs itself: about connections, the server and the cluster.
//!
//! A file has the rows of its commands and their functions. A row also says when its command runs: see [`Timing`].

pub(crate) mod admin;
mod client;
mod cluster;
mod deferred_reply;
pub(crate) mod diagnostics;
pub(crate) mod endpoint;
pub(crate) mod proxy_protocol;
mod pubsub;
pub(crate) mod role;
pub(crate) mod scripting;
mod secrets;
pub(crate) mod session;
#[cfg(test)]
mod tests;
mod transaction;

pub(crate) use admin::sync::Export;
pub(crate) use client::check_name;
pub(crate) use client::tracking::restore_tracking;
pub(crate) use deferred_reply::{DeferredReply, Reply, UNBLOCKED, reply};
pub(crate) use diagnostics::debug::NOT_ALLOWED as DEBUG_NOT_ALLOWED;
pub(crate) use endpoint::is_upstream;
pub(crate) use kvorum_keyspace::command::integer;
pub(crate) use pubsub::not_for_subscribers;
pub(crate) use role::proxy::{ProxyStep, proxy_step};
pub(crate) use secrets::of_sentinel_set;
pub(crate) use transaction::{NOT_INSIDE_MULTI, Prepared};

use self::admin::{acl, config, migrate, persistence, server, sync};
use self::client::connection;
use self::cluster::{failover, replication, search};
use self::diagnostics::{debug, hotkeys, info, introspection, latency, memory, slowlog};
use self::proxy_protocol::link;
use self::scripting::script_debug;
use crate::client::auth::Author;
use crate::command::session::Session;
use crate::executor::audit;
use crate::port::PortContext;
use kvorum_keyspace::command::{Table, data};
use kvorum_keyspace::{Args, Command, Error, Flags, Run};
use kvorum_resp::RespSink;
use std::sync::LazyLock;

/// A command that is to run.
pub(crate) struct Call<'a> {
    pub(crate) session: &'a mut Session,
    pub(crate) command: &'static Command,
    /// The arguments, the name included. Their number fits the command's arity.
    pub(crate) args: Args<'a>,
    pub(crate) context: PortContext<'a>,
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
    Later(Box<DeferredReply>),
    /// The reply is that of this transaction.
    Run(Box<Prepared>),
}

/// The function of a command, and when it runs.
#[derive(Clone, Copy)]
struct Service {
    run: fn(Call<'_>) -> Answer,
    timing: fn(Args<'_>) -> Timing,
    in_cluster: bool,
    names_leaders: bool,
    selects_database: bool,
    uses_keys: bool,
    uses_counters: bool,
    lists_settings: bool,
    changes_settings: bool,
    is_uncounted: bool,
    scope: endpoint::Scope,
    proxy_step: Option<ProxyStep>,
    /// Whether its effect in a transaction depends on the outcome.
    needs_checkpoint: fn(&Session, &[Vec<u8>]) -> bool,
    /// Replaces `run` in a transaction, on every kind of port.
    schedule: Option<fn(Call<'_>) -> Answer>,
}

/// When a command runs, if earlier requests of its connection are not answered yet. Its reply always stands behind theirs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Timing {
    /// As soon as the request is read.
    AtOnce,
    /// After the earlier requests. Later commands on data go on meanwhile, because it changes nothing and does not count them.
    Observing,
    /// After the earlier requests and before the later ones. So INFO after SET shows exactly its effect.
    InOrder,
}

const fn timed(run: fn(Call<'_>) -> Answer, timing: fn(Args<'_>) -> Timing) -> Service {
    Service {
        run,
        timing,
        in_cluster: false,
        names_leaders: false,
        selects_database: false,
        uses_keys: false,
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

const fn at_once(run: fn(Call<'_>) -> Answer) -> Service {
    timed(run, |_| Timing::AtOnce)
}

const fn observing(run: fn(Call<'_>) -> Answer) -> Service {
    timed(run, |_| Timing::Observing)
}

const fn in_order(run: fn(Call<'_>) -> Answer) -> Service {
    timed(run, |_| Timing::InOrder)
}

impl Service {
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

    /// It reads or changes keys of the selected database.
    const fn using_keys(self) -> Service {
        Service { uses_keys: true, ..self }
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
pub(crate) fn table() -> &'static Table {
    &TABLE
}

/// The command with this name, in upper or lower case.
pub fn lookup(name: &[u8]) -> Option<&'static Command> {
    TABLE.lookup(name)
}

/// Whether an endpoint cannot answer this command before it belongs to a cluster.
pub(crate) fn needs_cluster(command: &Command) -> bool {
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
pub(crate) fn uses_counters(command: &Command) -> bool {
    service(command).is_some_and(|service| service.uses_counters)
}

/// Whether the command is CONFIG GET.
fn lists_settings(command: &Command) -> bool {
    service(command).is_some_and(|service| service.lists_settings)
}

/// Whether the command is CONFIG SET.
pub(crate) fn changes_settings(command: &Command) -> bool {
    service(command).is_some_and(|service| service.changes_settings)
}

/// Whether the statistics omit this command.
pub(crate) fn is_uncounted(command: &Command) -> bool {
    service(command).is_some_and(|service| service.is_uncounted)
}

/// Runs a command of this crate.
pub(crate) fn run(call: Call<'_>) -> Answer {
    audit(&call.session.client, call.command, call.args);
    role::dispatch(call, run_without_service)
}

fn run_without_service(call: Call<'_>) -> Answer {
    if call.command.flags.has(Flags::SEARCHES) {
        search::in_all_shards(call)
    } else if call.session.debugging.intercepts(call.command) {
        script_debug::run(call)
    } else {
        // DEBUG in a transaction, with an unknown subcommand.
        call.command.resolve(call.args).and(Err(Error::SYNTAX))
    }
}

fn run_service(
    run: fn(Call<'_>) -> Answer,
    Call { session, command, args, context, out }: Call<'_>,
) -> Answer {
    match run(Call { session, command, args, context, out })? {
        Next::Later(later) if later.confirms_author => match context.node.cloned() {
            Some(node) => later.after_confirming(Author::new(&session.client, command, args), node).answer(),
            None => Ok(Next::Later(later)),
        },
        next => Ok(next),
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
