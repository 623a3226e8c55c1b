//! The meta group on this server. Its replica applies the log of the topology. Its leader also proposes the creation of
//! the cluster, which servers are up, and where they are.

use crate::data_dir::identity::Membership;
use crate::data_dir::topology::TopologyFile;
use crate::local::LocalServer;
use crate::local::config::{ANNOUNCE_INTERVAL, DOWN_AFTER};
use crate::local::error::Failure;
use crate::local::lifecycle::Lifecycle;
use crate::local::views::Views;
use crate::peer::addresses::Addresses;
use crate::peer::liveness::Peers;
use kvorum_cluster::{Address, MetaCommand, MetaError, MetaMachine, ServerId, Topology};
use kvorum_raft::{Committed, Fatal, Group, Image, Machine, ProposeError};
use parking_lot::Mutex;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tracing::{error, info, warn};

/// Size limit of a snapshot, far above the size of the largest topology.
const SNAPSHOT_BYTES_MAX: u64 = 256 << 20;

/// Applies the meta group's log to the topology.
pub(crate) struct MetaReplica {
    machine: Mutex<MetaMachine>,
    views: Arc<Views>,
    file: TopologyFile,
    /// The replica stopped at an entry or a snapshot that this version does not accept.
    refused: AtomicBool,
}

impl MetaReplica {
    pub(crate) fn new(views: Arc<Views>, file: TopologyFile) -> Arc<MetaReplica> {
        let (machine, refused) = (Mutex::new(MetaMachine::new()), AtomicBool::new(false));
        Arc::new(MetaReplica { machine, views, file, refused })
    }

    /// Whether the replica stopped at an entry or a snapshot that this version does not accept.
    pub(crate) fn has_refused(&self) -> bool {
        self.refused.load(Ordering::Relaxed)
    }

    fn refuse(&self, reason: impl ToString) -> Fatal {
        self.refused.store(true, Ordering::Relaxed);
        Fatal(reason.to_string())
    }

    fn publish(&self, topology: Arc<Topology>) {
        let text = self.file.save(&topology);
        self.views.learn_encoded_topology(topology, &text);
    }
}

impl Machine for MetaReplica {
    fn apply(&self, entry: Committed<'_>) -> Result<(), Fatal> {
        let mut machine = self.machine.lock();
        let before = machine.topology().map(|topology| topology.version);
        match machine.apply(entry.index, entry.data) {
            Ok(()) => {}
            // Every server refuses the command in the same way. The proposer sees in the topology that nothing changed.
            Err(MetaError::Refused(refusal)) => {
                warn!(%refusal, index = entry.index, "meta command rejected");
                return Ok(());
            }
            Err(MetaError::Fault(fault)) => return Err(self.refuse(fault)),
        }
        let Some(topology) = machine.topology() else { return Ok(()) };
        drop(machine);
        if before != Some(topology.version) {
            self.publish(topology);
        }
        Ok(())
    }

    fn blank(&self, index: u64, _: u64) {
        self.machine.lock().advance(index).expect("Raft hands entries over in order");
    }

    fn snapshot(&self) -> Box<dyn Image> {
        Box::new(MetaImage(self.machine.lock().clone()))
    }

    fn restore(&self, content: &mut dyn io::Read) -> Result<(), Fatal> {
        let mut bytes = Vec::new();
        content.take(SNAPSHOT_BYTES_MAX).read_to_end(&mut bytes).map_err(|error| Fatal(error.to_string()))?;
        let restored = MetaMachine::restore(&bytes).map_err(|error| self.refuse(error))?;
        let topology = restored.topology();
        *self.machine.lock() = restored;
        if let Some(topology) = topology {
            self.publish(topology);
        }
        Ok(())
    }
}

/// The meta group's state at one position of its log.
pub(crate) struct MetaImage(pub(crate) MetaMachine);

impl Image for MetaImage {
    fn write(self: Box<Self>, out: &mut dyn io::Write) -> io::Result<()> {
        out.write_all(&self.0.snapshot())
    }
}

/// Proposes one command. Returns `Ok` once it is applied on this server.
pub(crate) async fn propose(group: &Group, command: &MetaCommand) -> Result<(), ProposeError> {
    group.propose(command.encode(), None).await?.await.map(|_| ())
}

/// The job that watches this server's replica of the meta group, and takes the turns of that group's leader.
pub(crate) struct MetaDriver {
    pub(crate) local: Arc<LocalServer>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) views: Arc<Views>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) addresses: Arc<Addresses>,
}

impl MetaDriver {
    /// Ends the server when the replica fails. While the replica leads, proposes the creation and which servers are up.
    pub(crate) async fn run(self, group: Group, machine: Arc<MetaReplica>, membership: Membership) {
        let mut turn = tokio::time::interval(ANNOUNCE_INTERVAL);
        turn.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let me = ServerId(membership.server_id);
        let mut leading_since = None;
        loop {
            turn.tick().await;
            let failed = group.status().borrow().failed.clone();
            if let Some(reason) = failed {
                if !self.lifecycle.is_ending() {
                    error!(reason, "the meta group replica stopped permanently");
                    // The next start finds damage. An entry that this version does not know would stop the next start, too.
                    if !machine.has_refused() {
                        self.lifecycle
                            .end(Failure::StartAgain(format!("the meta group replica stopped: {reason}")));
                    }
                }
                return;
            }
            if !group.status().borrow().ready {
                leading_since = None;
                continue;
            }
            // A new leader has heard no server yet. Servers that were up count as up until `DOWN_AFTER` has passed.
            let since = *leading_since.get_or_insert_with(|| self.local.now());
            let is_heard = |server: ServerId| {
                server == me
                    || self.local.now().saturating_sub(since) < DOWN_AFTER && self.was_up(server)
                    || self.peers.heard_within(server, DOWN_AFTER) && self.was_up(server)
                    || self.peers.received_within(server, DOWN_AFTER)
            };
            let relocation =
                self.views.current().and_then(|view| self.addresses.relocation(me, &view.topology));
            lead(&group, &self.views, &membership.create, relocation, is_heard).await;
        }
    }

    fn was_up(&self, server: ServerId) -> bool {
        self.views
            .current()
            .and_then(|view| view.topology.servers.get(&server).map(|server| server.up))
            .unwrap_or(true)
    }
}

/// One turn of the meta group's leader: proposes the creation of the cluster, or a relocation and the servers that went down or came up.
async fn lead(
    group: &Group,
    views: &Views,
    create: &serde_json::Value,
    relocation: Option<MetaCommand>,
    is_heard: impl Fn(ServerId) -> bool,
) {
    let commands = match views.current() {
        None => match serde_json::from_value::<MetaCommand>(create.clone()) {
            Ok(command) => vec![command],
            Err(error) => {
                warn!(%error, "cannot read the cluster creation command in the identity file");
                return;
            }
        },
        Some(view) => view
            .topology
            .servers
            .values()
            .filter(|server| server.up != is_heard(server.id))
            .map(|server| MetaCommand::ServerUp { server: server.id, up: !server.up })
            .collect(),
    };
    // A new server gets replicas once it is up, so its zone comes first.
    for command in relocation.into_iter().chain(commands) {
        match propose(group, &command).await {
            Ok(()) => info!(command = name(&command), "meta command applied"),
            Err(error) => {
                warn!(%error, command = name(&command), "meta command not applied");
                return;
            }
        }
    }
}

/// The description of a command for log lines. It omits the content, because a creation contains the cluster's secret hash seed.
pub(crate) fn name(command: &MetaCommand) -> String {
    match command {
        MetaCommand::Create(create) => format!("create cluster {}", create.cluster_id),
        MetaCommand::ServerUp { server, up } => {
            format!("server {server} is {}", if *up { "up" } else { "down" })
        }
        MetaCommand::ServerAddress { server, .. } => format!("server {server} moved"),
        MetaCommand::Relocate { servers } => format!("locations {servers:?}"),
        MetaCommand::ReplaceReplica { shard, old, .. } => format!("replica {old} of shard {shard} replaced"),
        MetaCommand::ReplicaJoined { shard, replica } => format!("replica {replica} of shard {shard} joined"),
        MetaCommand::AddServer { host, base_port, .. } => {
            format!("server at {} added", Address::new(host, *base_port))
        }
        MetaCommand::SetTenure { server, tenure } => format!("server {server} is {tenure:?}"),
        MetaCommand::RemoveServer { server } => format!("server {server} removed"),
        MetaCommand::RenewServer { old, .. } => format!("server {old} rejoins with a new ID"),
        MetaCommand::MoveReplica { shard, old, server, .. } => {
            format!("replica {old} of shard {shard} moves to server {server}")
        }
        MetaCommand::AddReplica { shard, server, .. } => {
            format!("shard {shard} gets a replica on server {server}")
        }
        MetaCommand::RetireReplica { shard, replica } => {
            format!("replica {replica} of shard {shard} retires")
        }
        MetaCommand::KeepReplica { shard, replica } => format!("replica {replica} of shard {shard} stays"),
        MetaCommand::DropReplica { shard, replica } => format!("replica {replica} of shard {shard} dropped"),
        MetaCommand::ReplicaLeft { shard, replica } => format!("replica {replica} of shard {shard} left"),
        MetaCommand::ChooseLeaderZone { zone } => format!("leader zone set to {zone:?}"),
        MetaCommand::ResetChoices => "spares and chosen leaders reset".to_owned(),
        MetaCommand::Prefer { shard, replica } | MetaCommand::ChooseLeader { shard, replica } => {
            format!("replica {replica} of shard {shard} preferred")
        }
        MetaCommand::WantReplicas { replicas } => format!("replica count set to {replicas}"),
        MetaCommand::Set { settings } => format!("settings {settings:?}"),
        MetaCommand::BackedUp { at_ms, .. } => format!("backup of {at_ms} recorded"),
        MetaCommand::AddShard { shard, .. } => format!("shard {shard} added"),
        MetaCommand::RecoverShards { decisions, .. } => format!("{} shards recovered", decisions.len()),
        MetaCommand::RemoveShard { shard } => format!("shard {shard} removed"),
        MetaCommand::MoveSlots { transfers, .. } => format!("{} slot migrations queued", transfers.len()),
        MetaCommand::CancelMoves { .. } | MetaCommand::CancelListedMoves { .. } => {
            "slot migrations cancelled".to_owned()
        }
        MetaCommand::EndMove { id, end } => format!("slot migration {id} ended: {end:?}"),
        MetaCommand::SetUsers { changes } => format!("users {:?}", changes.keys()),
        MetaCommand::EnableDatabases => "enable databases".to_owned(),
        MetaCommand::Convert => "convert to cluster mode".to_owned(),
        MetaCommand::RaiseLevel { level, .. } => format!("level {level}"),
    }
}
