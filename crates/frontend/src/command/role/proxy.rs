//! Server commands in a proxy.
//!
//! Most are forwarded to a server. Those that also change the session, such as AUTH and SUBSCRIBE, take two
//! steps: [`Session::prepare`] waits for the server, and then the usual handler runs here.

use super::Role;
use crate::acl::{DEFAULT, Hash};
use crate::client::Client;
use crate::client::pubsub::Kind;
use crate::command::client::connection::HelloOptions;
use crate::command::session::Session;
use crate::command::{Answer, DeferredReply, is_upstream, pubsub, reply, service};
use crate::port::Port;
use crate::port::upstream::{ListenChange, MessageOrigin, RunContext, Upstream};
use futures::future::BoxFuture;
use kvorum_keyspace::{ArgVec, Args, Command, Error, Flags, Outcome, Sink};
use std::sync::Arc;

/// Further passwords in the same transaction count as wrong.
const MAX_LOGINS: usize = 8;

/// What a proxy does for a command apart from running or forwarding it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ProxyStep {
    Auth,
    Hello,
    Monitor,
    Ping,
    Reset,
    Subscription(Kind),
    /// Servers do not accept it from a proxy.
    Rejected,
}

pub(crate) fn proxy_step(command: &Command) -> Option<ProxyStep> {
    service(command)?.proxy_step
}

/// The state of a proxy's client.
pub(crate) struct ProxyRole {
    pub(crate) upstream: Arc<dyn Upstream>,
    /// Whether the servers run in cluster mode, as of this turn.
    pub(crate) is_sharded: bool,
    /// The client has published since its last command that involved a server.
    pub(crate) has_published: bool,
    /// Resolves when a server has the last message of the client's scripts and transactions.
    pub(crate) last_message: Option<BoxFuture<'static, Result<usize, Error>>>,
    /// The users and passwords of the current request that a server has accepted.
    verified: Vec<(Vec<u8>, Hash)>,
}

impl ProxyRole {
    pub(super) fn new(upstream: Arc<dyn Upstream>) -> ProxyRole {
        ProxyRole {
            upstream,
            is_sharded: false,
            has_published: false,
            last_message: None,
            verified: Vec::new(),
        }
    }

    pub(super) fn is_verified(&self, user: &[u8], password: &[u8]) -> bool {
        self.verified.contains(&(user.to_vec(), Hash::of(password)))
    }
}

/// Whether a proxy sends this command to a server with KVORUM RUN.
pub(crate) fn is_forwarded(command: &Command) -> bool {
    is_upstream(command) && !command.flags.has(Flags::PUBLISHES) && !is_prepared(command)
}

/// Whether only the proxy counts the calls of a server command, because no server receives them as such.
pub(crate) fn is_counted_locally(command: &Command) -> bool {
    !is_remote(command) && proxy_step(command) != Some(ProxyStep::Monitor)
}

fn is_prepared(command: &Command) -> bool {
    !matches!(proxy_step(command), None | Some(ProxyStep::Ping | ProxyStep::Rejected))
}

/// Whether [`run`] replaces the command's handler in a proxy.
pub(super) fn is_remote(command: &Command) -> bool {
    command.flags.has(Flags::PUBLISHES) || is_forwarded(command)
}

/// Publishes a message or forwards a command.
pub(super) fn run(
    proxy: &mut ProxyRole,
    client: &Arc<Client>,
    command: &'static Command,
    args: Args<'_>,
    context: RunContext,
) -> Answer {
    if command.flags.has(Flags::PUBLISHES) {
        proxy.has_published = true;
        let receivers =
            proxy.upstream.publish(client, pubsub::publication(command, args), MessageOrigin::Command);
        let counted = async move {
            let receivers = receivers.await;
            reply(move |out| match receivers {
                Ok(count) => out.count(count),
                Err(error) => out.error(error.text()),
            })
        };
        return DeferredReply { is_publication: true, ..DeferredReply::new(counted) }.answer();
    }
    let client = Arc::clone(client);
    let running = proxy.upstream.run(&client, command, args, context);
    DeferredReply::remote(async move {
        // The command may delete the client's own user.
        client.spare();
        let outcome = running.await;
        reply(move |out| {
            client.spare_no_more();
            match outcome {
                Ok(encoded) => out.encoded(&encoded),
                Err(error) => out.error(error.text()),
            }
        })
    })
    .answer()
}

impl Session {
    /// Whether a command involves a server. It then has to follow all earlier replies, and
    /// [`prepare`](Self::prepare).
    pub(crate) fn needs_upstream(&self, command: &Command) -> bool {
        match &self.multi {
            Some(multi) if command.flags.has(Flags::RUNS_TRANSACTION) => {
                multi.commands.iter().any(|(queued, _)| is_prepared(queued) || is_forwarded(queued))
            }
            _ => is_prepared(command) || is_forwarded(command) || self.is_flush(command),
        }
    }

    /// A subscriber's PING is answered after the messages that were published before it.
    fn is_flush(&self, command: &Command) -> bool {
        self.client.is_subscriber() && proxy_step(command) == Some(ProxyStep::Ping)
    }

    /// Does the server's part of a command, or of the commands that EXEC is about to run.
    pub(crate) async fn prepare(
        &mut self,
        port: &Port,
        command: &'static Command,
        args: Args<'_>,
    ) -> Outcome {
        let commands: Vec<(&Command, ArgVec<'_>)> = match &self.multi {
            Some(multi) if command.flags.has(Flags::RUNS_TRANSACTION) => {
                let queued = multi.commands.iter().filter(|(queued, _)| !multi.failed && is_prepared(queued));
                queued.map(|(queued, args)| (*queued, args.iter().map(Vec::as_slice).collect())).collect()
            }
            _ => vec![(command, args.iter().copied().collect())],
        };
        let changes: Vec<_> =
            commands.iter().filter_map(|(command, args)| self.listen_change(command, args)).collect();
        let logins: Vec<_> = commands
            .iter()
            .filter_map(|(command, args)| credentials(command, args, port))
            .take(MAX_LOGINS)
            .collect();
        let Role::Proxy(proxy) = &mut self.role else { return Ok(()) };
        proxy.verified = Vec::new();
        // The transaction may publish to its own subscriptions.
        let confirmation = (self.multi.is_some() && !changes.is_empty()).then_some(ListenChange::Confirm);
        for change in changes.into_iter().chain(confirmation) {
            proxy.upstream.listen(&self.client, change).await?;
        }
        for (user, password) in logins {
            if proxy.upstream.verify(&self.client, user, password).await? {
                proxy.verified.push((user.to_vec(), Hash::of(password)));
            }
        }
        Ok(())
    }

    fn listen_change(&self, command: &Command, args: Args<'_>) -> Option<ListenChange> {
        let kind = match proxy_step(command)? {
            // EXEC rejects SSUBSCRIBE.
            ProxyStep::Subscription(Kind::Sharded)
                if self.multi.is_some() && command.flags.has(Flags::SUBSCRIBES) =>
            {
                return None;
            }
            // The subscription ends only once the transaction has run.
            ProxyStep::Subscription(_) if self.is_tentative() && !command.flags.has(Flags::SUBSCRIBES) => {
                return None;
            }
            ProxyStep::Subscription(kind) => kind,
            ProxyStep::Monitor => return Some(ListenChange::Monitor),
            ProxyStep::Reset => return Some(ListenChange::Reset),
            _ => return self.is_flush(command).then_some(ListenChange::Flush),
        };
        let names = args[1..].iter().map(|name| name.to_vec()).collect();
        Some(match command.flags.has(Flags::SUBSCRIBES) {
            true => ListenChange::Subscribe(kind, names),
            false => ListenChange::Unsubscribe(kind, names),
        })
    }
}

/// The user and password that AUTH or HELLO will try.
fn credentials<'a>(command: &Command, args: Args<'a>, port: &Port) -> Option<(&'a [u8], &'a [u8])> {
    match (proxy_step(command)?, args) {
        (ProxyStep::Auth, [_, password]) if port.server.users.needs_login() => Some((DEFAULT, password)),
        (ProxyStep::Auth, [_, user, password]) => Some((user, password)),
        (ProxyStep::Hello, _) => HelloOptions::parse(args).ok()?.login,
        _ => None,
    }
}
