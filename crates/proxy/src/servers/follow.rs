//! Follows the status of servers by long polling: leaders, members, and a user's own rules.
//!
//! Each account follows two servers, so that a hung leader cannot hide its successor. One more connection
//! needs no password; it discovers the cluster and determines readiness.

use crate::Shared;
use crate::accounts::account::Account;
use crate::error::{RETRY_PAUSE, UpstreamError};
use crate::servers::Failures;
use crate::servers::dial::{STEP_TIMEOUT, ServerConnection};
use kvorum_cluster::Address;
use kvorum_connection::acl::DEFAULT;
use kvorum_connection::client::counts::ClientCounts;
use kvorum_connection::command::proxy_protocol::for_proxy::{POLL_TIME, Status};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

/// The longest pause between attempts to reconnect.
const MAX_PAUSE: Duration = Duration::from_millis(400);

/// The servers that an account follows.
#[derive(Clone, PartialEq, Default)]
pub(crate) struct Followed {
    servers: [Option<FollowedServer>; 2],
    /// The index of the home server.
    home: usize,
}

#[derive(Clone, PartialEq)]
struct FollowedServer {
    id: String,
    address: Address,
    is_partitioned: bool,
}

impl Followed {
    pub(crate) fn home(&self) -> Option<&Address> {
        self.servers[self.home].as_ref().map(|server| &server.address)
    }

    pub(crate) fn is_home(&self, server_id: &str) -> bool {
        self.servers[self.home].as_ref().is_some_and(|server| server.id == server_id)
    }

    pub(crate) fn has_majority(&self) -> bool {
        self.servers.iter().flatten().any(|server| !server.is_partitioned)
    }

    /// Whether the other connection already follows this server.
    fn is_taken(&self, index: usize, id: &str) -> bool {
        self.servers[1 - index].as_ref().is_some_and(|other| other.id == id)
    }

    /// Records the state of one connection. The home server changes only for a better one.
    fn set(&mut self, index: usize, server: Option<FollowedServer>) -> bool {
        let is_change = self.servers[index] != server;
        self.servers[index] = server;
        let rank = |index: usize| self.servers[index].as_ref().map(|server| !server.is_partitioned);
        if rank(1 - self.home) > rank(self.home) {
            self.home = 1 - self.home;
        }
        is_change
    }
}

/// Starts both connections of a new account.
pub(crate) fn start(account: &Arc<Account>) {
    for index in 0..2 {
        account.spawn(Follower { account: Arc::clone(account), index }.run());
    }
}

impl Account {
    /// Waits until a server has answered one of the account's long polls, or the account has closed.
    pub(crate) async fn await_heartbeat(&self) -> Result<(), UpstreamError> {
        timeout(STEP_TIMEOUT, self.closed.run_until_cancelled(self.heartbeat.notified())).await?;
        Ok(())
    }
}

/// One of an account's two connections.
struct Follower {
    account: Arc<Account>,
    index: usize,
}

impl Follower {
    async fn run(self) {
        let Follower { account, index } = &self;
        let servers = &account.shared.servers;
        let mut pause = RETRY_PAUSE;
        loop {
            if *index == 1 {
                let mut views = servers.views.subscribe();
                _ = views.wait_for(|view| view.as_ref().is_some_and(|view| view.servers.len() > 1)).await;
            }
            match self.connect(true).await {
                Ok(connection) => {
                    self.follow(connection).await;
                    account.followed.send_if_modified(|followed| followed.set(*index, None));
                    pause = RETRY_PAUSE;
                }
                // Without either connection, a change to the user would go unnoticed.
                Err(UpstreamError::Revoked) if account.followed.borrow().home().is_none() => {
                    account.shared.accounts.revoke(account);
                }
                Err(error) => debug!(%error, "cannot follow a server"),
            }
            sleep(pause).await;
            pause = (pause * 2).min(MAX_PAUSE);
        }
    }

    async fn connect(&self, accepts_partitioned: bool) -> Result<ServerConnection, UpstreamError> {
        let servers = &self.account.shared.servers;
        let is_suitable = |status: &Status| {
            (accepts_partitioned || !status.is_partitioned)
                && !self.account.followed.borrow().is_taken(self.index, &status.server_id)
        };
        let mut connection = servers.connect_any(is_suitable).await?;
        let handshake = async {
            self.account.authenticate(&mut connection).await?;
            connection.attach().await
        };
        match handshake.await {
            Ok(()) => Ok(connection),
            Err(UpstreamError::Revoked) => Err(UpstreamError::Revoked),
            Err(error) => {
                servers.demote(&connection.address);
                Err(error)
            }
        }
    }

    /// Follows a server until it fails, or until the other connection turns out to follow it too.
    async fn follow(&self, mut connection: ServerConnection) {
        let shared = &self.account.shared;
        loop {
            connection = tokio::select! {
                outcome = self.poll(&mut connection) => {
                    if let Err(error) = outcome {
                        debug!(server = %connection.address, %error, "lost a server");
                        shared.counters.servers_lost.fetch_add(1, Ordering::Relaxed);
                        // A server that closes the connection may only have deleted the user.
                        if matches!(error, UpstreamError::Timeout) {
                            shared.servers.demote(&connection.address);
                        }
                    }
                    return;
                }
                replacement = self.replace_partitioned() => replacement,
            };
        }
    }

    async fn poll(&self, connection: &mut ServerConnection) -> Result<(), UpstreamError> {
        let account = &self.account;
        let mut answer = Vec::new();
        while self.claim(connection) {
            account.shared.record(account, &connection.status);
            account.heartbeat.notify_waiters();
            let mut report = *account.clients.lock();
            // Only one server may count the clients.
            if account.followed.borrow().home != self.index {
                report.counts = ClientCounts::default();
            }
            let question = if connection.status.takes_client_reports() {
                connection.report_clients(report).await?;
                connection.poll(&[&answer]).await?
            } else {
                connection.poll(&[&answer, report.counts.connected.to_string().as_bytes()]).await?
            };
            answer = kvorum_connection::command::proxy_protocol::for_proxy::answer(
                &account.shared.port,
                &account.name,
                &question,
            );
        }
        Ok(())
    }

    /// Records that this connection follows its server, unless the other one does.
    fn claim(&self, ServerConnection { address, status, .. }: &ServerConnection) -> bool {
        let server = FollowedServer {
            id: status.server_id.clone(),
            address: address.clone(),
            is_partitioned: status.is_partitioned,
        };
        let mut is_free = false;
        self.account.followed.send_if_modified(|followed| {
            is_free = !followed.is_taken(self.index, &server.id);
            is_free && followed.set(self.index, Some(server))
        });
        is_free
    }

    /// Looks for another server whenever the followed one is partitioned.
    async fn replace_partitioned(&self) -> ServerConnection {
        let mut followed = self.account.followed.subscribe();
        let is_partitioned = |followed: &Followed| {
            followed.servers[self.index].as_ref().is_some_and(|server| server.is_partitioned)
        };
        loop {
            _ = followed.wait_for(is_partitioned).await;
            sleep(MAX_PAUSE).await;
            if let Ok(connection) = self.connect(false).await {
                return connection;
            }
        }
    }
}

/// Discovers the cluster, and keeps [`Shared::contact`] current.
pub(crate) async fn discover(shared: Arc<Shared>) {
    let mut logged = None;
    loop {
        let failures = match shared.servers.connect_any(|_| true).await {
            Ok(mut connection) => match attach_if_open(&mut connection).await {
                Ok(()) => {
                    if logged.replace(Vec::new()) != Some(Vec::new()) {
                        info!(cluster = connection.status.cluster_id, server = %connection.address, "connected to the cluster");
                    }
                    let Err(error) = observe(&shared, &mut connection).await;
                    debug!(server = %connection.address, %error, "lost a server");
                    shared.servers.demote(&connection.address);
                    sleep(RETRY_PAUSE).await;
                    continue;
                }
                Err(error) => {
                    shared.servers.demote(&connection.address);
                    Failures(vec![(connection.address, error)])
                }
            },
            Err(failures) => failures,
        };
        let reasons = failures.lines();
        if logged.as_ref() != Some(&reasons) {
            warn!(reasons = reasons.join("; "), "cannot reach the cluster; retrying");
            logged = Some(reasons);
        }
        *shared.contact.lock() = Err(failures);
        sleep(MAX_PAUSE).await;
    }
}

/// Finds out early whether the server admits proxies, where that takes no password.
async fn attach_if_open(connection: &mut ServerConnection) -> Result<(), UpstreamError> {
    if connection.status.needs_login { Ok(()) } else { connection.attach().await }
}

async fn observe(
    shared: &Arc<Shared>,
    connection: &mut ServerConnection,
) -> Result<Infallible, UpstreamError> {
    loop {
        let status = &connection.status;
        shared.record_features(status);
        // Another server of a demoted cluster may not have read the decision yet.
        shared.port.set_replaced(status.is_replaced || status.is_demoted && shared.port.shows_replacement());
        shared.layout.get_or_init(|| (status.mode, status.databases));
        let is_current = shared.servers.view().is_none_or(|view| status.version >= view.version);
        if !status.needs_login && is_current && shared.accounts.get(DEFAULT).is_none() {
            shared.open_account(DEFAULT, None, status)?;
        }
        shared.accounts.mark_known();
        *shared.contact.lock() = Ok(status.clone());
        if status.is_partitioned {
            sleep(POLL_TIME).await;
            return Err(UpstreamError::Stale);
        }
        connection.poll(&[]).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_home_server_changes_only_for_a_better_one() {
        let mut followed = Followed::default();
        for (index, server, home) in [
            (1, Some(("a", false)), Some("a")),
            (0, Some(("b", false)), Some("a")),
            (1, Some(("a", true)), Some("b")),
            (0, Some(("b", true)), Some("b")),
            (0, None, Some("a")),
            (1, None, None),
        ] {
            let server = server.map(|(id, is_partitioned): (&str, bool)| FollowedServer {
                id: id.to_owned(),
                address: Address::new(id, 7100),
                is_partitioned,
            });
            assert!(followed.set(index, server));
            assert_eq!(followed.home().map(Address::host), home);
        }
    }
}
