//! A publisher and a subscriber at each endpoint. They record what they send and receive, and never retry.

use super::super::wires::PIPE_BYTES;
use super::super::workload::{connect, exchange};
use super::history::{Action, Event, History, Message, Operation, Subscription};
use crate::nemesis::Nemesis;
use crate::server::{Directory, Process, base_port};
use crate::trace::{Trace, say};
use futures::future::join_all;
use kvorum_testkit::cluster::info_fields;
use kvorum_testkit::random::Random;
use kvorum_testkit::{Connection, Value};
use parking_lot::Mutex;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// A hash tag of each shard.
const TAGS: [&str; 2] = ["{b}", "{a}"];
const CHANNELS: [(&str, Event); 3] = [
    ("news", Event::Published),
    ("__keyevent@0__:set", Event::Set),
    ("__keyevent@0__:expired", Event::Expired),
];
const SCRIPT: &str = "redis.call('rpush',KEYS[1],ARGV[1]);return(redis.call('publish','news',ARGV[1]))";
/// The longest pause between two pipelines of a publisher.
const PACE: Duration = Duration::from_millis(160);
/// How often a subscriber records its messages, or tries to connect.
const INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct Clients {
    shared: Shared,
    publishers: Vec<Publisher>,
}

#[derive(Clone)]
struct Shared {
    directory: Directory,
    trace: Trace,
    history: Arc<Mutex<History>>,
}

impl Clients {
    /// Starts the subscribers.
    pub(super) fn start(nemesis: &Nemesis, random: &mut Random) -> Clients {
        let shared = Shared {
            directory: nemesis.directory.clone(),
            trace: nemesis.trace.clone(),
            history: Arc::default(),
        };
        let mut publishers = Vec::new();
        for &machine in nemesis.machines.keys() {
            tokio::spawn(shared.clone().stay_subscribed(machine));
            publishers.push(Publisher { machine, connection: None, random: random.fork() });
        }
        Clients { shared, publishers }
    }

    /// From now on, the present subscriptions are owed all messages. Returns the ID of the next operation.
    pub(super) fn begin_episode(&self) -> Result<usize, String> {
        let history = &mut *self.shared.history.lock();
        for subscription in &mut history.subscriptions {
            subscription.is_owed = subscription.is_open;
            subscription.earlier_gaps = subscription.gaps;
        }
        if history.subscriptions.iter().all(|subscription| !subscription.is_owed) {
            return Err("liveness after healing: no client can subscribe".to_owned());
        }
        Ok(history.operations.len())
    }

    /// Returns when `faults` has ended, and every command has its reply.
    pub(super) async fn publish_during(&mut self, faults: impl Future<Output = ()>) {
        let is_over = Cell::new(false);
        let publishing = self.publishers.iter_mut().map(async |publisher| {
            while !is_over.get() {
                publisher.send_pipeline(&self.shared).await;
                sleep(publisher.random.between(PACE / 100, PACE)).await;
            }
        });
        let faults = async {
            faults.await;
            is_over.set(true);
        };
        tokio::join!(biased; faults, join_all(publishing));
    }

    /// Everything so far; `None` if the data cannot be read. They are read last, so they cover every received message.
    pub(super) async fn history(&self) -> Option<History> {
        let mut history = self.shared.history.lock().clone();
        let mut connection = connect(&self.shared.directory, super::super::HOME)?;
        for list in exchange(&mut connection, &TAGS.map(|tag| format!("LRANGE {tag}log 0 -1"))).await.ok()? {
            for id in list.items()? {
                history.logged.insert(id.text()?.parse().ok()?);
            }
        }
        Some(history)
    }

    pub(super) fn summary(&self) -> String {
        let History { operations, subscriptions, .. } = &*self.shared.history.lock();
        let confirmed = operations.iter().filter(|operation| operation.is_confirmed).count();
        let received: usize = subscriptions.iter().map(|subscription| subscription.received.len()).sum();
        let gaps: u64 = subscriptions.iter().map(|subscription| subscription.gaps).sum();
        format!("{} operations ({confirmed} confirmed), {received} messages, {gaps} gaps", operations.len())
    }
}

impl Shared {
    async fn stay_subscribed(self, machine: u64) {
        loop {
            if let Some(connection) = self.subscribe(machine).await {
                let index = self.history.lock().subscriptions.len();
                self.history.lock().subscriptions.push(Subscription {
                    machine,
                    is_open: true,
                    ..Default::default()
                });
                self.listen(machine, index, connection).await;
                self.history.lock().subscriptions[index].is_open = false;
            }
            sleep(INTERVAL).await;
        }
    }

    async fn subscribe(&self, machine: u64) -> Option<Connection> {
        let mut connection = connect(&self.directory, machine)?;
        let command = [&["SUBSCRIBE"][..], &CHANNELS.map(|(channel, _)| channel)].concat();
        connection.call(&command).await.ok()?.items()?;
        Some(connection)
    }

    /// Records messages until the connection closes. The gaps are read after them, because they may excuse them.
    async fn listen(&self, machine: u64, index: usize, mut subscriber: Connection) {
        let mut messages = Vec::new();
        let mut is_open = true;
        while is_open {
            sleep(INTERVAL).await;
            is_open = loop {
                match subscriber.receive_within(Duration::ZERO).await {
                    Ok(Some(push)) => messages.extend(parse_message(&push)),
                    Ok(None) => break true,
                    Err(_) => break false,
                }
            };
            let Some(gaps) = self.gaps(machine).await else { continue };
            for Message { event, id } in &messages {
                say!(self.trace, "subscriber {machine}: {event:?} {id}, {gaps} gaps");
            }
            let subscription = &mut self.history.lock().subscriptions[index];
            subscription.received.append(&mut messages);
            subscription.gaps = gaps;
        }
    }

    /// Asks a data port, because the endpoint's INFO covers other servers too.
    async fn gaps(&self, machine: u64) -> Option<u64> {
        let Process { ports, environment, .. } = self.directory.get(machine)?;
        let port = (base_port()..).take(TAGS.len()).find(|port| ports.is_open(*port))?;
        let (client, server) = tokio::io::duplex(PIPE_BYTES);
        environment.spawn(ports.serve(port, server));
        let info = Connection::over(client).call(&["INFO", "stats"]).await.ok()?;
        info_fields(&info).get("kvorum_message_gaps")?.parse().ok()
    }
}

/// `None` for the confirmation of a subscription.
fn parse_message(push: &Value) -> Option<Message> {
    let [_, channel, payload] = push.items()? else { return None };
    let channel = channel.text()?;
    let (_, event) = CHANNELS.into_iter().find(|(name, _)| *name == channel)?;
    Some(Message { event, id: payload.text()?.rsplit('}').next()?.parse().ok()? })
}

struct Publisher {
    machine: u64,
    /// With a number that identifies it.
    connection: Option<(u64, Connection)>,
    random: Random,
}

impl Publisher {
    /// A pipeline stays in one slot, because the endpoint runs scripts on different shards in any order.
    async fn send_pipeline(&mut self, shared: &Shared) -> Option<()> {
        let machine = self.machine;
        let reconnect = || Some((self.random.next(), connect(&shared.directory, machine)?));
        let (number, mut connection) = self.connection.take().or_else(reconnect)?;
        let shard = self.random.below(TAGS.len() as u64) as usize;
        let mut lines = Vec::new();
        let mut last_lines = Vec::new();
        for _ in 0..=self.random.below(3) {
            let operations = &mut shared.history.lock().operations;
            let (action, commands) = self.draw(operations.len(), TAGS[shard]);
            lines.extend(commands);
            last_lines.push((operations.len(), lines.len() - 1));
            operations.push(Operation { machine, connection: number, shard, action, is_confirmed: false });
        }
        let replies = exchange(&mut connection, &lines).await;
        say!(shared.trace, "publisher {machine}: {lines:?}: {replies:?}");
        let replies = replies.ok()?;
        for (id, line) in last_lines {
            shared.history.lock().operations[id].is_confirmed = replies[line].error().is_none();
        }
        self.connection = Some((number, connection));
        Some(())
    }

    /// A random operation. The last reply of its commands is its result.
    fn draw(&mut self, id: usize, tag: &str) -> (Action, Vec<String>) {
        let publish = format!("PUBLISH news {id}");
        match self.random.below(6) {
            0 | 1 => (Action::Publish, vec![publish]),
            2 => (Action::Commit, vec![format!("EVAL {SCRIPT} 1 {tag}log {id}")]),
            3 => {
                (Action::Commit, vec!["MULTI".into(), format!("RPUSH {tag}log {id}"), publish, "EXEC".into()])
            }
            _ => (Action::Set, vec![format!("SET {tag}{id} x PX {}", 1 + self.random.below(600))]),
        }
    }
}
