//! Runs a [`ClientQuery`] on the clients of proxies: the server's half and the proxy's, without the transport.
//!
//! A proxy is an untrusted client. It can report only well-formed lines, with its own user and with IDs from
//! the range of proxies, and can delay a query by at most `TIMEOUT`.

use super::port_load::PortLoad;
use super::query::{ClientAction, ClientLines, ClientQuery};
use super::{Client, Clients, Flag, ids};
use crate::stats::clock;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// A proxy that takes longer is not waited for again until it has answered.
const TIMEOUT: Duration = Duration::from_millis(750);
/// Unanswered questions per proxy. It misses further ones.
const MAX_PENDING: usize = 256;
/// The limits for the lines of one answer, and of all answers to one query.
const ANSWER_BYTES: usize = 8 << 20;
const QUERY_BYTES: usize = 64 << 20;

#[derive(Debug, Serialize, Deserialize)]
pub struct ProxyQuestion {
    query: ClientQuery,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct ProxyAnswer {
    token: u64,
    lines: Vec<String>,
    /// Proxies before version 0.4 omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    load: Option<PortLoad>,
}

impl ProxyAnswer {
    /// Adds the limits of the proxy's port, if the question is about them.
    pub(crate) fn with_load(
        self,
        question: &ProxyQuestion,
        load: impl FnOnce(&ClientQuery) -> Option<PortLoad>,
    ) -> ProxyAnswer {
        ProxyAnswer { load: load(&question.query), ..self }
    }
}

/// The proxies that are connected to a server. In a proxy: the queries that it has run.
#[derive(Debug, Default)]
pub struct Proxies {
    registered: Mutex<Vec<Weak<Proxy>>>,
    /// The tokens and users of the last queries with an effect.
    executed: Mutex<VecDeque<(u64, Vec<u8>)>>,
}

#[derive(Debug)]
struct Proxy {
    connection: Arc<Client>,
    /// By token.
    pending: Mutex<BTreeMap<u64, Pending>>,
    asked: Notify,
    is_overdue: Flag,
}

#[derive(Debug)]
struct Pending {
    unsent: Option<Arc<ClientQuery>>,
    answer: oneshot::Sender<ClientLines>,
}

/// The registration of one proxy for one user. Dropping it unregisters the proxy.
#[derive(Debug)]
pub struct ProxyHandle(Arc<Proxy>);

impl Proxies {
    pub fn register(&self, connection: &Arc<Client>) -> ProxyHandle {
        let proxy = Arc::new(Proxy {
            connection: Arc::clone(connection),
            pending: Mutex::default(),
            asked: Notify::new(),
            is_overdue: Flag::default(),
        });
        let mut registered = self.registered.lock();
        registered.retain(|proxy| proxy.strong_count() > 0);
        registered.push(Arc::downgrade(&proxy));
        ProxyHandle(proxy)
    }

    /// Runs a query on all registered proxies.
    pub async fn ask(&self, query: &ClientQuery) -> ClientLines {
        let query = Arc::new(query.clone());
        let proxies: Vec<_> = self.registered.lock().iter().filter_map(Weak::upgrade).collect();
        let mut answers: FuturesUnordered<_> = proxies.iter().map(|proxy| proxy.ask(&query)).collect();
        let mut lines = ClientLines::new();
        let mut bytes = 0;
        while let Some(answer) = answers.next().await {
            for (id, line) in answer.unwrap_or_default() {
                if bytes < QUERY_BYTES && query.filter.ids.as_ref().is_none_or(|ids| ids.contains(&id)) {
                    bytes += line.len();
                    lines.entry(id).or_insert(line);
                }
            }
        }
        lines
    }

    /// In a proxy: runs a server's question on the clients of one user.
    pub fn answer(&self, clients: &Clients, user: &[u8], question: &ProxyQuestion) -> ProxyAnswer {
        let query = &question.query;
        if query.action != ClientAction::List {
            let key = (query.token, user.to_vec());
            let mut executed = self.executed.lock();
            if executed.contains(&key) {
                return ProxyAnswer { token: query.token, lines: Vec::new(), load: None };
            }
            executed.push_front(key);
            executed.truncate(MAX_PENDING);
        }
        let lines = query.run(clients.all().into_iter().filter(|client| client.login().name() == user));
        ProxyAnswer { token: query.token, lines: bounded(lines.into_values()).collect(), load: None }
    }
}

impl Proxy {
    async fn ask(&self, query: &Arc<ClientQuery>) -> Option<ClientLines> {
        let filter = &query.filter;
        if self.is_overdue.is_on()
            || filter.user.as_ref().is_some_and(|user| user != self.connection.login().name())
            || filter.ids.as_ref().is_some_and(|ids| ids.iter().all(|id| ids::of_proxy(*id) != *id))
        {
            return None;
        }
        let (answer, answered) = oneshot::channel();
        {
            let mut pending = self.pending.lock();
            pending.retain(|_, pending| !pending.answer.is_closed());
            if pending.len() >= MAX_PENDING {
                return None;
            }
            pending.insert(query.token, Pending { unsent: Some(Arc::clone(query)), answer });
        }
        self.asked.notify_one();
        let answer = tokio::time::timeout(TIMEOUT, answered).await;
        self.is_overdue.set(answer.is_err());
        answer.ok()?.ok()
    }
}

impl ProxyHandle {
    /// Waits for a question that somebody still awaits. Cancel-safe.
    pub async fn next_question(&self) -> ProxyQuestion {
        self.0.is_overdue.set(false);
        loop {
            let unsent =
                |pending: &mut Pending| pending.unsent.take().filter(|_| !pending.answer.is_closed());
            let query = self.0.pending.lock().values_mut().find_map(unsent);
            if let Some(query) = query {
                return ProxyQuestion { query: Arc::unwrap_or_clone(query) };
            }
            self.0.asked.notified().await;
        }
    }

    /// Passes an answer to its query. Invalid lines and unrequested answers are dropped.
    pub fn answer(&self, answer: ProxyAnswer) {
        let Some(pending) = self.0.pending.lock().remove(&answer.token) else { return };
        let template = self.0.connection.describe(clock::now());
        let mut lines = bounded(answer.lines).filter_map(|line| sanitize(&line, &template)).collect();
        if let Some(load) = answer.load {
            load.append_to(&mut lines);
        }
        let _ = pending.answer.send(lines);
    }
}

impl Drop for ProxyHandle {
    fn drop(&mut self) {
        self.0.pending.lock().clear();
    }
}

fn bounded(lines: impl IntoIterator<Item = String>) -> impl Iterator<Item = String> {
    let mut bytes = 0;
    lines.into_iter().take_while(move |line| {
        bytes += line.len() + 1;
        bytes <= ANSWER_BYTES
    })
}

/// Rebuilds a line from the fields of `template`, which describes the proxy's own connection, and appends
/// that connection's address. Client libraries fail on a whole list if one line has a wrong type.
fn sanitize(line: &str, template: &str) -> Option<(u64, String)> {
    let mut given = line.split(' ');
    let mut fields = Vec::new();
    let mut id = None;
    let mut proxy = "";
    for (name, own) in template.split(' ').filter_map(|field| field.split_once('=')) {
        let value = given.next()?.strip_prefix(name)?.strip_prefix('=')?;
        let is_valid = match name {
            "user" => value == own,
            "addr" | "laddr" => value.parse::<std::net::SocketAddr>().is_ok(),
            "name" | "flags" | "events" | "cmd" | "lib-name" | "lib-ver" | "activity" => {
                value.bytes().all(|byte| byte.is_ascii_graphic())
            }
            _ => value.parse::<i64>().is_ok(),
        };
        match name {
            _ if !is_valid => return None,
            "id" => id = value.parse().ok().filter(|id| ids::of_proxy(*id) == *id),
            "addr" => proxy = own,
            _ => {}
        }
        fields.push(format!("{name}={value}"));
    }
    Some((id?, format!("{} proxy={proxy}", fields.join(" "))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::Unblock;
    use crate::client::query::ClientFilter;
    use futures::FutureExt;
    use std::sync::atomic::Ordering;

    fn enter(clients: &Clients) -> Arc<Client> {
        let address = "127.0.0.1:9".parse().unwrap();
        clients.enter(address, address, 3)
    }

    fn proxied() -> (Clients, Arc<Client>) {
        let clients = Clients::default();
        clients.ids.start_proxy();
        let client = enter(&clients);
        (clients, client)
    }

    #[test]
    fn a_proxy_cannot_forge_lines() {
        let template = enter(&Clients::default()).describe(clock::now());
        let (_, client) = proxied();
        let line = client.describe(clock::now());
        assert_eq!(sanitize(&line, &template), Some((client.id, format!("{line} proxy=127.0.0.1:9"))));
        for forged in [
            template.clone(),
            line.replace("user=default", "user=admin"),
            line.replace(" name=", " name=a\nid=1"),
            line.replace("db=0", "db=x"),
            line.replace(" db=0", ""),
            String::new(),
        ] {
            assert_eq!(sanitize(&forged, &template), None, "{forged}");
        }
        assert_eq!(bounded(vec!["x".repeat(1 << 20); 20]).count(), 7);
    }

    #[test]
    fn a_query_from_two_servers_acts_once() {
        let (clients, client) = proxied();
        let proxies = Proxies::default();
        let query = ClientQuery::new(ClientAction::Unblock(Unblock::Error), ClientFilter::by_id(client.id));
        let question = ProxyQuestion { query };
        for (user, unblocked) in [("other", 0), ("default", 1), ("default", 0)] {
            client.meters.waits.store(true, Ordering::Relaxed);
            assert_eq!(proxies.answer(&clients, user.as_bytes(), &question).lines.len(), unblocked);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_proxy_delays_one_query() {
        let (clients, client) = proxied();
        let proxies = Proxies::default();
        let handle = proxies.register(&enter(&Clients::default()));
        let query = ClientQuery::new(ClientAction::List, ClientFilter::default());
        assert!(proxies.ask(&query).await.is_empty());
        assert_eq!(proxies.ask(&query).now_or_never(), Some(ClientLines::new()));
        assert!(handle.next_question().now_or_never().is_none(), "an expired question is not sent");
        let answering =
            async { handle.answer(proxies.answer(&clients, b"default", &handle.next_question().await)) };
        let (lines, ()) = tokio::join!(proxies.ask(&query), answering);
        assert!(lines.contains_key(&client.id));
    }
}
