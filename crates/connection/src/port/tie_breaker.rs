//! Steers clients with a list of endpoints to one that is not stopping: `crate::adaptations::TIE_BREAKER`.
//!
//! Such a client reads a key at every endpoint, and sends all commands to the address that most of them name. It
//! reads again only after a message on `CHANNEL`, and ignores a message that arrives while it does so. It also
//! keeps to a named endpoint that has died.
//!
//! Contract:
//! - Endpoints with the same view name the same server: the available one that has run longest. So a server that
//!   returns moves no client, and clients are sent to a server to which they have long been connected.
//! - A stopping endpoint repeats the message to all clients that have its answer. The others repeat it after the
//!   choice has changed, until each client has got the new answer promptly.
//! - A server without `tiebreaker-address` neither answers nor is named.
//! - An address that several servers have is never named, because it may be that of a dead one.
//! - A server that was paused, or has disconnected its clients, counts as one that has returned.

use super::Port;
use super::presence::PeerRequest;
use crate::client::pubsub::{Kind, outbox_limit};
use crate::stats::clock;
use futures::future::join_all;
use kvorum_cluster::{Address, ServerId, View};
use kvorum_keyspace::Sink;
use kvorum_resp::{Protocol, RespSink};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The channel that makes clients read the key again.
const CHANNEL: &[u8] = b"__Booksleeve_MasterChanged";

/// How often the other servers are asked, and how often the message is repeated.
const INTERVAL: Duration = Duration::from_millis(250);
/// A client that has waited longer for an answer, as through an election, may have decided without it.
const PROMPT: Duration = Duration::from_millis(250);
/// How long the message is repeated after a change. A client ignores it for up to its own connect timeout.
const REMINDER_TIME: Duration = Duration::from_secs(30);
/// A server that has not renewed its own offer for this long was paused.
const PAUSE: Duration = Duration::from_secs(2);

/// An endpoint that clients can be sent to.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Candidate {
    /// Its wall clock when it became one. Skew changes only which candidate all servers prefer.
    since: Duration,
    address: Address,
}

/// What a server knows of the candidates, and what it has told its clients.
#[derive(Debug, Default)]
pub struct TieBreaker(Mutex<State>);

#[derive(Debug, Default)]
pub struct State {
    candidates: BTreeMap<ServerId, Candidate>,
    /// The last address of each member, also while it is unavailable.
    addresses: BTreeMap<ServerId, Address>,
    /// This server, and when it last renewed its offer.
    renewed: Option<(ServerId, Instant)>,
    chosen: Option<ServerId>,
    changed: Option<Instant>,
    /// The last answer to each client, by its ID; `None` also if it came late.
    answers: BTreeMap<u64, Option<ServerId>>,
}

impl State {
    fn choose(&mut self, view: &View) {
        self.withdraw_after_pause();
        let available = self.candidates.iter().filter(|(server, candidate)| {
            is_available(view, **server) && !self.is_duplicate(&candidate.address)
        });
        let chosen = available.min_by_key(|(_, candidate)| candidate.since).map(|(server, _)| *server);
        if std::mem::replace(&mut self.chosen, chosen) != chosen {
            self.changed = Some(clock::now());
        }
    }

    fn is_duplicate(&self, address: &Address) -> bool {
        self.addresses.values().filter(|other| *other == address).count() > 1
    }

    fn withdraw_after_pause(&mut self) {
        if let Some((me, _)) = self.renewed.take_if(|(_, at)| clock::since(*at) > PAUSE) {
            self.candidates.remove(&me);
        }
    }

    /// Keeps this server a candidate, or makes it the newest one.
    fn renew(&mut self, me: ServerId, address: &Address) {
        self.withdraw_after_pause();
        self.renewed = Some((me, clock::now()));
        if !self.candidates.contains_key(&me) {
            self.record(me, Some(Candidate { since: clock::wall_time(), address: address.clone() }));
        }
    }

    fn record(&mut self, server: ServerId, offer: Option<Candidate>) {
        if let Some(candidate) = offer {
            self.addresses.insert(server, candidate.address.clone());
            self.candidates.insert(server, candidate);
        } else {
            self.addresses.remove(&server);
            self.candidates.remove(&server);
        }
    }
}

impl TieBreaker {
    /// What a server has offered.
    pub fn candidate(&self, server: ServerId) -> Option<Candidate> {
        let mut state = self.0.lock();
        state.withdraw_after_pause();
        state.candidates.get(&server).cloned()
    }

    /// The value for a client that has read the key and found nothing. Its request `arrived` then.
    pub fn answer(&self, client: u64, arrived: Instant, view: &View) -> Option<Address> {
        let state = &mut *self.0.lock();
        state.choose(view);
        state.answers.insert(client, state.chosen.filter(|_| clock::since(arrived) <= PROMPT));
        Some(state.candidates.get(&state.chosen?)?.address.clone())
    }

    /// The client has got the value that a user has stored.
    pub(crate) fn forget(&self, client: u64) {
        self.0.lock().answers.remove(&client);
    }

    /// The clients that should read the key again.
    fn outdated(&self, view: &View, is_stopping: bool, is_connected: impl Fn(u64) -> bool) -> Vec<u64> {
        let state = &mut *self.0.lock();
        state.choose(view);
        state.answers.retain(|client, _| is_connected(*client));
        let is_recent = state.changed.is_some_and(|changed| clock::since(changed) <= REMINDER_TIME);
        let outdated =
            state.answers.iter().filter(|(_, answer)| is_stopping || is_recent && **answer != state.chosen);
        outdated.map(|(client, _)| *client).collect()
    }
}

fn is_available(view: &View, server: ServerId) -> bool {
    view.topology.server(server).is_some() && !view.is_unavailable(server)
}

/// Keeps the candidates current and reminds the clients of `endpoint`, until the future is dropped.
pub async fn run(
    endpoint: Arc<Port>,
    mut views: watch::Receiver<Option<Arc<View>>>,
    own_id: impl Fn() -> Option<ServerId>,
) {
    let latest = views.clone();
    let current_view = || latest.borrow().clone();
    let Some(address) = endpoint.settings.start.tiebreaker_address.0.clone() else { return };
    let me = loop {
        match own_id() {
            Some(me) if current_view().is_some() => break me,
            _ => sleep(INTERVAL).await,
        }
    };
    let asking = async {
        let mut generation = endpoint.server.stalls.generation();
        loop {
            if let Some(view) = current_view() {
                ask_peers(&endpoint, &view, me).await;
            }
            let current = endpoint.server.stalls.generation();
            if std::mem::replace(&mut generation, current) != current || endpoint.server.is_cut_off.is_on() {
                endpoint.server.tie_breaker.0.lock().candidates.remove(&me);
            }
            // Only now, so that a server that returns does not name itself first.
            endpoint.server.tie_breaker.0.lock().renew(me, &address);
            sleep(INTERVAL).await;
        }
    };
    let reminding = async {
        loop {
            _ = timeout(INTERVAL, views.changed()).await;
            if let Some(view) = current_view() {
                remind(&endpoint, &view, view.outage.stopping.contains(&me));
            }
        }
    };
    tokio::join!(asking, reminding);
}

async fn ask_peers(endpoint: &Port, view: &View, me: ServerId) {
    let server = &endpoint.server;
    let state = &server.tie_breaker.0;
    // A server that returns must not inherit the seniority of its last run.
    state.lock().candidates.retain(|id, _| *id == me || is_available(view, *id));
    state.lock().addresses.retain(|id, _| view.topology.server(*id).is_some());
    let ask = async |peer: ServerId| {
        // The view decides whether a slow server is still available.
        if let Ok((offer, _)) = server.peers.request(peer, &PeerRequest::TieBreaker, &[], INTERVAL).await {
            state.lock().record(peer, offer);
        }
    };
    let peers = view.topology.servers.keys().copied().filter(|id| *id != me && is_available(view, *id));
    join_all(peers.map(ask)).await;
}

/// Sends the message for the clients that should read the key again.
fn remind(endpoint: &Port, view: &View, is_stopping: bool) {
    let clients = &endpoint.clients;
    let outdated = endpoint.server.tie_breaker.outdated(view, is_stopping, |id| clients.get(id).is_some());
    // With RESP3 the library does not subscribe, but takes the message on the connection that has read the key.
    let (mut receivers, others): (Vec<_>, Vec<_>) = outdated
        .into_iter()
        .filter_map(|id| clients.get(id))
        .partition(|client| client.protocol() == Protocol::Resp3);
    if !others.is_empty() {
        // With RESP2 it subscribes on a second connection, and nothing tells which one that is.
        let all = clients.all().into_iter();
        receivers
            .extend(all.filter(|it| !it.is_internal.is_on() && it.is_subscribed(Kind::Channel, CHANNEL)));
    }
    for client in receivers {
        let mut message = RespSink::new(client.protocol());
        message.push(3);
        for part in [b"message", CHANNEL, b"*"] {
            message.bulk(part);
        }
        client.send(message.bytes(), outbox_limit(&endpoint.settings));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::port::backend::Backend;
    use crate::testing::Scripted;
    use kvorum_cluster::Mode;

    fn offer(since_s: u64, port: u16) -> Option<Candidate> {
        Some(Candidate { since: Duration::from_secs(since_s), address: Address::new("db", port) })
    }

    #[tokio::test(start_paused = true)]
    async fn a_copied_address_is_not_named_until_it_is_corrected() {
        let mut view = View::clone(&Scripted::leading(Mode::Standalone).view());
        let tie_breaker = TieBreaker::default();
        tie_breaker.0.lock().record(ServerId(1), offer(10, 1));
        tie_breaker.0.lock().record(ServerId(2), offer(20, 1));
        assert_eq!(tie_breaker.answer(7, clock::now(), &view), None);

        view.outage.stopping.insert(ServerId(1));
        tie_breaker.0.lock().candidates.remove(&ServerId(1));
        assert_eq!(tie_breaker.answer(7, clock::now(), &view), None);
        tie_breaker.0.lock().record(ServerId(2), offer(30, 2));
        assert_eq!(tie_breaker.answer(7, clock::now(), &view), Some(Address::new("db", 2)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_paused_server_loses_its_seniority() {
        let view = Scripted::leading(Mode::Standalone).view();
        let tie_breaker = TieBreaker::default();
        tie_breaker.0.lock().record(ServerId(1), offer(10, 1));
        tie_breaker.0.lock().record(ServerId(2), offer(20, 2));
        for (gap, named) in [(INTERVAL, 1), (INTERVAL, 1), (2 * PAUSE, 2), (INTERVAL, 2)] {
            sleep(gap).await;
            tie_breaker.0.lock().renew(ServerId(1), &Address::new("db", 1));
            assert_eq!(tie_breaker.answer(7, clock::now(), &view), Some(Address::new("db", named)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_is_reminded_until_it_gets_the_new_answer_promptly() {
        let mut view = View::clone(&Scripted::leading(Mode::Standalone).view());
        let tie_breaker = TieBreaker::default();
        for (server, since) in [(1, 20), (2, 10)] {
            let candidate =
                Candidate { since: Duration::from_secs(since), address: Address::new("db", server) };
            tie_breaker.0.lock().candidates.insert(ServerId(server.into()), candidate);
        }
        let outdated = |view: &View, is_stopping| tie_breaker.outdated(view, is_stopping, |_| true);
        for client in [7, 8] {
            assert_eq!(tie_breaker.answer(client, clock::now(), &view), Some(Address::new("db", 2)));
        }
        assert!(outdated(&view, false).is_empty());

        view.outage.stopping.insert(ServerId(2));
        assert_eq!(outdated(&view, false), [7, 8]);
        let arrived = clock::now();
        sleep(2 * PROMPT).await;
        assert_eq!(tie_breaker.answer(7, arrived, &view), Some(Address::new("db", 1)));
        assert_eq!(outdated(&view, false), [7, 8]);
        tie_breaker.answer(7, clock::now(), &view);
        assert_eq!(outdated(&view, false), [8]);

        sleep(REMINDER_TIME).await;
        assert!(outdated(&view, false).is_empty());
        assert_eq!(outdated(&view, true), [7, 8]);
        assert_eq!(tie_breaker.outdated(&view, true, |client| client == 8), [8]);
    }
}
