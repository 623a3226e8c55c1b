//! The role of a proxy's connections.
//!
//! Most server commands are forwarded to a server. Those that also change the session, such as AUTH and SUBSCRIBE, take
//! two steps: [`Relay::prepare`] waits for the server, and then the usual handler runs here.

#[cfg(test)]
mod tests;
pub(crate) mod upstream;

use crate::role::upstream::{MessageOrigin, Upstream};
use futures::future::BoxFuture;
use kvorum_connection::acl::{self, DEFAULT, Hash};
use kvorum_connection::client::Client;
use kvorum_connection::client::auth::{Users, login};
use kvorum_connection::client::pubsub::Kind;
use kvorum_connection::command::client::connection::HelloOptions;
use kvorum_connection::command::role::reach::Reach;
use kvorum_connection::command::role::relay::{
    ListenChange, ProxyStep, Relay, RunContext, is_forwarded, is_prepared, is_remote, proxy_step,
};
use kvorum_connection::command::role::{Admission, Request, Role};
use kvorum_connection::command::session::Session;
use kvorum_connection::command::{
    Answer, Call, DeferredReply, lookup, pubsub, reply, run_without_service, service,
};
use kvorum_connection::port::{Port, PortContext};
use kvorum_connection::stats::notices::Notice;
use kvorum_keyspace::{ArgVec, Args, Command, Error, Flags, Outcome, Sink};
use kvorum_replica::Publication;
use parking_lot::Mutex;
use std::sync::Arc;

/// Further passwords in the same transaction count as wrong.
const MAX_LOGINS: usize = 8;

/// Serves one client of a proxy.
pub(crate) struct ProxyRole {
    upstream: Arc<dyn Upstream>,
    client: Arc<Client>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The client has published since its last command that involved a server.
    has_published: bool,
    /// Resolves when a server has the last message of the client's scripts and transactions.
    last_message: Option<BoxFuture<'static, Result<usize, Error>>>,
    /// The users and passwords of the current request that a server has accepted.
    verified: Vec<(Vec<u8>, Hash)>,
}

impl ProxyRole {
    /// Dropping the role releases what the client holds on the servers.
    pub(crate) fn new(upstream: Arc<dyn Upstream>, client: Arc<Client>) -> ProxyRole {
        ProxyRole { upstream, client, state: Mutex::default() }
    }

    /// Publishes a message or forwards a command.
    fn run_remotely(&self, Call { session, command, args, .. }: Call<'_>) -> Answer {
        if command.flags.has(Flags::PUBLISHES) {
            self.state.lock().has_published = true;
            let message = pubsub::publication(command, args);
            let receivers = self.upstream.publish(&self.client, message, MessageOrigin::Command);
            let counted = async move {
                let receivers = receivers.await;
                reply(move |out| match receivers {
                    Ok(count) => out.count(count),
                    Err(error) => out.error(error.text()),
                })
            };
            return DeferredReply { is_publication: true, ..DeferredReply::new(counted) }.answer();
        }
        let client = Arc::clone(&self.client);
        let running = self.upstream.run(&client, command, args, session.run_context);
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
}

impl Drop for ProxyRole {
    fn drop(&mut self) {
        self.upstream.leave(&self.client);
    }
}

impl Role for ProxyRole {
    fn reach(&self) -> Reach {
        Reach::Cluster { is_sharded: false, via_base_port: false }
    }

    fn run(&self, call: Call<'_>) -> Answer {
        if is_remote(call.command) {
            return self.run_remotely(call);
        }
        match service(call.command) {
            Some(service) => service.endpoint_handler().unwrap_or(service.run)(call),
            None => run_without_service(call),
        }
    }

    fn admission(&self, request: &Request<'_>) -> Admission {
        let Request { session, port, args, .. } = *request;
        if session.follows_subscriptions(args) || is_denied(session, port, args) {
            Admission::AfterRelay
        } else {
            Admission::Now
        }
    }

    /// A proxy has no password hashes, so it accepts what a server has just accepted.
    fn log_in(&self, users: &Users, client: &Client, user: &[u8], password: &[u8]) -> bool {
        let is_verified = self.state.lock().verified.contains(&(user.to_vec(), Hash::of(password)));
        is_verified && login::log_in_verified(users, client, user)
    }

    fn publish(&self, _: PortContext<'_>, publication: Publication) {
        let sent = self.upstream.publish(&self.client, publication, MessageOrigin::Committed);
        let mut state = self.state.lock();
        state.has_published = true;
        state.last_message = Some(sent);
    }

    fn publishing_lags(&self, _: PortContext<'_>) -> bool {
        self.upstream.publishing_lags(&self.client)
    }

    fn relay(&self) -> Option<&dyn Relay> {
        Some(self)
    }
}

impl Relay for ProxyRole {
    fn discovered(&self) -> BoxFuture<'_, Outcome> {
        self.upstream.discovered()
    }

    fn recheck<'a>(&'a self, session: &Session, port: &Port, args: Args<'a>) -> BoxFuture<'a, ()> {
        if !is_denied(session, port, args) {
            return Box::pin(std::future::ready(()));
        }
        let context = if session.multi.is_some() { RunContext::Transaction } else { RunContext::Request };
        self.upstream.recheck(&self.client, session.next_db(), args, context)
    }

    fn involves_server(&self, session: &Session, command: &Command) -> bool {
        match &session.multi {
            Some(multi) if command.flags.has(Flags::RUNS_TRANSACTION) => {
                multi.commands.iter().any(|(queued, _)| is_prepared(queued) || is_forwarded(queued))
            }
            _ => is_prepared(command) || is_forwarded(command) || is_flush(session, command),
        }
    }

    fn prepare(
        &self,
        session: &Session,
        port: &Port,
        command: &'static Command,
        args: Args<'_>,
    ) -> BoxFuture<'_, Outcome> {
        let commands: Vec<(&Command, ArgVec<'_>)> = match &session.multi {
            Some(multi) if command.flags.has(Flags::RUNS_TRANSACTION) => {
                let queued = multi.commands.iter().filter(|(queued, _)| !multi.failed && is_prepared(queued));
                queued.map(|(queued, args)| (*queued, args.iter().map(Vec::as_slice).collect())).collect()
            }
            _ => vec![(command, args.iter().copied().collect())],
        };
        let mut changes: Vec<_> =
            commands.iter().filter_map(|(command, args)| listen_change(session, command, args)).collect();
        if session.multi.is_some() && !changes.is_empty() {
            // The transaction may publish to its own subscriptions.
            changes.push(ListenChange::Confirm);
        }
        let logins: Vec<_> = commands
            .iter()
            .filter_map(|(command, args)| credentials(command, args, port))
            .take(MAX_LOGINS)
            .map(|(user, password)| (user.to_vec(), password.to_vec()))
            .collect();
        self.state.lock().verified = Vec::new();
        Box::pin(async move {
            for change in changes {
                self.listen(change).await?;
            }
            for (user, password) in logins {
                if self.upstream.verify(&self.client, &user, &password).await? {
                    self.state.lock().verified.push((user, Hash::of(&password)));
                }
            }
            Ok(())
        })
    }

    fn flush_publications(&self) -> BoxFuture<'static, ()> {
        let last_message = self.state.lock().last_message.take();
        Box::pin(async move {
            if let Some(sent) = last_message {
                _ = sent.await;
            }
        })
    }

    fn take_has_published(&self) -> bool {
        std::mem::take(&mut self.state.lock().has_published)
    }

    fn listen(&self, change: ListenChange) -> BoxFuture<'_, Outcome> {
        self.upstream.listen(&self.client, change)
    }

    fn report(&self, notice: Notice, description: &[u8]) {
        self.upstream.report(&self.client, notice, description);
    }
}

/// Whether the cached rules of the user deny a request. They may be outdated.
fn is_denied(session: &Session, port: &Port, args: Args<'_>) -> bool {
    let check = |user: &Arc<acl::User>| {
        let top = lookup(args[0])?;
        top.resolve(args).ok()?.check_arity(args).ok()?;
        user.check(acl::named(top, args), session.next_db(), args).err()
    };
    session.client.if_restricted(check).flatten().is_some() && !session.lacks_password(port)
}

/// A subscriber's PING is answered after the messages that were published before it.
fn is_flush(session: &Session, command: &Command) -> bool {
    session.client.is_subscriber() && proxy_step(command) == Some(ProxyStep::Ping)
}

fn listen_change(session: &Session, command: &Command, args: Args<'_>) -> Option<ListenChange> {
    let kind = match proxy_step(command)? {
        // EXEC rejects SSUBSCRIBE.
        ProxyStep::Subscription(Kind::Sharded)
            if session.multi.is_some() && command.flags.has(Flags::SUBSCRIBES) =>
        {
            return None;
        }
        // The subscription ends only once the transaction has run.
        ProxyStep::Subscription(_) if session.is_tentative() && !command.flags.has(Flags::SUBSCRIBES) => {
            return None;
        }
        ProxyStep::Subscription(kind) => kind,
        ProxyStep::Monitor => return Some(ListenChange::Monitor),
        ProxyStep::Reset => return Some(ListenChange::Reset),
        _ => return is_flush(session, command).then_some(ListenChange::Flush),
    };
    let names = args[1..].iter().map(|name| name.to_vec()).collect();
    Some(match command.flags.has(Flags::SUBSCRIBES) {
        true => ListenChange::Subscribe(kind, names),
        false => ListenChange::Unsubscribe(kind, names),
    })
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
