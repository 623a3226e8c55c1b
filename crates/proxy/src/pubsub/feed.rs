//! Carries the subscriptions of all clients of one user on one connection to its home server.
//!
//! Contract: the server learns only how many clients each name has, and sends each message once. Handing it to the
//! clients never waits, so a slow one delays no other. After a lost connection, the feed resumes at its cursor on
//! any server, which replays what was missed or reports a gap.

use crate::accounts::account::Account;
use crate::error::{RETRY_PAUSE, UpstreamError};
use crate::servers::dial::ServerConnection;
use bytes::Bytes;
use kvorum_connection::client::Client;
use kvorum_connection::client::pubsub::gaps::Gap;
use kvorum_connection::client::pubsub::journal::TICK;
use kvorum_connection::client::pubsub::order::Cursor;
use kvorum_connection::client::pubsub::{Kind, matching, outbox_limit, send};
use kvorum_replica::{Publication, RESEND_TIME};
use kvorum_resp::client::Reply;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

/// The feed ends after this time without a subscriber, or sooner if other commands may need its connection.
const IDLE_TIME: Duration = Duration::from_secs(5);
const IDLE_TIME_WITHOUT_SPARE: Duration = Duration::from_millis(500);
/// A request ends after this many bytes, counting [`COUNT_BYTES`] for each name. A busy server that takes too long
/// for one seems hung, and the feed would begin again on the next one, and so on.
const REQUEST_BYTES: usize = 256 << 10;
const COUNT_BYTES: usize = 256;

type Name = (Kind, Bytes);

#[derive(Default)]
pub(crate) struct Feed {
    state: Mutex<State>,
    changed: Notify,
    progress: watch::Sender<Progress>,
}

#[derive(Default)]
struct State {
    /// The clients of each name, by their IDs.
    tables: [BTreeMap<Bytes, BTreeMap<u64, Arc<Client>>>; 3],
    /// The names of each client.
    members: BTreeMap<u64, (Arc<Client>, BTreeSet<Name>)>,
    /// The names whose count the server lacks.
    unsent: BTreeSet<Name>,
    /// The names that the previous connection had. They go first, so that a server without room rejects the new ones.
    restoring: BTreeSet<Name>,
    /// The number of the last flush that was requested.
    flushes: u64,
    is_running: bool,
}

#[derive(Default)]
struct Progress {
    /// The number of the last flush that a server has answered.
    flushes: u64,
    /// Since when there is no connection, and the last reason.
    failure: Option<(Instant, UpstreamError)>,
}

/// When a flush gives up while no server answers.
#[derive(Clone, Copy)]
pub(crate) enum FlushTimeout {
    /// After the hold time.
    Own,
    /// Once the feed has been disconnected for that long, so that a health check does not wait again and again.
    Shared,
}

impl Feed {
    pub(crate) fn is_empty(&self) -> bool {
        self.state.lock().members.is_empty()
    }

    pub(crate) fn has_member(&self, client: &Client) -> bool {
        self.state.lock().members.contains_key(&client.id)
    }

    /// Begins to hand messages to a client. A flush confirms it.
    pub(crate) fn subscribe(&self, client: &Arc<Client>, kind: Kind, names: Vec<Vec<u8>>) {
        let State { tables, members, unsent, .. } = &mut *self.state.lock();
        for name in names.into_iter().map(Bytes::from) {
            let (_, own) = members.entry(client.id).or_insert_with(|| (Arc::clone(client), BTreeSet::new()));
            tables[kind as usize].entry(name.clone()).or_default().insert(client.id, Arc::clone(client));
            own.insert((kind, name.clone()));
            unsent.insert((kind, name));
        }
    }

    /// Ends these subscriptions of a client.
    pub(crate) fn unsubscribe(&self, client: &Client, names: impl IntoIterator<Item = Name>) {
        let State { tables, members, unsent, .. } = &mut *self.state.lock();
        let Some((_, own)) = members.get_mut(&client.id) else { return };
        for (kind, name) in names.into_iter().filter(|name| own.remove(name)) {
            let table = &mut tables[kind as usize];
            if table
                .get_mut(&name)
                .is_some_and(|clients| clients.remove(&client.id).is_some() && clients.is_empty())
            {
                table.remove(&name);
            }
            unsent.insert((kind, name));
        }
        if own.is_empty() {
            members.remove(&client.id);
        }
    }

    pub(crate) fn names_of(&self, client: &Client) -> BTreeSet<Name> {
        self.state.lock().members.get(&client.id).map(|(_, names)| names.clone()).unwrap_or_default()
    }

    /// Ends all subscriptions of a client, without waiting for the server.
    pub(crate) fn leave(&self, client: &Client) {
        self.unsubscribe(client, self.names_of(client));
        self.changed.notify_one();
    }

    fn members(&self) -> Vec<Arc<Client>> {
        self.state.lock().members.values().map(|(client, _)| Arc::clone(client)).collect()
    }

    /// Takes the next counts to send, and the number of the last flush if no more follow.
    fn take_counts(&self) -> (Vec<(Name, usize)>, Option<u64>) {
        let mut state = self.state.lock();
        let mut counts = Vec::new();
        let mut bytes = 0;
        while bytes < REQUEST_BYTES
            && let Some((kind, name)) = state.restoring.pop_first().or_else(|| state.unsent.pop_first())
        {
            bytes += name.len() + COUNT_BYTES;
            let count = state.tables[kind as usize].get(&name).map_or(0, BTreeMap::len);
            counts.push(((kind, name), count));
        }
        (counts, (state.restoring.is_empty() && state.unsent.is_empty()).then_some(state.flushes))
    }

    /// Disconnects the subscribers of these names. They leave at once, because they may be waiting for a flush.
    fn disconnect<'a>(&self, counts: impl Iterator<Item = &'a (Name, usize)>) {
        let state = self.state.lock();
        let subscribers = counts.filter_map(|((kind, name), _)| state.tables[*kind as usize].get(name));
        let clients: Vec<Arc<Client>> = subscribers.flat_map(BTreeMap::values).cloned().collect();
        drop(state);
        for client in clients {
            client.kill();
            self.leave(&client);
        }
    }

    fn fail(&self, error: UpstreamError) {
        self.progress.send_modify(|progress| {
            let since = progress.failure.take().map_or_else(Instant::now, |(since, _)| since);
            progress.failure = Some((since, error));
        });
    }
}

impl Account {
    /// Waits until all servers have the counts, and the clients have the messages that the home server had.
    pub(crate) async fn flush_feed(self: &Arc<Self>, timeout: FlushTimeout) -> Result<(), UpstreamError> {
        let feed = &self.feed;
        let number = {
            let mut state = feed.state.lock();
            state.flushes += 1;
            if !std::mem::replace(&mut state.is_running, true) {
                feed.progress.send_modify(|progress| progress.failure = None);
                tokio::spawn(FeedTask::new(self).run());
            }
            state.flushes
        };
        feed.changed.notify_one();
        let began = Instant::now();
        let has_expired = |(since, error): &(Instant, UpstreamError)| {
            let start = if matches!(timeout, FlushTimeout::Own) { began } else { *since };
            error.is_permanent() || start.elapsed() >= self.shared.hold_time()
        };
        let mut updates = feed.progress.subscribe();
        let is_over = |it: &Progress| it.flushes >= number || it.failure.as_ref().is_some_and(has_expired);
        let progress = updates.wait_for(is_over).await.map_err(|_| UpstreamError::NoServer)?;
        match &progress.failure {
            Some((_, error)) if progress.flushes < number => Err(error.clone()),
            _ => Ok(()),
        }
    }
}

/// Owns the connection of a feed.
struct FeedTask {
    account: Arc<Account>,
    token: u128,
    epoch: u64,
    cursor: Cursor,
    /// The names that a server has accepted.
    accepted: BTreeSet<Name>,
    /// A server has delivered to this feed, so the next one has to continue at the cursor.
    has_started: bool,
    last_used: Instant,
    last_served: Instant,
}

impl FeedTask {
    fn new(account: &Arc<Account>) -> FeedTask {
        FeedTask {
            account: Arc::clone(account),
            token: rand::random(),
            epoch: 0,
            cursor: Cursor::default(),
            accepted: BTreeSet::new(),
            has_started: false,
            last_used: Instant::now(),
            last_served: Instant::now(),
        }
    }

    async fn run(mut self) {
        let account = Arc::clone(&self.account);
        loop {
            let outcome = account.closed.run_until_cancelled(Box::pin(self.connect())).await;
            let Err(error) = outcome.unwrap_or(Err(UpstreamError::Revoked)) else { return };
            if error.is_permanent() {
                let mut state = account.feed.state.lock();
                state.members.values().for_each(|(client, _)| client.dismiss());
                state.is_running = false;
                return account.feed.fail(error);
            }
            account.feed.fail(error);
            self.report_outage();
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Counts a gap whenever the feed has been without a server for as long as any of them keeps messages.
    fn report_outage(&mut self) {
        if self.last_served.elapsed() < RESEND_TIME || self.account.feed.is_empty() {
            return;
        }
        self.last_served = Instant::now();
        let port = &self.account.shared.port;
        let disconnects = port.settings.pubsub_disconnect_on_gap.get();
        port.server.channels.gaps.record(Gap::NoServer, disconnects, &self.account.feed.members());
    }

    /// Serves the feed on one connection. Returns `Ok` once nobody needs it.
    async fn connect(&mut self) -> Result<(), UpstreamError> {
        let account = Arc::clone(&self.account);
        let mut connection = account.take_dedicated().await?;
        let address = connection.address.clone();
        let serving = async {
            self.start(&mut connection).await?;
            self.serve(&mut connection).await
        };
        account.while_home_is(&address, serving).await?;
        // After a change of its password, the user can open no other. The next task may be running by now.
        if connection.step(&[b"KVORUM", b"FEED", b"CLOSE"]).await.is_ok_and(|reply| reply.bytes() == b"OK") {
            account.put_back(connection);
        }
        Ok(())
    }

    async fn start(&mut self, connection: &mut ServerConnection) -> Result<(), UpstreamError> {
        self.epoch += 1;
        connection.resp.queue(&["KVORUM", "FEED", "OPEN", &self.token.to_string(), &self.epoch.to_string()]);
        connection.resp.read_reply().await?;
        let members = {
            let mut state = self.account.feed.state.lock();
            let names = state.members.values().flat_map(|(_, names)| names.iter());
            state.unsent = names.filter(|name| !self.accepted.contains(*name)).cloned().collect();
            state.restoring.clone_from(&self.accepted);
            state.members.len()
        };
        self.send_counts(connection).await?;
        let resumes = self.has_started && members > 0;
        let encoded = resumes.then(|| self.cursor.encode());
        let args = [&b"KVORUM"[..], b"FEED", b"START"].into_iter().chain(encoded.as_deref());
        self.call(connection, &args.collect::<Vec<_>>()).await?;
        self.has_started = true;
        let restored = if resumes { members as u64 } else { 0 };
        self.account.shared.counters.resubscriptions.fetch_add(restored, Ordering::Relaxed);
        Ok(())
    }

    async fn serve(&mut self, connection: &mut ServerConnection) -> Result<(), UpstreamError> {
        let account = Arc::clone(&self.account);
        let feed = &account.feed;
        loop {
            let flushes = self.send_counts(connection).await?;
            feed.progress.send_replace(Progress { flushes, failure: None });
            self.last_served = Instant::now();
            if self.stops(flushes) {
                return Ok(());
            }
            // The cursor must also follow the messages that nobody here wants, or a replay would seem incomplete.
            let mut next_request = std::pin::pin!(sleep(TICK));
            loop {
                tokio::select! {
                    biased;
                    () = feed.changed.notified() => break,
                    () = &mut next_request => break,
                    frame = connection.resp.read_reply() => self.receive(&frame?).await,
                }
            }
        }
    }

    /// Whether the task ends, because the feed has been unused for long enough.
    fn stops(&mut self, flushes: u64) -> bool {
        let idle_time = if self.account.has_spare() { IDLE_TIME } else { IDLE_TIME_WITHOUT_SPARE };
        let mut state = self.account.feed.state.lock();
        if !state.members.is_empty() || !state.unsent.is_empty() || state.flushes > flushes {
            self.last_used = Instant::now();
        }
        state.is_running = self.last_used.elapsed() < idle_time;
        !state.is_running
    }

    /// Sends all unsent counts, in at least one request. Returns the number of the last flush that this answers.
    async fn send_counts(&mut self, connection: &mut ServerConnection) -> Result<u64, UpstreamError> {
        loop {
            let (counts, flushes) = self.account.feed.take_counts();
            let mut args = ["KVORUM", "FEED", "COUNT"].map(Bytes::from).to_vec();
            for ((kind, name), count) in &counts {
                args.extend([(*kind as u8).to_string().into(), count.to_string().into(), name.clone()]);
            }
            let reply = self.call(connection, &args).await;
            match &reply {
                Ok(reply) => {
                    let positions = reply.element(2).elements().iter().filter_map(Reply::integer::<usize>);
                    let rejected = BTreeSet::from_iter(positions);
                    for (position, (name, count)) in counts.iter().enumerate() {
                        if *count > 0 && !rejected.contains(&position) {
                            self.accepted.insert(name.clone());
                        } else {
                            self.accepted.remove(name);
                        }
                    }
                    self.account
                        .feed
                        .disconnect(rejected.iter().filter_map(|position| counts.get(*position)));
                }
                // A name above the server's request limits would end every connection of the feed.
                Err(_) => self
                    .account
                    .feed
                    .disconnect(counts.iter().filter(|(name, _)| name.1.len() > REQUEST_BYTES)),
            }
            reply?;
            if let Some(flushes) = flushes {
                return Ok(flushes);
            }
        }
    }

    /// Sends a request, and delivers the messages before its reply.
    async fn call(
        &mut self,
        connection: &mut ServerConnection,
        args: &[impl AsRef<[u8]>],
    ) -> Result<Reply, UpstreamError> {
        connection.resp.queue(args);
        loop {
            let frame = connection.resp.read_reply().await?;
            if frame.element(0).bytes() == b"cursor" {
                self.cursor.advance(frame.element(1).bytes());
                return Ok(frame);
            }
            self.receive(&frame).await;
        }
    }

    async fn receive(&mut self, frame: &Reply) {
        let Account { feed, shared, .. } = &*self.account;
        let settings = &shared.port.settings;
        match frame.elements() {
            [kind, Reply::String(channel), text, id] if self.cursor.admit(id.bytes()) => {
                let sharded = kind.bytes() == b"smessage";
                let state = feed.state.lock();
                for (pattern, clients) in matching(&state.tables, channel, sharded) {
                    let Reply::String(message) = text.clone() else {
                        clients.values().for_each(|client| client.flood());
                        continue;
                    };
                    let publication =
                        Publication { channel: channel.clone(), message, sharded, ..Publication::default() };
                    send(clients.values(), pattern, &publication, outbox_limit(settings));
                }
            }
            [_, disconnects] => {
                let disconnects = disconnects.integer() == Some(1) || settings.pubsub_disconnect_on_gap.get();
                shared.port.server.channels.gaps.record(Gap::Reported, disconnects, &feed.members());
            }
            _ => {}
        }
        // Lets the clients' connections empty their outboxes during a burst.
        tokio::task::coop::consume_budget().await;
    }
}
