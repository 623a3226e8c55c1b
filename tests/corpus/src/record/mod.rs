//! Runs workloads on a real program, and makes recordings of what it wrote.
//!
//! Entries and snapshots are the program's own bytes. This build computes the outcomes. They count only if each reply
//! in them is one that the program sent, and if the state at each snapshot has the program's bytes.

mod client;
mod commands;
mod directory;
mod scripts;

use crate::machine::Machine;
use crate::recording::{Recording, Snapshot};
use crate::replay::replay;
use anyhow::{Context, Result, ensure};
use client::Clients;
use kvorum_testkit::client::reply::Reply;
use kvorum_testkit::cluster::succeed;
use kvorum_testkit::{Cluster, Shape};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

const META_GROUP: u64 = 0;
/// The group of shard 0, which is the recorded one.
const SHARD_GROUP: u64 = 1;

/// Time that a cluster gets for a change of its members.
const STEP_TIME: Duration = Duration::from_secs(6);

/// Writes all recordings of the program's level into a folder.
///
/// # Errors
/// When the program fails, or this build does not apply the log as the program did.
pub async fn record(program: &Path, folder: &Path) -> Result<()> {
    let standalone = || Shape::standalone(1, "quorum-fsync");

    let mut run = Run::start(program, standalone()).await?;
    commands::golden(&mut run)?;
    commands::random(&mut run)?;
    commands::transactions(&mut run)?;
    commands::limits(&mut run)?;
    commands::expiry(&mut run)?;
    commands::waiting(&mut run).await?;
    run.finish("commands")?.save(folder)?;

    let mut run = Run::start(program, standalone()).await?;
    scripts::language(&mut run)?;
    scripts::functions(&mut run)?;
    scripts::limits(&mut run)?;
    scripts::costs(&mut run)?;
    run.finish("scripts")?.save(folder)?;

    let mut run = Run::start(program, Shape { shards: 2, spares: 1, ..Shape::default() }).await?;
    scripts::slots(&mut run)?;
    change_members(&mut run.cluster).await?;
    let dir = run.cluster.server_dir(1);
    run.finish("cluster")?.save(folder)?;
    let entries = directory::entries(&dir, META_GROUP)?;
    let mut meta = Recording { name: "cluster-meta".to_owned(), entries, snapshots: Vec::new() };
    add_outcomes(&mut meta)?;
    meta.save(folder)
}

/// A cluster of the program, with the clients and the snapshots of its shard 0.
struct Run {
    cluster: Cluster,
    clients: Clients,
    snapshots: Vec<Vec<u8>>,
}

impl Run {
    async fn start(program: &Path, shape: Shape) -> Result<Run> {
        let cluster = Cluster::start_program(program, shape).await?;
        let leader = cluster.leader(0).await?;
        ensure!(cluster.server_of(&leader) == 1, "server 1 does not lead shard 0");
        Ok(Run { cluster, clients: Clients::new(leader), snapshots: Vec::new() })
    }

    /// Lets the program take a snapshot, and keeps it.
    fn save(&mut self) -> Result<()> {
        ensure!(self.clients.line("SAVE")? == Reply::Simple("OK".to_owned()), "SAVE fails");
        self.snapshots.push(directory::snapshot(&self.cluster.server_dir(1), SHARD_GROUP)?);
        Ok(())
    }

    /// Kills server 1 and starts it again, which begins a new term.
    async fn restart(&mut self) -> Result<()> {
        self.cluster.kill(1)?;
        self.clients.disconnect();
        self.cluster.spawn(1)?;
        self.cluster.ready().await
    }

    /// Ends the servers, and reads the recording from the directory of server 1.
    fn finish(&mut self, name: &str) -> Result<Recording> {
        self.save()?;
        self.cluster.kill_together(&self.cluster.running())?;
        let entries = directory::entries(&self.cluster.server_dir(1), SHARD_GROUP)?;
        let mut recording = Recording { name: name.to_owned(), entries, snapshots: Vec::new() };
        for content in self.snapshots.drain(..) {
            let index = Machine::restore(&recording, &content)?.applied().context("an empty snapshot")?;
            recording.snapshots.push(Snapshot { index: index.try_into()?, content });
        }
        add_outcomes(&mut recording)?;
        check_replies(&recording, &mut self.clients.replies)?;
        replay(&recording)?;
        Ok(recording)
    }
}

/// Lets servers join, leave, lose their data and fail, so that the meta log has the commands about members.
async fn change_members(cluster: &mut Cluster) -> Result<()> {
    let (first, new) = (cluster.peer_addr(1), cluster.peer_addr(4));
    let operate = async |cluster: &Cluster, words: &[&str]| {
        succeed(&mut cluster.kvorum(&[&["cluster"], words, &["--server", &first]].concat()))?;
        tokio::time::sleep(STEP_TIME).await;
        anyhow::Ok(())
    };
    cluster.spawn(4)?;
    cluster.listens(4).await?;
    operate(cluster, &["join", "--new", &new, "--no-rebalance"]).await?;
    operate(cluster, &["replicas", "--count", "4"]).await?;
    cluster.kill(3)?;
    cluster.wipe(3)?;
    cluster.spawn(3)?;
    tokio::time::sleep(2 * STEP_TIME).await;
    operate(cluster, &["prefer", "--shard", "1"]).await?;
    operate(cluster, &["leave", "--id", "2", "--fewer-replicas"]).await?;
    cluster.kill(4)?;
    tokio::time::sleep(STEP_TIME).await;
    operate(cluster, &["remove", "--id", "4"]).await
}

fn add_outcomes(recording: &mut Recording) -> Result<()> {
    let mut machine = Machine::new(recording);
    for (index, entry) in recording.entries.iter_mut().enumerate() {
        entry.outcome = machine.apply(index, entry)?;
    }
    Ok(())
}

/// Checks that the clients got each reply of the outcomes, as often as it stands there.
fn check_replies(recording: &Recording, received: &mut BTreeMap<Reply, usize>) -> Result<()> {
    // The server itself takes the reply to the command that ends a wait.
    let ends_wait = |content: &[u8]| content.windows(12).any(|name| name == b"stop-waiting");
    for (index, entry) in recording.entries.iter().enumerate().filter(|(_, entry)| !ends_wait(&entry.content))
    {
        let mut rest = entry.outcome.as_slice();
        while let Some((reply, len)) = Reply::parse(rest)? {
            rest = &rest[len..];
            if !matches!(reply, Reply::Push(_)) {
                let left = received.get_mut(&reply).filter(|left| **left > 0);
                *left.with_context(|| format!("entry {index}: no client got {}", reply.render()))? -= 1;
            }
        }
        ensure!(rest.is_empty(), "entry {index}: a reply is incomplete");
    }
    Ok(())
}
