//! Concurrent clients that record their results: writers for the [`Ledger`], register clients for the history.

pub mod capacity;
pub mod dataset;
pub mod flood;
pub mod mixed;
pub mod session_store;
pub mod storm;
pub mod trial;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::check::history::{Action, Ending, Recorder};
use crate::check::ledger::Ledger;
use crate::client::connection::Value;
use crate::client::{Client, Outcome, Timeouts};
use crate::random::Random;
use crate::wait;

/// Number of keys that each writer uses at a time.
const KEYS_PER_WRITER: usize = 8;

/// Running writers.
#[derive(Debug)]
pub struct Writers {
    stop: Arc<AtomicBool>,
    acknowledged: Arc<Mutex<Vec<(Instant, String)>>>,
    /// They end when this is dropped.
    tasks: JoinSet<Ledger>,
}

/// The results of the writers.
#[derive(Debug)]
pub struct Written {
    /// The outcomes of the writes of each key.
    pub ledger: Ledger,
    /// The time and the key of each acknowledged write, in order of time.
    pub acknowledged: Vec<(Instant, String)>,
}

impl Written {
    /// Finds the longest pause without an acknowledgement after `moment`, and returns the time from `moment` to the end of that pause.
    /// When `moment` is the failure of a leader, that is when writes resumed. Acknowledgements that were in transit at the failure do
    /// not count as resumption. `None` when no write was acknowledged afterwards.
    pub fn resumed_after(&self, moment: Instant) -> Option<Duration> {
        let mut longest = (Duration::ZERO, None);
        let mut before = moment;
        for (at, _) in self.acknowledged.iter().filter(|(at, _)| *at > moment) {
            if *at - before >= longest.0 {
                longest = (*at - before, Some(*at - moment));
            }
            before = *at;
        }
        longest.1
    }
}

impl Writers {
    /// Starts `count` writers, each with a client and its own keys: `{name}:{writer}:{n}`.
    pub fn start(name: &str, count: usize, client: impl Fn() -> Client, random: &mut Random) -> Writers {
        Writers::start_in(name, count, client, random, |_| true)
    }

    /// Like [`Writers::start`], with keys only in slots that `wanted` accepts.
    pub fn start_in(
        name: &str,
        count: usize,
        client: impl Fn() -> Client,
        random: &mut Random,
        wanted: impl Fn(u16) -> bool + Clone + Send + Sync + 'static,
    ) -> Writers {
        let stop = Arc::new(AtomicBool::new(false));
        let acknowledged: Arc<Mutex<Vec<(Instant, String)>>> = Arc::default();
        let tasks = (0..count)
            .map(|writer| {
                let (stop, acknowledged, wanted) = (stop.clone(), acknowledged.clone(), wanted.clone());
                let (client, random, name) = (client(), random.fork(), format!("{name}:{writer}"));
                async move { write_until(&stop, &acknowledged, client, random, &name, wanted).await }
            })
            .collect();
        Writers { stop, acknowledged, tasks }
    }

    /// Number of acknowledged writes so far.
    pub fn acknowledged(&self) -> usize {
        self.acknowledged.lock().len()
    }

    /// Waits until `more` further writes are acknowledged.
    ///
    /// # Panics
    /// After [`wait::TIMEOUT`].
    pub async fn progress(&self, more: usize) {
        let goal = self.acknowledged() + more;
        wait::eventually("the writers make progress", || self.acknowledged() >= goal).await;
    }

    /// Lets every writer finish its current command, and collects their results.
    pub async fn stop(mut self) -> Written {
        self.stop.store(true, Ordering::Relaxed);
        let mut ledger = Ledger::default();
        while let Some(ended) = self.tasks.join_next().await {
            ledger.absorb(ended.expect("a writer panicked"));
        }
        let acknowledged = std::mem::take(&mut *self.acknowledged.lock());
        Written { ledger, acknowledged }
    }
}

async fn write_until(
    stop: &AtomicBool,
    acknowledged: &Mutex<Vec<(Instant, String)>>,
    client: Client,
    mut random: Random,
    name: &str,
    wanted: impl Fn(u16) -> bool,
) -> Ledger {
    // A short time-out, so that a writer notices soon that it must stop, even when its writes are refused repeatedly.
    let timeout = Timeouts { command: Duration::from_millis(500), ..client.timeout() };
    let mut client = client.with_timeouts(timeout);
    let mut ledger = Ledger::default();
    let mut made = 0;
    let mut fresh = || {
        made += 1;
        (crate::client::slots::key_in(name, made, &wanted), 0)
    };
    let mut keys: Vec<(String, u64)> = (0..KEYS_PER_WRITER).map(|_| fresh()).collect();
    while !stop.load(Ordering::Relaxed) {
        let at = random.below(keys.len() as u64) as usize;
        let (key, version) = &mut keys[at];
        *version += 1;
        let outcome = client.call(&["SET", key, &version.to_string()]).await;
        ledger.note(key, *version, &outcome);
        match outcome {
            Outcome::Ok(ref value) if *value == Value::ok() => {
                acknowledged.lock().push((Instant::now(), key.clone()))
            }
            Outcome::Ok(value) => panic!("SET {key} answered {value}"),
            Outcome::Refused(_) => {}
            Outcome::Unknown(_) => keys[at] = fresh(),
        }
    }
    ledger
}

/// Reads every key of a ledger with `client`. After a failed read it stops: the remaining keys are missing, so the audit fails.
///
/// # Panics
/// When a key holds a value that no writer wrote.
pub async fn read_back(client: &mut Client, ledger: &Ledger) -> BTreeMap<String, Option<u64>> {
    let mut found = BTreeMap::new();
    for key in ledger.keys() {
        let value = match client.call(&["GET", key]).await {
            Outcome::Ok(Value::Null) => None,
            Outcome::Ok(value @ Value::Bulk(_)) => {
                let text = value.text().unwrap_or_default();
                Some(text.parse().unwrap_or_else(|_| panic!("{key} holds {text:?}")))
            }
            other => {
                eprintln!("GET {key}: {other:?}");
                break;
            }
        };
        found.insert(key.to_owned(), value);
    }
    found
}

/// Running register clients.
#[derive(Debug)]
pub struct Registers {
    stop: Arc<AtomicBool>,
    /// They end when this is dropped.
    tasks: JoinSet<()>,
}

impl Registers {
    /// Starts the clients. Each runs one operation after the other on one of `keys` keys; `read_percent` of them are reads. The
    /// recorder gets all operations. All written values are different.
    pub fn start(
        recorder: &Recorder,
        clients: Vec<Client>,
        keys: u64,
        read_percent: u64,
        random: &mut Random,
    ) -> Registers {
        let stop = Arc::new(AtomicBool::new(false));
        let next_value = Arc::new(AtomicU64::new(1));
        let start = |(number, client)| {
            let (recorder, stop, next_value, mut random) =
                (recorder.clone(), stop.clone(), next_value.clone(), random.fork());
            async move {
                let mut client = Register { number, client, recorder, next_value };
                while !stop.load(Ordering::Relaxed) {
                    client.operate(random.below(keys), random.chance(read_percent)).await;
                }
            }
        };
        let tasks = (0..).zip(clients).map(start).collect();
        Registers { stop, tasks }
    }

    /// Lets every client finish its current operation.
    ///
    /// # Panics
    /// When a server gave a reply that no register gives.
    pub async fn stop(mut self) {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended.expect("a register client panicked");
        }
    }
}

struct Register {
    number: u32,
    client: Client,
    recorder: Recorder,
    next_value: Arc<AtomicU64>,
}

impl Register {
    async fn operate(&mut self, key: u64, read: bool) {
        let name = format!("register:{key}");
        let action = match read {
            true => Action::Read,
            false => Action::Write(self.next_value.fetch_add(1, Ordering::Relaxed)),
        };
        let start_ns = self.recorder.now_ns();
        let outcome = match action {
            Action::Read => self.client.call(&["GET", &name]).await,
            Action::Write(value) => self.client.call(&["SET", &name, &value.to_string()]).await,
        };
        let ending = match (action, outcome) {
            (Action::Read, Outcome::Ok(Value::Null)) => Ending::Ok(None),
            (Action::Read, Outcome::Ok(Value::Bulk(bytes))) => {
                let text = String::from_utf8_lossy(&bytes);
                Ending::Ok(Some(text.parse().unwrap_or_else(|_| panic!("{name} holds {text:?}"))))
            }
            (Action::Write(_), Outcome::Ok(Value::Status(text))) if text == "OK" => Ending::Ok(None),
            (_, Outcome::Ok(other)) => panic!("{action:?} of {name} answered {other}"),
            (_, Outcome::Refused(_)) => Ending::Fail,
            (_, Outcome::Unknown(_)) => Ending::Info,
        };
        self.recorder.record(self.number, key, action, start_ns, ending);
    }
}
