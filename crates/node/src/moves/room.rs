//! Whether slots fit on their target: by `maxmemory`, and by the memory and disk of each of its servers. Pure.
//!
//! A server that also holds the source has the same data afterwards, so it may be full. It only needs room for
//! the [staged keys](crate::memory::staging).

use crate::control::{NoRoom, Shortfall};
use crate::health::placement::Usage;
use crate::memory::staging;
use crate::shard::databases::Databases;
use kvorum_cluster::{MAX_MEMORY, ServerId, ShardId, Topology, Transfer};
use std::collections::{BTreeMap, BTreeSet};

/// The largest planned move, because a move begins again after a failover.
const MOVE_BYTES: u64 = 256 << 20;

/// The sizes of the shards, and the limits of their servers.
pub(super) struct Room<'a> {
    topology: &'a Topology,
    usage: &'a Usage,
    /// Sizes that replace the announced ones.
    sizes: BTreeMap<ShardId, u64>,
}

impl<'a> Room<'a> {
    pub(super) fn new(topology: &'a Topology, usage: &'a Usage, sizes: BTreeMap<ShardId, u64>) -> Room<'a> {
        Room { topology, usage, sizes }
    }

    /// The size of a move at which full servers can stage all that run at a time, even if the slots double.
    pub(super) fn move_bytes(&self, transfers: &[Transfer]) -> u64 {
        let shares = self.topology.servers.keys().filter_map(|&server| {
            let arriving = transfers.iter().filter(|it| self.holds(server, it.target));
            let (sources, targets): (BTreeSet<_>, BTreeSet<_>) =
                arriving.map(|it| (it.source, it.target)).unzip();
            let at_a_time = sources.len().min(targets.len()) as u64;
            staging::allowance(self.usage.limit(server)).checked_div(2 * at_a_time)
        });
        shares.fold(MOVE_BYTES, u64::min)
    }

    /// Checks the memory for moves of these sizes, one after the other.
    pub(super) fn check_memory(mut self, moves: &[(&Transfer, u64)]) -> Result<(), NoRoom> {
        for &(transfer, bytes) in moves {
            self.check_move(transfer, bytes, &[])?;
            self.sizes.insert(transfer.source, self.size(transfer.source).saturating_sub(bytes));
            self.sizes.insert(transfer.target, self.size(transfer.target) + bytes);
        }
        Ok(())
    }

    /// Checks the memory for one move, beside the keys that `others` have staged.
    pub(super) fn check_move(
        &self,
        transfer: &Transfer,
        bytes: u64,
        others: &[&Transfer],
    ) -> Result<(), NoRoom> {
        if bytes == 0 {
            return Ok(());
        }
        let shard = transfer.target;
        let limit = self.topology.setting(MAX_MEMORY).unsigned_abs();
        if limit > 0 && self.size(shard) + bytes > limit {
            return Err(NoRoom::Shard { shard, bytes: self.size(shard) + bytes, limit });
        }
        for server in self.servers(shard) {
            let limit = self.usage.limit(server);
            let staged = bytes + others.iter().map(|it| self.usage.staged(server, it.target)).sum::<u64>();
            let is_neutral = self.holds(server, transfer.source) && staged <= staging::allowance(limit);
            if !is_neutral && self.used(server) + staged > limit {
                return Err(NoRoom::Memory { server, bytes: self.used(server) + staged, limit });
            }
        }
        Ok(())
    }

    /// Checks that eviction has made room on the servers of a shard for the slots that it got before.
    pub(super) fn check_evicted(&self, shard: ShardId) -> Result<(), NoRoom> {
        for server in self.servers(shard) {
            let bytes = self.used(server);
            let limit = self.usage.limit(server);
            if bytes.saturating_sub(limit) > staging::allowance(limit) / 2 {
                return Err(NoRoom::Memory { server, bytes, limit });
            }
        }
        Ok(())
    }

    /// Checks the disks. A server writes arriving keys twice: into the log, and into the next snapshot. Of keys
    /// that it holds already, the source's next snapshot frees one copy.
    pub(super) fn check_disks(&self, moves: &[(&Transfer, u64)]) -> Result<(), NoRoom> {
        let mut needed = BTreeMap::<ServerId, u64>::new();
        for &(transfer, moved) in moves {
            for server in self.servers(transfer.target) {
                let free = self.free_disk(server, transfer.target)?;
                let bytes = needed.entry(server).or_default();
                *bytes += if self.holds(server, transfer.source) { moved } else { 2 * moved };
                if *bytes > free {
                    return Err(NoRoom::Disk { server, bytes: *bytes, free });
                }
            }
        }
        Ok(())
    }

    /// Checks that the servers of a new shard can take an empty replica.
    pub(super) fn check_new_shard(&self, shard: ShardId) -> Result<(), NoRoom> {
        self.servers(shard).try_for_each(|server| self.free_disk(server, shard).map(drop))
    }

    fn free_disk(&self, server: ServerId, shard: ShardId) -> Result<u64, NoRoom> {
        self.usage.free_disk(server).ok_or(NoRoom::Exhausted { server, shard })
    }

    fn size(&self, shard: ShardId) -> u64 {
        let announced =
            || self.topology.shard(shard).map_or(0, |shard| self.usage.size(self.topology, shard));
        self.sizes.get(&shard).copied().unwrap_or_else(announced)
    }

    fn used(&self, server: ServerId) -> u64 {
        self.topology.replicas_on(server).map(|(shard, _)| self.size(shard.id)).sum()
    }

    fn servers(&self, shard: ShardId) -> impl Iterator<Item = ServerId> {
        self.topology.shard(shard).into_iter().flat_map(|shard| &shard.replicas).map(|replica| replica.server)
    }

    fn holds(&self, server: ServerId, shard: ShardId) -> bool {
        self.servers(shard).any(|holder| holder == server)
    }
}

/// Adds the largest database that these moves take to the shard or server without room.
pub(super) fn shortfall(
    why: NoRoom,
    topology: &Topology,
    transfers: &[Transfer],
    databases: &Databases,
) -> Shortfall {
    let is_affected = |transfer: &&Transfer| match why {
        NoRoom::Shard { shard, .. } => shard == transfer.target,
        NoRoom::Memory { server, .. } | NoRoom::Disk { server, .. } => {
            topology.shard(transfer.target).is_some_and(|shard| shard.replica_on(server).is_some())
        }
        NoRoom::Exhausted { .. } => false,
    };
    let arriving = transfers.iter().filter(is_affected).flat_map(|it| databases.moving_with(&it.slots));
    Shortfall { why, database: arriving.max_by_key(|it| it.bytes).and_then(|it| Some((it.db, it.bytes?))) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::placement::tests::{LIMIT, cluster};
    use kvorum_cluster::SlotSet;

    fn transfer(source: u16, target: u16) -> Transfer {
        Transfer { slots: SlotSet::EMPTY, source: ShardId(source), target: ShardId(target) }
    }

    #[test]
    fn full_servers_with_both_shards_take_many_small_moves_but_no_large_one() {
        let (topology, usage) = cluster(3, 3, &[LIMIT / 2, LIMIT / 2, 0, 0]);
        let room = || Room::new(&topology, &usage, BTreeMap::new());
        let small = room().move_bytes(&[transfer(0, 2), transfer(1, 2)]);
        assert_eq!(room().move_bytes(&[transfer(0, 2), transfer(1, 3)]), small / 2);
        assert_eq!(room().check_memory(&[(&transfer(0, 2), 2 * small); 10]), Ok(()));
        assert!(matches!(room().check_memory(&[(&transfer(0, 2), 3 * small)]), Err(NoRoom::Memory { .. })));
    }

    #[test]
    fn a_server_without_the_source_needs_room_for_the_sum_of_the_moves() {
        let (topology, mut usage) = cluster(2, 1, &[LIMIT, LIMIT - 20]);
        let server = topology.shards[1].replicas[0].server;
        usage.space.insert(server, Some(40));
        let room = || Room::new(&topology, &usage, BTreeMap::new());
        let transfer = transfer(0, 1);
        let moves = [(&transfer, 10); 3];
        assert_eq!(room().check_memory(&moves[..2]).and(room().check_disks(&moves[..2])), Ok(()));
        assert_eq!(
            room().check_memory(&moves),
            Err(NoRoom::Memory { server, bytes: LIMIT + 10, limit: LIMIT })
        );
        assert_eq!(room().check_disks(&moves), Err(NoRoom::Disk { server, bytes: 60, free: 40 }));
    }
}
