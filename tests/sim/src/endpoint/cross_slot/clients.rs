//! Clients that never retry, and record what they see.

use super::history::{self, Ending, FinalState, Operation, id_of, length_of, number_of};
use super::requests::{
    self, ACCOUNTS, Form, ID_BYTES, QUEUES, Request, Step, balance_key, journal_key, queue_key,
};
use crate::endpoint::HOME;
use crate::endpoint::workload::{DEFINITE_ERRORS, TIMEOUT, connect, exchange};
use crate::judge::Checker;
use crate::nemesis::Nemesis;
use crate::server::Directory;
use crate::trace::{Trace, say};
use kvorum_testkit::random::Random;
use kvorum_testkit::{Connection, Value};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The longest pause between two pipelines of a client.
const PACE: Duration = Duration::from_millis(120);
/// The machine and the role of each client.
const CLIENTS: [(u64, Role); 14] = [
    (HOME, Role::Mixed),
    (HOME, Role::Pipelining),
    (2, Role::Pipelining),
    (3, Role::Pipelining),
    (HOME, Role::Direct),
    (HOME, Role::Reading),
    (HOME, Role::Watching),
    (HOME, Role::Blocking),
    (2, Role::Mixed),
    (2, Role::Direct),
    (2, Role::Auditing),
    (3, Role::Mixed),
    (3, Role::Direct),
    (3, Role::Auditing),
];
/// The error of a script that was rolled back, because slow rounds have used up its time.
const SCRIPT_LIMIT: &str = "cross-slot-script-limit-ms";
/// No hold time expires for a pipeline of this age. One that has expired before it also ends within this time after
/// the last error, if the shard is back.
const BEFORE_ANY_ERROR: Duration = Duration::from_millis(200);

#[derive(Clone, Copy)]
enum Role {
    /// Pipelines all kinds of requests.
    Mixed,
    /// Pipelines requests that become prepared rounds, at a high rate.
    Pipelining,
    /// Goes on while the coordinator is down.
    Direct,
    /// Sends split reads at a high rate, so that some come between the effects of a transaction.
    Reading,
    /// Sends only requests without effects, which even a deposed coordinator can run.
    Auditing,
    Watching,
    Blocking,
}

/// The clients of a run. Clones share them.
#[derive(Clone)]
pub(super) struct Clients {
    directory: Directory,
    machines: u64,
    judge: Arc<Checker>,
    trace: Trace,
    history: Arc<Mutex<Vec<Operation>>>,
    allows_errors: Arc<AtomicBool>,
    /// When each machine last returned CLUSTERDOWN.
    last_outages: Arc<Mutex<BTreeMap<u64, Instant>>>,
    is_closing: Arc<AtomicBool>,
}

impl Clients {
    pub(super) fn start(nemesis: &Nemesis, random: &mut Random) -> Clients {
        let clients = Clients {
            directory: nemesis.directory.clone(),
            machines: nemesis.machines.len() as u64,
            judge: Arc::clone(&nemesis.judge),
            trace: nemesis.trace.clone(),
            history: Arc::default(),
            allows_errors: Arc::default(),
            last_outages: Arc::default(),
            is_closing: Arc::default(),
        };
        for (machine, role) in CLIENTS {
            tokio::spawn(clients.client(machine, random).work(role));
        }
        clients
    }

    fn client(&self, machine: u64, random: &mut Random) -> Client {
        Client { clients: self.clone(), machine, connection: None, random: random.fork() }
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

    /// No client begins a further request.
    pub(super) fn close(&self) {
        self.is_closing.store(true, Relaxed);
    }

    pub(super) fn are_answered(&self) -> Result<(), String> {
        let history = self.history.lock();
        let pending = history.iter().enumerate().rfind(|(_, operation)| operation.ending == Ending::Pending);
        pending.map_or(Ok(()), |operation| Err(format!("every command is answered: {operation:?}")))
    }

    /// Writes to all accounts through every endpoint, checks the history, and returns a summary.
    pub(super) async fn finish(self, mut random: Random) -> Result<String, String> {
        let request = Request { form: Form::Transaction, steps: (0..ACCOUNTS).map(Step::Append).collect() };
        for machine in 1..=self.machines {
            let mut client = self.client(machine, &mut random);
            while !client.run(vec![request.clone()], &[]).await {
                sleep(PACE).await;
            }
        }
        let history = self.history.lock().clone();
        let state = loop {
            if let Some(state) = self.read_state(&history).await {
                break state;
            }
            sleep(PACE).await;
        };
        history::check(&history, &state)?;
        let count = |ending| history.iter().filter(|operation| operation.ending == ending).count();
        let (rejected, unknown) = (count(Ending::NoEffect), count(Ending::Unknown));
        let entries = self.judge.entries();
        Ok(format!(
            "{} operations ({rejected} rejected, {unknown} unknown), {entries} entries",
            history.len()
        ))
    }

    async fn read_state(&self, history: &[Operation]) -> Option<FinalState> {
        let evidence = |(id, operation): (usize, &Operation)| {
            Some((id, operation.request.steps.iter().find_map(|step| step.evidence(id))?))
        };
        let (ids, reads): (Vec<_>, Vec<_>) = history.iter().enumerate().filter_map(evidence).unzip();
        let mut lines = vec!["MULTI".to_owned()];
        lines.extend((0..ACCOUNTS).map(|n| format!("GET {}", journal_key(n))));
        lines.extend((0..ACCOUNTS).map(|n| format!("GET {}", balance_key(n))));
        lines.extend((0..QUEUES).map(|n| format!("LRANGE {} 0 -1", queue_key(n))));
        lines.extend(reads);
        lines.push("EXEC".to_owned());
        let replies = exchange(&mut connect(&self.directory, HOME)?, &lines).await.ok()?;
        let mut replies = replies.last()?.items()?.iter();
        let journal = |reply: &Value| {
            reply.text()?.as_bytes().chunks(ID_BYTES).map(|id| id_of(&Value::bulk(id))).collect()
        };
        let journals = replies.by_ref().take(ACCOUNTS).map(journal).collect::<Option<_>>()?;
        let balances = replies.by_ref().take(ACCOUNTS).map(number_of).collect::<Option<_>>()?;
        let queues = replies.by_ref().take(QUEUES).filter_map(Value::items);
        let queued = queues.flatten().map(id_of).collect::<Option<_>>()?;
        Some(FinalState {
            journals,
            balances,
            queued,
            evidence: ids.into_iter().zip(replies.cloned()).collect(),
        })
    }
}

struct Client {
    clients: Clients,
    machine: u64,
    /// With a number that identifies it.
    connection: Option<(u64, Connection)>,
    random: Random,
}

impl Client {
    async fn work(mut self, role: Role) {
        while !self.clients.is_closing.load(Relaxed) {
            if let Some((requests, watched)) = self.prepare(role).await
                && !self.clients.is_closing.load(Relaxed)
            {
                self.run(requests, &watched).await;
            }
            let pace = if matches!(role, Role::Reading | Role::Pipelining) { PACE / 3 } else { PACE };
            sleep(self.random.between(pace / 100, pace)).await;
        }
    }

    /// The next pipeline, and what it has read under WATCH.
    async fn prepare(&mut self, role: Role) -> Option<(Vec<Request>, Vec<(usize, usize)>)> {
        let random = &mut self.random;
        let mut pipeline = Vec::new();
        match role {
            Role::Watching => return self.watch().await,
            Role::Reading => pipeline.push(Request::plain(Step::Balances)),
            Role::Pipelining => pipeline = requests::pipeline(random),
            Role::Auditing => pipeline.push(requests::audit(random)),
            Role::Direct => pipeline.push(requests::without_coordinator(random)),
            Role::Blocking if random.chance(50) => pipeline.push(Request::plain(Step::Pop)),
            Role::Blocking => {
                let queue = random.below(QUEUES as u64) as usize;
                pipeline.push(Request::plain(Step::Move { queue, blocks: true }));
            }
            Role::Mixed => {
                for _ in 0..=random.below(2) {
                    pipeline.extend(random.chance(25).then(|| requests::without_coordinator(random)));
                    pipeline.extend(requests::across_slots(random));
                }
                pipeline.extend(random.chance(25).then(|| requests::without_coordinator(random)));
            }
        }
        Some((pipeline, Vec::new()))
    }

    /// Reads two accounts for a transfer, and a third one that the transfer only depends on.
    async fn watch(&mut self) -> Option<(Vec<Request>, Vec<(usize, usize)>)> {
        let accounts @ [a, b, _] = requests::some_accounts(&mut self.random);
        let mut lines = vec![format!("WATCH {}", accounts.map(journal_key).join(" "))];
        let reads = accounts.map(Step::Length).into_iter().chain([a, b].map(Step::Balance));
        lines.extend(reads.map(|step| step.command(0)));
        let (number, mut connection) = self.connect()?;
        let replies = exchange(&mut connection, &lines).await.ok().filter(|it| it[0] == Value::ok())?;
        let lengths: Vec<_> = replies[1..4].iter().map(length_of).collect::<Option<_>>()?;
        let by = 1 + self.random.below(99).cast_signed();
        let steps = vec![
            Step::Append(a),
            Step::Set { account: a, by: -by, to: number_of(&replies[4])? - by },
            Step::Append(b),
            Step::Set { account: b, by, to: number_of(&replies[5])? + by },
        ];
        self.connection = Some((number, connection));
        Some((vec![Request { form: Form::Transaction, steps }], accounts.into_iter().zip(lengths).collect()))
    }

    /// `None` while the server is down.
    fn connect(&mut self) -> Option<(u64, Connection)> {
        let open = self.connection.take();
        open.or_else(|| Some((self.random.next(), connect(&self.clients.directory, self.machine)?)))
    }

    /// Sends a pipeline, and returns whether all of it has run.
    async fn run(&mut self, requests: Vec<Request>, watched: &[(usize, usize)]) -> bool {
        let Some((number, mut connection)) = self.connect() else { return false };
        let Clients { judge, trace, history, allows_errors, last_outages, .. } = &self.clients;
        let machine = self.machine;
        let mut commands = Vec::new();
        let mut last_commands = Vec::new();
        let pipeline = self.clients.sent();
        for request in requests {
            let id = self.clients.sent();
            say!(trace, "endpoint {machine}: {id} is {request:?}");
            commands.extend(
                request.commands(id).into_iter().map(|words| words.into_iter().map(Into::into).collect()),
            );
            last_commands.push((id, commands.len() - 1));
            history.lock().push(Operation {
                machine,
                connection: number,
                pipeline,
                is_cut_off: false,
                request,
                watched: watched.to_vec(),
                ending: Ending::Pending,
                precedes: usize::MAX,
            });
        }
        let began = Instant::now();
        let snapshots = judge.snapshots_loaded();
        let replies = connection.pipeline_within(TIMEOUT, &commands).await.map_err(|error| error.kind());
        let mut may_fail = machine != HOME || allows_errors.load(Relaxed);
        let may_be_unknown = may_fail || judge.snapshots_loaded() > snapshots;
        if replies.iter().flatten().any(|reply| reply.error().is_some_and(|it| it.starts_with("CLUSTERDOWN")))
        {
            last_outages.lock().insert(machine, Instant::now());
        }
        let follows_outage =
            last_outages.lock().get(&machine).is_some_and(|at| *at + BEFORE_ANY_ERROR > began);
        let may_have_failed =
            allows_errors.load(Relaxed) || follows_outage || began.elapsed() >= BEFORE_ANY_ERROR;
        // An error may have been among the lost replies, and later commands run after an error.
        let is_cut_off = replies.is_err() && !may_have_failed;
        let mut history = history.lock();
        let mut has_run = true;
        for (id, command) in last_commands {
            let reply = replies.as_ref().map(|replies| &replies[command]);
            say!(trace, "endpoint {machine}: {id} gets {reply:?}");
            let operation = &history[id];
            let ending = match reply {
                Err(ErrorKind::TimedOut) => None,
                Err(_) => may_fail.then_some(Ending::Unknown),
                Ok(Value::Error(error)) if error.starts_with("UNKNOWN") => {
                    // The later commands of the pipeline must not overtake this one.
                    may_fail = true;
                    may_be_unknown.then_some(Ending::Unknown)
                }
                Ok(Value::Error(error)) if DEFINITE_ERRORS.iter().any(|code| error.starts_with(code)) => {
                    may_fail.then_some(Ending::NoEffect)
                }
                Ok(Value::Error(error)) if error.contains(SCRIPT_LIMIT) => Some(Ending::NoEffect),
                Ok(reply) => ending_of(operation, reply),
            };
            if ending.is_none() {
                judge.hold(Err(format!(
                    "clients do not notice faults: operation {id}, {operation:?}: {reply:?}"
                )));
            }
            has_run &= matches!(ending, Some(Ending::Returned(_)));
            history[id].ending = ending.unwrap_or(Ending::Unknown);
            history[id].is_cut_off = is_cut_off;
            history[id].precedes = history.len();
        }
        self.connection = replies.is_ok().then_some((number, connection));
        has_run
    }
}

/// `None` for a reply that the operation cannot have.
fn ending_of(Operation { request, watched, .. }: &Operation, reply: &Value) -> Option<Ending> {
    match (request.form, reply) {
        (Form::Plain, Value::Error(error)) if error != "ERR no such key" => None,
        (Form::Plain, _) => Some(Ending::Returned(vec![reply.clone()])),
        (_, Value::Null) if !watched.is_empty() => Some(Ending::NoEffect),
        (_, Value::Array(replies)) if replies.len() == request.steps.len() => {
            Some(Ending::Returned(replies.clone()))
        }
        _ => None,
    }
}
