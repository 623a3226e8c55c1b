//! Server commands in a proxy.
//!
//! Most are forwarded to a server. Those that also change the session, such as AUTH and SUBSCRIBE, take two
//! steps: [`Session::prepare`] waits for the server, and then the usual handler runs here.

use super::connection::HelloOptions;
use super::session::Session;
use super::{Answer, Call, DeferredReply, is_upstream, pubsub, reply};
use crate::acl::{DEFAULT, Hash};
use crate::client::proxies::ProxyHandle;
use crate::client::pubsub::Kind;
use crate::port::Port;
use crate::port::upstream::{ListenChange, RunContext, Upstream};
use kvorum_keyspace::{ArgVec, Args, Command, Flags, Outcome, Sink};
use kvorum_node::MessageId;
use std::sync::Arc;

/// Further passwords in the same transaction count as wrong.
const MAX_LOGINS: usize = 8;

/// What a proxy does for a command apart from running or forwarding it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ProxyRole {
    Auth,
    Hello,
    Monitor,
    Ping,
    Reset,
    Subscription(Kind),
    /// Servers do not accept it from a proxy.
    Rejected,
}

pub(crate) fn proxy_role(command: &Command) -> Option<ProxyRole> {
    super::service(command)?.proxy_role
}

/// The part of a session that concerns proxies.
#[derive(Debug, Default)]
pub(crate) struct ProxyState {
    /// In a proxy: the client has published since its last command that involved a server.
    pub(crate) has_published: bool,
    /// In a proxy: where the current command runs.
    pub(super) context: RunContext,
    /// In a proxy: the users and passwords of the current request that a server has accepted.
    verified: Vec<(Vec<u8>, Hash)>,
    /// On a server: the questions for the proxy behind this connection.
    pub(super) questions: Option<Arc<ProxyHandle>>,
    /// On a server: the proxy's connection was checked against the limits for untrusted addresses.
    pub(super) has_passed_limits: bool,
    /// On a server: the ID of the proxy's next message.
    pub(super) next_message: Option<MessageId>,
}

impl ProxyState {
    pub(super) fn take_message_id(&mut self) -> Option<MessageId> {
        let id = self.next_message?;
        self.next_message = Some(MessageId { sequence: id.sequence + 1, ..id });
        Some(id)
    }

    pub(super) fn is_verified(&self, user: &[u8], password: &[u8]) -> bool {
        self.verified.contains(&(user.to_vec(), Hash::of(password)))
    }
}

/// Whether a proxy sends this command to a server with KVORUM RUN.
pub(super) fn is_forwarded(command: &Command) -> bool {
    is_upstream(command) && !command.flags.has(Flags::PUBLISHES) && !is_prepared(command)
}

fn is_prepared(command: &Command) -> bool {
    !matches!(proxy_role(command), None | Some(ProxyRole::Ping | ProxyRole::Rejected))
}

/// Whether [`run`] replaces the command's handler in a proxy.
pub(super) fn is_remote(command: &Command) -> bool {
    command.flags.has(Flags::PUBLISHES) || is_forwarded(command)
}

/// Publishes a message or forwards a command.
pub(super) fn run(upstream: &dyn Upstream, Call { session, command, args, .. }: Call<'_>) -> Answer {
    if command.flags.has(Flags::PUBLISHES) {
        session.proxy.has_published = true;
        let receivers = upstream.publish(&session.client, pubsub::publication(command, args));
        let counted = async move {
            let receivers = receivers.await;
            reply(move |out| match receivers {
                Ok(count) => out.count(count),
                Err(error) => out.error(error.text()),
            })
        };
        return DeferredReply { is_publication: true, ..DeferredReply::new(counted) }.answer();
    }
    let client = Arc::clone(&session.client);
    let running = upstream.run(&client, command, args, session.proxy.context);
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
        self.client.is_subscriber() && proxy_role(command) == Some(ProxyRole::Ping)
    }

    /// Does the server's part of a command, or of the commands that EXEC is about to run.
    pub(crate) async fn prepare(
        &mut self,
        upstream: &dyn Upstream,
        port: &Port,
        command: &'static Command,
        args: Args<'_>,
    ) -> Outcome {
        self.proxy.context = RunContext::Request;
        self.proxy.verified = Vec::new();
        let commands: Vec<(&Command, ArgVec<'_>)> = match &self.multi {
            Some(multi) if command.flags.has(Flags::RUNS_TRANSACTION) => {
                let queued = multi.commands.iter().filter(|(queued, _)| !multi.failed && is_prepared(queued));
                queued.map(|(queued, args)| (*queued, args.iter().map(Vec::as_slice).collect())).collect()
            }
            _ => vec![(command, args.iter().copied().collect())],
        };
        let mut logins = Vec::new();
        for (command, args) in &commands {
            logins.extend(credentials(command, args, port));
            if let Some(change) = self.listen_change(command, args) {
                upstream.listen(&self.client, change).await?;
            }
        }
        logins.truncate(MAX_LOGINS);
        for (user, password) in logins {
            if upstream.verify(user, password).await? {
                self.proxy.verified.push((user.to_vec(), Hash::of(password)));
            }
        }
        Ok(())
    }

    fn listen_change(&self, command: &Command, args: Args<'_>) -> Option<ListenChange> {
        let kind = match proxy_role(command)? {
            // EXEC rejects SSUBSCRIBE.
            ProxyRole::Subscription(Kind::Sharded)
                if self.multi.is_some() && command.flags.has(Flags::SUBSCRIBES) =>
            {
                return None;
            }
            // The subscription ends only once the transaction has run.
            ProxyRole::Subscription(_) if self.is_tentative() && !command.flags.has(Flags::SUBSCRIBES) => {
                return None;
            }
            ProxyRole::Subscription(kind) => kind,
            ProxyRole::Monitor => return Some(ListenChange::Monitor),
            ProxyRole::Reset => return Some(ListenChange::Reset),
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
    match (proxy_role(command)?, args) {
        (ProxyRole::Auth, [_, password]) if port.server.users.needs_login() => Some((DEFAULT, password)),
        (ProxyRole::Auth, [_, user, password]) => Some((user, password)),
        (ProxyRole::Hello, _) => HelloOptions::parse(args).ok()?.login,
        _ => None,
    }
}
