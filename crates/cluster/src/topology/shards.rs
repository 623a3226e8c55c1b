//! Shards that are added to a running cluster, and shards that are removed from it.
//!
//! Contract: a shard is added without slots, and removed without slots. Its number and its Raft group are never given again, so a topology tells a
//! removed shard from one that is newer than the topology.

use crate::topology::place::node_id;
use crate::{
    Feature, FeatureLevel, Layout, MAX_SHARDS, MetaCommand, MetaRefusal, Mode, MoveRefusal, Replica,
    ReplicaId, ServerId, Shard, ShardId, SlotSet, SplitMix64, Stage, Topology,
};
use std::collections::BTreeMap;

impl Topology {
    /// The highest shard number that was ever given.
    pub fn last_shard(&self) -> ShardId {
        ShardId(self.shards.last().map_or(0, |shard| shard.id.0).max(self.last_shard))
    }

    /// The highest Raft group that was ever given.
    pub fn last_group(&self) -> u64 {
        self.shards.iter().map(|shard| shard.group).fold(self.last_group, u64::max)
    }

    /// Whether the cluster had this shard, and has removed it.
    pub fn has_removed(&self, shard: ShardId) -> bool {
        shard <= self.last_shard() && self.shard(shard).is_none()
    }

    /// The command that adds a shard. Its replicas go to the servers with the fewest replicas, as far as the zones allow. Of these servers, the
    /// one with the fewest preferred leaders gets the preferred leader. The `excluded` servers get no replica.
    ///
    /// # Errors
    /// Why the cluster cannot get another shard now.
    pub fn next_shard(&self, id_seed: u64, excluded: &[ServerId]) -> Result<MetaCommand, MetaRefusal> {
        let shard = self.next_shard_id()?;
        let free = self.free_ports();
        let mut leads: BTreeMap<ServerId, usize> = BTreeMap::new();
        self.shards.iter().for_each(|shard| *leads.entry(shard.replicas[0].server).or_default() += 1);
        let leads = |server: ServerId| leads.get(&server).copied().unwrap_or(0);
        let mut load = self.load();
        load.retain(|server, _| free[server] > 0 && !excluded.contains(server));
        let (needed, available) = (self.replicas_of_new_shard(), load.len());
        let mut servers: Vec<ServerId> = Vec::new();
        while servers.len() < needed {
            // Among equally loaded servers, those with few preferred leaders are kept for the next shards once this one has such a server.
            let has_leader =
                servers.iter().any(|server| load.keys().all(|other| leads(*server) <= leads(*other)));
            let best = load.iter().min_by_key(|&(&server, &count)| {
                let rank = if has_leader { usize::MAX - leads(server) } else { leads(server) };
                (self.neighbours(server, servers.iter().copied()), count, rank, server)
            });
            let server = *best.ok_or(MetaRefusal::FewServers { needed, available })?.0;
            load.remove(&server);
            servers.push(server);
        }
        let leader = (0..needed).min_by_key(|&n| leads(servers[n])).expect("a shard has replicas");
        servers.rotate_left(leader);
        Ok(MetaCommand::AddShard { shard, servers, id_seed })
    }

    /// The wanted number of replicas, or else the most that a shard has, as far as there are servers that stay.
    fn replicas_of_new_shard(&self) -> usize {
        let usual = usize::from(self.replica_target());
        usual.min(self.servers.values().filter(|server| !server.tenure.is_parting()).count()).max(1)
    }

    fn next_shard_id(&self) -> Result<ShardId, MetaRefusal> {
        if self.mode == Mode::Standalone {
            return Err(MoveRefusal::Standalone.into());
        }
        if !self.level.supports(Feature::SlotMigration) {
            return Err(MetaRefusal::FixedShards);
        }
        if self.shards.len() >= usize::from(MAX_SHARDS) {
            return Err(MetaRefusal::Shards(MAX_SHARDS + 1));
        }
        self.last_shard().0.checked_add(1).map(ShardId).ok_or(MetaRefusal::NoShardNumber)
    }

    /// Whether a shard is leaving, and has neither slots nor a move.
    pub fn is_drained(&self, shard: &Shard) -> bool {
        shard.leaving
            && shard.slots.is_empty()
            && !self.moves.queue.iter().any(|it| it.transfer.concerns(shard.id))
    }
}

impl Layout {
    /// Adds a shard to the layout of `old`, unless the same command has added it.
    pub(super) fn add_shard(
        &mut self,
        old: &Topology,
        id: ShardId,
        servers: &[ServerId],
        id_seed: u64,
    ) -> Result<(), MetaRefusal> {
        let mut random = SplitMix64::new(id_seed);
        let node_ids: Vec<_> = servers.iter().map(|_| node_id(&mut random)).collect();
        if old.shard(id).is_some_and(|shard| shard.replicas.iter().any(|it| node_ids.contains(&it.node_id))) {
            return Ok(());
        }
        if id != old.next_shard_id()? {
            return Err(MetaRefusal::NotNextShard(id));
        }
        let mut replicas = Vec::new();
        for (n, (&server, node_id)) in (1..).zip(servers.iter().zip(node_ids)) {
            // The founders must be there, because no replica is replaced before its group has a leader.
            let there = old.server(server).ok_or(MetaRefusal::UnknownServer(server))?;
            if !there.up || !there.tenure.takes_replicas() {
                return Err(MetaRefusal::TakesNoReplicas(server));
            }
            let (port_offset, id) = (old.port_offset_for(id, server), ReplicaId(old.last_replica().0 + n));
            replicas.push(Replica { id, server, node_id, stage: Stage::Founder, port_offset });
        }
        self.shards.push(Shard {
            id,
            group: old.last_group() + 1,
            slots: SlotSet::EMPTY,
            replicas,
            changed: false,
            added: true,
            leaving: false,
        });
        Ok(())
    }

    /// Removes a drained shard from the layout of `old`, unless it is removed.
    pub(super) fn remove_shard(&mut self, old: &Topology, id: ShardId) -> Result<(), MetaRefusal> {
        if old.has_removed(id) {
            return Ok(());
        }
        if !old.is_drained(old.shard(id).ok_or(MetaRefusal::UnknownShard(id))?) {
            return Err(MetaRefusal::NotDrained(id));
        }
        self.shards.retain(|shard| shard.id != id);
        self.last_shard = old.last_shard().0;
        self.last_group = old.last_group();
        self.last_replica = old.last_replica().0;
        Ok(())
    }
}

impl Shard {
    /// The slots for the first configuration in its log. An added shard gets all its slots by moves. Any other shard still has its first slots
    /// while its log has no configuration, because a move needs entries in the logs of both shards.
    pub fn first_slots(&self) -> SlotSet {
        if self.added { SlotSet::EMPTY } else { self.slots.clone() }
    }
}
