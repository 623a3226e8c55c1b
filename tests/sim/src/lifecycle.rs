//! The life-cycle test of `kvorum-jepsen` on simulated machines.

use crate::client::Town;
use crate::loads::client_of_ports;
use crate::nemesis::{Nemesis, Restless};
use crate::run::{Report, Shape, assemble, found, founding_requests, runtime};
use crate::server::{Process, machine_at};
use crate::trace::{Trace, say};
use anyhow::{Context, Result};
use kvorum_cluster::{Durability, Server, ServerState, ShardId, spread};
use kvorum_jepsen::lifecycle::{
    self, ClusterMember, ClusterStatus, Deployment, Length, MACHINES, OperatorCommand, SHARDS,
};
use kvorum_node::{Node, PeerCall, ReadMode, Reshard};
use kvorum_proto::admin::{self as rpc, change_request::Change};
use kvorum_raft::NetworkFaults;
use kvorum_raft::disk::MemoryDisk;
use kvorum_testkit::random::Random;
use kvorum_testkit::{Client, wait};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::Instant;

const EPISODES: u64 = 2;

/// Runs one seed on its own runtime.
pub(crate) fn run(seed: u64, keep_trace: bool) -> Report {
    runtime().block_on(async {
        let trace = Trace::new(Instant::now(), keep_trace);
        let mut random = Random::new(seed);
        let shape = Shape {
            servers: if random.chance(30) { 5 } else { 3 },
            shards: 2,
            durability: Durability::QuorumFsync,
            restless: Restless::Not,
            read_mode: ReadMode::Lease,
            long_promises: false,
            databases: 1,
            weather: NetworkFaults::default(),
        };
        let (mut nemesis, town) = assemble(seed, &shape, MACHINES.into(), &trace, &mut random);
        for machine in 1..=shape.servers {
            nemesis.start(machine).await;
        }
        nemesis.judge.hold(found(&nemesis, &shape, shape.servers as u16, &mut random).await);
        let mut machines = Machines { nemesis, town, shape, random: random.fork() };
        wait::eventually("the cluster exists", || machines.status(1)).await;
        let outcome = lifecycle::run(&mut machines, random, Length::Episodes(EPISODES)).await;
        let summary = outcome.as_ref().map_or_else(|_| "unfinished".to_owned(), ToString::to_string);
        let violation =
            outcome.err().map(|error| format!("{error:#}")).or(machines.nemesis.judge.violation());
        Report { violation, summary, trace: trace.text(), digest: trace.digest() }
    })
}

struct Machines {
    nemesis: Nemesis,
    town: Town,
    shape: Shape,
    random: Random,
}

impl Machines {
    fn process(&self, machine: u16) -> Option<Process> {
        self.nemesis.directory.get(machine.into())
    }

    /// Whether a server answers as this member.
    fn answers_as(&self, server: &Server) -> bool {
        let process = machine_of(server).and_then(|machine| self.process(machine));
        process.is_some_and(|process| process.node.server().server_id == Some(server.id))
    }
}

fn machine_of(server: &Server) -> Option<u16> {
    machine_at(&server.host)?.try_into().ok()
}

impl Deployment for Machines {
    async fn start(&mut self, machine: u16, may_found: bool) -> Result<()> {
        self.nemesis.set_delays(machine.into(), 0, 3);
        self.nemesis.start(machine.into()).await;
        let Process { node, environment, .. } = self.process(machine).context("a server did not start")?;
        let requests = founding_requests("second", &[machine.into()], &self.shape, 1, &mut self.random);
        environment.spawn(async move {
            if may_found && node.may_found_cluster().await {
                for request in requests {
                    // The status shows whether it has worked.
                    let _ = node.answer(PeerCall::one_way(request)).await;
                }
            }
        });
        Ok(())
    }

    fn kill(&mut self, machine: u16) -> Result<()> {
        self.nemesis.kill(machine.into());
        Ok(())
    }

    fn wipe(&mut self, machine: u16) -> Result<()> {
        let machine = self.nemesis.machines.get_mut(&machine.into()).context("no such machine")?;
        machine.disk = MemoryDisk::default();
        machine.forgot = true;
        Ok(())
    }

    fn set_paused(&mut self, machine: u16, is_paused: bool) -> Result<()> {
        if is_paused {
            self.nemesis.suspend(machine.into());
        } else {
            self.nemesis.resume(machine.into());
        }
        Ok(())
    }

    fn set_round_trip(&mut self, time: Duration) -> Result<()> {
        let faults = NetworkFaults { shortest: time / 3, longest: time / 2, ..NetworkFaults::default() };
        self.nemesis.network.set_faults(faults, self.random.next());
        Ok(())
    }

    fn submit(&mut self, machine: u16, command: OperatorCommand) -> JoinHandle<Result<(), String>> {
        let Process { node, environment, .. } =
            self.process(machine).expect("commands go to running servers");
        let directory = self.nemesis.directory.clone();
        environment.spawn(async move {
            let change =
                async |change| node.change(change).await.map(drop).map_err(|error| error.to_string());
            let reshard = async |reshard: Reshard| {
                node.reshard(reshard.into()).await.map(drop).map_err(|error| error.to_string())
            };
            match command {
                OperatorCommand::Join { machine } => {
                    join(&node, directory.get(machine.into()).ok_or("the new server does not run")?).await
                }
                OperatorCommand::Leave { id, fewer_replicas } => {
                    change(Change::Leave(rpc::Leave { server: id, fewer_replicas })).await
                }
                OperatorCommand::Remove { id } => change(Change::Remove(rpc::Remove { server: id })).await,
                OperatorCommand::Replicas { count } => {
                    change(Change::Want(rpc::WantReplicas { replicas: count.into() })).await
                }
                OperatorCommand::AddShard => reshard(Reshard::AddShards { count: 1, fills: true }).await,
                OperatorCommand::RemoveShard { shard } => reshard(Reshard::RemoveShard(ShardId(shard))).await,
            }
        })
    }

    /// The simulation has no console. Health is the part of the console's verdict that concerns redundancy.
    fn status(&self, machine: u16) -> Option<ClusterStatus> {
        let node = self.process(machine).map(|process| process.node).filter(|node| !node.is_removed())?;
        let view = node.view()?;
        let topology = &view.topology;
        let servers = || topology.servers.values();
        let member = |server: &Server| {
            let stays =
                matches!(server.tenure, ServerState::Settled | ServerState::Settling | ServerState::Away);
            Some((machine_of(server)?, ClusterMember { id: server.id.0, is_leaving: !stays }))
        };
        let replicas = |shard: &kvorum_cluster::Shard| {
            let placed = shard.replicas.iter();
            placed
                .filter_map(|replica| Some((machine_of(topology.server(replica.server)?)?, replica.id.0)))
                .collect()
        };
        let voters = node.meta_voters().into_iter().collect();
        Some(ClusterStatus {
            cluster_id: topology.cluster_id.clone(),
            version: topology.version,
            is_healthy: node.shortages().is_empty()
                && topology.shards.iter().all(|shard| view.leader(shard).is_some())
                && servers().all(|server| server.up && self.answers_as(server)),
            is_settled: servers().all(|server| server.tenure == ServerState::Settled)
                && topology
                    .all_replicas()
                    .all(|(shard, replica)| !shard.leaving && replica.stage.is_settled())
                && topology.moves.queue.is_empty()
                && spread::meta_voters(topology, &voters) == voters,
            preferred: topology
                .shards
                .iter()
                .filter_map(|shard| machine_of(topology.server(shard.replicas[0].server)?))
                .collect(),
            members: servers().filter_map(member).collect(),
            shards: topology.shards.iter().map(|shard| (shard.id.0, replicas(shard))).collect(),
        })
    }

    fn client(&self) -> Client {
        client_of_ports(&self.town, 2 * SHARDS)
    }

    fn log(&self, step: &str) {
        say!(self.town.trace, "{step}");
    }
}

/// Runs `kvorum cluster join` once.
async fn join(member: &Node, new: Process) -> Result<(), String> {
    let server_id =
        member.change(crate::operator::addition(&new)).await.map_err(|error| error.to_string())?.server;
    crate::operator::adopt(new, server_id).await
}
