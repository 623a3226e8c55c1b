//! The life-cycle test: random operator commands while servers are dead, slow or wiped.
//!
//! It runs on any [`Deployment`]: real processes, or the simulation. An *episode* begins with a healthy cluster,
//! and its faults alone leave every group a majority. So an outage is the fault of a command. The invariants:
//!
//! - only one cluster acknowledges writes, and none of them is lost;
//! - an accepted command never stops a serving group, and never deletes a replica that is needed;
//! - when the status is healthy with three or more wanted replicas, any one server can be killed;
//! - redundancy returns when the faults end;
//! - placement then becomes even, and stops changing;
//! - on real servers: every backup restores with its own configuration;
//! - on real servers: none exits or is OOM-killed, and no write is rejected below the memory limit.

mod backups;
mod driver;
mod episodes;
mod large_commands;
mod probes;
mod processes;
mod sessions;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use kvorum_testkit::Client;
use tokio::task::JoinHandle;

pub use episodes::{Length, Summary, run};
pub use processes::on_processes;

/// Machines are numbered from 1 to this. A machine keeps its address when its server gets a new id.
pub const MACHINES: u16 = 6;

/// The highest number of shards.
pub const SHARDS: u16 = 3;

/// Machines on which a cluster runs. At first its founders run, and each has a replica of every shard.
pub trait Deployment {
    /// Starts a stopped server. With `may_found`, its configuration tells it to create a cluster if it has none.
    fn start(&mut self, machine: u16, may_found: bool) -> impl Future<Output = Result<()>>;

    /// Ends a running server at once.
    fn kill(&mut self, machine: u16) -> Result<()>;

    /// Empties the disk of a stopped server.
    fn wipe(&mut self, machine: u16) -> Result<()>;

    /// Suspends a running server, or resumes it.
    fn set_paused(&mut self, machine: u16, is_paused: bool) -> Result<()>;

    /// Sets the round-trip time between servers.
    fn set_round_trip(&mut self, time: Duration) -> Result<()>;

    /// Sends a command to a server. The task ends with its answer.
    fn submit(&mut self, machine: u16, command: OperatorCommand) -> JoinHandle<Result<(), String>>;

    /// Takes a backup, restores it elsewhere and compares it. The simulation has no backups.
    fn check_backup(&mut self) -> impl Future<Output = Result<()>> {
        async { Ok(()) }
    }

    /// The status according to one server; `None` if it gives none.
    fn status(&self, machine: u16) -> Option<ClusterStatus>;

    /// A client that knows all machines.
    fn client(&self) -> Client;

    /// Reports a step of the test.
    fn log(&self, step: &str);
}

/// A subcommand of `kvorum cluster`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[expect(missing_docs, reason = "the names are those of the command line")]
pub enum OperatorCommand {
    Join { machine: u16 },
    Leave { id: u64, fewer_replicas: bool },
    Remove { id: u64 },
    Replicas { count: u16 },
    AddShard,
    RemoveShard { shard: u16 },
}

/// The parts of `kvorum cluster status` that the test uses.
#[derive(Clone, Debug)]
pub struct ClusterStatus {
    /// The id of the cluster.
    pub cluster_id: String,
    /// The version of the topology.
    pub version: u64,
    /// Whether it names no problem.
    pub is_healthy: bool,
    /// Whether no server, replica or slot is on its way.
    pub is_settled: bool,
    /// The members by machine.
    pub members: BTreeMap<u16, ClusterMember>,
    /// For each shard, the ids of its replicas by machine.
    pub shards: BTreeMap<u16, BTreeMap<u16, u64>>,
    /// For each shard, the machine of its preferred leader.
    pub preferred: Vec<u16>,
}

/// A server in a [`ClusterStatus`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClusterMember {
    /// Its server id.
    pub id: u64,
    /// Whether it was told to leave, or was removed.
    pub is_leaving: bool,
}

/// An invariant does not hold. Any other error means that the test itself could not go on.
#[derive(Debug, thiserror::Error)]
#[error("{invariant}: {evidence}")]
pub struct Violation {
    invariant: &'static str,
    evidence: String,
}
