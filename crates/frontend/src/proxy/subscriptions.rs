//! Mirrors a client's subscriptions on a connection to its home server. From feature level 4, a [feed](super::feed)
//! replaces these connections.
//!
//! Contract: only messages reach the client. Confirmations come from the client's own session, so restoring
//! the subscriptions on another server is invisible. Messages can be lost in between, but are never duplicated
//! or reordered.

use super::Shared;
use super::account::{Account, Kept};
use super::dial::ServerConnection;
use super::error::{RETRY_PAUSE, Retries, UpstreamError};
use crate::client::Client;
use crate::client::pubsub::gaps::Gap;
use crate::client::pubsub::order::Delivered;
use crate::client::pubsub::{Kind, outbox_limit};
use crate::port::upstream::ListenChange;
use kvorum_keyspace::{Outcome, Sink};
use kvorum_resp::RespSink;
use kvorum_resp::client::Reply;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;

type Request = (ListenChange, oneshot::Sender<Outcome>);

/// A handle on the task that owns the connection. The task ends with the last clone.
#[derive(Clone)]
pub(super) struct Mirror(mpsc::Sender<Request>);

impl Mirror {
    pub(super) fn start(shared: &Arc<Shared>, client: &Arc<Client>) -> Mirror {
        let (sender, requests) = mpsc::channel(1);
        let task = MirrorTask {
            shared: Arc::clone(shared),
            client: Arc::clone(client),
            names: Default::default(),
            feed: None,
            delivered: Arc::default(),
        };
        tokio::spawn(task.run(requests));
        Mirror(sender)
    }

    pub(super) async fn apply(&self, change: ListenChange) -> Outcome {
        let (done, outcome) = oneshot::channel();
        _ = self.0.send((change, done)).await;
        outcome.await.unwrap_or_else(|_| Err(UpstreamError::NoServer.into()))
    }
}

struct MirrorTask {
    shared: Arc<Shared>,
    client: Arc<Client>,
    /// The subscriptions of each [`Kind`].
    names: [BTreeSet<Vec<u8>>; 3],
    feed: Option<Mirrored>,
    delivered: Arc<Mutex<Delivered>>,
}

impl MirrorTask {
    async fn run(mut self, mut requests: mpsc::Receiver<Request>) {
        while !self.client.is_killed() {
            if self.feed.is_none() && self.is_listening() {
                match Box::pin(self.connect()).await {
                    Err(UpstreamError::Revoked) => return self.client.kill(),
                    outcome => self.feed = outcome.ok(),
                }
            }
            let request = tokio::select! {
                request = requests.recv() => request,
                () = self.relay() => continue,
            };
            let Some((change, done)) = request else { return };
            let outcome = Box::pin(self.apply(change)).await;
            if !self.is_listening()
                && let Some(feed) = self.feed.take()
            {
                feed.account.put_back(feed.connection);
            }
            _ = done.send(outcome);
        }
    }

    fn is_listening(&self) -> bool {
        self.names.iter().any(|names| !names.is_empty())
    }

    /// Passes messages on until it is time to reconnect. Cancel-safe.
    async fn relay(&mut self) {
        let is_listening = self.is_listening();
        match &mut self.feed {
            // No reply is due, so this ends only with the connection.
            Some(feed) => _ = feed.replies(1).await,
            None if is_listening => sleep(RETRY_PAUSE).await,
            None => std::future::pending().await,
        }
        self.feed = None;
    }

    /// Connects, and restores the subscriptions. Disconnects a client that may no longer have them.
    async fn connect(&mut self) -> Result<Mirrored, UpstreamError> {
        let account = self.shared.account_of(&self.client)?;
        let connection = account.take_dedicated(Kept::ForCommandsAndPublisher).await?;
        self.delivered.lock().reconnect();
        let delivered = Arc::clone(&self.delivered);
        let mut feed = Mirrored { account, connection, delivered, client: Arc::clone(&self.client) };
        let mut outcome = Ok(());
        for (kind, names) in Kind::ALL.into_iter().zip(&self.names) {
            if !names.is_empty() {
                outcome =
                    outcome.and(feed.call(kind.commands()[0], &Vec::from_iter(names.iter().cloned())).await?);
            }
        }
        if outcome.is_err() {
            self.client.kill();
            return Err(UpstreamError::Revoked);
        }
        if self.is_listening() {
            let port = &self.shared.port;
            let disconnects = port.settings.pubsub_disconnect_on_gap.get();
            port.server.channels.gaps.record(Gap::Unshared, disconnects, [&self.client]);
        }
        self.shared.counters.resubscriptions.fetch_add(self.is_listening().into(), Ordering::Relaxed);
        Ok(feed)
    }

    async fn apply(&mut self, change: ListenChange) -> Outcome {
        // After AUTH, the server has to check the new user's permissions.
        self.feed.take_if(|feed| feed.account.name != self.client.login().name());
        match change {
            ListenChange::Subscribe(kind, names) => {
                self.call_with_retries(kind.commands()[0], &names).await?;
                self.names[kind as usize].extend(names);
            }
            ListenChange::Unsubscribe(kind, names) => self.unsubscribe(kind, names).await,
            ListenChange::Flush => self.call_if_connected("PING", &[]).await,
            ListenChange::Confirm | ListenChange::Monitor => {}
            ListenChange::Prune => {
                for kind in Kind::ALL {
                    let ended = self.client.subscribed(kind, |kept| &self.names[kind as usize] - kept);
                    if !ended.is_empty() {
                        self.unsubscribe(kind, Vec::from_iter(ended)).await;
                    }
                }
            }
            ListenChange::Reset => {
                for kind in Kind::ALL {
                    self.unsubscribe(kind, Vec::new()).await;
                }
            }
        }
        Ok(())
    }

    async fn unsubscribe(&mut self, kind: Kind, mut names: Vec<Vec<u8>>) {
        let subscribed = &mut self.names[kind as usize];
        match names.is_empty() {
            true => names.extend(std::mem::take(subscribed)),
            false => names.retain(|name| subscribed.remove(name)),
        }
        if !names.is_empty() {
            self.call_if_connected(kind.commands()[1], &names).await;
        }
    }

    /// For a command that a reconnect makes unnecessary.
    async fn call_if_connected(&mut self, command: &str, names: &[Vec<u8>]) {
        if let Some(feed) = &mut self.feed
            && !matches!(feed.call(command, names).await, Ok(Ok(())))
        {
            self.feed = None;
        }
    }

    async fn call_with_retries(&mut self, command: &str, names: &[Vec<u8>]) -> Outcome {
        let retries = Retries::within(self.shared.hold_time());
        loop {
            match self.call(command, names).await {
                Ok(outcome) => return outcome,
                Err(error) => retries.after(error).await?,
            }
        }
    }

    async fn call(&mut self, command: &str, names: &[Vec<u8>]) -> Result<Outcome, UpstreamError> {
        let mut feed = match self.feed.take() {
            Some(feed) => feed,
            None => self.connect().await?,
        };
        let outcome = feed.call(command, names).await?;
        self.feed = Some(feed);
        Ok(outcome)
    }
}

/// A connection whose messages go to one client.
struct Mirrored {
    account: Arc<Account>,
    connection: ServerConnection,
    delivered: Arc<Mutex<Delivered>>,
    client: Arc<Client>,
}

impl Mirrored {
    /// Runs a command that has one reply per name, or a single error.
    async fn call(&mut self, command: &str, names: &[Vec<u8>]) -> Result<Outcome, UpstreamError> {
        let args: Vec<&[u8]> =
            [command.as_bytes()].into_iter().chain(names.iter().map(Vec::as_slice)).collect();
        self.connection.resp.queue(&args);
        self.replies(names.len().max(1)).await
    }

    /// Reads this many replies, or up to the first error, and delivers the messages between them.
    async fn replies(&mut self, mut count: usize) -> Result<Outcome, UpstreamError> {
        let Mirrored { account, connection, delivered, client } = self;
        let address = connection.address.clone();
        let reading = async {
            while count > 0 {
                match connection.next_reply().await? {
                    Ok(reply) => {
                        count -= usize::from(!deliver(&reply, client, &mut delivered.lock(), &account.shared))
                    }
                    Err(error) => return Ok(Err(error)),
                }
                // Lets the client's connection empty its outbox during a burst.
                tokio::task::coop::consume_budget().await;
            }
            Ok(Ok(()))
        };
        account.while_home_is(&address, reading).await
    }
}

/// Puts a message into the client's outbox. Returns false for any other reply.
fn deliver(reply: &Reply, client: &Client, delivered: &mut Delivered, shared: &Shared) -> bool {
    let is_message = reply.element(0).bytes().ends_with(b"message");
    let parts = if reply.element(0).bytes() == b"pmessage" { 4 } else { 3 };
    if is_message && delivered.admit(reply.element(parts).bytes()) {
        let mut out = RespSink::new(client.protocol());
        out.push(parts);
        for index in 0..parts {
            out.bulk(reply.element(index).bytes());
        }
        client.send(out.bytes(), outbox_limit(&shared.port.settings));
    }
    is_message
}
