//! Verifies the password of each AUTH at a server.
//!
//! Concurrent attempts use separate connections, so a server's pause after a wrong password delays only the
//! clients that try the same one.

use crate::Shared;
use crate::accounts::turns::Party;
use crate::error::{Retries, UpstreamError};
use kvorum_config::Password;
use kvorum_connection::acl::Hash;
use kvorum_connection::client::Client;
use kvorum_connection::command::proxy_protocol::for_proxy::Status;
use std::sync::Arc;

/// How many idle connections are kept for the next attempts.
const MAX_IDLE: usize = 16;
/// A server accepts no longer argument from an unauthenticated connection.
const MAX_ARGUMENT_BYTES: usize = 16 << 10;

impl Shared {
    /// Returns whether the cluster accepts the password. If so, the user has an account afterwards.
    pub(crate) async fn verify_password(
        self: &Arc<Self>,
        client: &Client,
        name: &[u8],
        password: &[u8],
    ) -> Result<bool, UpstreamError> {
        if name.len().max(password.len()) > MAX_ARGUMENT_BYTES {
            return Ok(false);
        }
        let retries = Retries::within(self.hold_time());
        let _turn = self.await_turn(Party::Login(name.to_vec(), Hash::of(password).text()), &retries).await?;
        loop {
            match self.try_password(client, name, password).await {
                Ok(is_valid) => return Ok(is_valid),
                Err(error) => {
                    self.verifiers.lock().clear();
                    retries.after(error).await?;
                }
            }
        }
    }

    async fn try_password(
        self: &Arc<Self>,
        client: &Client,
        name: &[u8],
        password: &[u8],
    ) -> Result<bool, UpstreamError> {
        // A server that knows less than this proxy may accept a removed password, or lack a new one.
        let version = self.servers.view().map_or(0, |view| view.version);
        let idle = self.verifiers.lock().pop().filter(|idle| idle.status.version >= version);
        let mut connection = match idle {
            Some(connection) => connection,
            None => self.servers.connect_any(|status| status.version >= version).await?,
        };
        let outcome = connection.authenticate(Some(client), name, password).await;
        let is_valid = outcome.inspect_err(|_| self.servers.demote(&connection.address))?;
        if is_valid {
            self.admit(name, password.into(), &connection.status).await?;
        }
        let mut verifiers = self.verifiers.lock();
        if verifiers.len() < MAX_IDLE && !connection.status.is_partitioned {
            verifiers.push(connection);
        }
        Ok(is_valid)
    }

    async fn admit(
        self: &Arc<Self>,
        name: &[u8],
        password: Password,
        status: &Status,
    ) -> Result<(), UpstreamError> {
        // Clients of a deleted user must not inherit the password of a new user with the same name. Servers
        // close the connections of a deleted user, so a connection that still works rules that out.
        if let Some(account) = self.accounts.get(name).filter(|account| !account.has_password(&password)) {
            account.await_heartbeat().await?;
        }
        let account = self.open_account(name, Some(password), status)?;
        account.router();
        Ok(())
    }
}
