//! What a connection asks of the program that serves it.
//!
//! A server has the roles of a data port and of its endpoint, in `kvorum-frontend`. A proxy has its role in
//! `kvorum-proxy`. Each connection gets one when it is accepted, and keeps it.

mod affinity;
mod notices;
mod promotion;
pub mod reach;
pub mod relay;
mod select;

pub(crate) use promotion::Promotion;

use self::reach::Reach;
use self::relay::Relay;
use crate::client::Client;
use crate::client::auth::{Users, login};
use crate::command::scripting::script_debug::{DebugRequest, DebugTarget};
use crate::command::session::Session;
use crate::command::{Answer, Call};
use crate::port::{Port, PortContext};
use futures::future::BoxFuture;
use kvorum_cluster::View;
use kvorum_keyspace::{Args, Error};
use kvorum_replica::Publication;

/// How a connection is served. The provided methods use only what this process has.
pub trait Role: Send + Sync {
    /// The data that the client reaches.
    fn reach(&self) -> Reach;

    /// Runs a command that is not one on data, here or on other servers.
    fn run(&self, call: Call<'_>) -> Answer;

    /// When the session may judge a request of a client that reaches the whole cluster.
    fn admission(&self, _request: &Request<'_>) -> Admission {
        Admission::Now
    }

    /// Checks a password, and makes its user the client's.
    fn log_in(&self, users: &Users, client: &Client, user: &[u8], password: &[u8]) -> bool {
        login::log_in(users, client, user, Some(password))
    }

    /// Sends a message of a script or transaction that has run.
    fn publish(&self, context: PortContext<'_>, publication: Publication) {
        context.publish(publication);
    }

    /// Whether the client should wait until earlier messages have left this process.
    fn publishing_lags(&self, context: PortContext<'_>) -> bool {
        context.replica.is_some_and(|replica| replica.publishing_lags())
    }

    /// Copies the data on which a script is to be debugged.
    fn debug_target(
        &self,
        _session: &Session,
        _context: PortContext<'_>,
        _request: &DebugRequest,
    ) -> Result<BoxFuture<'static, Result<DebugTarget, Error>>, Error> {
        Err(Error::new(
            "ERR Scripts cannot be debugged through a proxy: connect to a server's data port or endpoint",
        ))
    }

    /// The way to a server, if this process needs one for logins and subscriptions.
    fn relay(&self) -> Option<&dyn Relay> {
        None
    }
}

/// A request that the session has not seen yet.
pub struct Request<'a> {
    pub args: Args<'a>,
    pub session: &'a Session,
    pub port: &'a Port,
    /// The server's view of the cluster, as of this turn.
    pub view: Option<&'a View>,
    /// All earlier requests of the connection are answered.
    pub is_alone: bool,
}

/// When the session may judge a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Admission {
    Now,
    /// When the role says `Now`. After the hold time, the request fails.
    AfterJoining,
    /// After [`Relay::recheck`], and once the servers have the client's subscriptions.
    AfterRelay,
    /// The server is cut off from its cluster, so the client should try another one.
    Never,
}
