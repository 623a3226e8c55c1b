//! Clients that time out at a paused server and continue at another one, with running and with stopped clocks.
//!
//! No write runs that was sent to a server during a long pause. A partitioned server lets go of its clients. A short
//! pause and a step of the wall clocks close no connection.

use super::workload::{connect, exchange};
use super::{SERVERS, run_on, start_cluster};
use crate::nemesis::Nemesis;
use crate::run::{Report, Shape};
use crate::trace::say;
use kvorum_testkit::client::connection::words;
use kvorum_testkit::random::Random;
use kvorum_testkit::{Connection, Value};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const CLIENTS: usize = 4;
/// The default, which leaves `stall-limit-ms` at its own.
const HOLD_MS: u64 = 5000;
const SECOND: Duration = Duration::from_secs(1);
const SHORT_PAUSE: Duration = Duration::from_secs(2);
const LONG_PAUSE: Duration = Duration::from_secs(6);
/// A kernel retransmits the bytes that it could not deliver to a frozen machine within this time.
const RETRANSMISSION: Duration = Duration::from_millis(400);
/// After this time, leaders are balanced, and the readings of the shard clocks are from after the last episode.
const SETTLED: Duration = Duration::from_secs(12);
const EMPTY_WITHIN: Duration = Duration::from_secs(10);
const OPEN_WITHIN: Duration = Duration::from_secs(3);
const HOUR_MS: i64 = 3_600_000;

#[derive(Clone, Copy, Debug)]
enum Fault {
    LongPause { stops_clock: bool },
    ShortPause { stops_clock: bool },
    Partition,
    ClockStep,
}

/// Runs one seed on its own runtime.
pub(crate) fn run(seed: u64, keep_trace: bool) -> Report {
    run_on(seed, keep_trace, (SERVERS, 1), simulate)
}

async fn simulate(
    nemesis: &mut Nemesis,
    shape: &Shape,
    seed: u64,
    mut random: Random,
) -> Result<String, String> {
    for machine in nemesis.machines.values_mut() {
        machine.settings.hold_ms = HOLD_MS;
    }
    start_cluster(nemesis, shape, seed, &mut random).await?;
    let mut faults = [
        Fault::LongPause { stops_clock: false },
        Fault::LongPause { stops_clock: true },
        Fault::LongPause { stops_clock: true },
        Fault::ShortPause { stops_clock: random.chance(50) },
        Fault::Partition,
    ];
    faults.sort_by_cached_key(|_| random.next());
    // The step comes last, because a leader change soon after it looks like the end of a freeze.
    for fault in faults.into_iter().chain([Fault::ClockStep]) {
        let victim = 1 + random.below(SERVERS);
        let mut clients = Vec::new();
        for client in 0..CLIENTS {
            let mut connection = open(nemesis, victim)?;
            // With an odd seed, only the server's own router has links before the fault.
            let first = if seed.is_multiple_of(2) { set(client, "first") } else { "PING".to_owned() };
            call(&mut connection, first).await?;
            clients.push(connection);
        }
        sleep(SETTLED + random.between(Duration::ZERO, SECOND)).await;
        say!(nemesis.trace, "nemesis: {fault:?} at {victim}");
        *nemesis.faults.entry("aimed").or_default() += 1;
        let episode = Episode { nemesis, victim, clients, random: random.fork() };
        episode.run(fault).await.map_err(|why| format!("{why}, after {fault:?} at {victim}"))?;
    }
    Ok(format!("{} entries", nemesis.judge.entries()))
}

struct Episode<'a> {
    nemesis: &'a mut Nemesis,
    victim: u64,
    /// Connected to the victim.
    clients: Vec<Connection>,
    random: Random,
}

impl Episode<'_> {
    async fn run(mut self, fault: Fault) -> Result<(), String> {
        match fault {
            Fault::LongPause { stops_clock } => self.invariant_no_abandoned_write_runs(stops_clock).await,
            Fault::Partition => self.invariant_a_partitioned_server_lets_go().await,
            Fault::ShortPause { stops_clock } => {
                self.pause();
                sleep(SHORT_PAUSE).await;
                self.resume(stops_clock);
                self.invariant_connections_stay().await
            }
            Fault::ClockStep => {
                for machine in self.nemesis.machines.values() {
                    machine.clock.set_wrong_ms(HOUR_MS);
                }
                self.invariant_connections_stay().await
            }
        }
    }

    fn pause(&mut self) {
        self.nemesis.suspend(self.victim);
        self.nemesis.machines[&self.victim].clock.begin_pause();
    }

    fn resume(&mut self, stops_clock: bool) {
        self.nemesis.machines[&self.victim].clock.end_pause(stops_clock);
        self.nemesis.resume(self.victim);
    }

    async fn invariant_no_abandoned_write_runs(&mut self, stops_clock: bool) -> Result<(), String> {
        self.pause();
        sleep(self.random.between(LONG_PAUSE, 3 * LONG_PAUSE)).await;
        let mut elsewhere = open(self.nemesis, self.victim % SERVERS + 1)?;
        for client in 0..CLIENTS {
            call(&mut elsewhere, set(client, "newer")).await?;
        }
        self.resume(stops_clock);
        // Only now does the server get what its clients sent before they timed out.
        for (client, connection) in self.clients.iter_mut().enumerate() {
            _ = connection.send(&words(&set(client, "abandoned"))).await;
            sleep(self.random.between(Duration::ZERO, RETRANSMISSION)).await;
        }
        sleep(SETTLED).await;
        for client in 0..CLIENTS {
            let value = call(&mut elsewhere, format!("GET key{client}")).await?;
            if value != Value::bulk("newer") {
                return Err(format!("no abandoned write runs: key{client} is {value}"));
            }
        }
        Ok(())
    }

    async fn invariant_a_partitioned_server_lets_go(&mut self) -> Result<(), String> {
        self.nemesis.network.isolate(self.victim);
        sleep(EMPTY_WITHIN).await;
        for connection in &mut self.clients {
            if connection.receive_within(SECOND / 100).await.is_ok() {
                return Err("a partitioned server lets go: a client is still connected".to_owned());
            }
        }
        let refusal = call(&mut open(self.nemesis, self.victim)?, "ECHO hello".to_owned()).await;
        if !refusal.as_ref().is_err_and(|error| error.contains("CLUSTERDOWN")) {
            return Err(format!("a partitioned server lets go: a new client gets {refusal:?}"));
        }
        self.nemesis.network.heal();
        let deadline = Instant::now() + OPEN_WITHIN;
        while call(&mut open(self.nemesis, self.victim)?, set(0, "repaired")).await.is_err() {
            sleep(SECOND / 10).await;
            if Instant::now() > deadline {
                return Err("liveness after healing: the endpoint still refuses clients".to_owned());
            }
        }
        Ok(())
    }

    async fn invariant_connections_stay(&mut self) -> Result<(), String> {
        sleep(self.random.between(2 * SECOND, SETTLED)).await;
        for (client, connection) in self.clients.iter_mut().enumerate() {
            call(connection, set(client, "kept")).await.map_err(|why| format!("connections stay: {why}"))?;
        }
        Ok(())
    }
}

fn set(client: usize, value: &str) -> String {
    format!("SET key{client} {value}")
}

fn open(nemesis: &Nemesis, machine: u64) -> Result<Connection, String> {
    connect(&nemesis.directory, machine).ok_or(format!("server {machine} is down"))
}

/// The reply, unless it is an error.
async fn call(connection: &mut Connection, line: String) -> Result<Value, String> {
    match timeout(SETTLED, exchange(connection, std::slice::from_ref(&line))).await {
        Ok(Ok(mut replies)) if replies[0].error().is_none() => Ok(replies.remove(0)),
        other => Err(format!("{line}: {other:?}")),
    }
}
