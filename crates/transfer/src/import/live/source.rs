//! A running source and its masters.
//!
//! Contract: every connection is checked against the master's [identity](super::identity) before it is used. In a Redis Cluster, in
//! Kvorum and with Sentinels, connections follow failovers. Any other Redis is always reached at the given address, and may be a replica.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, UNIX_EPOCH};

use kvorum_resp::client::ErrorCode;
use parking_lot::Mutex;

use super::identity::SourceIdentity;
use super::info::ServerInfo;
use super::sentinels::Sentinels;
use super::successors::Successors;
use crate::destination::Target;
use crate::destination::marker::{has_marker, marker_name, unique_id};
use crate::error::{Error, Result, ServerError, SourceError, TargetError};
use crate::net::access::{Access, Address};
use crate::net::connection::{Connection, integer};
use crate::net::endpoint;
use crate::net::keyspace::{self, Deadlines};
use crate::net::retry::retrying;
use crate::net::slots::Slots;
use crate::report::{note, warn};

/// Most addresses that are remembered for a master.
const MAX_NODES: usize = 32;
/// Most databases that are probed when INFO does not list them.
const MAX_PROBED_DATABASES: u32 = 4096;
/// How long a published message may take to reach another server of the target.
const ECHO_TIMEOUT: Duration = Duration::from_millis(500);
/// How often the Sentinels are asked for the master.
const SENTINEL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Source {
    seed: Address,
    access: Access,
    /// The nodes in it are those at the start.
    pub(super) slots: Slots,
    pub(super) deadlines: Deadlines,
    pub(super) has_field_ttls: bool,
    follows_failovers: bool,
    sentinels: Option<Sentinels>,
    /// Only if it does not follow failovers.
    successors: Option<Mutex<Successors>>,
    /// `None` without `--accept-failover`.
    unverified_failovers: Option<AtomicU64>,
    /// Those by Sentinels after which the master lacks some copied writes.
    lossy_failovers: AtomicU64,
    /// How far the source's clock is ahead of this machine's.
    clock_skew_ms: i64,
    masters: Vec<Master>,
}

#[derive(Default)]
struct Master {
    /// The current master, then the nodes that may succeed it.
    nodes: Mutex<Vec<Address>>,
    /// Locked during a whole check, so that an older report is never compared with a newer one.
    identity: Mutex<Option<SourceIdentity>>,
    /// Whether the target's record of the identity was read.
    has_resumed: AtomicBool,
    /// Where the identity was last verified.
    verified_at: Mutex<Option<Address>>,
    /// An idle connection for [`Source::inspect`].
    monitor: Mutex<Option<Connection>>,
}

impl Source {
    /// Learns the masters from the first of these servers that answers, or from the Sentinels among them.
    pub(super) fn discover(
        given: &[Address],
        mut access: Access,
        sentinels: Option<Sentinels>,
        accepts_failovers: bool,
    ) -> Result<Arc<Source>> {
        access.sockets = sentinels.is_some().then(Arc::default);
        let seeds = match &sentinels {
            Some(sentinels) => &[sentinels.ask()?.master][..],
            None => given,
        };
        let mut connection = Err(Error::from(TargetError::NoAddress));
        for seed in seeds {
            connection = connection.or_else(|_| Connection::open(seed, &access));
        }
        let mut connection = endpoint::bypass(connection?, &access)?;
        let info = ServerInfo::read(&mut connection)?;
        if info.number("mvcc_depth").is_some() {
            warn(
                "the source is KeyDB, whose DUMP omits member TTLs (EXPIREMEMBER), so copied members never expire; \
                 a dry run with its RDB file reports the keys that have any",
            );
        }
        let clock_skew_ms = clock_skew_ms(&mut connection, &info)?;
        let slots = Slots::read(&mut connection)?;
        let master = |nodes: &Vec<Address>| Master { nodes: Mutex::new(nodes.clone()), ..Master::default() };
        let field_ttl_probe = connection.call(&["HPEXPIRETIME", "key", "FIELDS", "1", "field"]);
        let mut source = Source {
            seed: given[0].clone(),
            access,
            deadlines: Deadlines::of(&mut connection)?,
            has_field_ttls: !field_ttl_probe
                .is_err_and(|error| error.code() == Some(ErrorCode::UnknownCommand)),
            follows_failovers: slots.is_cluster || info.is_kvorum() || sentinels.is_some(),
            sentinels,
            successors: None,
            unverified_failovers: accepts_failovers.then(AtomicU64::default),
            lossy_failovers: AtomicU64::default(),
            clock_skew_ms,
            masters: slots.nodes.iter().map(master).collect(),
            slots,
        };
        if !source.follows_failovers && info.is_disconnected_replica() {
            return Err(SourceError::StaleReplica(connection.address).into());
        }
        if !source.follows_failovers {
            let mut successors = Successors::watch(connection)?;
            if successors.has_sentinels() {
                note(
                    "Sentinels watch the source. With a Sentinel's address in --from, the import follows failovers.",
                );
            }
            successors.learn(&info);
            source.successors = Some(Mutex::new(successors));
        }
        if !source.slots.is_cluster {
            source.remember(0, seeds.iter().cloned());
        }
        let source = Arc::new(source);
        if source.has_sentinels() {
            // All other threads may be waiting for a master that hangs.
            let watched = Arc::downgrade(&source);
            std::thread::spawn(move || {
                while watched.upgrade().inspect(|source| source.follow_sentinels()).is_some() {
                    std::thread::sleep(SENTINEL_INTERVAL);
                }
            });
        }
        retrying(|| source.check())?;
        Ok(source)
    }

    pub(super) fn masters(&self) -> usize {
        self.masters.len()
    }

    pub(super) fn address(&self, master: usize) -> Address {
        self.masters[master].nodes.lock()[0].clone()
    }

    pub(super) fn addresses(&self) -> Vec<Address> {
        (0..self.masters()).map(|master| self.address(master)).collect()
    }

    pub(super) fn has_sentinels(&self) -> bool {
        self.sentinels.is_some()
    }

    pub(super) fn follows_failovers(&self) -> bool {
        self.follows_failovers
    }

    /// Takes the master that the Sentinels name, and ends the connections to its predecessors.
    pub(super) fn follow_sentinels(&self) {
        if let Some(verdict) = self.sentinels.as_ref().and_then(|sentinels| sentinels.ask().ok()) {
            self.prefer(0, verdict.master);
        }
        if let Some(sockets) = &self.access.sockets {
            sockets.keep_only(&self.address(0));
        }
    }

    /// Checks the masters, and notes who may succeed them.
    pub(super) fn observe(&self) -> Result<()> {
        let reports = self.check()?;
        if let Some(successors) = &self.successors {
            successors.lock().learn(&reports[0]);
        }
        Ok(())
    }

    /// Fails if a failover has replaced the master, or is about to.
    pub(super) fn confirm_master(&self) -> Result<()> {
        let address = self.address(0);
        if let Some(sentinels) = &self.sentinels {
            let verdict = sentinels.ask().map_err(|_| ServerError::SentinelsUnsettled)?;
            if verdict.master != address {
                self.prefer(0, verdict.master);
                return Err(ServerError::FailedOver.into());
            }
            if !verdict.is_settled {
                return Err(ServerError::SentinelsUnsettled.into());
            }
        }
        let Some(successors) = &self.successors else { return Ok(()) };
        let info = self.info(0)?;
        Ok(successors.lock().rule_out(address, &info, &self.access)?)
    }

    /// Whether it may have keys outside database 0.
    pub(super) fn has_databases(&self) -> Result<bool> {
        if !self.slots.is_cluster {
            return Ok(true);
        }
        match self.connect(0)?.select(1) {
            Err(error) if error.is_permanent_rejection() => Ok(false),
            selected => selected.map(|()| true),
        }
    }

    /// The time on the source, in milliseconds since 1970.
    pub(super) fn now_ms(&self) -> i64 {
        local_time_ms().saturating_add(self.clock_skew_ms)
    }

    /// After a transient error, the next call tries the master's successor.
    pub(super) fn connect(&self, master: usize) -> Result<Connection> {
        let connection = Connection::open(&self.address(master), &self.access)
            .and_then(|mut connection| self.verify(master, &mut connection).map(|_| connection));
        if self.follows_failovers && connection.as_ref().is_err_and(Error::is_transient) {
            self.relocate(master);
        }
        connection
    }

    /// Checks that a connection still reaches the master and its data. A replica's resync or a proxy can change that without closing it.
    pub(super) fn verify(&self, master: usize, connection: &mut Connection) -> Result<ServerInfo> {
        self.check_address(master, connection)?;
        let mut identity = self.masters[master].identity.lock();
        let info = ServerInfo::read(connection)?;
        let address = connection.address.clone();
        let is_starting = info.is_kvorum() && info.text("kvorum_cluster_id").is_empty();
        if self.follows_failovers && (info.is_replica() || is_starting) {
            return Err(ServerError::NotMaster(address).into());
        }
        let mut verified_at = self.masters[master].verified_at.lock();
        let mut copied_offset = identity.as_ref().map_or(0, |known| known.copied_offset);
        if let Some(known) = identity.as_ref().filter(|known| !known.is_continued_by(&info)) {
            if info.is_disconnected_replica() || info.text("loading") == "1" {
                return Err(ServerError::Synchronizing(address).into());
            }
            // A server that has restarted from an old file also branches off, but at the same address.
            if self.has_sentinels() && verified_at.as_ref() != Some(&address) && known.is_parent_of(&info) {
                self.lossy_failovers.fetch_add(1, Relaxed);
                copied_offset = 0;
            } else if known.hides_history() {
                self.accept_failover(address.clone())?;
            } else {
                return Err(SourceError::HistoryChanged(address).into());
            }
        }
        *verified_at = Some(address);
        *identity = Some(SourceIdentity::of(&info, copied_offset));
        if info.is_kvorum() {
            self.remember(master, info.replicas());
        }
        Ok(info)
    }

    /// Fails if another connection has already noticed a failover.
    pub(super) fn check_address(&self, master: usize, connection: &Connection) -> Result<()> {
        if connection.address != self.address(master) {
            return Err(ServerError::NotMaster(connection.address.clone()).into());
        }
        Ok(())
    }

    /// Reads or amends what is known about a master's identity.
    pub(super) fn with_identity<T>(&self, master: usize, work: impl FnOnce(&mut SourceIdentity) -> T) -> T {
        work(self.masters[master].identity.lock().as_mut().expect("discovery has verified every master"))
    }

    /// Takes the identity that an earlier importer has recorded. Later calls do nothing, because this one then knows more.
    pub(super) fn resume(&self, master: usize, recorded: Option<SourceIdentity>) -> Result<()> {
        let has_resumed = self.masters[master].has_resumed.swap(true, Relaxed);
        let Some(recorded) = recorded.filter(|_| !has_resumed) else { return Ok(()) };
        self.with_identity(master, |identity| *identity = recorded);
        self.require_identity(master)
    }

    /// Fails if a restart during an interruption would go unnoticed.
    pub(super) fn require_identity(&self, master: usize) -> Result<()> {
        if self.with_identity(master, |identity| identity.is_hidden()) {
            self.accept_failover(self.address(master))?;
        }
        Ok(())
    }

    fn accept_failover(&self, address: Address) -> Result<()> {
        let Some(accepted) = &self.unverified_failovers else {
            return Err(SourceError::UnverifiedFailover(address).into());
        };
        if accepted.fetch_add(1, Relaxed) == 0 {
            warn(format_args!("accepting an unverified failover of {address}; copying all keys again"));
        }
        Ok(())
    }

    /// A number that rises whenever a failover is accepted without proof.
    pub(super) fn unverified_failovers(&self) -> u64 {
        self.unverified_failovers.as_ref().map_or(0, |accepted| accepted.load(Relaxed))
    }

    /// A number that rises with each failover after which all keys have to be copied again.
    pub(super) fn accepted_failovers(&self) -> u64 {
        self.unverified_failovers() + self.lossy_failovers.load(Relaxed)
    }

    /// A fresh report of a master, whose identity is checked.
    pub(super) fn info(&self, master: usize) -> Result<ServerInfo> {
        self.inspect(master, |connection| self.verify(master, connection))
    }

    /// The replication offset of the master that a replica follows, if that master can be asked.
    pub(super) fn upstream_offset(&self, replica: &ServerInfo) -> Option<u64> {
        let mut connection = Connection::open(&replica.master()?, &self.access).ok()?;
        let info = ServerInfo::read(&mut connection).ok()?;
        let id = info.text("master_replid");
        info.offset().filter(|_| !info.is_replica() && !id.is_empty() && id == replica.text("master_replid"))
    }

    /// Describes the streams. An import can continue only with the same ones.
    pub(super) fn layout(&self) -> String {
        match self.slots.is_cluster {
            true => format!("a cluster with the slots {:016x}", self.slots.fingerprint()),
            false => "a server".to_owned(),
        }
    }

    pub(super) fn name(&self) -> String {
        format!("{} at {}", self.layout(), self.seed)
    }

    /// Refuses a source that is a port of the target, because --flush would delete its data.
    pub(super) fn check_apart_from(&self, target: &Target) -> Result<()> {
        let info = self.info(0)?;
        // An endpoint has a run ID of its own, and names no replicas.
        let shares =
            |field: &str| target.ids(field).iter().any(|id| !id.is_empty() && id == info.text(field));
        let is_target = match info.text("run_id") {
            "" => self.receives_messages_of(target)?,
            _ => shares("run_id") || shares("kvorum_cluster_id"),
        };
        if is_target { Err(SourceError::IsTarget.into()) } else { Ok(()) }
    }

    /// Rejects the target of an unfinished transfer. Copying it back would replace the original with a part of itself.
    pub(super) fn check_complete(&self) -> Result<()> {
        for master in 0..self.masters() {
            let marker = marker_name(&self.slots, master)?;
            if self.inspect(master, |connection| has_marker(connection, &marker))? {
                return Err(SourceError::Incomplete.into());
            }
        }
        Ok(())
    }

    /// Identifies a source without INFO: a message that is published on the target arrives on the source.
    fn receives_messages_of(&self, target: &Target) -> Result<bool> {
        let channel = unique_id();
        let mut subscriber = self.connect(0)?;
        subscriber.call(&["PSUBSCRIBE", &channel])?;
        target.leader(0).run(|connection| connection.call(&["PUBLISH", &channel, ""]))?;
        Ok(subscriber.client.wait_for_input(ECHO_TIMEOUT)?)
    }

    /// Checks the identity of each master, and that no slot has moved or is moving. Returns the masters' reports.
    pub(super) fn check(&self) -> Result<Vec<ServerInfo>> {
        let check = |master| {
            let info = self.info(master)?;
            if self.slots.is_cluster {
                self.inspect(master, |connection| self.check_slots(connection))?;
            }
            Ok(info)
        };
        (0..self.masters()).map(check).collect()
    }

    fn check_slots(&self, connection: &mut Connection) -> Result<()> {
        let has_moved = Slots::read(connection)?.fingerprint() != self.slots.fingerprint();
        // Only the two nodes of a migration show it.
        let nodes = connection.call_if_allowed(&["CLUSTER", "NODES"])?.map(|nodes| nodes.text());
        if has_moved || nodes.is_some_and(|nodes| nodes.contains("->-") || nodes.contains("-<-")) {
            return Err(SourceError::SlotMigration.into());
        }
        Ok(())
    }

    fn inspect<T>(&self, master: usize, work: impl FnOnce(&mut Connection) -> Result<T>) -> Result<T> {
        let mut monitor = self.masters[master].monitor.lock();
        let mut connection = monitor.take().map_or_else(|| self.connect(master), Ok)?;
        let outcome = work(&mut connection)?;
        *monitor = Some(connection);
        Ok(outcome)
    }

    /// Asks the Sentinels or the other nodes of the shard who its master is now.
    fn relocate(&self, master: usize) {
        if self.has_sentinels() {
            return self.follow_sentinels();
        }
        let mut candidates = self.masters[master].nodes.lock().clone();
        let failed = candidates[0].clone();
        candidates.rotate_left(1);
        candidates
            .extend((0..self.masters()).filter(|other| *other != master).map(|other| self.address(other)));
        // A managed cluster may list no replicas, and keep only its main address.
        candidates.push(self.seed.clone());
        let mut named = candidates.iter().filter_map(|node| self.master_named_by(node, master));
        if let Some(successor) = named.find(|named| *named != failed) {
            self.prefer(master, successor);
        }
    }

    fn prefer(&self, master: usize, successor: Address) {
        let mut nodes = self.masters[master].nodes.lock();
        if self.has_sentinels() && nodes[0] != successor {
            note(format_args!("The source has failed over to {successor}."));
        }
        nodes.retain(|node| *node != successor);
        nodes.insert(0, successor);
        nodes.truncate(MAX_NODES);
    }

    fn master_named_by(&self, node: &Address, master: usize) -> Option<Address> {
        let mut connection = Connection::open(node, &self.access).ok()?;
        if self.slots.is_cluster {
            let slots = Slots::read(&mut connection).ok()?;
            return (slots.fingerprint() == self.slots.fingerprint()).then(|| slots.nodes[master][0].clone());
        }
        let info = ServerInfo::read(&mut connection).ok()?;
        if info.is_replica() { info.master() } else { Some(node.clone()) }
    }

    fn remember(&self, master: usize, addresses: impl Iterator<Item = Address>) {
        let mut nodes = self.masters[master].nodes.lock();
        for address in addresses {
            if nodes.len() < MAX_NODES && !nodes.contains(&address) {
                nodes.push(address);
            }
        }
    }
}

/// The number of keys in each database that has any. A source that hides INFO keyspace must not look empty.
pub(super) fn database_sizes(connection: &mut Connection) -> Result<BTreeMap<u32, u64>> {
    match keyspace::sizes(connection) {
        Ok(sizes) if !sizes.is_empty() => return Ok(sizes),
        Err(error) if !error.is_permanent_rejection() => return Err(error),
        _ => {}
    }
    let mut sizes = BTreeMap::new();
    for db in 0..MAX_PROBED_DATABASES {
        match connection.select(db) {
            Err(error) if error.is_permanent_rejection() => {
                sizes.retain(|_, keys| *keys > 0);
                if connection.pins_databases()? {
                    connection.select(0)?;
                }
                return Ok(sizes);
            }
            selected => selected?,
        }
        match connection.call(&["DBSIZE"]) {
            // The database is pinned to another shard.
            Err(error) if db > 0 && error.code() == Some(ErrorCode::Moved) => {}
            reply => _ = sizes.insert(db, integer::<u64>(&reply?)?),
        }
    }
    Err(SourceError::TooManyDatabases(MAX_PROBED_DATABASES).into())
}

fn clock_skew_ms(connection: &mut Connection, info: &ServerInfo) -> Result<i64> {
    let time_us = match connection.call_if_allowed(&["TIME"])? {
        Some(time) => {
            let seconds = i64::from(integer::<u32>(time.element(0))?);
            Some(seconds * 1_000_000 + i64::from(integer::<u32>(time.element(1))?))
        }
        None => info.text("server_time_usec").parse().ok(),
    };
    Ok(time_us.map_or(0, |time_us| time_us / 1000 - local_time_ms()))
}

fn local_time_ms() -> i64 {
    UNIX_EPOCH.elapsed().map_or(0, |time| i64::try_from(time.as_millis()).unwrap_or(i64::MAX))
}
