//! Connections that treat every error as a failure, and let the fault injector observe their progress.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use kvorum_testkit::client::Request;
use kvorum_testkit::client::connection::words;
use kvorum_testkit::{Connection, Value, wait};
use parking_lot::Mutex;

/// All clients of a test. Clones share them.
#[derive(Clone)]
pub(super) struct Clients {
    addr: String,
    pause: Duration,
    activity: Arc<Mutex<Activity>>,
}

#[derive(Default)]
struct Activity {
    clients: Vec<Progress>,
    longest_stall: Duration,
    is_stopped: bool,
}

#[derive(Clone, Copy)]
struct Progress {
    name: &'static str,
    sent: u64,
    answered: u64,
}

impl Clients {
    pub(super) fn new(addr: String, pause: Duration) -> Clients {
        Clients { addr, pause, activity: Arc::default() }
    }

    pub(super) async fn connect(&self, name: &'static str) -> Result<StrictClient> {
        let connection = Connection::open(&self.addr).await.with_context(|| self.addr.clone())?;
        let mut activity = self.activity.lock();
        let index = activity.clients.len();
        activity.clients.push(Progress { name, sent: 0, answered: 0 });
        Ok(StrictClient {
            name,
            index,
            pause: self.pause,
            connection,
            messages: Vec::new(),
            activity: Arc::clone(&self.activity),
        })
    }

    /// The number of clients that are waiting for a reply.
    pub(super) fn in_flight(&self) -> usize {
        self.activity.lock().clients.iter().filter(|client| client.sent > client.answered).count()
    }

    /// Waits until every client has the reply to a request that it has not sent yet.
    pub(super) async fn make_progress(&self) -> Result<()> {
        let before = self.activity.lock().clients.clone();
        wait::until("every client makes progress", async || {
            let now = self.activity.lock().clients.clone();
            let stalled = now.iter().zip(&before).filter(|(now, before)| now.answered <= before.sent);
            let stalled: Vec<&str> = stalled.map(|(client, _)| client.name).collect();
            ensure!(stalled.is_empty(), "stalled: {}", stalled.join(", "));
            Ok(())
        })
        .await
    }

    /// The longest time that any client has waited for a reply.
    pub(super) fn longest_stall(&self) -> Duration {
        self.activity.lock().longest_stall
    }

    /// Tells the clients to finish.
    pub(super) fn stop(&self) {
        self.activity.lock().is_stopped = true;
    }
}

/// One connection for the whole test. It never sends a request twice.
pub(super) struct StrictClient {
    name: &'static str,
    index: usize,
    pause: Duration,
    connection: Connection,
    /// The messages that have arrived between the replies.
    messages: Vec<Value>,
    activity: Arc<Mutex<Activity>>,
}

impl StrictClient {
    /// A number that no other client has.
    pub(super) fn id(&self) -> usize {
        self.index
    }

    /// Pauses briefly, and returns whether the test still runs.
    pub(super) async fn continues(&self) -> bool {
        tokio::time::sleep(self.pause).await;
        !self.is_stopped()
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.activity.lock().is_stopped
    }

    /// Subscribes with RESP3, so that the connection can still send any command.
    pub(super) async fn subscribe(&mut self, channels: &[&str]) -> Result<()> {
        self.connection.hello3().await?;
        for channel in channels {
            self.call(&format!("SUBSCRIBE {channel}")).await?;
        }
        Ok(())
    }

    /// The messages since the last call.
    pub(super) fn take_messages(&mut self) -> Vec<Value> {
        std::mem::take(&mut self.messages)
    }

    /// Waits for one more message. No request may be in flight.
    pub(super) async fn await_message(&mut self) -> Result<()> {
        let message = self.receive().await?;
        ensure!(is_message(&message), "{}: surplus reply {message}", self.name);
        self.messages.push(message);
        Ok(())
    }

    async fn receive(&mut self) -> Result<Value> {
        let received = self.connection.receive_within(wait::TIMEOUT).await.context(self.name)?;
        received.with_context(|| format!("{}: nothing arrived", self.name))
    }

    /// Sends a command whose arguments are separated by spaces.
    pub(super) async fn call(&mut self, command: &str) -> Result<Value> {
        self.request(words(command)).await
    }

    pub(super) async fn request(&mut self, request: Request) -> Result<Value> {
        self.pipeline(&[request]).await?.pop().context("no reply")
    }

    /// Fails on an error reply, a surplus reply, a disconnect or a hang.
    pub(super) async fn pipeline(&mut self, requests: &[Request]) -> Result<Vec<Value>> {
        let began = Instant::now();
        self.activity.lock().clients[self.index].sent += 1;
        let mut replies =
            self.connection.pipeline_within(wait::TIMEOUT, requests).await.context(self.name)?;
        // The connection has counted messages as replies.
        loop {
            self.messages.extend(replies.extract_if(.., |reply| is_message(reply)));
            if replies.len() >= requests.len() {
                break;
            }
            replies.push(self.receive().await?);
        }
        ensure!(replies.len() == requests.len(), "{}: surplus replies in {replies:?}", self.name);
        if let Some(error) = replies.iter().find_map(Value::error) {
            bail!("{}: error after {} ms: {error}", self.name, began.elapsed().as_millis());
        }
        let mut activity = self.activity.lock();
        activity.clients[self.index].answered += 1;
        activity.longest_stall = activity.longest_stall.max(began.elapsed());
        Ok(replies)
    }
}

fn is_message(value: &Value) -> bool {
    matches!(value.items(), Some([kind, _, _]) if *kind == Value::bulk("message"))
}
