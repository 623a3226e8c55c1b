//! What the role of a proxy needs from the servers. Tests replace it.

use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_connection::client::Client;
use kvorum_connection::command::role::relay::{ListenChange, RunContext};
use kvorum_connection::stats::notices::Notice;
use kvorum_keyspace::{Args, Command, Error, Outcome};
use kvorum_replica::Publication;
use std::sync::Arc;

/// The cluster behind a proxy's port. While no server answers, each future waits at most for the hold time.
pub(crate) trait Upstream: Send + Sync {
    /// Waits for the first contact with the cluster.
    fn discovered(&self) -> BoxFuture<'_, Outcome>;

    /// Whether a server accepts this password. If it does, the user's rules are known here afterwards.
    fn verify<'a>(
        &'a self,
        client: &'a Client,
        user: &'a [u8],
        password: &'a [u8],
    ) -> BoxFuture<'a, Result<bool, Error>>;

    /// Reports a request that the client's rules deny to a server's ACL LOG, and refreshes those rules.
    fn recheck<'a>(
        &'a self,
        client: &'a Client,
        db: u16,
        args: Args<'a>,
        context: RunContext,
    ) -> BoxFuture<'a, ()>;

    /// Tells a server, in the background, about a client that needs attention.
    fn report(&self, client: &Arc<Client>, notice: Notice, description: &[u8]);

    /// Runs a server command as the client's user once it is polled, and returns the encoded reply. An error
    /// of the server is such a reply, and is counted already.
    fn run(
        &self,
        client: &Arc<Client>,
        command: &'static Command,
        args: Args<'_>,
        context: RunContext,
    ) -> BoxFuture<'static, Result<Bytes, Error>>;

    /// Queues a message behind the client's earlier ones. It is sent even if the future, which returns the
    /// number of receivers, is dropped.
    fn publish(
        &self,
        client: &Client,
        message: Publication,
        origin: MessageOrigin,
    ) -> BoxFuture<'static, Result<usize, Error>>;

    /// Whether the client should wait before it publishes more.
    fn publishing_lags(&self, client: &Client) -> bool;

    /// Changes what a server pushes to the client. Earlier pushes are in the client's outbox afterwards. The reply
    /// to a change of subscriptions has to wait for [`ListenChange::Confirm`].
    fn listen<'a>(&'a self, client: &'a Arc<Client>, change: ListenChange) -> BoxFuture<'a, Outcome>;

    /// Releases the upstream connections of a client that has disconnected.
    fn leave(&self, client: &Client);
}

/// What has published a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MessageOrigin {
    /// PUBLISH, which can still fail.
    Command,
    /// A script or transaction that has run.
    Committed,
}
