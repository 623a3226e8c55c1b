//! Sends the messages of one user to its home server, pipelined on one connection.
//!
//! Contract: messages leave in the order in which they were queued, and none is sent twice. A message whose
//! reply is lost reports no receivers. They are numbered, so that servers drop those that a former home
//! server delivers late.

use super::account::Account;
use super::dial::ServerConnection;
use super::error::{Retries, UpstreamError};
use kvorum_keyspace::Error;
use kvorum_node::{Publication, Reservation};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// Publishers wait while this many bytes are queued. It is also the size of one pipeline.
const LAG_BYTES: usize = 1 << 20;
/// Messages are rejected while this many bytes are queued.
const MAX_QUEUED_BYTES: usize = 64 << 20;
/// The memory of a queued message apart from its channel and payload.
const OVERHEAD_BYTES: usize = 256;
/// After this much idle time the connection returns to the pool, which checks it before the next use.
const IDLE_TIME: Duration = Duration::from_millis(100);

const QUEUE_FULL: Error = Error::new("OOM too many published messages are waiting in the proxy");

#[derive(Default)]
pub(super) struct Publisher {
    /// Bounded by `queued_bytes`. Its task starts with the first message.
    queue: OnceLock<mpsc::UnboundedSender<Queued>>,
    queued_bytes: AtomicUsize,
}

struct Queued {
    message: Publication,
    receivers: oneshot::Sender<Result<usize, Error>>,
    memory: Reservation,
}

/// The arguments of KVORUM PUBLISHER.
struct Numbering {
    token: u128,
    next: u64,
}

impl Publisher {
    pub(super) fn lags(&self) -> bool {
        self.queued_bytes.load(Ordering::Relaxed) >= LAG_BYTES
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queued_bytes.load(Ordering::Relaxed) == 0
    }

    fn complete(&self, queued: Queued, outcome: Result<usize, Error>) {
        self.queued_bytes.fetch_sub(queued.memory.bytes() as usize, Ordering::Relaxed);
        _ = queued.receivers.send(outcome);
    }
}

impl Account {
    /// Queues a message, and returns where its number of receivers arrives.
    pub(super) fn publish(self: &Arc<Self>, message: Publication) -> oneshot::Receiver<Result<usize, Error>> {
        let bytes = OVERHEAD_BYTES + message.channel.len() + message.message.len();
        let mut memory = self.shared.port.server.allowance.reservation();
        memory.set(bytes as u64);
        let (receivers, outcome) = oneshot::channel();
        let queued = Queued { message, receivers, memory };
        if self.publisher.queued_bytes.fetch_add(bytes, Ordering::Relaxed) >= MAX_QUEUED_BYTES {
            self.fail([queued], &Err(QUEUE_FULL));
            return outcome;
        }
        let queue = self.publisher.queue.get_or_init(|| {
            let (queue, messages) = mpsc::unbounded_channel();
            self.spawn(Arc::clone(self).send_messages(messages));
            queue
        });
        _ = queue.send(queued);
        outcome
    }

    async fn send_messages(self: Arc<Self>, mut messages: mpsc::UnboundedReceiver<Queued>) {
        let mut pending = VecDeque::new();
        let mut numbering = Numbering { token: rand::random(), next: 0 };
        while let Some(first) = messages.recv().await {
            pending.push_back(first);
            let mut connection = match self.await_connection(&Retries::within(self.shared.hold_time())).await
            {
                Ok(connection) => connection,
                Err(error) => {
                    let later = std::iter::from_fn(|| messages.try_recv().ok());
                    self.fail(pending.drain(..).chain(later), &Err(error.into()));
                    continue;
                }
            };
            let address = connection.address.clone();
            let sending = self.send_until_idle(&mut connection, &mut messages, &mut pending, &mut numbering);
            match self.while_home_is(&address, sending).await {
                Ok(()) => self.put_back(connection),
                Err(_) => self.fail(pending.drain(..), &Ok(0)),
            }
        }
    }

    async fn send_until_idle(
        &self,
        connection: &mut ServerConnection,
        messages: &mut mpsc::UnboundedReceiver<Queued>,
        pending: &mut VecDeque<Queued>,
        numbering: &mut Numbering,
    ) -> Result<(), UpstreamError> {
        connection.resp.queue(&[
            "KVORUM",
            "PUBLISHER",
            &numbering.token.to_string(),
            &numbering.next.to_string(),
        ]);
        let mut awaits_numbering = true;
        while !pending.is_empty() {
            let mut bytes = 0;
            while bytes < LAG_BYTES
                && let Ok(next) = messages.try_recv()
            {
                bytes += next.memory.bytes() as usize;
                pending.push_back(next);
            }
            for Queued { message, .. } in &*pending {
                let command: &[u8] = if message.sharded { b"SPUBLISH" } else { b"PUBLISH" };
                connection.resp.queue(&[command, &message.channel, &message.message]);
                numbering.next += 1;
            }
            if std::mem::take(&mut awaits_numbering) {
                connection.resp.read_reply().await?;
            }
            while !pending.is_empty() {
                let outcome = connection.next_reply().await?.map(|reply| reply.integer().unwrap_or(0));
                if let Some(queued) = pending.pop_front() {
                    self.publisher.complete(queued, outcome);
                }
            }
            tokio::select! {
                biased;
                // No reply is due, so the server has closed the connection.
                _ = connection.next_reply() => return Err(UpstreamError::NoServer),
                next = timeout(IDLE_TIME, messages.recv()) => pending.extend(next.ok().flatten()),
            }
        }
        Ok(())
    }

    fn fail(&self, messages: impl IntoIterator<Item = Queued>, outcome: &Result<usize, Error>) {
        for queued in messages {
            self.shared.counters.messages_lost.fetch_add(1, Ordering::Relaxed);
            self.publisher.complete(queued, outcome.clone());
        }
    }
}
