//! Sends the messages of one user to its home server, pipelined on one connection.
//!
//! Contract: messages are numbered in the order in which they were queued, and servers drop the numbers that they
//! already have. So a message is resent until a server has confirmed it, and from feature level 4 until that server
//! has passed it on to the others. A message that is given up keeps its number, which shows the servers the gap.

use crate::accounts::account::Account;
use crate::error::{RETRY_PAUSE, UpstreamError};
use crate::role::upstream::MessageOrigin;
use crate::servers::dial::ServerConnection;
use kvorum_connection::route::UNKNOWN;
use kvorum_endpoint::ClientGeneration;
use kvorum_keyspace::Error;
use kvorum_memory::Reservation;
use kvorum_replica::{Publication, RESEND_TIME};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

/// Publishers wait while this many bytes are queued. It is also the size of one pipeline.
const LAG_BYTES: usize = 1 << 20;
/// Messages are rejected while this many bytes are queued. As many may wait for the other servers.
const MAX_QUEUED_BYTES: usize = 64 << 20;
/// The memory of a queued message apart from its channel and payload.
const OVERHEAD_BYTES: usize = 256;
/// After this much idle time the connection returns to the pool, which checks it before the next use. It is also
/// the interval of the questions about confirmed messages.
const IDLE_TIME: Duration = Duration::from_millis(100);

const QUEUE_FULL: Error = Error::new("OOM too many published messages are waiting in the proxy");

#[derive(Default)]
pub(crate) struct Publisher {
    /// Bounded by `queued_bytes`. Its task starts with the first message.
    queue: OnceLock<mpsc::UnboundedSender<Queued>>,
    /// The bytes of the messages that no server has confirmed.
    queued_bytes: AtomicUsize,
    /// Messages of scripts that did not fit since the last one that was queued.
    dropped: AtomicU64,
}

struct Queued {
    message: Publication,
    origin: MessageOrigin,
    /// That of its client. A committed message has none, because it has taken effect.
    generation: Option<ClientGeneration>,
    /// `None` once the client has an error.
    receivers: Option<oneshot::Sender<Result<usize, Error>>>,
    /// Whether it was written to a connection.
    is_sent: bool,
    /// The sequence numbers to leave out before it.
    skips: u64,
    memory: Reservation,
}

impl Queued {
    fn bytes(&self) -> usize {
        self.memory.bytes() as usize
    }

    /// Whether it has taken effect, or may have.
    fn is_due(&self) -> bool {
        self.is_sent || self.origin == MessageOrigin::Committed
    }

    fn answer(&mut self, outcome: Result<usize, Error>) {
        if let Some(receivers) = self.receivers.take() {
            _ = receivers.send(outcome);
        }
    }

    fn write(&self, connection: &mut ServerConnection) {
        let command: &[u8] = if self.message.sharded { b"SPUBLISH" } else { b"PUBLISH" };
        connection.resp.queue(&[command, &self.message.channel, &self.message.message]);
    }
}

impl Publisher {
    pub(crate) fn lags(&self) -> bool {
        self.queued_bytes.load(Ordering::Relaxed) >= LAG_BYTES
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queued_bytes.load(Ordering::Relaxed) == 0
    }
}

impl Account {
    /// Queues a message, and returns where its number of receivers arrives.
    pub(crate) fn publish(
        self: &Arc<Self>,
        message: Publication,
        origin: MessageOrigin,
        generation: Option<ClientGeneration>,
    ) -> oneshot::Receiver<Result<usize, Error>> {
        let Publisher { queue, queued_bytes, dropped } = &self.publisher;
        let (receivers, outcome) = oneshot::channel();
        if queued_bytes.load(Ordering::Relaxed) >= MAX_QUEUED_BYTES {
            self.shared.counters.messages_lost.fetch_add(1, Ordering::Relaxed);
            dropped.fetch_add(u64::from(origin == MessageOrigin::Committed), Ordering::Relaxed);
            _ = receivers.send(Err(QUEUE_FULL));
            return outcome;
        }
        let bytes = OVERHEAD_BYTES + message.channel.len() + message.message.len();
        queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        let mut memory = self.shared.port.server.allowance.reservation();
        memory.set(bytes as u64);
        let queue = queue.get_or_init(|| {
            let (queue, arrivals) = mpsc::unbounded_channel();
            self.spawn(PublishTask::new(self, arrivals).run());
            queue
        });
        let skips = dropped.swap(0, Ordering::Relaxed);
        let generation = generation.filter(|_| origin != MessageOrigin::Committed);
        _ = queue.send(Queued {
            message,
            origin,
            generation,
            receivers: Some(receivers),
            is_sent: false,
            skips,
            memory,
        });
        outcome
    }
}

struct PublishTask {
    account: Arc<Account>,
    arrivals: mpsc::UnboundedReceiver<Queued>,
    token: u128,
    /// The sequence number of the first unconfirmed message, before its skips.
    next: u64,
    unconfirmed: VecDeque<Queued>,
    /// The messages that only the confirming server may have, with their sequence numbers.
    confirmed: VecDeque<(u64, Queued)>,
    confirmed_bytes: usize,
    /// When the first attempt failed since a server last answered.
    failing_since: Option<Instant>,
}

impl PublishTask {
    fn new(account: &Arc<Account>, arrivals: mpsc::UnboundedReceiver<Queued>) -> PublishTask {
        PublishTask {
            account: Arc::clone(account),
            arrivals,
            token: rand::random(),
            next: 0,
            unconfirmed: VecDeque::new(),
            confirmed: VecDeque::new(),
            confirmed_bytes: 0,
            failing_since: None,
        }
    }

    async fn run(mut self) {
        loop {
            if self.is_idle() {
                self.failing_since = None;
                let Some(first) = self.arrivals.recv().await else { return };
                self.unconfirmed.push_back(first);
            }
            if let Err(error) = self.connect().await {
                self.give_up_if_due(error);
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    fn is_idle(&self) -> bool {
        self.unconfirmed.is_empty() && self.confirmed.is_empty()
    }

    /// Sends on one connection until there is nothing left to send or to wait for.
    async fn connect(&mut self) -> Result<(), UpstreamError> {
        let account = Arc::clone(&self.account);
        let mut connection = account.take_dedicated().await?;
        let address = connection.address.clone();
        let sending = async {
            self.resend_confirmed(&mut connection).await?;
            self.send_until_idle(&mut connection).await
        };
        account.while_home_is(&address, sending).await?;
        account.put_back(connection);
        Ok(())
    }

    fn number_from(&self, sequence: u64, connection: &mut ServerConnection) {
        connection.resp.queue(&["KVORUM", "PUBLISHER", &self.token.to_string(), &sequence.to_string()]);
    }

    async fn resend_confirmed(&self, connection: &mut ServerConnection) -> Result<(), UpstreamError> {
        let mut messages = self.confirmed.iter().peekable();
        while messages.peek().is_some() {
            let mut replies = 0;
            let mut bytes = 0;
            let mut expected = None;
            while let Some((sequence, queued)) = messages.next_if(|_| bytes < LAG_BYTES) {
                if expected.replace(sequence + 1) != Some(*sequence) {
                    self.number_from(*sequence, connection);
                    replies += 1;
                }
                queued.write(connection);
                replies += 1;
                bytes += queued.bytes();
            }
            for _ in 0..replies {
                _ = connection.next_reply().await?;
            }
        }
        Ok(())
    }

    async fn send_until_idle(&mut self, connection: &mut ServerConnection) -> Result<(), UpstreamError> {
        let mut is_numbered = false;
        let mut asked = Instant::now();
        let mut awaited = None;
        while !self.is_idle() {
            let mut bytes: usize = self.unconfirmed.iter().map(Queued::bytes).sum();
            while bytes < LAG_BYTES
                && let Ok(next) = self.arrivals.try_recv()
            {
                bytes += next.bytes();
                self.unconfirmed.push_back(next);
            }
            while !self.unconfirmed.is_empty() {
                if self.discard_outdated() {
                    is_numbered = false;
                    continue;
                }
                self.send_pipeline(connection, std::mem::replace(&mut is_numbered, true)).await?;
            }
            if !self.confirmed.is_empty() && asked.elapsed() >= IDLE_TIME {
                self.release_propagated(connection, &mut awaited).await?;
                asked = Instant::now();
            }
            self.failing_since = None;
            tokio::select! {
                biased;
                // No reply is due, so the server has closed the connection.
                _ = connection.next_reply() => return Err(UpstreamError::NoServer),
                next = timeout(IDLE_TIME, self.arrivals.recv()) => self.unconfirmed.extend(next.ok().flatten()),
            }
        }
        Ok(())
    }

    /// Sends the unconfirmed messages up to the next skip, and takes their replies.
    async fn send_pipeline(
        &mut self,
        connection: &mut ServerConnection,
        is_numbered: bool,
    ) -> Result<(), UpstreamError> {
        let skips = self.unconfirmed.front_mut().map_or(0, |first| std::mem::take(&mut first.skips));
        self.next += skips;
        let renumbers = !is_numbered || skips > 0;
        if renumbers {
            self.number_from(self.next, connection);
        }
        let mut count = 0;
        for queued in self.unconfirmed.iter_mut().take_while(|queued| queued.skips == 0) {
            queued.is_sent = true;
            queued.write(connection);
            count += 1;
        }
        if renumbers {
            connection.resp.read_reply().await?;
        }
        for _ in 0..count {
            let outcome = connection.next_reply().await?.map(|reply| reply.integer().unwrap_or(0));
            let Some(mut queued) = self.unconfirmed.pop_front() else { break };
            self.account.publisher.queued_bytes.fetch_sub(queued.bytes(), Ordering::Relaxed);
            // The server numbers only the messages that it accepts.
            let is_accepted = outcome.is_ok();
            queued.answer(outcome);
            if is_accepted {
                self.confirmed_bytes += queued.bytes();
                self.confirmed.push_back((self.next, queued));
            }
            self.next += u64::from(is_accepted);
        }
        let shared = Arc::clone(&self.account.shared);
        let allowance = &shared.port.server.allowance;
        self.release_while(|bytes, _| bytes > MAX_QUEUED_BYTES || allowance.exceeds_quarters(2));
        Ok(())
    }

    /// Asks how far the other servers are. `awaited` has the server's number for an earlier question, and the
    /// sequence number that was next at that time.
    async fn release_propagated(
        &mut self,
        connection: &mut ServerConnection,
        awaited: &mut Option<(u64, u64)>,
    ) -> Result<(), UpstreamError> {
        connection.resp.queue(&["KVORUM", "PROPAGATION"]);
        let reply = connection.resp.read_reply().await?;
        let [queued, acknowledged] = [0, 1].map(|index| reply.element(index).integer().unwrap_or(0u64));
        for question in [awaited.take(), Some((queued, self.next))].into_iter().flatten() {
            match question {
                (number, end) if number <= acknowledged => self.release_while(|_, sequence| sequence < end),
                _ => _ = awaited.get_or_insert(question),
            }
        }
        Ok(())
    }

    /// Forgets the oldest confirmed messages while `is_due` accepts their total size and the first sequence number.
    fn release_while(&mut self, is_due: impl Fn(usize, u64) -> bool) {
        while let Some((_, queued)) =
            self.confirmed.pop_front_if(|(first, _)| is_due(self.confirmed_bytes, *first))
        {
            self.confirmed_bytes -= queued.bytes();
        }
        if self.confirmed.is_empty() {
            self.confirmed.shrink_to(64);
        }
    }

    /// Answers the waiting clients after the hold time. Messages that have taken effect, or may have, are kept
    /// for [`RESEND_TIME`].
    fn give_up_if_due(&mut self, error: UpstreamError) {
        let failing = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        let hold = self.account.shared.hold_time();
        if failing < hold {
            return;
        }
        let keeps = failing < hold.max(RESEND_TIME);
        if !keeps {
            self.release_while(|_, _| true);
            self.failing_since = None;
        }
        let error = Error::from(error);
        self.retain(|queued| {
            queued.answer(Err(if queued.is_sent { Error::new(UNKNOWN) } else { error.clone() }));
            keeps && queued.is_due()
        });
    }

    /// Gives up the messages that have waited through a stall of the proxy. Returns whether there were any.
    fn discard_outdated(&mut self) -> bool {
        let current = self.account.shared.port.server.stalls.generation();
        let is_current = |queued: &Queued| queued.generation.is_none_or(|generation| generation == current);
        if self.unconfirmed.iter().all(is_current) {
            return false;
        }
        self.retain(|queued| is_current(queued));
        true
    }

    /// Gives up the unconfirmed messages that `keeps` rejects.
    fn retain(&mut self, mut keeps: impl FnMut(&mut Queued) -> bool) {
        let later = std::iter::from_fn(|| self.arrivals.try_recv().ok());
        let mut skips = 0;
        for mut queued in std::mem::take(&mut self.unconfirmed).into_iter().chain(later) {
            skips += std::mem::take(&mut queued.skips);
            if keeps(&mut queued) {
                queued.skips = std::mem::take(&mut skips);
                self.unconfirmed.push_back(queued);
                continue;
            }
            skips += u64::from(queued.is_due());
            self.account.publisher.queued_bytes.fetch_sub(queued.bytes(), Ordering::Relaxed);
            self.account.shared.counters.messages_lost.fetch_add(1, Ordering::Relaxed);
        }
        match self.unconfirmed.is_empty() {
            true => self.next += skips,
            false => _ = self.account.publisher.dropped.fetch_add(skips, Ordering::Relaxed),
        }
    }
}
