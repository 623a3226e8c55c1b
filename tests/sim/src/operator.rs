//! Operators: they add and remove servers during faults, and retry until they succeed.

use crate::server::{Directory, Process};
use crate::trace::{Trace, say};
use kvorum_cluster::{ServerId, Topology};
use kvorum_node::{Node, PeerCall, Reshard};
use kvorum_proto::admin as rpc;
use kvorum_proto::admin::change_request::Change;
use kvorum_testkit::random::Random;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Time-out for an answer.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(3);
/// Time-out of an operator in a hurry.
const HURRY: Duration = Duration::from_millis(300);
/// Pause between two attempts.
const PAUSE: Duration = Duration::from_millis(50);

/// A person who runs `kvorum cluster` commands.
#[derive(Clone)]
pub(crate) struct Operator {
    pub(crate) directory: Directory,
    pub(crate) trace: Trace,
    /// Set when clients and operators must start nothing new.
    pub(crate) closing: Arc<AtomicBool>,
    pub(crate) machines: u64,
    pub(crate) random: Random,
    pub(crate) timeout: Duration,
}

impl Operator {
    /// Sends a change to a random server.
    async fn ask(&mut self, change: Change) -> Result<u64, String> {
        let reply = self.on_a_server(|node| async move { node.change(change).await }).await?;
        reply.map(|reply| reply.server).map_err(|error| error.to_string())
    }

    /// Runs a request in the process of a random server.
    async fn on_a_server<F>(&mut self, request: impl FnOnce(Node) -> F) -> Result<F::Output, String>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let process = self.directory.get(self.random.below(self.machines) + 1).ok_or("it is not there")?;
        let asking = process.environment.spawn(request(process.node.clone()));
        let answer = tokio::time::timeout(self.timeout, asking).await.map_err(|_| "no answer")?;
        answer.map_err(|_| "the process has ended".to_owned())
    }

    /// Retries a change until a server accepts it; `None` when the run closes first.
    async fn insist(&mut self, change: Change) -> Option<u64> {
        while !self.closing.load(Ordering::Relaxed) {
            match self.ask(change.clone()).await {
                Ok(server) => {
                    say!(self.trace, "operator: {change:?}: {server}");
                    return Some(server);
                }
                // The answer to the attempt before may have been lost.
                Err(_) if self.is_done(&change) => return Some(0),
                Err(_) => tokio::time::sleep(PAUSE).await,
            }
        }
        None
    }

    /// Whether the server that was to be removed is gone.
    fn is_done(&self, change: &Change) -> bool {
        let Change::Remove(remove) = change else { return false };
        let topology = topology(&self.directory, self.machines);
        topology.is_some_and(|topology| topology.server(ServerId(remove.server)).is_none())
    }

    /// Runs `kvorum cluster join`; returns whether the server joined.
    pub(crate) async fn join(mut self, machine: u64) -> bool {
        while !self.closing.load(Ordering::Relaxed) {
            tokio::time::sleep(PAUSE).await;
            let Some(process) = self.directory.get(machine) else { continue };
            if process.node.server().cluster_id.is_some() {
                return true;
            }
            let Ok(server_id) = self.ask(addition(&process)).await else { continue };
            if let Ok(Ok(())) = tokio::time::timeout(TIMEOUT, adopt(process, server_id)).await {
                say!(self.trace, "operator: machine {machine} is server {server_id}");
                return true;
            }
        }
        false
    }

    /// Runs `kvorum cluster leave` once; the cluster may refuse it.
    pub(crate) async fn leave(mut self, server: u64) {
        let outcome = self.ask(Change::Leave(rpc::Leave { server, fewer_replicas: false })).await;
        say!(self.trace, "operator: server {server} leaves: {outcome:?}");
    }

    /// Replaces a server whose machine has lost all data: removes it, and lets it join as another server.
    pub(crate) async fn replace(mut self, machine: u64, server: u64) {
        // Operators make mistakes: the first attempt lets the server join before it is removed.
        let early = Operator { timeout: HURRY, ..self.clone() };
        if tokio::time::timeout(TIMEOUT, early.join(machine)).await == Ok(true) {
            // That can succeed only if a server votes after losing its data.
            return;
        }
        if self.insist(Change::Remove(rpc::Remove { server })).await.is_none() {
            return;
        }
        self.clone().join(machine).await;
        self.insist(Change::Want(rpc::WantReplicas { replicas: 3 })).await;
    }

    /// Asks once for a change of slots or shards; the cluster may refuse it.
    pub(crate) async fn reshard(&mut self, reshard: Reshard) {
        let request = reshard.clone().into();
        let outcome = self.on_a_server(|node| async move { node.reshard(request).await.map(drop) }).await;
        say!(self.trace, "operator: {reshard:?}: {outcome:?}");
    }

    /// Runs `kvorum cluster moves --cancel` once.
    pub(crate) async fn cancel_moves(&mut self) {
        let outcome = self.on_a_server(|node| async move { node.cancel_moves(None).await }).await;
        say!(self.trace, "operator: cancel moves: {outcome:?}");
    }

    /// Runs `kvorum cluster rebalance` once.
    pub(crate) async fn spread(mut self) {
        let outcome = self.ask(Change::Rebalance(rpc::Rebalance {})).await;
        say!(self.trace, "operator: rebalance: {outcome:?}");
    }
}

/// The first step of a join: the change that adds this server.
pub(crate) fn addition(new: &Process) -> Change {
    let described = new.node.describe();
    Change::Add(rpc::AddServer {
        server_hex: described.server_hex,
        host: described.host,
        base_port: described.base_port.into(),
        peer: String::new(),
        rebalance: true,
    })
}

/// The second step: tells the server its place.
pub(crate) async fn adopt(new: Process, server_id: u64) -> Result<(), String> {
    let cluster_id = "simulated".to_owned();
    let request = rpc::AdoptRequest { cluster_id, server_id, joins: true, ..Default::default() };
    let Process { node, environment, .. } = new;
    let adopting = environment.spawn(async move { node.answer(PeerCall::one_way(request)).await });
    adopting.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}

/// The newest topology that any server knows.
pub(crate) fn topology(directory: &Directory, machines: u64) -> Option<Arc<Topology>> {
    let nodes = (1..=machines).filter_map(|machine| directory.get(machine)).map(|process| process.node);
    let topologies = nodes.filter_map(|node| Some(Arc::clone(&node.view()?.topology)));
    topologies.max_by_key(|topology| topology.version)
}
