//! Holds a client or a request until its [`Role`](crate::command::role::Role) can judge it.

use crate::client::auth::login;
use crate::command::role::{Admission, Request};
use crate::connection::request::hold::HOLD_INTERVAL;
use crate::connection::*;
use crate::port::Port;
use kvorum_keyspace::Error;
use kvorum_platform::net::is_own_user;

/// The refusal of a proxy with `--child`.
const OTHER_USER: &str = "DENIED The cluster has no password, so this proxy admits only processes that it can identify \
    as those of its own system user. Set requirepass on the servers, or start the proxy with --protected-mode no.";

impl<R: Backend, S: Socket> Connection<R, S> {
    /// Whether [`complete_admission`](Self::complete_admission) is due. Data ports do not wait for the users, and
    /// leave the check to the session.
    #[inline]
    pub(in crate::connection) fn awaits_admission(&self) -> bool {
        self.client.awaits_admission.is_on() && !self.session.reach.is_replica()
    }

    /// Waits for the users before the first request is decoded, because its size limits depend on whether a
    /// password is required. Returns false if the client was refused.
    pub(in crate::connection) async fn complete_admission(&mut self) -> bool {
        let port = Arc::clone(&self.shared.port);
        let role = Arc::clone(&self.session.role);
        let known = match role.relay() {
            Some(relay) => relay.discovered().await,
            None => self.await_cluster(|_| !port.server.users.are_unknown()).await,
        };
        // Protected mode cannot be applied on accept while it is unknown whether there is a password.
        let admitted = match known {
            Ok(()) if port.is_protected() => check_protected(&port, &self.client).await,
            known => known,
        };
        if let Err(error) = admitted {
            self.refuse_and_close(&error);
            return false;
        }
        self.client.awaits_admission.set(false);
        self.refresh_view();
        self.session.authenticated =
            self.session.authenticated || login::begin(&port.server.users, &self.client);
        true
    }

    /// When the session may judge a request. A replica's port holds none here, which saves a call for each request.
    #[inline]
    pub(super) fn admission(&self, args: Args<'_>) -> Admission {
        if self.session.reach.is_replica() {
            return Admission::Now;
        }
        self.session.role.admission(&Request {
            args,
            session: &self.session,
            port: &self.shared.port,
            view: self.view.as_deref(),
            is_alone: self.pipeline.is_empty(),
        })
    }

    /// Waits for what the session needs to judge a request. Returns false if it was answered with an error.
    pub(super) async fn admit(&mut self, admission: Admission, args: Args<'_>) -> bool {
        match admission {
            Admission::Now => true,
            Admission::AfterJoining => {
                let joined = self.await_cluster(|this| this.admission(args) == Admission::Now).await;
                joined.inspect_err(|error| self.refuse_and_close(error)).is_ok()
            }
            Admission::AfterRelay => {
                if self.session.follows_subscriptions(args) {
                    self.await_announcements().await;
                }
                if let Some(relay) = self.session.role.relay() {
                    let rechecked = relay.recheck(&self.session, &self.shared.port, args);
                    rechecked.await;
                }
                true
            }
            Admission::Never => {
                self.turn_away();
                false
            }
        }
    }

    /// Rejects a request because of [`Admission::Never`], and ends the connection.
    fn turn_away(&mut self) {
        let port = self.shared.port.settings.start.base_port;
        self.refuse_and_close(&Error::owned(format!(
            "CLUSTERDOWN This server reaches neither a majority nor a leader. Connect to another server, or to \
             this one's data port {port} for diagnosis"
        )));
    }

    /// Rejects a request and ends the connection, so that no later command runs without its SELECT or MULTI.
    fn refuse_and_close(&mut self, error: &Error) {
        self.refuse_request(None, error);
        self.finishing = true;
    }

    /// Waits for a condition, at most for the hold time.
    async fn await_cluster(&mut self, is_ready: impl Fn(&Self) -> bool) -> Result<(), Error> {
        let deadline = clock::now() + self.shared.port.settings.failover_hold();
        loop {
            self.replica = self.shared.replica();
            self.refresh_view();
            if is_ready(self) {
                return Ok(());
            }
            if self.client.is_killed()
                || self.shared.draining.load(Ordering::Acquire)
                || clock::now() >= deadline
            {
                let is_restoring = self.shared.port.server.is_restoring.is_on();
                let error = if is_restoring { route::LOADING } else { route::CLUSTER_DOWN };
                return Err(Error::new(error));
            }
            tokio::time::sleep(HOLD_INTERVAL).await;
        }
    }
}

/// Whether a port in protected mode admits a client.
async fn check_protected(port: &Port, client: &Client) -> Result<(), Error> {
    if !client.is_local() {
        return Err(Error::new(listener::DENIED));
    }
    let from = client.peer;
    let to = client.local;
    // The client of a unix socket has no port, and has passed the socket's permissions.
    if !port.server.is_child.is_on() || from.port() == 0 {
        return Ok(());
    }
    match tokio::task::spawn_blocking(move || is_own_user(from, to)).await {
        Ok(true) => Ok(()),
        _ => Err(Error::new(OTHER_USER)),
    }
}
