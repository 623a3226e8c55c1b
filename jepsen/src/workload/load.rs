//! Clients that run a workload and record every operation. They know no cluster: a simulation can give them one, too.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use kvorum_testkit::check::history::Entry;
use kvorum_testkit::client::Client;
use kvorum_testkit::random::Random;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};

use super::{Anomaly, CheckResult, Ending, OWN_FAILURES, Op, Operation, Workload};

/// Pause between two attempts of a final read.
const PAUSE: Duration = Duration::from_millis(100);

/// Everything that the clients of a workload need.
#[derive(Debug)]
pub struct Start {
    /// The workload uses keys with numbers from this one on.
    pub first_key: u64,
    /// The clients.
    pub clients: Vec<Client>,
    /// Each client starts at most one operation in this time.
    pub pace: Duration,
    /// Times count from here.
    pub origin: Instant,
    /// For all choices.
    pub random: Random,
}

/// Clients at work. They end when this is dropped.
pub trait Underway: Send {
    /// Lets every client finish its operation. Then `client` reads the final state; each read is repeated until it succeeds, for at most `limit`.
    fn finish(self: Box<Self>, client: Client, limit: Duration) -> Finishing;
}

/// Clients that come to an end. An error means that one of them panicked.
pub type Finishing = Pin<Box<dyn Future<Output = Result<Ended>> + Send>>;

/// The history of a workload, and the judgement on it.
#[derive(Debug)]
pub struct Ended {
    /// All operations, by start.
    pub(crate) lines: Vec<Line>,
    pub(crate) judgement: CheckResult,
    /// The final read that did not succeed in time, with the reason.
    pub(crate) unread: Option<String>,
}

/// An operation, for reports.
#[derive(Debug)]
pub(crate) struct Line {
    pub(crate) entry: Entry,
    /// The key, when the operations on each key are a history of their own.
    pub(crate) key: Option<u64>,
    /// The command.
    pub(crate) command: String,
    /// The reply, or the reason why there is none.
    pub(crate) reply: String,
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Entry { client, start_ns, end_ns, .. } = self.entry;
        let (start_us, end_us) = (start_ns / 1_000, end_ns / 1_000);
        write!(f, "client {client} {start_us}..{end_us} us {}: {}", self.command, self.reply)
    }
}

impl Ended {
    /// All operations as texts, by start.
    pub fn operations(&self) -> impl ExactSizeIterator<Item = String> {
        self.lines.iter().map(Line::to_string)
    }

    /// Makes every error, timeout and disconnect an anomaly, for faults that an endpoint must hide.
    pub(crate) fn forbid_errors(&mut self) {
        let is_error = |line: &Line| {
            line.entry.kind != "ok" && !OWN_FAILURES.iter().any(|why| line.reply.ends_with(why))
        };
        if let Some(first) = self.lines.iter().position(is_error) {
            let count = self.lines.iter().filter(|line| is_error(line)).count();
            let why = format!("{count} operations failed; the first: {}", self.lines[first].reply);
            self.judgement.anomalies.push(Anomaly { name: "visible fault", why, operations: vec![first] });
        }
    }

    /// The first anomaly with its operations, or else the final read that did not succeed.
    pub fn complaint(&self) -> Option<String> {
        let Some(anomaly) = self.judgement.anomalies.first() else {
            return self.unread.clone();
        };
        let mut text = format!("{}: {}", anomaly.name, anomaly.why);
        for &at in &anomaly.operations {
            text.push_str(&format!("\n    {}", self.lines[at]));
        }
        Some(text)
    }
}

struct Load<W: Workload> {
    shared: Arc<LoadState<W>>,
    tasks: JoinSet<Vec<Operation<W::Op>>>,
}

struct LoadState<W> {
    workload: Mutex<W>,
    origin: Instant,
    stop: AtomicBool,
}

/// Starts the clients of a workload.
pub(super) fn start<W: Workload>(start: Start) -> Box<dyn Underway> {
    let Start { first_key, clients, pace, origin, mut random } = start;
    let workload = Mutex::new(W::new(first_key));
    let shared = Arc::new(LoadState { workload, origin, stop: AtomicBool::new(false) });
    let tasks = (0..)
        .zip(clients)
        .map(|(number, client)| work(Arc::clone(&shared), number, client.into(), pace, random.fork()))
        .collect();
    Box::new(Load { shared, tasks })
}

impl<W: Workload> Load<W> {
    /// Returns the history, and the final read that did not succeed within `limit`, with the reason.
    async fn end(
        mut self,
        client: Client,
        limit: Duration,
    ) -> Result<(Vec<Operation<W::Op>>, Option<String>)> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let mut history = Vec::new();
        let mut clients = 0;
        while let Some(ended) = self.tasks.join_next().await {
            history.extend(ended.context("a client panicked")?);
            clients += 1;
        }
        let mut client = client.into();
        let deadline = Instant::now() + limit;
        let last = self.shared.workload.lock().last();
        let mut unread = None;
        'reads: for read in last {
            loop {
                let operation = operate::<W>(&self.shared, clients, &mut client, read.clone()).await;
                let why = match &operation.ending {
                    Ending::Ok(_) => None,
                    Ending::Fail(why) | Ending::Info(why) => Some(format!("{read}: {why}")),
                };
                history.push(operation);
                match why {
                    None => break,
                    Some(why) if Instant::now() > deadline => {
                        unread = Some(why);
                        break 'reads;
                    }
                    Some(_) => tokio::time::sleep(PAUSE).await,
                }
            }
        }
        history.sort_by_key(|operation| operation.start_ns);
        Ok((history, unread))
    }
}

impl<W: Workload> Underway for Load<W> {
    fn finish(self: Box<Self>, client: Client, limit: Duration) -> Finishing {
        Box::pin(async move {
            let (history, unread) = self.end(client, limit).await?;
            let unread = unread.map(|why| format!("{limit:?} after the last fault: {why}"));
            let judgement = W::evaluate(&history);
            Ok(Ended { lines: history.iter().map(line).collect(), judgement, unread })
        })
    }
}

fn line<O: Op>(operation: &Operation<O>) -> Line {
    let Operation { client, start_ns, end_ns, sent, ending } = operation;
    let (ended, reply) = match ending {
        Ending::Ok(ended) => (ended.edn(true), ended.reply()),
        Ending::Fail(why) => (sent.edn(false), format!("did not run: {why}")),
        Ending::Info(why) => (sent.edn(false), format!("unknown outcome: {why}")),
    };
    let entry = Entry {
        client: *client,
        start_ns: *start_ns,
        end_ns: *end_ns,
        f: sent.f(),
        kind: ending.kind(),
        sent: sent.edn(false),
        ended,
    };
    Line { entry, key: sent.key(), command: sent.to_string(), reply }
}

async fn work<W: Workload>(
    shared: Arc<LoadState<W>>,
    number: u32,
    mut client: W::Client,
    pace: Duration,
    mut random: Random,
) -> Vec<Operation<W::Op>> {
    let mut history = Vec::new();
    // The clients begin at different moments, so that they do not send in step.
    tokio::time::sleep(random.between(Duration::ZERO, pace)).await;
    let mut ticks = tokio::time::interval(pace);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !shared.stop.load(Ordering::Relaxed) {
        ticks.tick().await;
        let op = shared.workload.lock().next(number, &mut random);
        history.push(operate::<W>(&shared, number, &mut client, op).await);
    }
    history
}

async fn operate<W: Workload>(
    shared: &LoadState<W>,
    number: u32,
    client: &mut W::Client,
    sent: W::Op,
) -> Operation<W::Op> {
    let now_ns = || shared.origin.elapsed().as_nanos() as u64;
    let start_ns = now_ns();
    let ending = W::run(sent.clone(), client).await;
    let operation = Operation { client: number, start_ns, end_ns: now_ns(), sent, ending };
    shared.workload.lock().note(&operation);
    operation
}
