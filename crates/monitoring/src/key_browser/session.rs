//! A RESP connection to this server's endpoint, logged in as the user of an HTTP request.

use super::error::BrowseError;
use kvorum_frontend::{Permissions, ServerStatus};
use kvorum_keyspace::Args;
use kvorum_resp::client::{Client, ClientLimits, Reply};
use std::net::SocketAddr;

pub(super) const MAX_REPLY_BYTES: usize = 16 << 20;

/// The authenticated user of an HTTP request.
pub(crate) struct Login {
    pub(crate) name: Vec<u8>,
    pub(crate) password: Option<Vec<u8>>,
    pub(crate) permissions: Permissions,
    pub(crate) from: SocketAddr,
}

/// The connection that serves one HTTP request.
pub(crate) struct UserSession<'a> {
    status: &'a ServerStatus,
    pub(super) login: &'a Login,
    pub(super) db: u16,
    client: Client,
}

impl<'a> UserSession<'a> {
    pub(crate) async fn open(
        status: &'a ServerStatus,
        login: &'a Login,
        db: u16,
    ) -> Result<UserSession<'a>, BrowseError> {
        let limits = ClientLimits { reply_bytes: MAX_REPLY_BYTES, ..ClientLimits::default() };
        let client = Client::connect(std::future::ready(status.connect(login.from)), None, limits).await?;
        let mut session = UserSession { status, login, db, client };
        // Not pipelined: after a failure, later commands would run as `default`, or in database 0.
        if let Some(password) = &login.password {
            session.call(&[b"AUTH", &login.name, password]).await?;
        }
        if db != 0 {
            session.call(&[b"SELECT", db.to_string().as_bytes()]).await?;
        }
        Ok(session)
    }

    /// Replaces a connection whose reply was abandoned.
    pub(super) async fn reconnect(&mut self) -> Result<(), BrowseError> {
        *self = UserSession::open(self.status, self.login, self.db).await?;
        Ok(())
    }

    pub(super) async fn call(&mut self, command: Args<'_>) -> Result<Reply, BrowseError> {
        self.client.queue(command);
        Ok(self.client.read_reply().await?)
    }

    /// Pipelines commands that a page can do without. Those that the user may not run yield null, and are not
    /// sent, so that browsing does not flood ACL LOG.
    pub(super) async fn call_permitted(
        &mut self,
        commands: &[Vec<&[u8]>],
    ) -> Result<Vec<Reply>, BrowseError> {
        let mut replies = vec![Reply::Null; commands.len()];
        let mut pending = Vec::new();
        for (command, reply) in commands.iter().zip(&mut replies) {
            if self.login.permissions.may_run(self.db, command) {
                self.client.queue(command);
                pending.push(reply);
            }
        }
        for reply in pending {
            *reply = self.client.read_reply().await?;
        }
        Ok(replies)
    }
}
