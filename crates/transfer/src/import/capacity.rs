//! Decides before the first write whether an import fits `maxmemory` and the quotas on each shard, and `server-memory` and the disk on each server.
//!
//! Left out: servers that are down or share a disk, the keys that a database with a quota has already, and whatever other clients write meanwhile.

use std::collections::BTreeMap;

use super::Args;
use super::footprint::Footprint;
use crate::destination::Target;
use crate::error::Result;
use crate::net::access::Address;
use crate::net::info::Info;
use crate::report::{size, warn};

/// The importer's marker and scripts on a shard.
const OWN_BYTES: u64 = 16 << 10;
/// Data may exceed a limit by this part of it in `import-mode`. The server allows a sixteenth.
const MARGIN_PART: u64 = 20;
/// Above this part of its limit, a server needs twice the size of a write.
const LARGE_VALUE_PART: u64 = 16;
/// New data is stored in the log and in a snapshot. The next snapshot of the largest shard must fit beside them.
const DISK_COPIES: u64 = 2;
const DISK_HINT: &str = "free up space or enlarge the disk; --ignore-memory skips this check";
const IGNORE_HINT: &str =
    "raise the limit, add shards or servers, or select fewer keys; --ignore-memory skips this check";

/// How the imported keys relate to those that the target has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Merge {
    /// The target is emptied first, or holds only an earlier part of this import.
    Exclusive,
    /// The existing keys stay.
    Add,
    /// The existing keys stay, and an unknown part of the import is among them.
    Resume,
}

/// Whether the data comes so close to a limit that it needs the margin of `import-mode`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Fit {
    Loose,
    Tight,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum CapacityError {
    #[error(
        "the shard on {leader} needs {}, but its maxmemory is {}, so {}; {IGNORE_HINT}",
        size(*needed), size(*limit), consequence(*evicts)
    )]
    Shard { leader: Address, needed: u64, limit: u64, evicts: bool },
    #[error(
        "the server at {address} needs {}, but its server-memory leaves {} for data, so {}; {IGNORE_HINT}",
        size(*needed), size(*limit), consequence(*evicts)
    )]
    Server { address: Address, needed: u64, limit: u64, evicts: bool },
    #[error("database {db} needs {}, but its database-maxmemory is {}; {IGNORE_HINT}", size(*needed), size(*limit))]
    Database { db: u32, needed: u64, limit: u64 },
    #[error("the disk of the server at {0} is full; {DISK_HINT}")]
    DiskFull(Address),
    #[error("the server at {address} needs about {} of disk space, but has {}; {DISK_HINT}", size(*needed), size(*free))]
    Disk { address: Address, needed: u64, free: u64 },
}

fn consequence(evicts: bool) -> &'static str {
    if evicts { "it would evict keys" } else { "writes would fail with OOM" }
}

/// The memory limits and usage of a target.
#[derive(Default)]
pub(super) struct Capacity {
    shards: Vec<Shard>,
    /// By host and process ID.
    servers: BTreeMap<(String, u64), Server>,
    /// The setting `database-maxmemory`; empty if the user may not read it.
    quotas: BTreeMap<u32, u64>,
    has_import_margin: bool,
    allows_full_cache: bool,
    pub(super) evicts: bool,
    /// The sum of the leaders' counters.
    pub(super) evicted_keys: u64,
}

struct Shard {
    leader: Address,
    used: u64,
    limit: Option<u64>,
}

struct Server {
    address: Address,
    limit: Option<u64>,
    is_disk_full: bool,
    /// `None` if the server does not report it.
    disk_free_bytes: Option<u64>,
    shards: Vec<usize>,
}

impl Capacity {
    pub(super) fn read(target: &Target) -> Result<Capacity> {
        let command = ["CONFIG", "GET", "database-maxmemory"];
        let setting = target.leader(0).run(|connection| connection.call_if_allowed(&command))?;
        let setting = setting.map(|reply| reply.element(1).text()).unwrap_or_default();
        let quota = |pair: &str| {
            let (db, bytes) = pair.split_once('=')?;
            Some((db.parse().ok()?, bytes.parse().ok()?))
        };
        let quotas = setting.split(',').filter_map(quota).collect();
        Ok(Capacity { quotas, ..Capacity::of_leaders(target)? }.with_servers(target))
    }

    /// Leaves out `server-memory`, and so waits for no replica that is down.
    pub(super) fn of_leaders(target: &Target) -> Result<Capacity> {
        let mut capacity = Capacity::default();
        for mut leader in target.leaders() {
            let (address, info) = leader.run(|connection| {
                Ok((connection.address.clone(), Info::read(connection, &["memory", "stats", "raft"])?))
            })?;
            let level: Option<u16> = info.number("raft_feature_level");
            // Redis counts its own overhead against maxmemory.
            let used = info.number(if level.is_some() { "used_memory_dataset" } else { "used_memory" });
            capacity.shards.push(Shard {
                leader: address,
                used: used.unwrap_or(0),
                limit: info.limit("maxmemory"),
            });
            capacity.has_import_margin = level.is_some();
            capacity.evicts |= info.text("maxmemory_policy").is_some_and(|policy| policy != "noeviction");
            // Other databases than 0 may have other policies.
            capacity.evicts |= info.text("maxmemory_evicts") == Some("1");
            capacity.evicted_keys += info.number::<u64>("evicted_keys").unwrap_or(0);
        }
        Ok(capacity)
    }

    fn with_servers(mut self, target: &Target) -> Capacity {
        for (shard, nodes) in target.slots.nodes.iter().enumerate() {
            for node in nodes {
                match target
                    .connect(node)
                    .and_then(|mut open| Info::read(&mut open, &["server", "memory", "persistence"]))
                {
                    Ok(info) => self.add_replica(shard, node, &info),
                    Err(error) => warn(format_args!("cannot check the memory of a replica: {error}")),
                }
            }
        }
        self
    }

    /// Fails if the target holds more than its limits, so that it would evict keys once `import-mode` ends.
    pub(super) fn require_no_eviction(target: &Target) -> Result<()> {
        let capacity = Capacity::of_leaders(target)?;
        if capacity.evicts {
            capacity.with_servers(target).check(&Footprint::default(), Merge::Resume)?;
        }
        Ok(())
    }

    /// For an import whose data may fill a cache exactly, as its own backup does.
    pub(super) fn allowing_full_cache(self) -> Capacity {
        Capacity { allows_full_cache: true, ..self }
    }

    fn add_replica(&mut self, shard: usize, node: &Address, info: &Info) {
        let id = (node.host.clone(), info.number("process_id").unwrap_or(0));
        let server = self.servers.entry(id).or_insert(Server {
            address: node.clone(),
            limit: info.limit("server_memory_data_limit"),
            is_disk_full: info.text("disk_full") == Some("1"),
            disk_free_bytes: info.limit("disk_free_bytes"),
            shards: Vec::new(),
        });
        if !server.shards.contains(&shard) {
            server.shards.push(shard);
        }
    }

    /// Checks the servers first, so [`CapacityError::Shard`] implies that they have room.
    pub(super) fn check(&self, footprint: &Footprint, merge: Merge) -> Result<Fit, CapacityError> {
        let evicts = self.evicts;
        let needed_by = |shard: usize| self.final_bytes(shard, footprint, merge);
        let mut fit = Fit::Loose;
        for Server { address, limit, shards, .. } in self.servers.values() {
            let Some(limit) = limit else { continue };
            // Shards divide the free memory, and a large value has to fit the share of its shard.
            // A very large one is also held twice: as a command, and as data.
            let copies = u64::from(footprint.largest > limit / LARGE_VALUE_PART);
            let headroom = footprint.largest * copies.max(shards.len() as u64 - 1);
            let headroom = headroom.max(footprint.working_bytes * shards.len() as u64);
            let needed = shards.iter().copied().map(needed_by).sum::<u64>() + headroom;
            let error = || CapacityError::Server { address: address.clone(), needed, limit: *limit, evicts };
            fit = fit.max(self.fit(needed, *limit, merge).ok_or_else(error)?);
        }
        for (&db, &limit) in &self.quotas {
            let needed = footprint.of_database(db);
            fit = fit.max(self.fit(needed, limit, merge).ok_or(CapacityError::Database {
                db,
                needed,
                limit,
            })?);
        }
        for (index, shard) in self.shards.iter().enumerate() {
            let Some(limit) = shard.limit else { continue };
            let needed = needed_by(index);
            let error = || CapacityError::Shard { leader: shard.leader.clone(), needed, limit, evicts };
            fit = fit.max(self.fit(needed, limit, merge).ok_or_else(error)?);
        }
        Ok(fit)
    }

    pub(super) fn check_disks(
        &self,
        footprint: &Footprint,
        merge: Merge,
        args: &Args,
    ) -> Result<(), CapacityError> {
        let growth = |shard: &usize| {
            self.final_bytes(*shard, footprint, merge).saturating_sub(self.shards[*shard].used)
        };
        for server in self.servers.values() {
            let address = server.address.clone();
            if server.is_disk_full {
                return Err(CapacityError::DiskFull(address));
            }
            let snapshot = server.shards.iter().map(|shard| self.final_bytes(*shard, footprint, merge)).max();
            let needed = DISK_COPIES * server.shards.iter().map(growth).sum::<u64>() + snapshot.unwrap_or(0);
            if let Some(free) = server.disk_free_bytes.filter(|free| *free < needed) {
                // Sizes in memory can be several times those on disk.
                args.report_risk(Err(CapacityError::Disk { address, needed, free }), "a disk may fill up")?;
            }
        }
        Ok(())
    }

    /// The size of a shard after the import.
    fn final_bytes(&self, shard: usize, footprint: &Footprint, merge: Merge) -> u64 {
        let incoming = footprint.of_shard(shard) + OWN_BYTES;
        match merge {
            Merge::Exclusive => incoming,
            Merge::Add => incoming + self.shards[shard].used,
            Merge::Resume => incoming.max(self.shards[shard].used),
        }
    }

    fn fit(&self, needed: u64, limit: u64, merge: Merge) -> Option<Fit> {
        let margin = limit / MARGIN_PART;
        // `import-mode` would stop the expiry of other keys, and a cache would evict the excess afterwards.
        let has_margin = self.has_import_margin && merge == Merge::Exclusive;
        let fits_cache = self.allows_full_cache && needed <= limit + OWN_BYTES * self.shards.len() as u64;
        if has_margin && (!self.evicts || fits_cache) && needed.abs_diff(limit) <= margin {
            return Some(Fit::Tight);
        }
        (needed <= limit).then_some(Fit::Loose)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two shards that use 30 of 100 MiB each, on a server with 150 MiB.
    fn check(mebibytes: [u64; 2], merge: Merge, evicts: bool) -> Result<Fit, CapacityError> {
        let address: Address = "db:1".parse().unwrap();
        let mut capacity = Capacity { has_import_margin: true, evicts, ..Capacity::default() };
        let mut footprint = Footprint::default();
        for (shard, incoming) in mebibytes.into_iter().enumerate() {
            capacity.shards.push(Shard { leader: address.clone(), used: 30 << 20, limit: Some(100 << 20) });
            footprint.add(shard, incoming << 20);
        }
        capacity.servers.insert(
            Default::default(),
            Server {
                address,
                limit: Some(150 << 20),
                is_disk_full: false,
                disk_free_bytes: None,
                shards: vec![0, 1],
            },
        );
        capacity.check(&footprint, merge)
    }

    #[test]
    fn each_shard_and_each_server_must_have_room() {
        assert!(matches!(check([80, 0], Merge::Resume, false), Ok(Fit::Loose)));
        assert!(matches!(check([80, 0], Merge::Add, false), Err(CapacityError::Shard { .. })));
        assert!(matches!(check([80, 80], Merge::Exclusive, false), Err(CapacityError::Server { .. })));
    }

    #[test]
    fn only_an_exclusive_import_without_eviction_has_a_margin() {
        assert!(matches!(check([104, 0], Merge::Exclusive, false), Ok(Fit::Tight)));
        assert!(check([106, 0], Merge::Exclusive, false).is_err());
        assert!(check([101, 0], Merge::Exclusive, true).is_err());
        assert!(check([71, 0], Merge::Add, false).is_err());
    }
}
