//! Completes the admission of a client that has connected to an endpoint before the cluster's users were known.

use super::*;
use crate::client::auth::login;
use kvorum_keyspace::Error;

impl<R: Backend, S: Socket> Connection<R, S> {
    /// Whether [`complete_admission`](Self::complete_admission) is due. Other ports do not wait for the users, and
    /// leave the check to the session.
    #[inline]
    pub(in crate::connection) fn awaits_admission(&self) -> bool {
        self.client.awaits_admission.is_on() && !matches!(self.session.role, Role::DataPort(_))
    }

    /// Waits for the users before the first request is decoded, because its size limits depend on whether a
    /// password is required. Returns false if the client was refused.
    pub(in crate::connection) async fn complete_admission(&mut self) -> bool {
        let port = Arc::clone(&self.shared.port);
        let known = match self.upstream() {
            Some(upstream) => upstream.discovered().await,
            None => self.await_cluster(|_| !port.server.users.are_unknown()).await,
        };
        // Protected mode cannot be applied on accept while it is unknown whether there is a password.
        let admitted = known.and_then(|()| {
            let is_refused = port.is_protected() && !self.client.is_local();
            if is_refused { Err(Error::new(listener::DENIED)) } else { Ok(()) }
        });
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
}
