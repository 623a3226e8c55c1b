//! Clients that never retry. Producers pipeline reads, writes, transactions and scripts; consumers block.

use super::history::{self, Action, Ending, FinalState, Operation};
use super::wires::PIPE_BYTES;
use super::{HOME, SERVERS};
use crate::judge::Checker;
use crate::nemesis::Nemesis;
use crate::server::Directory;
use crate::trace::{Trace, say};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::random::Random;
use kvorum_testkit::{Connection, Value};
use parking_lot::Mutex;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::sleep;

/// Every command must be answered within this time.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);
/// The longest pause between two pipelines of a client.
const PACE: Duration = Duration::from_millis(160);
const LOGS: usize = 8;
/// With pinned databases: that of each log, and that of the queue. Databases 1 and 2 begin on shard 1.
const LOG_DATABASES: [u16; LOGS] = [0, 0, 1, 1, 2, 3, 3, 4];
const QUEUE_DATABASE: u16 = 1;
const ID_BYTES: usize = 6;
/// The machine of each client.
const PRODUCERS: [u64; 6] = [HOME, HOME, HOME, HOME, 2, 3];
const CONSUMERS: [u64; 4] = [HOME, HOME, HOME, 2];
pub(super) const DEFINITE_ERRORS: [&str; 5] = ["CLUSTERDOWN", "EXECABORT", "MISCONF", "OOM", "TRYAGAIN"];

/// The clients of a run. Clones share them.
#[derive(Clone)]
pub(super) struct Workload {
    directory: Directory,
    judge: Arc<Checker>,
    trace: Trace,
    history: Arc<Mutex<Vec<Operation>>>,
    allows_errors: Arc<AtomicBool>,
    is_closing: Arc<AtomicBool>,
    pins_databases: bool,
}

impl Workload {
    pub(super) fn start(nemesis: &Nemesis, pins_databases: bool, random: &mut Random) -> Workload {
        let workload = Workload {
            directory: nemesis.directory.clone(),
            judge: Arc::clone(&nemesis.judge),
            trace: nemesis.trace.clone(),
            history: Arc::default(),
            allows_errors: Arc::default(),
            is_closing: Arc::default(),
            pins_databases,
        };
        for (n, machine) in PRODUCERS.into_iter().chain(CONSUMERS).enumerate() {
            let client =
                Client { workload: workload.clone(), machine, connection: None, random: random.fork() };
            tokio::spawn(client.work(n < PRODUCERS.len()));
        }
        workload
    }

    /// The number of operations so far.
    pub(super) fn sent(&self) -> usize {
        self.history.lock().len()
    }

    /// Whether the home server has answered its share of the first `sent` operations.
    pub(super) fn has_answered(&self, sent: usize) -> bool {
        self.history.lock()[..sent].iter().rev().all(|it| it.machine != HOME || it.ending != Ending::Pending)
    }

    /// From now on, faults may strike the home server too.
    pub(super) fn allow_errors(&self) {
        self.allows_errors.store(true, Relaxed);
    }

    /// Stops the clients, checks their history, and returns a summary.
    pub(super) async fn finish(self) -> Result<String, String> {
        self.is_closing.store(true, Relaxed);
        while self.history.lock().iter().any(|operation| operation.ending == Ending::Pending) {
            sleep(PACE).await;
        }
        let history = self.history.lock().clone();
        let mut machine = 0;
        let state = loop {
            sleep(PACE).await;
            machine = machine % SERVERS + 1;
            if let Some(state) = self.read_state(machine, &history).await {
                break state;
            }
        };
        history::check(&history, &state)?;
        let unknown = history.iter().filter(|operation| operation.ending == Ending::Unknown).count();
        Ok(format!("{} operations ({unknown} unknown), {} entries", history.len(), self.judge.entries()))
    }

    /// The key of the queue, and the prefix of the lists that get its elements.
    fn queue(&self) -> &'static str {
        if self.pins_databases { "queue" } else { "{queue}" }
    }

    fn in_database(&self, db: u16, lines: Vec<String>) -> Vec<String> {
        self.pins_databases.then(|| format!("SELECT {db}")).into_iter().chain(lines).collect()
    }

    async fn read_state(&self, machine: u64, history: &[Operation]) -> Option<FinalState> {
        let pops = || (0..history.len()).filter(|id| history[*id].action == Action::Pop);
        let read_log =
            |log: usize| self.in_database(LOG_DATABASES[log], vec![format!("GETRANGE log{log} 0 -1")]);
        let mut lines: Vec<_> = (0..LOGS).flat_map(read_log).collect();
        let (lines_per_log, queue) = (lines.len() / LOGS, self.queue());
        // The transaction reads all lists at one moment.
        lines.extend(
            self.in_database(QUEUE_DATABASE, vec!["MULTI".to_owned(), format!("LRANGE {queue} 0 -1")]),
        );
        lines.extend(pops().map(|id| format!("LRANGE {queue}{id} 0 -1")));
        lines.push("EXEC".to_owned());
        let replies = exchange(&mut connect(&self.directory, machine)?, &lines).await.ok()?;
        let log = |replies: &[Value]| match replies.last()? {
            Value::Bulk(ids) => ids.chunks(ID_BYTES).map(parse_id).collect(),
            _ => None,
        };
        let list = |reply: &Value| reply.items()?.iter().map(|id| parse_id(id.text()?.as_bytes())).collect();
        let mut lists: Vec<Vec<usize>> = replies.last()?.items()?.iter().map(list).collect::<Option<_>>()?;
        Some(FinalState {
            logs: replies.chunks(lines_per_log).take(LOGS).map(log).collect::<Option<_>>()?,
            queue: lists.remove(0),
            popped: pops().zip(lists).collect(),
        })
    }
}

/// Connects to the endpoint of a machine; `None` while its server is down.
pub(super) fn connect(directory: &Directory, machine: u64) -> Option<Connection> {
    let process = directory.get(machine)?;
    let (client, server) = tokio::io::duplex(PIPE_BYTES);
    process.environment.spawn(process.ports.clone().serve_endpoint(server));
    Some(Connection::over(client))
}

struct Client {
    workload: Workload,
    machine: u64,
    /// With a number that identifies it.
    connection: Option<(u64, Connection)>,
    random: Random,
}

impl Client {
    async fn work(mut self, is_producer: bool) {
        let mut signalled = None;
        while !self.workload.is_closing.load(Relaxed) {
            let actions = if is_producer {
                self.pipeline()
            } else {
                signalled.take().into_iter().chain([Action::Pop]).collect()
            };
            match self.run(&actions).await {
                Some(Ending::Returned(push)) if !is_producer => signalled = self.read_after(push),
                _ => sleep(self.random.between(PACE / 100, PACE)).await,
            }
        }
    }

    /// The read that must see the append before a push.
    fn read_after(&self, push: usize) -> Option<Action> {
        let append = push.checked_sub(1)?;
        let Action::Append { log } = self.workload.history.lock().get(append)?.action else { return None };
        Some(Action::Read { log, after: Some(append) })
    }

    fn pipeline(&mut self) -> Vec<Action> {
        let mut actions = Vec::new();
        for _ in 0..=self.random.below(2) {
            let log = self.random.below(LOGS as u64) as usize;
            let read = Action::Read { log, after: None };
            actions.extend(self.random.chance(50).then_some(read));
            actions.push(Action::Append { log });
            actions.extend(self.random.chance(25).then_some(Action::Push));
            actions.extend(self.random.chance(30).then_some(read));
        }
        actions
    }

    /// The commands of an operation. The last reply is its result.
    fn commands(&mut self, id: usize, action: Action) -> Vec<String> {
        let queue = self.workload.queue();
        let on_queue = |line: String| self.workload.in_database(QUEUE_DATABASE, vec![line]);
        let (command, log, argument) = match action {
            Action::Pop => return on_queue(format!("BLMOVE {queue} {queue}{id} LEFT RIGHT 0.4")),
            Action::Push => return on_queue(format!("RPUSH {queue} {id}")),
            Action::Read { log, .. } => ("STRLEN", log, String::new()),
            Action::Append { log } => ("APPEND", log, format!("{id:0ID_BYTES$}")),
        };
        let (db, key) = (LOG_DATABASES[log], format!("log{log}"));
        let plain = format!("{command} {key} {argument}");
        // Only a pinned database allows undeclared keys, and keys of other slots.
        let (declared, other) = match self.workload.pins_databases && db > 0 {
            true => ("0".to_owned(), queue),
            false => (format!("1 {key}"), &*key),
        };
        let lines = match self.random.below(6) {
            0 => vec![format!("EVAL return(redis.call(unpack(ARGV))) {declared} {plain}")],
            1 => vec!["MULTI".to_owned(), format!("EXISTS {other}"), plain, "EXEC".to_owned()],
            _ => vec![plain],
        };
        self.workload.in_database(db, lines)
    }

    /// Sends a pipeline, and returns the ending of its last operation; `None` while the server is down.
    async fn run(&mut self, actions: &[Action]) -> Option<Ending> {
        let machine = self.machine;
        let (number, mut connection) = self
            .connection
            .take()
            .or_else(|| Some((self.random.next(), connect(&self.workload.directory, machine)?)))?;
        let mut lines = Vec::new();
        let mut last_lines = Vec::new();
        for &action in actions {
            let id = self.workload.sent();
            let operation = Operation {
                machine,
                connection: number,
                action,
                ending: Ending::Pending,
                precedes: usize::MAX,
            };
            self.workload.history.lock().push(operation);
            lines.extend(self.commands(id, action));
            last_lines.push((id, lines.len() - 1));
        }
        let Workload { judge, trace, history, allows_errors, .. } = &self.workload;
        let snapshots = judge.snapshots_loaded();
        let replies = exchange(&mut connection, &lines).await;
        say!(trace, "endpoint {machine}: {last_lines:?} {lines:?}: {replies:?}");
        let mut may_fail = machine != HOME || allows_errors.load(Relaxed);
        let may_be_unknown = may_fail || judge.snapshots_loaded() > snapshots;
        let mut history = history.lock();
        let mut last = None;
        for (id, line) in last_lines {
            let reply = replies.as_ref().map(|replies| &replies[line]);
            let ending = match reply {
                Err(ErrorKind::TimedOut) => None,
                Err(_) => may_fail.then_some(Ending::Unknown),
                Ok(Value::Error(error)) if error.starts_with("UNKNOWN") => {
                    // The later commands of the pipeline must not overtake this one.
                    may_fail = true;
                    may_be_unknown.then_some(Ending::Unknown)
                }
                Ok(Value::Error(error)) => (may_fail
                    && DEFINITE_ERRORS.iter().any(|code| error.starts_with(code)))
                .then_some(Ending::NoEffect),
                Ok(value) => ending_of(history[id].action, value),
            };
            if ending.is_none() {
                judge.hold(Err(format!(
                    "clients do not notice faults: operation {id}, {}: {reply:?}",
                    lines[line]
                )));
            }
            history[id].ending = *last.insert(ending.unwrap_or(Ending::Unknown));
            history[id].precedes = history.len();
        }
        self.connection = replies.is_ok().then_some((number, connection));
        last
    }
}

pub(super) async fn exchange(connection: &mut Connection, lines: &[String]) -> Result<Vec<Value>, ErrorKind> {
    let requests: Vec<_> = lines.iter().map(|line| words(line)).collect();
    connection.pipeline_within(TIMEOUT, &requests).await.map_err(|error| error.kind())
}

/// `None` for a reply that the action cannot have.
fn ending_of(action: Action, reply: &Value) -> Option<Ending> {
    match (action, reply) {
        (Action::Pop, Value::Null) => Some(Ending::NoEffect),
        (Action::Pop, _) => parse_id(reply.text()?.as_bytes()).map(Ending::Returned),
        (_, Value::Array(transaction)) => ending_of(action, transaction.last()?),
        _ => Some(Ending::Returned(usize::try_from(reply.integer()?).ok()? / ID_BYTES)),
    }
}

fn parse_id(digits: &[u8]) -> Option<usize> {
    str::from_utf8(digits).ok()?.parse().ok()
}
