//! The life-cycle test on real servers, which it operates through the command line.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::fault::Fault;
use kvorum_testkit::random::Random;
use kvorum_testkit::{Client, Cluster, Nemesis, Network, Shape};
use serde_json::Value;
use tokio::task::{JoinHandle, block_in_place};
use tokio::time::Instant;

use super::backups::{BackupCheck, call_in};
use super::large_commands::LargeCommands;
use super::sessions::SessionLoad;
use super::{
    ClusterMember, ClusterStatus, Deployment, Length, MACHINES, OperatorCommand, Summary, Violation, run,
};
use crate::Verdict;

const STANDALONE: &str = "standalone = true\n";

/// Runs the life-cycle test on servers of this binary, and prints its steps. With `memory`, each server is nearly
/// full in a cgroup of that many bytes, which needs root.
pub async fn on_processes(program: &Path, seed: u64, length: Length, memory: Option<u64>) -> Verdict {
    println!("\nlife cycle, seed {seed}\n");
    let testing = async {
        let shape = Shape {
            spares: MACHINES - 3,
            shards: 2,
            leader_ports: true,
            network: Network::Proxied,
            memory,
            ..Shape::default()
        };
        let cluster = Cluster::start_program(program, shape).await?;
        let mut processes = Processes {
            cluster,
            origin: Instant::now(),
            sessions: None,
            large_commands: None,
            backups: BackupCheck::new(program),
        };
        let outcome = processes.test(seed, length).await;
        // A dead server explains other failures.
        let outcome = processes.check().and(outcome);
        outcome.inspect_err(|_| processes.cluster.keep())
    };
    match testing.await {
        Ok(summary) => {
            println!("\n{summary}");
            Verdict::Held
        }
        Err(error) if error.is::<Violation>() => Verdict::Broken(vec![error.to_string()]),
        Err(error) => Verdict::None(format!("{error:#}")),
    }
}

struct Processes {
    cluster: Cluster,
    origin: Instant,
    sessions: Option<SessionLoad>,
    large_commands: Option<LargeCommands>,
    backups: BackupCheck,
}

impl Processes {
    async fn test(&mut self, seed: u64, length: Length) -> Result<Summary> {
        if self.cluster.shape().memory.is_some() {
            let large_commands = LargeCommands::prepare(&self.cluster).await?;
            self.sessions =
                Some(SessionLoad::start(&self.cluster, || self.client(), Random::new(seed)).await?);
            self.large_commands.insert(large_commands).start(Random::new(seed));
        }
        let summary = run(self, Random::new(seed), length).await?;
        self.large_commands.take().map_or(Ok(()), LargeCommands::finish)?;
        if let Some(sessions) = self.sessions.take() {
            sessions.finish(self.client()).await?;
        }
        self.set_round_trip(Duration::ZERO)?;
        self.check_backup_during_migration().await?;
        Ok(summary)
    }

    /// Backs up the healthy cluster while database 1 migrates too slowly to arrive.
    async fn check_backup_during_migration(&mut self) -> Result<()> {
        let member = |machine: u16| Some((machine, self.status(machine)?));
        let (machine, status) = self.cluster.running().into_iter().find_map(member).context("no status")?;
        let operate = |cluster: &Cluster, line: &str| {
            let mut command = cluster.kvorum(&["cluster"]);
            succeed(command.args(line.split(' ')).args(["--server", &cluster.peer_addr(machine)]))
        };
        if status.shards.len() == 1 {
            block_in_place(|| operate(&self.cluster, "add-shard"))?;
        }
        // At the lowest bandwidth, this takes longer than a backup may.
        call_in(&self.cluster, 1, "SETRANGE ballast 600000 x").await?;
        let status = self.cluster.status_of(machine)?;
        let databases = status["databases"].as_array().context("the status has no databases")?;
        let owner = &databases.iter().find(|row| row["db"] == 1).context("no database 1")?["shard"];
        let mut shards = status["shards"].as_array().into_iter().flatten().map(|shard| &shard["id"]);
        let target = shards.find(|id| *id != owner).context("no other shard")?;
        block_in_place(|| {
            operate(&self.cluster, &format!("move-db 1 --to {target} --no-wait --bandwidth 10k"))
        })?;
        let before = self.backups.restored;
        self.check_backup().await?;
        ensure!(self.backups.restored > before, "no backup succeeded");
        Ok(())
    }

    fn check(&mut self) -> Result<()> {
        if let Some((machine, status)) = self.cluster.ended_by_themselves().first() {
            let evidence = format!("machine {machine} ended with {status}");
            return Err(Violation { invariant: "no server exits or is OOM-killed", evidence }.into());
        }
        self.large_commands.as_mut().map_or(Ok(()), LargeCommands::check)?;
        self.sessions.as_mut().map_or(Ok(()), SessionLoad::check)
    }

    fn parse(&self, status: &Value) -> Option<ClusterStatus> {
        let mut is_settled = status["to_do"].as_array()?.is_empty();
        let mut members = BTreeMap::new();
        for server in status["servers"].as_array()? {
            let tenure = server["tenure"].as_str()?;
            is_settled &= tenure == "settled";
            let is_leaving = tenure == "gone" || tenure.starts_with("leaving");
            let member = ClusterMember { id: server["id"].as_u64()?, is_leaving };
            members.insert(self.cluster.server_of(server["peer"].as_str()?), member);
        }
        let replica =
            |row: &Value| Some((self.cluster.server_of(row["addr"].as_str()?), row["id"].as_u64()?));
        let mut shards = BTreeMap::new();
        let mut preferred = Vec::new();
        for shard in status["shards"].as_array()? {
            let replicas = shard["replicas"].as_array()?.iter().map(replica).collect::<Option<_>>()?;
            preferred.push(replica(&shard["replicas"][0])?.0);
            shards.insert(u16::try_from(shard["id"].as_u64()?).ok()?, replicas);
        }
        Some(ClusterStatus {
            cluster_id: status["cluster_id"].as_str()?.to_owned(),
            version: status["topology_version"].as_u64()?,
            is_healthy: status["health"] == "well",
            is_settled,
            members,
            shards,
            preferred,
        })
    }
}

impl Deployment for Processes {
    async fn start(&mut self, machine: u16, may_found: bool) -> Result<()> {
        let file = self.cluster.server_dir(machine).join("kvorum.toml");
        let rest = std::fs::read_to_string(&file)?.replace(STANDALONE, "");
        std::fs::write(&file, if may_found { format!("{STANDALONE}{rest}") } else { rest })?;
        self.cluster.spawn(machine)?;
        self.cluster.listens(machine).await
    }

    fn kill(&mut self, machine: u16) -> Result<()> {
        self.check()?;
        self.cluster.kill(machine)
    }

    fn wipe(&mut self, machine: u16) -> Result<()> {
        self.cluster.wipe(machine)
    }

    fn set_paused(&mut self, machine: u16, is_paused: bool) -> Result<()> {
        if is_paused { self.cluster.freeze(machine) } else { self.cluster.thaw(machine) }
    }

    fn set_round_trip(&mut self, time: Duration) -> Result<()> {
        self.cluster.inflict(&Fault::Delay(time / 2))
    }

    fn submit(&mut self, machine: u16, command: OperatorCommand) -> JoinHandle<Result<(), String>> {
        let line = match command {
            OperatorCommand::Join { machine } => format!("join --new {}", self.cluster.peer_addr(machine)),
            OperatorCommand::Leave { id, fewer_replicas: false } => format!("leave --id {id}"),
            OperatorCommand::Leave { id, fewer_replicas: true } => {
                format!("leave --id {id} --fewer-replicas")
            }
            OperatorCommand::Remove { id } => format!("remove --id {id}"),
            OperatorCommand::Replicas { count } => format!("replicas --count {count}"),
            OperatorCommand::AddShard => "add-shard --no-wait".to_owned(),
            OperatorCommand::RemoveShard { shard } => format!("remove-shard --no-wait --shard {shard}"),
        };
        let mut cli = tokio::process::Command::from(self.cluster.kvorum(&["cluster"]));
        cli.args(line.split(' ')).args(["--server", &self.cluster.peer_addr(machine)]).kill_on_drop(true);
        tokio::spawn(async move {
            let output = cli.output().await.map_err(|error| error.to_string())?;
            if output.status.success() {
                Ok(())
            } else {
                Err(String::from_utf8_lossy(&output.stderr).into_owned())
            }
        })
    }

    async fn check_backup(&mut self) -> Result<()> {
        let client = self.client();
        let outcome = self.backups.run(&self.cluster, client).await?;
        self.log(&outcome);
        Ok(())
    }

    fn status(&self, machine: u16) -> Option<ClusterStatus> {
        self.parse(&self.cluster.status_of(machine).ok()?)
    }

    fn client(&self) -> Client {
        Client::new((1..=MACHINES).map(|machine| self.cluster.addr(machine, 0)))
    }

    fn log(&self, step: &str) {
        println!("{:7.1} s  {step}", self.origin.elapsed().as_secs_f64());
    }
}
