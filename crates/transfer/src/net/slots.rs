//! The shards of a cluster, from CLUSTER SLOTS. A server without cluster mode is one shard with all slots.

use std::ops::RangeInclusive;

use kvorum_keyspace::{Slot, home_slot};
use kvorum_resp::client::{ErrorCode, Reply};
use redis_protocol::redis_keyslot;

use super::access::Address;
use super::connection::{Connection, integer};
use crate::error::{Context, Result, ServerError};

const SLOTS: usize = 16_384;

#[derive(Clone, Debug)]
pub(crate) struct Slots {
    pub(crate) is_cluster: bool,
    /// Whether a database above 0 belongs to the owner of its home slot, whatever the slots of its keys.
    pub(crate) pins_databases: bool,
    /// The nodes of each shard, the master first. Shards are in the order of their lowest slots, so a failover does not change it.
    pub(crate) nodes: Vec<Vec<Address>>,
    /// The shard of each slot.
    owners: Vec<u16>,
}

impl Slots {
    pub(crate) fn read(connection: &mut Connection) -> Result<Slots> {
        let asked = connection.address.clone();
        let is_cluster = match connection.info("cluster", "cluster_enabled")? {
            Some(enabled) => enabled == "1",
            // Taken for a standalone server, one master would pass for the whole dataset.
            None => {
                connection.call_if_allowed(&["CLUSTER", "SLOTS"])?.is_some() || rejects_cross_slot(connection)
            }
        };
        if !is_cluster {
            if connection.info("cluster", "kvorum_mode")?.as_deref() == Some("cluster") {
                return Err(ServerError::ClusterEndpoint(asked).into());
            }
            let nodes = vec![vec![asked]];
            return Ok(Slots { is_cluster: false, pins_databases: false, nodes, owners: vec![0; SLOTS] });
        }
        let mut ranges = Vec::new();
        for range in connection.call(&["CLUSTER", "SLOTS"])?.elements() {
            let nodes: Result<_> =
                range.elements().iter().skip(2).map(|node| address(node, 0, &asked)).collect();
            ranges.push((integer(range.element(0))?..=integer(range.element(1))?, nodes?));
        }
        let slots = Slots::of_ranges(ranges).on_server("CLUSTER SLOTS", &asked)?;
        Ok(Slots { pins_databases: connection.pins_databases()?, ..slots })
    }

    pub(crate) fn of_ranges(mut ranges: Vec<(RangeInclusive<u16>, Vec<Address>)>) -> Result<Slots> {
        ranges.sort_by_key(|(range, _)| *range.start());
        let mut slots =
            Slots { is_cluster: true, pins_databases: false, nodes: Vec::new(), owners: Vec::new() };
        for (range, nodes) in ranges {
            let follows = usize::from(*range.start()) == slots.owners.len();
            if !follows || range.is_empty() || nodes.is_empty() {
                return Err(ServerError::SlotsNotCovered.into());
            }
            let shard = slots.nodes.iter().position(|known| known[0] == nodes[0]).unwrap_or_else(|| {
                slots.nodes.push(nodes);
                slots.nodes.len() - 1
            });
            slots.owners.extend(range.map(|_| shard as u16));
        }
        if slots.owners.len() != SLOTS {
            return Err(ServerError::SlotsNotCovered.into());
        }
        Ok(slots)
    }

    pub(crate) fn shards(&self) -> usize {
        self.nodes.len()
    }

    pub(crate) fn shard_of(&self, db: u32, key: &[u8]) -> usize {
        if self.shards() == 1 {
            return 0;
        }
        self.home_of(db).unwrap_or_else(|| self.owners[usize::from(redis_keyslot(key))].into())
    }

    /// The shard that has the keys of a slot in a database.
    pub(crate) fn owner(&self, db: u32, slot: Slot) -> usize {
        self.home_of(db).unwrap_or_else(|| self.owners[slot.index()].into())
    }

    /// The shard that has all keys of a pinned database.
    pub(crate) fn home_of(&self, db: u32) -> Option<usize> {
        let home = home_slot(u16::try_from(db).ok()?).filter(|_| self.pins_databases)?;
        Some(self.owners[home.index()].into())
    }

    /// Whether a command or a compaction rule in this database must stay within one slot.
    pub(crate) fn is_sharded(&self, db: u32) -> bool {
        self.is_cluster && self.home_of(db).is_none()
    }

    pub(crate) fn owned_by(&self, shard: usize) -> impl Iterator<Item = Slot> {
        (0..).map_while(Slot::new).filter(move |slot| self.owner(0, *slot) == shard)
    }

    /// A number that changes when a slot gets another shard.
    pub(crate) fn fingerprint(&self) -> u64 {
        let owners: Vec<u8> = self.owners.iter().flat_map(|shard| shard.to_le_bytes()).collect();
        crate::format::CRC.checksum(&owners)
    }
}

fn rejects_cross_slot(connection: &mut Connection) -> bool {
    connection
        .call(&["EXISTS", "a", "b"])
        .is_err_and(|error| error.code() == Some(ErrorCode::Other(b"CROSSSLOT")))
}

/// The host and port that begin at this index of a reply. An empty host is the one that was asked.
pub(crate) fn address(reply: &Reply, index: usize, asked: &Address) -> Result<Address> {
    let host = Some(reply.element(index).text()).filter(|host| !host.is_empty());
    Ok(Address { host: host.unwrap_or_else(|| asked.host.clone()), port: integer(reply.element(index + 1))? })
}
