//! The points at which the connection of a proxy waits for a server, and the commands that need one.

use crate::client::pubsub::Kind;
use crate::command::session::Session;
use crate::command::{is_upstream, service};
use crate::port::Port;
use crate::stats::notices::Notice;
use futures::future::BoxFuture;
use kvorum_keyspace::{Args, Command, Flags, Outcome};

/// One client's way to the servers. While none answers, each future waits at most for the hold time.
pub trait Relay: Sync {
    /// Waits for the first contact with the cluster.
    fn discovered(&self) -> BoxFuture<'_, Outcome>;

    /// If the client's cached rules deny a request, has a server log that, and refreshes the rules.
    fn recheck<'a>(&'a self, session: &Session, port: &Port, args: Args<'a>) -> BoxFuture<'a, ()>;

    /// Whether a command has to follow all earlier replies, and [`prepare`](Self::prepare).
    fn involves_server(&self, session: &Session, command: &Command) -> bool;

    /// Does the server's part of a command, or of the commands that EXEC is about to run.
    fn prepare(
        &self,
        session: &Session,
        port: &Port,
        command: &'static Command,
        args: Args<'_>,
    ) -> BoxFuture<'_, Outcome>;

    /// Waits until a server has the last message of the client's scripts and transactions.
    fn flush_publications(&self) -> BoxFuture<'static, ()>;

    /// Whether the client has published since the last call.
    fn take_has_published(&self) -> bool;

    /// Changes what a server pushes to the client. Earlier pushes are in the client's outbox afterwards.
    fn listen(&self, change: ListenChange) -> BoxFuture<'_, Outcome>;

    /// Tells a server, in the background, that the client needs attention.
    fn report(&self, notice: Notice, description: &[u8]);
}

/// Whether a forwarded command is part of a transaction, and what else that contains. The numbers are part of
/// the `KVORUM RUN` protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum RunContext {
    #[default]
    Request = 0,
    Transaction = 1,
    BesideData = 2,
}

/// A change to the messages that a client receives.
#[derive(Debug)]
pub enum ListenChange {
    Subscribe(Kind, Vec<Vec<u8>>),
    /// Without names, it ends all subscriptions of the kind.
    Unsubscribe(Kind, Vec<Vec<u8>>),
    Monitor,
    /// Changes nothing, and only waits for earlier pushes.
    Flush,
    /// Changes nothing, and waits until the servers have the earlier changes.
    Confirm,
    /// Ends the subscriptions, and the MONITOR, that the client's session does not have.
    Prune,
    /// Ends all subscriptions and MONITOR.
    Reset,
}

/// What a proxy does for a command apart from running or forwarding it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProxyStep {
    Auth,
    Hello,
    Monitor,
    Ping,
    Reset,
    Subscription(Kind),
    /// Servers do not accept it from a proxy.
    Rejected,
}

pub fn proxy_step(command: &Command) -> Option<ProxyStep> {
    service(command)?.proxy_step
}

/// Whether a proxy sends this command to a server with KVORUM RUN.
pub fn is_forwarded(command: &Command) -> bool {
    is_upstream(command) && !command.flags.has(Flags::PUBLISHES) && !is_prepared(command)
}

/// Whether a proxy waits for a server, and then runs the handler itself.
pub fn is_prepared(command: &Command) -> bool {
    !matches!(proxy_step(command), None | Some(ProxyStep::Ping | ProxyStep::Rejected))
}

/// Whether a proxy's monitors get the command from the server that runs it.
pub(crate) fn is_monitored_upstream(command: &Command) -> bool {
    let flags = [Flags::PUBLISHES, Flags::SUBSCRIPTION, Flags::BEGINS_TRANSACTION, Flags::RUNS_TRANSACTION];
    matches!(command.run, kvorum_keyspace::Run::Read(_) | kvorum_keyspace::Run::Write(_))
        || proxy_step(command) == Some(ProxyStep::Auth)
        || flags.into_iter().any(|flag| command.flags.has(flag))
        || is_forwarded(command)
}

/// Whether only the proxy counts the calls of a server command, because no server receives them as such.
pub fn is_counted_locally(command: &Command) -> bool {
    !is_remote(command) && proxy_step(command) != Some(ProxyStep::Monitor)
}

/// Whether a proxy passes the command to a server, and runs no handler.
pub fn is_remote(command: &Command) -> bool {
    command.flags.has(Flags::PUBLISHES) || is_forwarded(command)
}
