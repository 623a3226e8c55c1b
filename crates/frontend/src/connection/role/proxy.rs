//! The points at which a connection of a proxy waits for a server.

use super::*;
use crate::acl;
use crate::command::role::proxy::is_forwarded;
use crate::command::{ProxyStep, proxy_step};
use crate::port::upstream::{ListenChange, Upstream};

impl<R: Backend, S: Socket> Connection<R, S> {
    pub(super) fn upstream(&self) -> Option<Arc<dyn Upstream>> {
        let Role::Proxy(proxy) = &self.session.role else { return None };
        Some(Arc::clone(&proxy.upstream))
    }

    /// Whether the cached rules of the user deny a request. They may be outdated.
    pub(super) fn is_denied(&self, args: Args<'_>) -> bool {
        let check = |user: &Arc<acl::User>| {
            let top = crate::command::lookup(args[0])?;
            top.resolve(args).ok()?.check_arity(args).ok()?;
            user.check(acl::named(top, args), args).err()
        };
        self.client.if_restricted(check).flatten().is_some()
            && !self.session.lacks_password(&self.shared.port)
    }

    /// Whether a request has to wait for unconfirmed subscriptions. Consecutive changes are confirmed together.
    #[inline]
    pub(super) fn follows_subscriptions(&self, args: Args<'_>) -> bool {
        self.client.has_unannounced.is_on()
            && !crate::command::lookup(args[0]).is_some_and(|command| command.flags.has(Flags::SUBSCRIPTION))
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
        if follows_message && self.pipeline.open_round().is_none() && !self.publishing_lags() {
            Timing::AtOnce
        } else {
            Timing::InOrder
        }
    }

    /// Whether a server command has to pass [`prepare_service`](Self::prepare_service).
    pub(in crate::connection) fn must_prepare_service(&self, command: &Command) -> bool {
        matches!(self.session.role, Role::Proxy(_)) && self.session.needs_upstream(command)
    }

    /// Does the server's part of a command. Returns false if the command was answered with an error.
    pub(in crate::connection) async fn prepare_service(
        &mut self,
        command: &'static Command,
        args: Args<'_>,
    ) -> bool {
        self.flush_publications().await;
        if let Role::Proxy(proxy) = &mut self.session.role
            && std::mem::take(&mut proxy.has_published)
            && self.client.is_subscriber()
        {
            self.listen_upstream(ListenChange::Flush).await;
            self.take_outbox();
        }
        let outcome = self.session.prepare(&self.shared.port, command, args).await;
        // The messages of a new subscription or MONITOR have to follow its confirmation.
        if !command.flags.has(Flags::SUBSCRIBES)
            && !command.flags.has(Flags::RUNS_TRANSACTION)
            && proxy_step(command) != Some(ProxyStep::Monitor)
        {
            self.take_outbox();
        }
        outcome.inspect_err(|error| self.refuse_request(Some(command), error)).is_ok()
    }

    /// The client's own messages travel on another connection, and its next command must not overtake them.
    pub(in crate::connection) async fn flush_publications(&mut self) {
        if let Role::Proxy(proxy) = &mut self.session.role
            && let Some(published) = proxy.last_message.take()
        {
            _ = published.await;
        }
    }

    /// In a proxy, applies a change that a lost connection to the server makes unnecessary.
    pub(in crate::connection) async fn listen_upstream(&mut self, change: ListenChange) {
        if let Some(upstream) = self.upstream() {
            _ = upstream.listen(&self.client, change).await;
        }
    }
}

/// Whether a proxy's monitors get the command from the server that runs it.
pub(super) fn is_monitored_upstream(command: &Command) -> bool {
    let flags = [Flags::PUBLISHES, Flags::SUBSCRIPTION, Flags::BEGINS_TRANSACTION, Flags::RUNS_TRANSACTION];
    matches!(command.run, Run::Read(_) | Run::Write(_))
        || proxy_step(command) == Some(ProxyStep::Auth)
        || flags.into_iter().any(|flag| command.flags.has(flag))
        || is_forwarded(command)
}
