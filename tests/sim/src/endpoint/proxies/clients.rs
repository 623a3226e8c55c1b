//! Clients that send their next command without waiting for the last reply, as the callers of a multiplexer do.

use super::super::wires::PIPE_BYTES;
use super::super::workload::{DEFINITE_ERRORS, TIMEOUT, exchange};
use crate::judge::Checker;
use crate::nemesis::Nemesis;
use crate::trace::{Trace, say};
use kvorum_frontend::simulated_proxy::SimulatedProxy;
use kvorum_testkit::Connection;
use kvorum_testkit::check::increments::{Counters, KEYS, Request, SCRIPTED_INCREMENT, value_of};
use kvorum_testkit::client::connection::words;
use kvorum_testkit::random::Random;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::sleep;

const PAUSE: Duration = Duration::from_millis(60);

/// What a client sends.
#[derive(Clone, Copy)]
enum Habit {
    Mixed,
    /// These two never wait for a write, so they go on while their proxy is cut off.
    Reads,
    /// Of one key, so that a miss of another does not hold it up.
    CachedReads(&'static str),
}

/// The clients of a run.
pub(super) struct Clients {
    shared: Arc<Shared>,
    tasks: Vec<JoinHandle<()>>,
}

struct Shared {
    counters: Mutex<Counters>,
    judge: Arc<Checker>,
    trace: Trace,
    allows_errors: AtomicBool,
    is_slow: AtomicBool,
    is_closing: AtomicBool,
}

impl Clients {
    pub(super) fn start(proxies: &[SimulatedProxy], nemesis: &Nemesis, random: &mut Random) -> Clients {
        let shared = Arc::new(Shared {
            counters: Mutex::default(),
            judge: Arc::clone(&nemesis.judge),
            trace: nemesis.trace.clone(),
            allows_errors: AtomicBool::new(false),
            is_slow: AtomicBool::new(false),
            is_closing: AtomicBool::new(false),
        });
        let mut tasks = Vec::new();
        for (number, proxy) in proxies.iter().enumerate() {
            for habit in [Habit::Mixed, Habit::Mixed, Habit::Reads]
                .into_iter()
                .chain(KEYS.map(|keys| Habit::CachedReads(keys[2])))
            {
                let client = Client {
                    shared: Arc::clone(&shared),
                    proxy: number,
                    connection: connect(proxy),
                    random: random.fork(),
                };
                tasks.push(tokio::spawn(client.work(habit)));
            }
        }
        Clients { shared, tasks }
    }

    pub(super) fn allow_errors(&self) {
        self.shared.allows_errors.store(true, Relaxed);
    }

    /// Makes the pauses longer, which keeps a long run cheap.
    pub(super) fn slow_down(&self) {
        self.shared.is_slow.store(true, Relaxed);
    }

    /// Stops the clients, checks the final values, and returns a summary.
    pub(super) async fn finish(self, proxy: &SimulatedProxy) -> Result<String, String> {
        self.shared.is_closing.store(true, Relaxed);
        futures::future::join_all(self.tasks).await;
        for key in KEYS.into_iter().flatten() {
            let value = loop {
                sleep(PAUSE).await;
                let replies = exchange(&mut connect(proxy), &[format!("INCRBY {key} 0")]).await;
                if let Some(value) = replies.ok().and_then(|replies| value_of(&replies[0])) {
                    break value;
                }
            };
            self.shared.counters.lock().check_total(key, value)?;
        }
        Ok(format!(
            "{} replies, {} entries",
            self.shared.counters.lock().replies(),
            self.shared.judge.entries()
        ))
    }
}

struct Client {
    shared: Arc<Shared>,
    proxy: usize,
    connection: Connection,
    random: Random,
}

impl Client {
    async fn work(mut self, habit: Habit) {
        while !self.shared.is_closing.load(Relaxed) {
            let requests = self.send_burst(habit).await;
            let outcome = self.check_replies(&requests).await;
            let has_failed = outcome.is_err();
            self.shared.judge.hold(outcome);
            if has_failed {
                return;
            }
            let pause = if self.shared.is_slow.load(Relaxed) { 5 * PAUSE } else { PAUSE };
            sleep(self.random.between(Duration::ZERO, pause)).await;
        }
    }

    async fn send_burst(&mut self, habit: Habit) -> Vec<Request> {
        let mut requests = Vec::new();
        let mut keys = KEYS[self.random.below(2) as usize];
        for _ in 0..=self.random.below(6) {
            if self.random.chance(5) {
                keys = KEYS[self.random.below(2) as usize];
            }
            let key = match habit {
                Habit::Mixed => keys[self.random.below(3) as usize],
                Habit::Reads => keys[self.random.below(2) as usize],
                Habit::CachedReads(key) => key,
            };
            let is_write = matches!(habit, Habit::Mixed) && self.random.chance(65);
            let command = match is_write {
                false => "GET",
                true if self.random.chance(50) => SCRIPTED_INCREMENT,
                true => "INCR",
            };
            requests.push(self.shared.counters.lock().begin(
                self.proxy,
                key,
                is_write,
                self.shared.trace.origin().elapsed(),
            ));
            _ = self.connection.send(&words(&format!("{command} {key}"))).await;
            if self.random.chance(80) {
                sleep(self.random.between(Duration::ZERO, Duration::from_millis(2))).await;
            }
        }
        requests
    }

    async fn check_replies(&mut self, requests: &[Request]) -> Result<(), String> {
        let mut answered = Vec::new();
        for request in requests {
            let reply = self.connection.receive_within(TIMEOUT).await.ok().flatten();
            let reply = reply.ok_or_else(|| format!("every command is answered: {request:?}"))?;
            say!(self.shared.trace, "proxy {}: {} {}: {reply}", self.proxy, request.key, request.is_write);
            let mut counters = self.shared.counters.lock();
            let error = reply.error().filter(|_| self.shared.allows_errors.load(Relaxed));
            match (value_of(&reply), error) {
                (Some(value), _) => {
                    counters.check_reply(request, value, &answered, self.shared.trace.origin().elapsed())?;
                    answered.push((*request, value));
                }
                (_, Some(error)) if error.starts_with("UNKNOWN") => counters.record_unknown(request),
                (_, Some(error)) if DEFINITE_ERRORS.iter().any(|code| error.starts_with(code)) => {}
                _ => return Err(format!("clients do not notice faults: {request:?}: {reply}")),
            }
        }
        Ok(())
    }
}

fn connect(proxy: &SimulatedProxy) -> Connection {
    let (client, server) = tokio::io::duplex(PIPE_BYTES);
    tokio::spawn(proxy.clone().serve(server));
    Connection::over(client)
}
