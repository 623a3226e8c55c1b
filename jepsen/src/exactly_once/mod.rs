//! The exactly-once test: leaders fail during slot migrations, and clients that never retry notice nothing.
//!
//! Each client keeps one connection to a proxy, or to the endpoint of a server that no fault hits. Any error,
//! disconnect or wrong reply breaks the guarantee. Every client must make progress *while* each fault lasts.

mod client;
mod faults;
mod loads;
mod multiplexer;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use kvorum_testkit::random::Random;
use kvorum_testkit::wait::TIMEOUT;
use kvorum_testkit::{Cluster, Network, Proxy, ProxyProgram, Shape, Via};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::entrance::Entrance;
use crate::verdict::Verdict;
use crate::workload::{self, Start, Underway};
use client::Clients;
use faults::{FaultCounts, FaultInjector};
use multiplexer::Multiplexer;

/// Clients of each additional workload.
const WORKLOAD_CLIENTS: usize = 12;
/// There are so many of these clients that each pauses this many times longer.
const WORKLOAD_SLOWDOWN: u32 = 20;
/// Keeps the keys of different workloads apart.
const WORKLOAD_KEYS: u64 = 1_000_000;

/// The parameters of an exactly-once test.
#[derive(Clone, Debug)]
pub struct ExactlyOncePlan {
    /// Where the clients connect.
    pub via: Via,
    /// Standalone mode instead of three shards.
    pub is_standalone: bool,
    /// Number of faults. Kills, pauses, partitions and transfers take turns.
    pub faults: u32,
    /// Workloads that run alongside, also without retries.
    pub workloads: &'static [workload::Kind],
    /// Whether a whole application with large replies runs alongside, on one connection.
    pub has_multiplexer: bool,
    /// The pause between two requests of a client.
    pub pause: Duration,
    /// Overrides `failover-hold-ms`, for a busy machine.
    pub hold_ms: Option<u64>,
    /// The seed of all random choices.
    pub seed: u64,
    /// The binary under test.
    pub program: PathBuf,
    /// Runs this `kvorum-proxy.exe` under Wine as the proxy, with TLS towards the servers.
    pub windows_proxy: Option<PathBuf>,
}

impl ExactlyOncePlan {
    /// Runs the test, and prints its counts. Dropping the future stops all processes.
    pub async fn run(&self) -> Verdict {
        println!(
            "\nexactly-once: {}, {} mode, {} faults, seed {}",
            self.via.name(),
            self.shape().mode,
            self.faults,
            self.seed
        );
        let (mut cluster, entrance) = match self.start().await {
            Ok(started) => started,
            Err(why) => return Verdict::None(format!("{why:#}")),
        };
        match self.exercise(&mut cluster, &entrance).await {
            Ok(counts) => counts
                .missing_coverage(self.has_multiplexer)
                .map_or(Verdict::Held, |why| Verdict::None(why.to_owned())),
            Err(why) => {
                cluster.keep();
                Verdict::Broken(vec![format!("{why:#}")])
            }
        }
    }

    fn shape(&self) -> Shape {
        let mut settings = vec!["threads = 2".to_owned(), "leader-balance = false".to_owned()];
        settings.extend(self.hold_ms.map(|ms| format!("failover-hold-ms = {ms}")));
        let shape = if self.is_standalone { Shape::standalone(3, "quorum-fsync") } else { Shape::default() };
        Shape { settings, network: Network::Proxied, leader_ports: true, ..shape }
    }

    async fn start(&self) -> Result<(Cluster, Entrance)> {
        if let Some(program) = &self.windows_proxy {
            let cluster = Cluster::start_with_optional_tls(&self.program, self.shape()).await?;
            let tls = cluster.upstream_tls_flag();
            let hold = self.hold_ms.map(|ms| format!("--failover-hold-ms={ms}"));
            let flags: Vec<&str> = hold.iter().chain([&tls]).map(String::as_str).collect();
            let proxy =
                Proxy::start_program(&cluster, &ProxyProgram::Windows(program.clone()), &flags).await?;
            return Ok((cluster, Entrance::Proxy(proxy)));
        }
        let cluster = Cluster::start_program(&self.program, self.shape()).await?;
        let entrance = Entrance::open(&cluster, self.via, self.hold_ms, &[]).await?;
        Ok((cluster, entrance))
    }

    async fn exercise(&self, cluster: &mut Cluster, entrance: &Entrance) -> Result<FaultCounts> {
        let began = Instant::now();
        let mut random = Random::new(self.seed);
        let clients = Clients::new(entrance.addr(), self.pause);
        let multiplexer = if self.has_multiplexer {
            Some(Arc::new(Mutex::new(Multiplexer::start(&clients, random.fork()).await?)))
        } else {
            None
        };
        let mut loads = loads::start(&clients, &mut random).await?;
        if let Some(multiplexer) = &multiplexer {
            loads.spawn(Multiplexer::run(Arc::clone(multiplexer)));
        }
        let workloads = self.start_workloads(entrance, &mut random);
        let mut injector = FaultInjector::new(cluster, entrance, &clients, multiplexer, random).await?;
        let counts = tokio::select! {
            counts = injector.run(self.faults) => counts?,
            Some(ended) = loads.join_next() => {
                let summary = ended?.with_context(|| injector.last_fault().to_owned())?;
                bail!("a load ended early: {summary}");
            }
        };
        clients.stop();
        println!("{counts}");
        while let Some(ended) = loads.join_next().await {
            println!("    {}", ended??);
        }
        self.check_workloads(workloads, entrance).await?;
        let crashes = cluster.ended_by_themselves();
        ensure!(crashes.is_empty(), "servers crashed: {crashes:?}");
        println!(
            "    no error and no disconnect in {:.0} s; longest stall: {} ms",
            began.elapsed().as_secs_f64(),
            clients.longest_stall().as_millis()
        );
        Ok(counts)
    }

    fn start_workloads(&self, entrance: &Entrance, random: &mut Random) -> Vec<Box<dyn Underway>> {
        let start = |(index, kind): (u64, &workload::Kind)| {
            kind.start(Start {
                first_key: index * WORKLOAD_KEYS,
                clients: (0..WORKLOAD_CLIENTS).map(|_| entrance.client()).collect(),
                // A caching client must read some key twice between two failovers.
                pace: if kind.name == "cache" { self.pause } else { self.pause * WORKLOAD_SLOWDOWN },
                origin: Instant::now(),
                random: random.fork(),
            })
        };
        (0..).zip(self.workloads).map(start).collect()
    }

    async fn check_workloads(&self, running: Vec<Box<dyn Underway>>, entrance: &Entrance) -> Result<()> {
        let finish = |load: Box<dyn Underway>| tokio::spawn(load.finish(entrance.client(), TIMEOUT));
        let finishing: Vec<_> = running.into_iter().map(finish).collect();
        let mut complaints = Vec::new();
        for (kind, finishing) in self.workloads.iter().zip(finishing) {
            let mut ended = finishing.await??;
            ended.forbid_errors();
            match ended.complaint().or(ended.judgement.undecided.pop()) {
                Some(complaint) => complaints.push(format!("workload {}: {complaint}", kind.name)),
                None => println!("    workload {}: {}", kind.name, ended.judgement.checked),
            }
        }
        ensure!(complaints.is_empty(), "{}", complaints.join("\n"));
        Ok(())
    }
}
