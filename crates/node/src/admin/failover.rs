//! An admin connection for long-running commands, which moves to another server when its own stops responding.
//!
//! Contract: it moves only to members of the same cluster, and repeats only requests that change nothing.

use super::client::{AdminClient, AdminError};
use crate::control::proof::AdminCredentials;
use futures::future::BoxFuture;
use kvorum_cluster::Topology;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A query fails when no server has answered it for this long.
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A connection to one server of a cluster at a time.
pub struct FailoverClient {
    client: AdminClient,
    credentials: AdminCredentials,
    cluster_id: Option<String>,
    /// Peer addresses. The first one is in use.
    servers: Vec<String>,
}

impl FailoverClient {
    /// Connects to a peer address. No other server is known yet.
    ///
    /// # Errors
    /// Those of [`AdminClient::connect`].
    pub async fn connect(addr: &str, credentials: AdminCredentials) -> Result<FailoverClient, AdminError> {
        let client = AdminClient::connect(addr, credentials.clone()).await?;
        Ok(FailoverClient { client, credentials, cluster_id: None, servers: vec![addr.to_owned()] })
    }

    /// The current connection.
    pub fn current(&mut self) -> &mut AdminClient {
        &mut self.client
    }

    /// Asks the current server for the others.
    ///
    /// # Errors
    /// Those of [`AdminClient::status`].
    pub async fn discover(&mut self) -> Result<(), AdminError> {
        let status = self.client.status().await?;
        self.add(status.cluster_id, status.servers.into_iter().map(|server| server.peer));
        Ok(())
    }

    /// Adds the servers of a topology that the current server has sent.
    pub fn learn(&mut self, topology: &Topology) {
        self.add(topology.cluster_id.clone(), topology.servers.values().map(|server| server.peer_addr()));
    }

    fn add(&mut self, cluster_id: String, peers: impl Iterator<Item = String>) {
        self.cluster_id = Some(cluster_id);
        for peer in peers {
            if !self.servers.contains(&peer) {
                self.servers.push(peer);
            }
        }
    }

    /// Moves to the next server that responds. Returns whether there is one.
    pub async fn switch(&mut self) -> bool {
        for next in 1..self.servers.len() {
            if let Ok(mut client) = AdminClient::connect(&self.servers[next], self.credentials.clone()).await
                && client.describe().await.is_ok_and(|server| server.cluster_id == self.cluster_id)
            {
                self.client = client;
                self.servers.rotate_left(next);
                return true;
            }
        }
        false
    }

    /// Sends a request that can be repeated to one server after the other, until it succeeds.
    ///
    /// # Errors
    /// The last error after a minute, unless an earlier attempt may have taken effect.
    pub async fn query<T>(
        &mut self,
        request: fn(&mut AdminClient) -> BoxFuture<'_, Result<T, AdminError>>,
    ) -> Result<T, AdminError> {
        let deadline = Instant::now() + QUERY_TIMEOUT;
        let mut unknown = None;
        loop {
            match request(&mut self.client).await {
                Ok(response) => return Ok(response),
                Err(error) if Instant::now() >= deadline => return Err(unknown.unwrap_or(error)),
                Err(error @ AdminError::Indefinite { .. }) => unknown = Some(error),
                Err(_) => {}
            }
            sleep(RETRY_PAUSE).await;
            self.switch().await;
        }
    }
}
