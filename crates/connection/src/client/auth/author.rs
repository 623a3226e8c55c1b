//! The client behind a command that changes the cluster.
//!
//! A request is admitted by this server's copy of the users, which is stale after a pause or a partition.
//! Contract: a command that a server has confirmed was allowed by the cluster's users at some time after it
//! arrived.

use crate::acl::{Context, DEFAULT, Denial, User};
use crate::client::Client;
use kvorum_keyspace::{ArgVec, Args, Command, Outcome};
use std::sync::Arc;

/// A client and its request.
pub struct Author {
    client: Arc<Client>,
    command: &'static Command,
    args: Vec<Vec<u8>>,
}

impl Author {
    pub fn new(client: &Arc<Client>, command: &'static Command, args: Args<'_>) -> Author {
        Author { client: Arc::clone(client), command, args: args.iter().map(|arg| arg.to_vec()).collect() }
    }

    /// Whether this client's failovers need confirmation. Those of `default`, which cannot be deleted, do not,
    /// so that they work while the meta group has no majority.
    pub fn confirms_failovers(client: &Client) -> bool {
        client.login().name() != DEFAULT
    }

    /// The name of its user.
    pub(super) fn name(&self) -> Vec<u8> {
        self.client.login().name().to_vec()
    }

    /// Checks the request against the client's login, which allows nothing once it is revoked.
    pub fn check_login(&self) -> Outcome {
        self.client.if_restricted(|user| self.check_user(Some(user))).unwrap_or(Ok(()))
    }

    /// Checks the request against a version of the client's user; `None` if it is deleted.
    pub(super) fn check_user(&self, user: Option<&Arc<User>>) -> Outcome {
        let args: ArgVec<'_> = self.args.iter().map(Vec::as_slice).collect();
        let verdict =
            user.map_or(Err(Denial::Command), |user| user.check(self.command, self.client.db(), &args));
        let name = user.map_or_else(|| self.name(), |user| user.name.clone());
        verdict.map_err(|denial| denial.error(self.command, Context::Request, &name))
    }
}
