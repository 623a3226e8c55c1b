//! The Kvorum cluster at the other end: its shards, their leaders, and the delivery of commands.
//!
//! A [`sink::Sink`] gathers the commands of one source into a [`batch`] for each shard, and a [`lane`] sends the batches to the shard's leader
//! until they are acknowledged. The shard's [`marker`] makes sure that a batch runs once, however often it is sent. A pinned database has
//! batches, a lane and a marker of its own, because no script can leave it.

mod batch;
pub(crate) mod import_mode;
mod lane;
mod lease;
pub(crate) mod marker;
pub(crate) mod model;
pub(crate) mod modules;
pub(crate) mod permissions;
pub(crate) mod route;
pub(crate) mod series;
pub(crate) mod sink;
pub(crate) mod slot_client;

use std::sync::Arc;

use kvorum_resp::client::ErrorCode;

use crate::error::{Error, Result, ServerError, TargetError};
use crate::net::access::{Access, Address};
use crate::net::connection::Connection;
use crate::net::endpoint;
use crate::net::info::Info;
use crate::net::retry::Retry;
use crate::net::slots::{self, Slots};

/// Most addresses that are remembered for a shard.
const MAX_NODES: usize = 32;

pub(crate) struct Target {
    access: Access,
    seed: Address,
    pub(crate) slots: Slots,
    pub(crate) pinned_databases: PinnedDatabases,
}

/// Whether a cluster has databases 1 to 15, each on one shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PinnedDatabases {
    /// Also for Redis, and in standalone mode.
    Absent,
    /// The user may not run SELECT.
    Denied,
    Usable,
}

impl PinnedDatabases {
    fn of(connection: &mut Connection) -> Result<PinnedDatabases> {
        match connection.select(1) {
            Ok(()) => Ok(PinnedDatabases::Usable),
            Err(error) if error.code() == Some(ErrorCode::NoPerm) => Ok(PinnedDatabases::Denied),
            Err(error) if error.is_permanent_rejection() => Ok(PinnedDatabases::Absent),
            Err(error) => Err(error),
        }
    }
}

impl Target {
    /// Learns the shards from the first of these servers that answers.
    pub(crate) fn discover(seeds: &[Address], access: Access) -> Result<Arc<Target>> {
        let mut retry = Retry::default();
        let mut slots = loop {
            let mut connection = Err(Error::from(TargetError::NoAddress));
            for seed in seeds {
                connection = connection.or_else(|_| Connection::open(seed, &access));
            }
            // An election is worth waiting for; a wrong address or a missing --tls is not.
            let connection = connection.and_then(|open| endpoint::check(open, &access));
            let read = match connection {
                Err(error) if error.reply().is_none() => return Err(error),
                connection => connection.and_then(|open| Slots::read(&mut endpoint::bypass(open, &access)?)),
            };
            match read {
                Ok(slots) => break slots,
                Err(error) => retry.after(error)?,
            }
        };
        if !slots.is_cluster {
            // Each later client can then find the leader, also when the first one has died.
            let asked = slots.nodes[0][0].clone();
            let nodes = if seeds.contains(&asked) { seeds.to_vec() } else { vec![asked] };
            let mut leader = Leader { access: access.clone(), nodes, lookup: None, db: 0, connection: None };
            leader.run(|_| Ok(()))?;
            slots.nodes = vec![leader.nodes];
        }
        let mut target =
            Target { access, seed: seeds[0].clone(), slots, pinned_databases: PinnedDatabases::Absent };
        if target.slots.pins_databases {
            // The seed may be a base port without a replica, which has only database 0.
            target.pinned_databases = target.leader(0).run(PinnedDatabases::of)?;
        }
        Ok(Arc::new(target))
    }

    pub(crate) fn has_pinned_databases(&self) -> bool {
        self.pinned_databases == PinnedDatabases::Usable
    }

    /// A field of INFO server, from each replica that answers.
    pub(crate) fn ids(&self, field: &str) -> Vec<String> {
        let id = |node| self.connect(node).ok()?.info("server", field).ok()?;
        self.slots.nodes.iter().flatten().filter_map(id).collect()
    }

    pub(crate) fn connect(&self, node: &Address) -> Result<Connection> {
        Connection::open(node, &self.access)
    }

    pub(crate) fn is_kvorum(&self) -> Result<bool> {
        Ok(self.leader(0).run(|connection| connection.info("server", "kvorum_version"))?.is_some())
    }

    /// Fails if the target would shorten the TTLs of imported keys.
    pub(crate) fn check_clock(&self) -> Result<()> {
        for mut leader in self.leaders() {
            let ahead_ms = leader.run(|connection| connection.info("server", "kvorum_clock_ahead_ms"))?;
            if let Some(ahead_ms @ 1..) = ahead_ms.and_then(|text| text.parse::<u64>().ok()) {
                return Err(TargetError::ClockAhead(ahead_ms / 1000).into());
            }
        }
        Ok(())
    }

    /// Fails if slots have migrated since the discovery. Batches and markers are bound to shards.
    fn check_slots(&self) -> Result<()> {
        if self.slots.is_cluster && self.leader(0).run(Slots::read)?.fingerprint() != self.slots.fingerprint()
        {
            return Err(TargetError::SlotMigration.into());
        }
        Ok(())
    }

    pub(crate) fn leader(&self, shard: usize) -> Leader {
        let nodes = self.slots.nodes[shard].clone();
        let lookup = (self.slots.is_cluster && nodes.len() == 1).then(|| MasterLookup {
            seed: self.seed.clone(),
            slots: self.slots.fingerprint(),
            shard,
        });
        Leader { access: self.access.clone(), nodes, lookup, db: 0, connection: None }
    }

    pub(crate) fn leaders(&self) -> Vec<Leader> {
        (0..self.slots.shards()).map(|shard| self.leader(shard)).collect()
    }
}

/// A connection that follows the leadership of one shard.
pub(crate) struct Leader {
    access: Access,
    /// The known replicas, in the order in which they are tried.
    nodes: Vec<Address>,
    lookup: Option<MasterLookup>,
    /// The database in which each new connection starts.
    db: u32,
    connection: Option<Connection>,
}

/// Finds the successor of a master in a managed cluster, which lists no replicas.
struct MasterLookup {
    seed: Address,
    /// The fingerprint of the slot map in which `shard` is an index.
    slots: u64,
    shard: usize,
}

impl MasterLookup {
    fn master(&self, access: &Access) -> Option<Address> {
        let slots = Slots::read(&mut Connection::open(&self.seed, access).ok()?).ok()?;
        (slots.fingerprint() == self.slots).then(|| slots.nodes[self.shard][0].clone())
    }
}

impl Leader {
    fn in_database(self, db: u32) -> Leader {
        Leader { db, ..self }
    }

    /// Runs `work` on the leader, again and again while it fails for a reason that passes.
    pub(crate) fn run<T>(&mut self, mut work: impl FnMut(&mut Connection) -> Result<T>) -> Result<T> {
        let mut retry = Retry::default();
        loop {
            match self.attempt(&mut work) {
                Ok(outcome) => return Ok(outcome),
                Err(error) => retry.after(error)?,
            }
        }
    }

    /// Runs `work` once. After an error, the next attempt has a new connection.
    pub(crate) fn attempt<T>(&mut self, work: impl FnOnce(&mut Connection) -> Result<T>) -> Result<T> {
        let mut connection = self.connection.take().map_or_else(|| self.find(), Ok)?;
        let outcome = work(&mut connection);
        match &outcome {
            Ok(_) => self.connection = Some(connection),
            Err(error) => match error.reply().and_then(|reply| reply.moved_to()?.parse().ok()) {
                Some(address) => self.prefer(address),
                None => self.nodes.rotate_left(1),
            },
        }
        outcome
    }

    fn find(&mut self) -> Result<Connection> {
        let mut failure = ServerError::NoLeader(self.nodes[0].clone()).into();
        for _ in 0..=self.nodes.len() {
            match self.ask_first_node() {
                Ok(Some(mut connection)) => return connection.select(self.db).map(|()| connection),
                Ok(None) => {}
                Err(error) if error.is_transient() => {
                    failure = error;
                    self.nodes.rotate_left(1);
                }
                Err(error) => return Err(error),
            }
        }
        if let Some(master) = self.lookup.as_ref().and_then(|lookup| lookup.master(&self.access)) {
            self.prefer(master);
        }
        Err(failure)
    }

    /// Returns a connection if the first node leads. Otherwise the leader that it names becomes the first node.
    fn ask_first_node(&mut self) -> Result<Option<Connection>> {
        let mut connection = Connection::open(&self.nodes[0], &self.access)?;
        let role = match connection.call(&["ROLE"]) {
            // Redis Enterprise has no ROLE. On Kvorum, only ROLE names the replicas that a failover needs.
            Err(error) if error.is_permanent_rejection() && !error.rejects_connection() => {
                let info = Info::read(&mut connection, &["server", "replication"])?;
                return match info.text("role").filter(|_| info.text("kvorum_version").is_none()) {
                    Some("master") => Ok(Some(connection)),
                    Some(_) => Err(ServerError::NotMaster(connection.address).into()),
                    None => Err(error),
                };
            }
            role => role?,
        };
        if role.element(0).bytes() != b"master" {
            let leader = slots::address(&role, 1, &connection.address).ok().filter(|leader| leader.port != 0);
            self.prefer(leader.ok_or(ServerError::NoLeader(connection.address))?);
            return Ok(None);
        }
        for follower in role.element(2).elements() {
            self.prefer(slots::address(follower, 0, &connection.address)?);
        }
        self.prefer(connection.address.clone());
        Ok(Some(connection))
    }

    fn prefer(&mut self, address: Address) {
        self.nodes.retain(|known| *known != address);
        self.nodes.insert(0, address);
        self.nodes.truncate(MAX_NODES);
    }
}
