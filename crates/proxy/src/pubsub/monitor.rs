//! Carries MONITOR for all clients of one user on one connection to its home server.
//!
//! Contract: handing a line to the clients never waits, so a slow one delays no other. After a lost connection,
//! MONITOR continues on the next home server, without the commands in between.

use crate::Shared;
use crate::accounts::account::Account;
use crate::accounts::turns::Party;
use crate::error::{RETRY_PAUSE, Retries, UpstreamError};
use crate::servers::dial::ServerConnection;
use crate::upstream::Purpose;
use kvorum_connection::client::Client;
use kvorum_connection::client::monitor::OUTBOX_BYTES;
use kvorum_connection::command::proxy_protocol::for_proxy::check_request;
use kvorum_connection::command::role::relay::RunContext;
use kvorum_keyspace::{Error, Outcome};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};

type Members = Arc<Mutex<BTreeMap<u64, Arc<Client>>>>;

/// The monitors of one user. Its connection closes when the last one leaves.
pub(crate) struct MonitorFeed {
    members: Members,
    _task: DropGuard,
}

/// One client's place in a feed. It stays with the user that began it, also after AUTH.
pub(crate) struct Monitoring {
    feed: Arc<MonitorFeed>,
    client: u64,
}

impl Drop for Monitoring {
    fn drop(&mut self) {
        self.feed.members.lock().remove(&self.client);
    }
}

impl Shared {
    /// Begins to hand the commands of the cluster to a client, if a server permits its user to see them.
    pub(crate) async fn monitor(&self, client: &Arc<Client>) -> Result<Monitoring, Error> {
        let account = self.account_of(client)?;
        let running = account.monitors.lock().upgrade();
        let feed = match running {
            Some(feed) => {
                self.forward(
                    client,
                    &check_request(RunContext::Request, None, &[b"MONITOR"]),
                    Purpose::Check,
                )
                .await?;
                feed
            }
            None => account.start_monitor(client).await?,
        };
        feed.members.lock().insert(client.id, Arc::clone(client));
        Ok(Monitoring { feed, client: client.id })
    }
}

impl Account {
    async fn start_monitor(self: &Arc<Self>, client: &Client) -> Result<Arc<MonitorFeed>, Error> {
        let retries = Retries::within(self.shared.hold_time());
        let _turn = self.shared.await_turn(Party::of(client), &retries).await?;
        let connection = loop {
            match self.connect_monitor().await {
                Ok((connection, outcome)) => break outcome.map(|()| connection)?,
                Err(error) => retries.after(error).await?,
            }
        };
        let mut running = self.monitors.lock();
        // Another client may have been faster.
        Ok(running.upgrade().unwrap_or_else(|| {
            let members = Members::default();
            let unused = CancellationToken::new();
            let task = Arc::clone(self).serve_monitors(connection, Arc::clone(&members));
            tokio::spawn(unused.clone().run_until_cancelled_owned(task));
            let feed = Arc::new(MonitorFeed { members, _task: unused.drop_guard() });
            *running = Arc::downgrade(&feed);
            feed
        }))
    }

    /// Returns a connection, and the server's reply to MONITOR on it.
    async fn connect_monitor(&self) -> Result<(ServerConnection, Outcome), UpstreamError> {
        let mut connection = self.take_dedicated().await?;
        let address = connection.address.clone();
        connection.resp.queue(&["MONITOR"]);
        let reply = self.while_home_is(&address, connection.next_reply()).await?;
        Ok((connection, reply.map(drop)))
    }

    /// Disconnects the clients once the user may no longer monitor.
    async fn serve_monitors(self: Arc<Self>, first: ServerConnection, members: Members) {
        let mut next = Ok((first, Ok(())));
        loop {
            match next {
                Ok((mut connection, Ok(()))) => {
                    let address = connection.address.clone();
                    _ = self.while_home_is(&address, relay(&mut connection, &members)).await;
                }
                Ok((_, Err(_))) | Err(UpstreamError::Revoked | UpstreamError::Retired) => break,
                Err(_) => sleep(RETRY_PAUSE).await,
            }
            next = self.connect_monitor().await;
            if matches!(next, Ok((_, Ok(())))) {
                let restored = members.lock().len() as u64;
                self.shared.counters.resubscriptions.fetch_add(restored, Ordering::Relaxed);
            }
        }
        *self.monitors.lock() = Weak::new();
        // A client that is joining right now is disconnected in a later round. The task ends with the last one.
        loop {
            members.lock().values().for_each(|client| client.kill());
            sleep(RETRY_PAUSE).await;
        }
    }
}

async fn relay(connection: &mut ServerConnection, members: &Members) -> Result<Infallible, UpstreamError> {
    loop {
        let reply = connection.resp.read_reply().await?;
        let line = [b"+", reply.bytes(), b"\r\n"].concat();
        members.lock().values().for_each(|client| client.send(&line, OUTBOX_BYTES));
        // Lets the clients' connections empty their outboxes during a burst.
        tokio::task::coop::consume_budget().await;
    }
}
