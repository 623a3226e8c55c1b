//! The points at which a connection of a proxy waits for a server.

use super::*;
use crate::acl;
use crate::command::{ProxyRole, proxy_role};
use crate::port::upstream::{ListenChange, RunContext};

impl<R: Backend, S: Socket> Connection<R, S> {
    /// Whether the request has to pass [`consult_upstream`](Self::consult_upstream) before the session sees it.
    #[inline]
    pub(super) fn must_consult_upstream(&self, args: Args<'_>) -> bool {
        self.shared.port.upstream().is_some() && self.is_denied(args)
    }

    fn is_denied(&self, args: Args<'_>) -> bool {
        let check = |user: &Arc<acl::User>| {
            let top = crate::command::lookup(args[0])?;
            top.resolve(args).ok()?.check_arity(args).ok()?;
            user.check(acl::named(top, args), args).err()
        };
        self.client.if_restricted(check).flatten().is_some()
            && !self.session.lacks_password(&self.shared.port)
    }

    /// Confirms a denial with the user's current rules.
    pub(super) async fn consult_upstream(&mut self, args: Args<'_>) {
        let port = Arc::clone(&self.shared.port);
        let Some(upstream) = port.upstream() else { return };
        let context =
            if self.session.multi.is_some() { RunContext::Transaction } else { RunContext::Request };
        upstream.recheck(&self.client, args, context).await;
    }

    /// When a server command runs in a proxy. Consecutive messages share a queue, so they need not wait for
    /// each other's replies.
    pub(super) fn timing_in_proxy(&self, command: &Command, timing: Timing) -> Timing {
        if !command.flags.has(Flags::PUBLISHES) {
            return if self.session.needs_upstream(command) { Timing::InOrder } else { timing };
        }
        let follows_message = matches!(
            self.pipeline.dispatched().last(),
            Some(Dispatched::Running(Running { work: Work::Later(later), .. })) if later.is_publication
        );
        if follows_message && self.pipeline.open_round().is_none() && !self.upstream_lags() {
            Timing::AtOnce
        } else {
            Timing::InOrder
        }
    }

    /// Does the server's part of a command. Returns false if the command was answered with an error.
    pub(super) async fn prepare_upstream(&mut self, command: &'static Command, args: Args<'_>) -> bool {
        let port = Arc::clone(&self.shared.port);
        let Some(upstream) = port.upstream() else { return true };
        self.flush_publications().await;
        if std::mem::take(&mut self.session.proxy.has_published) && self.client.is_subscriber() {
            self.listen_upstream(ListenChange::Flush).await;
            self.take_outbox();
        }
        let outcome = self.session.prepare(upstream, &port, command, args).await;
        // The messages of a new subscription or MONITOR have to follow its confirmation.
        if !command.flags.has(Flags::SUBSCRIBES)
            && !command.flags.has(Flags::RUNS_TRANSACTION)
            && proxy_role(command) != Some(ProxyRole::Monitor)
        {
            self.take_outbox();
        }
        outcome.inspect_err(|error| self.refuse_request(Some(command), error)).is_ok()
    }

    /// The client's own messages travel on another connection, and its next command must not overtake them.
    pub(super) async fn flush_publications(&mut self) {
        if let Some(published) = self.last_message.take() {
            _ = published.await;
        }
    }

    /// In a proxy, applies a change that a lost connection to the server makes unnecessary.
    pub(super) async fn listen_upstream(&mut self, change: ListenChange) {
        if let Some(upstream) = self.shared.port.upstream() {
            _ = upstream.listen(&self.client, change).await;
        }
    }

    /// Whether this proxy's monitors get the command from the server that runs it.
    pub(super) fn is_monitored_upstream(&self, command: &Command) -> bool {
        let flags =
            [Flags::PUBLISHES, Flags::SUBSCRIPTION, Flags::BEGINS_TRANSACTION, Flags::RUNS_TRANSACTION];
        self.shared.port.upstream().is_some()
            && (matches!(command.run, Run::Read(_) | Run::Write(_))
                || proxy_role(command) == Some(ProxyRole::Auth)
                || flags.into_iter().any(|flag| command.flags.has(flag)))
    }

    /// Whether the client should wait until its user's earlier messages have reached a server.
    pub(super) fn upstream_lags(&self) -> bool {
        self.shared.port.upstream().is_some_and(|upstream| upstream.publishing_lags(&self.client))
    }
}
