//! The workloads of `kvorum-jepsen` in the simulation, with the same judges. Their clients speak RESP with client ports, over pipes in memory.

use crate::client::{Town, awake};
use crate::server::{base_port, host, machine_at};
use crate::trace::say;
use kvorum_jepsen::workload::{self, Kind, Start, Underway};
use kvorum_node::Node;
use kvorum_testkit::Connection;
use kvorum_testkit::client::{Client, Connecting, Network, Timeouts};
use kvorum_testkit::random::Random;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf};
use tokio::time::Instant;

/// Workloads that are left out. The clients of this simulation write registers and keys with deadlines, and read on followers, with limits that
/// take its clocks into account.
const LEFT_OUT: [&str; 5] = ["register", "cas", "expiry", "followers", "read-index"];
/// Workloads that measure deadlines by the true time. While one clock is wrong and another server is out of reach, no majority knows that time.
const TIMED: [&str; 2] = ["lock", "limiter"];
/// Number of workloads of a run, and of the clients of each.
const LOADS: usize = 2;
const CLIENTS: usize = 4;
/// Number of keys that a workload can use.
const KEYS: u64 = 1_000_000;
/// Each client starts at most one operation in this time.
const PACE: Duration = Duration::from_millis(60);
const TIMEOUT: Timeouts = Timeouts { reply: Duration::from_secs(2), command: Duration::from_secs(1) };
/// Time in which the final state must be readable.
const RECOVERY: Duration = Duration::from_secs(20);
/// Most bytes in transit in each direction.
const PIPE_BYTES: usize = 64 << 10;
/// Time that data take between a client and a server.
const TRAVEL: Duration = Duration::from_micros(100);

/// The workloads of a run.
pub(crate) struct Loads(Vec<(&'static Kind, Box<dyn Underway>)>);

impl Loads {
    /// Starts the clients of some workloads.
    pub(crate) fn start(town: &Town, random: &mut Random) -> Loads {
        let mut kinds: Vec<&Kind> =
            workload::ALL.iter().filter(|kind| !LEFT_OUT.contains(&kind.name)).collect();
        let loads = (0..LOADS).map(|number| {
            let kind = kinds.swap_remove(random.below(kinds.len() as u64) as usize);
            let start = Start {
                // Some workloads use keys of the same names.
                first_key: number as u64 * KEYS,
                clients: (0..CLIENTS).map(|_| client(town)).collect(),
                pace: PACE,
                origin: Instant::now(),
                random: random.fork(),
            };
            say!(town.trace, "workload {}", kind.name);
            (kind, kind.start(start))
        });
        Loads(loads.collect())
    }

    /// Whether a workload needs a majority that knows the time.
    pub(crate) fn are_timed(&self) -> bool {
        self.0.iter().any(|(kind, _)| TIMED.contains(&kind.name))
    }

    /// Ends the clients, and judges what they saw.
    pub(crate) async fn finish(self, town: &Town) -> Result<(), String> {
        for (kind, load) in self.0 {
            let ended = load.finish(client(town), RECOVERY).await.map_err(|error| format!("{error:#}"))?;
            town.books.lock().operations += ended.operations().len() as u64;
            for operation in ended.operations() {
                say!(town.trace, "workload {}: {operation}", kind.name);
            }
            if let Some(complaint) = ended.complaint() {
                return Err(format!("workload {}: {complaint}", kind.name));
            }
        }
        Ok(())
    }
}

pub(crate) fn client(town: &Town) -> Client {
    client_of_ports(town, 1)
}

/// A client that knows this many ports of each machine.
pub(crate) fn client_of_ports(town: &Town, ports: u16) -> Client {
    let addrs = |port| (1..=town.servers).map(move |machine| format!("{}:{port}", host(machine)));
    let seeds = (base_port()..base_port() + ports).flat_map(addrs);
    Client::new(seeds).with_timeouts(TIMEOUT).with_network(Arc::new(Pipes(town.clone())))
}

/// The way to the simulated client ports.
struct Pipes(Town);

impl fmt::Debug for Pipes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Pipes")
    }
}

impl Network for Pipes {
    fn connect<'a>(&'a self, addr: &'a str) -> Connecting<'a> {
        Box::pin(async move {
            tokio::time::sleep(TRAVEL).await;
            let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
            let (host, port) = addr.rsplit_once(':').ok_or_else(refused)?;
            let (machine, port) = machine_at(host).zip(port.parse().ok()).ok_or_else(refused)?;
            let process = self.0.directory.get(machine).ok_or_else(refused)?;
            if !process.ports.is_open(port) {
                return Err(refused());
            }
            let (client, near) = tokio::io::duplex(PIPE_BYTES);
            let (far, server) = tokio::io::duplex(PIPE_BYTES);
            let serving = process.ports.clone().serve(port, server);
            let replaced = replica_replaced(process.node.clone(), port);
            process.environment.spawn(async move {
                tokio::select! {
                    biased;
                    () = serving => {}
                    () = replaced => {}
                }
            });
            let ((from_client, to_client), (from_server, to_server)) =
                (tokio::io::split(near), tokio::io::split(far));
            tokio::spawn(carry(from_client, to_server, self.0.clone(), machine));
            tokio::spawn(carry(from_server, to_client, self.0.clone(), machine));
            Ok(Connection::over(client))
        })
    }
}

/// Resolves when another replica has the port. Unlike a real port, a simulated one does not hand it the open
/// connections, which would be redirected to their own address for ever.
async fn replica_replaced(node: Node, port: u16) {
    let occupant = || {
        let mut replicas = node.describe().replicas.into_iter();
        replicas.find(|replica| replica.port(base_port()) == port).map(|replica| replica.replica)
    };
    let mut shards = node.shards();
    let first = occupant();
    while shards.changed().await.is_ok() && occupant().is_none_or(|replica| Some(replica) == first) {}
}

/// Carries data in one direction, but not while the server is suspended.
async fn carry(mut from: ReadHalf<DuplexStream>, mut to: WriteHalf<DuplexStream>, town: Town, machine: u64) {
    let (mut suspended, mut bytes) = (town.suspended, Vec::new());
    while from.read_buf(&mut bytes).await.is_ok_and(|read| read > 0) {
        tokio::time::sleep(TRAVEL).await;
        awake(&mut suspended, machine).await;
        if to.write_all(&bytes).await.is_err() {
            break;
        }
        bytes.clear();
    }
    // The other end may be gone.
    let _ = to.shutdown().await;
}
