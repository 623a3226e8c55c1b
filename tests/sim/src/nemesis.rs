//! The faults: a seeded sequence, several at a time, each with its end.
//!
//! A process that ends because its log failed is started again like a killed one. A server that lost data it had acknowledged is added
//! again as another server. That happens once in a run, because only a minority may lose such data.
//!
//! In some runs operators change the cluster meanwhile ([`Restless`]): servers join, leave, lose their disks, or stay down.

use crate::judge::Checker;
use crate::operator::{Operator, TIMEOUT, topology};
use crate::server::{Directory, Machine, machine_at};
use crate::trace::{Trace, say};
use kvorum_cluster::{Durability, ReplicaId, ServerId, ShardId, Stage, Topology};
use kvorum_raft::LocalNetwork;
use kvorum_raft::disk::{Disk, Fault, MemoryDisk};
use kvorum_testkit::random::Random;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// A server that lost its memory has new replicas within this time, or does not get them in this run.
const REPLACEMENT: Duration = Duration::from_secs(60);

/// Time after setting a wall clock until all servers know what it shows.
const CLOCKS_ARE_TOLD: Duration = Duration::from_secs(2);

/// After this running time, a server knows how far the logs of all others reach.
const ACQUAINTED: Duration = Duration::from_secs(1);

/// Changes of the cluster in a run, beside the faults.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Restless {
    /// None.
    Not,
    /// Servers join and leave.
    Moving,
    /// One server loses its disk and returns as another server.
    Wiped,
    /// The replicas of a server that is down for long are replaced.
    Away,
}

/// The end of a fault, or a later part of it.
#[derive(Clone, Debug)]
enum Later {
    Start(u64),
    Heal,
    Resume(u64),
    Steady(u64),
    Space(u64),
    /// The power failure that a disk operation was to cause, at the latest now.
    PowerLoss(u64),
    /// Cuts off the leader of a shard and a joining replica from all other servers, as soon as there are such; the number of checks
    /// left.
    Island(u32),
    /// Kills a server and starts it again.
    Stumble(u64),
    /// Cuts off a server from all others.
    Isolate(u64),
    /// Removes a server's disk, and cuts off the leader of its shard.
    Wipe(u64),
    /// Sets the wrong wall clock right.
    SetClock,
    /// Replaces a machine's disk by an earlier image of it.
    Revert(u64, Image),
}

/// The content of a disk at an earlier time.
#[derive(Clone)]
struct Image(MemoryDisk);

impl std::fmt::Debug for Image {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("image")
    }
}

/// The machines, and the faults caused in them.
pub(crate) struct Nemesis {
    pub(crate) machines: BTreeMap<u64, Machine>,
    pub(crate) network: LocalNetwork,
    pub(crate) directory: Directory,
    pub(crate) judge: Arc<Checker>,
    pub(crate) trace: Trace,
    pub(crate) suspended: watch::Sender<BTreeSet<u64>>,
    seed: u64,
    random: Random,
    schedule: BTreeMap<(Instant, u64), Later>,
    scheduled: u64,
    /// Before this time, no second server may lose data that it acknowledged.
    memory_holds_until: Instant,
    /// No new fault begins before this time.
    calm_until: Instant,
    /// The machine whose wall clock is sometimes wrong.
    wrong_clock: Option<u64>,
    /// No wall clock is made wrong at random.
    pub(crate) spares_clocks: bool,
    pub(crate) clocks_wrong_until_us: Arc<AtomicU64>,
    /// Processes that ended by themselves: the server, and the number of its start.
    failed: mpsc::UnboundedSender<(u64, u64)>,
    failures: mpsc::UnboundedReceiver<(u64, u64)>,
    pub(crate) faults: BTreeMap<&'static str, u64>,
    pub(crate) restless: Restless,
    /// The machines whose servers belong to the cluster from the beginning.
    pub(crate) founders: u64,
    pub(crate) operator: Operator,
}

impl Nemesis {
    pub(crate) fn new(
        seed: u64,
        machines: BTreeMap<u64, Machine>,
        network: LocalNetwork,
        judge: Arc<Checker>,
        trace: Trace,
        (restless, founders): (Restless, u64),
    ) -> Nemesis {
        let (failed, failures) = mpsc::unbounded_channel();
        let directory = Directory::default();
        let operator = Operator {
            directory: directory.clone(),
            trace: trace.clone(),
            closing: Arc::default(),
            machines: machines.len() as u64,
            random: Random::new(seed ^ 0x6f70_6572_6174_6f72),
            timeout: TIMEOUT,
        };
        Nemesis {
            machines,
            network,
            directory,
            judge,
            trace,
            suspended: watch::Sender::new(BTreeSet::new()),
            seed,
            random: Random::new(seed ^ 0x6e65_6d65_7369_7321),
            schedule: BTreeMap::new(),
            scheduled: 0,
            memory_holds_until: Instant::now(),
            calm_until: Instant::now(),
            wrong_clock: None,
            spares_clocks: false,
            clocks_wrong_until_us: Arc::default(),
            failed,
            failures,
            faults: BTreeMap::new(),
            restless,
            founders,
            operator,
        }
    }

    /// An operator with its own random generator.
    fn operator(&mut self) -> Operator {
        Operator { random: Random::new(self.random.next()), ..self.operator.clone() }
    }

    pub(crate) fn topology(&self) -> Option<Arc<Topology>> {
        topology(&self.directory, self.machines.len() as u64)
    }

    /// Starts one change by an operator.
    fn operate(&mut self) -> Option<&'static str> {
        let topology = self.topology()?;
        let spare = (self.founders + 1..=self.machines.len() as u64).find(|machine| {
            let process = self.directory.get(*machine);
            process.is_some_and(|process| process.node.server().server_id.is_none())
        });
        match (self.restless, self.random.below(4)) {
            (Restless::Not, _) => None,
            (_, 0 | 1) if spare.is_some() => {
                let operator = self.operator();
                tokio::spawn(operator.join(spare?));
                self.later(50, 600, Later::Island(60));
                Some("join")
            }
            (Restless::Moving, 2) => {
                let operator = self.operator();
                tokio::spawn(operator.spread());
                self.later(0, 300, Later::Island(60));
                Some("rebalance")
            }
            (Restless::Moving, _) => {
                let servers: Vec<u64> = topology.servers.keys().map(|server| server.0).collect();
                let server = servers[self.random.below(servers.len() as u64) as usize];
                let operator = self.operator();
                tokio::spawn(operator.leave(server));
                self.later(0, 300, Later::Island(60));
                Some("leave")
            }
            (Restless::Wiped, _) if !self.faults.contains_key("wipe") => {
                let shard = topology.shards.first()?;
                let leader = self.leader_of(shard.id)?;
                let followers =
                    shard.replicas.iter().filter_map(|replica| machine_of(&topology, replica.server));
                let followers: Vec<u64> = followers.filter(|machine| *machine != leader).collect();
                let (wiped, behind) = match self.random.below(2) {
                    0 => (*followers.first()?, *followers.last()?),
                    _ => (*followers.last()?, *followers.first()?),
                };
                say!(self.trace, "nemesis: {behind} cut off, then {wiped} loses its disk");
                self.network.isolate(behind);
                self.later(300, 1200, Later::Wipe(wiped));
                Some("wipe")
            }
            (Restless::Away, _) => {
                let server = self.any();
                say!(self.trace, "nemesis: {server} is away for long");
                self.kill(server);
                self.later(3000, 7000, Later::Start(server));
                Some("away")
            }
            (Restless::Wiped, _) => None,
        }
    }

    /// Cuts off the leader of a shard and a joining replica from all other servers, just before the replica may vote. `None` when there
    /// are no such replicas.
    fn cut_island(&mut self) -> Option<()> {
        let topology = self.topology()?;
        let (shard, coming) = topology
            .all_replicas()
            .find(|(shard, replica)| replica.stage == Stage::Incoming && self.learns(shard.id, replica.id))?;
        let coming = machine_of(&topology, coming.server)?;
        let leader = self.leader_of(shard.id)?;
        say!(self.trace, "nemesis: {leader} and {coming} on an island");
        for other in self.servers().into_iter().filter(|other| ![leader, coming].contains(other)) {
            self.network.cut(other, leader);
            self.network.cut(other, coming);
        }
        self.later(300, 600, Later::Stumble(leader));
        self.later(300, 600, Later::Stumble(coming));
        self.later(2500, 4000, Later::Heal);
        *self.faults.entry("island").or_default() += 1;
        Some(())
    }

    /// Whether the leader of a shard has added a replica as a member without a vote.
    fn learns(&self, shard: ShardId, replica: ReplicaId) -> bool {
        let leader = self.leader_of(shard).and_then(|leader| self.machines[&leader].process.as_ref());
        let status = leader.and_then(|leader| leader.node.shard(shard)).map(|shard| shard.status());
        status.is_some_and(|status| {
            status.members.contains_key(&replica.0) && !status.voters.contains(&replica.0)
        })
    }

    /// The machine that leads a shard.
    pub(crate) fn leader_of(&self, shard: ShardId) -> Option<u64> {
        let leads = |machine: &&Machine| {
            let here = machine.process.as_ref().and_then(|process| process.node.shard(shard));
            here.is_some_and(|shard| shard.serves())
        };
        Some(self.machines.values().find(leads)?.id)
    }

    async fn wipe(&mut self, number: u64) {
        let Some(machine) = self.machines.get_mut(&number) else { return };
        let server = machine.process.as_ref().and_then(|process| process.node.server().server_id);
        // The first members have the numbers of their machines.
        let server = server.map_or(number, |server| server.0);
        machine.kill(&self.network, &self.directory);
        machine.disk = MemoryDisk::default();
        self.resume(number);
        // The follower that was behind returns, and the leader with all data is cut off for long.
        self.network.heal();
        self.schedule.retain(|_, later| !matches!(later, Later::Heal));
        let leader = self.leader_of(ShardId(0)).unwrap_or(number);
        say!(self.trace, "nemesis: {number} loses its disk, leader {leader} is cut off");
        self.network.isolate(leader);
        self.later(4000, 6000, Later::Heal);
        self.calm_until = Instant::now() + Duration::from_secs(4);
        self.set_delays(number, 0, 3);
        self.start(number).await;
        let operator = self.operator();
        tokio::spawn(operator.replace(number, server));
    }

    fn servers(&self) -> Vec<u64> {
        self.machines.keys().copied().collect()
    }

    fn any(&mut self) -> u64 {
        self.random.below(self.machines.len() as u64) + 1
    }

    /// A random choice of servers, at least one.
    fn some(&mut self) -> Vec<u64> {
        let mut servers = self.servers();
        let count = self.random.below(servers.len() as u64) + 1;
        while servers.len() as u64 > count {
            let at = self.random.below(servers.len() as u64) as usize;
            servers.remove(at);
        }
        servers
    }

    fn later(&mut self, shortest_ms: u64, longest_ms: u64, what: Later) {
        let (shortest, longest) = (Duration::from_millis(shortest_ms), Duration::from_millis(longest_ms));
        let due = Instant::now() + self.random.between(shortest, longest);
        self.scheduled += 1;
        self.schedule.insert((due, self.scheduled), what);
    }

    pub(crate) async fn start(&mut self, server: u64) {
        let Some(machine) = self.machines.get_mut(&server) else { return };
        if machine.process.is_some() {
            return;
        }
        let started = machine.start(self.seed, &self.network, &self.directory, &self.judge).await;
        match started {
            Ok(()) => {
                say!(self.trace, "server {server} started");
                let (starts, failed) = (machine.starts, self.failed.clone());
                if let Some(process) = &machine.process {
                    let node = process.node.clone();
                    let was = node.describe().was;
                    if let Some(was) = was.filter(|_| !machine.forgot) {
                        self.judge.hold(Err(format!("a server goes on: server {server}: {}", was.why)));
                    }
                    process.environment.spawn(async move {
                        node.failure().await;
                        let _ = failed.send((server, starts));
                    });
                }
            }
            Err(error) => {
                say!(self.trace, "server {server} does not start: {error}");
                // A disk fault at this moment prevents any start. Any other error means that the server cannot read its own data.
                let mut by_fault = ["lost power", "failed sync"].iter().any(|fault| error.contains(fault));
                // A server that starts without its old data needs some disk space, which other programs may have taken.
                by_fault |= machine.forgot && error.contains("is full");
                if !by_fault {
                    self.judge.hold(Err(format!("a server starts again: server {server}: {error}")));
                }
                self.later(100, 500, Later::Start(server));
            }
        }
    }

    pub(crate) fn kill(&mut self, server: u64) {
        let Some(machine) = self.machines.get_mut(&server) else { return };
        if machine.process.is_none() {
            return;
        }
        self.network.reset(server);
        machine.kill(&self.network, &self.directory);
        // The kernel may drop cached pages that a failed sync did not write.
        let keeps = self.random.below(2) == 0;
        machine.disk = if keeps { machine.disk.kill() } else { machine.disk.kill_and_drop_pages() };
        self.resume(server);
    }

    /// A machine's disk loses one file, or one byte of a file, or all writes since an earlier time.
    fn forget(&mut self) -> &'static str {
        let server = self.any();
        let kind = self.random.below(4);
        if kind < 2 {
            let image = Image(self.machines[&server].disk.kill());
            say!(self.trace, "nemesis: image of the disk of {server}");
            self.later(300, 4000, Later::Revert(server, image));
            return "old image";
        }
        self.kill(server);
        let Some(machine) = self.machines.get_mut(&server) else { return "" };
        machine.forgot = true;
        let disk = machine.disk.clone();
        let files = disk.paths();
        let file = &files[self.random.below(files.len() as u64) as usize];
        self.later(0, 800, Later::Start(server));
        if kind == 2 {
            say!(self.trace, "nemesis: {server} loses {}", file.display());
            let removed = disk.remove(file).and_then(|()| disk.sync_dir(Path::new("/data")));
            self.judge.hold(removed.map_err(|error| error.to_string()));
            return "lost file";
        }
        let dice = self.random.next();
        disk.update(file, |bytes| {
            let place = dice % bytes.len().max(1) as u64;
            say!(self.trace, "nemesis: {server} loses byte {place} of {}", file.display());
            if let Some(byte) = bytes.get_mut(place as usize) {
                *byte ^= 0x10;
            }
        });
        "lost byte"
    }

    fn lose_power(&mut self, server: u64) {
        let fate = match self.random.below(4) {
            0 => 0,
            1 => 1,
            _ => self.random.next() | 2,
        };
        let Some(machine) = self.machines.get_mut(&server) else { return };
        machine.kill(&self.network, &self.directory);
        machine.disk = machine.disk.power_cut(fate);
        machine.boots += 1;
        self.resume(server);
    }

    pub(crate) fn suspend(&mut self, server: u64) {
        self.network.freeze(server);
        self.suspended.send_modify(|suspended| {
            suspended.insert(server);
        });
        if let Some(machine) = self.machines.get_mut(&server) {
            machine.suspended = true;
        }
    }

    pub(crate) fn resume(&mut self, server: u64) {
        self.network.thaw(server);
        self.suspended.send_modify(|suspended| {
            suspended.remove(&server);
        });
        if let Some(machine) = self.machines.get_mut(&server) {
            machine.suspended = false;
        }
    }

    /// Runs until `deadline`; begins new faults if `begins_faults` is set.
    pub(crate) async fn rage(&mut self, deadline: Instant, begins_faults: bool) {
        let mut next_fault = Instant::now() + self.random.between(Duration::ZERO, Duration::from_millis(800));
        while self.judge.violation().is_none() {
            let scheduled = self.schedule.keys().next().map_or(deadline, |(due, _)| *due);
            let fault = if begins_faults { next_fault } else { deadline };
            let until = scheduled.min(fault).min(deadline);
            let failed = tokio::select! {
                biased;
                Some(failed) = self.failures.recv() => Some(failed),
                () = tokio::time::sleep_until(until) => None,
            };
            if let Some((server, starts)) = failed {
                self.process_failed(server, starts);
                continue;
            }
            let now = Instant::now();
            if now >= deadline {
                return;
            }
            if let Some(entry) = self.schedule.first_entry()
                && entry.key().0 <= now
            {
                let later = entry.remove();
                self.act(later).await;
            } else if begins_faults && now >= next_fault {
                self.begin_fault().await;
                next_fault =
                    now + self.random.between(Duration::from_millis(50), Duration::from_millis(1500));
            }
        }
    }

    /// Handles a server that ended because its log failed.
    fn process_failed(&mut self, server: u64, starts: u64) {
        let current = self
            .machines
            .get(&server)
            .is_some_and(|machine| machine.starts == starts && machine.process.is_some());
        if current {
            say!(self.trace, "server {server} ends: its log has failed");
            self.kill(server);
            self.later(10, 800, Later::Start(server));
        }
    }

    async fn act(&mut self, later: Later) {
        if !matches!(later, Later::Island(_)) {
            say!(self.trace, "nemesis: {later:?}");
        }
        match later {
            Later::Start(server) => self.start(server).await,
            Later::Heal => self.network.heal(),
            Later::Resume(server) => self.resume(server),
            Later::Steady(server) => self.set_delays(server, 0, 3),
            Later::Space(server) => self.machines[&server].disk.set_capacity(u64::MAX),
            Later::Island(looks) => {
                if self.cut_island().is_none() && looks > 0 {
                    self.later(5, 50, Later::Island(looks - 1));
                }
            }
            Later::Stumble(server) => {
                self.kill(server);
                self.later(0, 40, Later::Start(server));
            }
            Later::Isolate(server) => self.network.isolate(server),
            Later::Wipe(server) => self.wipe(server).await,
            Later::SetClock => self.set_clock(),
            Later::Revert(server, _) if !self.is_known(server) => {
                say!(self.trace, "nemesis: nobody could know what {server} would forget");
            }
            Later::Revert(server, image) => {
                self.kill(server);
                if let Some(machine) = self.machines.get_mut(&server) {
                    machine.disk = image.0;
                    machine.forgot = true;
                }
                self.later(0, 800, Later::Start(server));
                // The other servers notice the loss only if they still run when this server returns.
                self.calm_until = self.calm_until.max(Instant::now() + Duration::from_secs(2));
            }
            Later::PowerLoss(server) => {
                self.lose_power(server);
                self.later(0, 500, Later::Start(server));
            }
        }
    }

    pub(crate) fn set_delays(&mut self, server: u64, shortest_ms: u64, longest_ms: u64) {
        let seed = self.random.next();
        let disk = &self.machines[&server].disk;
        disk.set_delays(Duration::from_millis(shortest_ms), Duration::from_millis(longest_ms), seed);
    }

    /// Makes a wall clock wrong by up to an hour. It is always the same clock, so that a majority of clocks is right.
    pub(crate) fn mistake_clock(&mut self) {
        let server = self.wrong_clock.unwrap_or_else(|| self.any());
        let by = self.random.below(7_200_000).cast_signed() - 3_600_000;
        say!(self.trace, "nemesis: wall clock of {server} is wrong by {by} ms");
        self.machines[&server].clock.set_wrong_ms(by);
        self.wrong_clock = Some(server);
        self.clocks_wrong_until_us.store(u64::MAX, Ordering::Relaxed);
    }

    fn set_clock(&mut self) {
        if let Some(server) = self.wrong_clock {
            self.machines[&server].clock.set_wrong_ms(0);
            let until = self.trace.now_us() + CLOCKS_ARE_TOLD.as_micros() as u64;
            self.clocks_wrong_until_us.store(until, Ordering::Relaxed);
        }
    }

    async fn begin_fault(&mut self) {
        if Instant::now() < self.calm_until {
            return;
        }
        if self.restless != Restless::Not && self.random.below(3) == 0 {
            if let Some(name) = self.operate() {
                *self.faults.entry(name).or_default() += 1;
            }
            return;
        }
        let name = match self.random.below(18) {
            0 | 1 => {
                let servers = self.some();
                say!(self.trace, "nemesis: kill {servers:?}");
                let at_once = self.random.below(2) == 0;
                for server in servers {
                    self.kill(server);
                    let longest = if at_once { 20 } else { 1500 };
                    self.later(0, longest, Later::Start(server));
                }
                "kill"
            }
            2 | 3 if self.judge.durability == Durability::QuorumFsync => {
                let servers = self.some();
                say!(self.trace, "nemesis: power of {servers:?} goes");
                for server in servers {
                    if self.random.below(2) == 0 {
                        // The power fails during one of the next disk operations.
                        let operations = self.random.below(6);
                        self.machines[&server].disk.inject(Fault::Halt { operations });
                        self.later(5, 60, Later::PowerLoss(server));
                    } else {
                        self.lose_power(server);
                        self.later(0, 800, Later::Start(server));
                    }
                }
                "power"
            }
            2 | 3 if self.may_forget() => {
                let server = self.any();
                say!(self.trace, "nemesis: power of {server} goes, and its memory");
                self.lose_power(server);
                self.later(0, 800, Later::Start(server));
                "power, minority"
            }
            4 | 5 => {
                let side = self.some();
                say!(self.trace, "nemesis: {side:?} on their own");
                for a in self.servers() {
                    for &b in &side {
                        if !side.contains(&a) {
                            self.network.cut(a, b);
                        }
                    }
                }
                self.later(100, 2500, Later::Heal);
                "partition"
            }
            6 => {
                let (from, to) = (self.any(), self.any());
                say!(self.trace, "nemesis: nothing from {from} reaches {to}");
                self.network.cut_one_way(from, to);
                self.later(100, 2500, Later::Heal);
                "one-way cut"
            }
            7 => {
                let leader = self.leader();
                say!(self.trace, "nemesis: leader {leader} cut off");
                self.network.isolate(leader);
                // The other servers restart, so they have forgotten the leader's lease, which may still be valid.
                if self.random.below(2) == 0 {
                    for server in self.servers().into_iter().filter(|server| *server != leader) {
                        self.kill(server);
                        self.later(0, 40, Later::Start(server));
                    }
                }
                self.later(200, 2500, Later::Heal);
                "leader cut off"
            }
            8 => {
                let server = if self.random.below(2) == 0 { self.leader() } else { self.any() };
                say!(self.trace, "nemesis: {server} suspended");
                self.suspend(server);
                self.later(50, 2500, Later::Resume(server));
                "suspend"
            }
            9 => {
                let server = self.any();
                let (shortest, longest) = (self.random.below(100), 100 + self.random.below(500));
                say!(self.trace, "nemesis: disk of {server} takes {shortest} to {longest} ms");
                self.set_delays(server, shortest, longest);
                self.later(200, 2500, Later::Steady(server));
                "slow disk"
            }
            10 => {
                let server = self.any();
                say!(self.trace, "nemesis: disk of {server} is full");
                // Either deleting files makes room, or other programs take that room, too.
                let disk = &self.machines[&server].disk;
                if self.random.below(2) == 0 {
                    disk.set_capacity(0)
                } else {
                    disk.fill()
                }
                self.later(100, 1500, Later::Space(server));
                "full disk"
            }
            11 if self.judge.durability == Durability::QuorumFsync || self.may_forget() => {
                let server = self.any();
                let syncs = self.random.below(3);
                say!(self.trace, "nemesis: a sync of {server} fails");
                self.machines[&server].disk.inject(Fault::SyncFails { syncs });
                "failed sync"
            }
            12 if self.spares_clocks => return,
            12 => {
                self.mistake_clock();
                self.later(500, 8000, Later::SetClock);
                "wrong clock"
            }
            13 | 14 if self.restless == Restless::Not && self.may_forget() => self.forget(),
            15 => {
                let leader = self.leader();
                say!(self.trace, "nemesis: large appends of {leader} do not arrive");
                let bytes = 40 + self.random.below(500) as usize;
                for other in self.servers() {
                    self.network.drop_appends(leader, other, bytes);
                }
                self.later(1000, 5000, Later::Heal);
                "appends dropped"
            }
            17 => {
                let leader = self.leader();
                say!(self.trace, "nemesis: the connections of leader {leader} are reset");
                self.network.reset(leader);
                if self.random.below(4) > 0 {
                    self.network.isolate(leader);
                    self.later(20, 1000, Later::Heal);
                }
                "reset"
            }
            _ => {
                let leader = self.transfer_leadership();
                // The leader may not learn the result of the transfer.
                if self.random.below(2) == 0 {
                    self.later(0, 30, Later::Isolate(leader));
                    self.later(500, 2000, Later::Heal);
                } else {
                    self.directory.detour.store(true, std::sync::atomic::Ordering::Relaxed);
                }
                "handover"
            }
        };
        *self.faults.entry(name).or_default() += 1;
    }

    /// Whether a server may lose data that it acknowledged; if so, that counts as done. A cluster survives the loss on a minority, and
    /// the next one only after the last affected server has recovered.
    fn may_forget(&mut self) -> bool {
        let may = Instant::now() >= self.memory_holds_until;
        if may {
            self.memory_holds_until = Instant::now() + REPLACEMENT;
        }
        may
    }

    /// Makes a leading server transfer its leaderships. Returns the server.
    pub(crate) fn transfer_leadership(&mut self) -> u64 {
        let leader = self.leader();
        say!(self.trace, "nemesis: {leader} hands over");
        if let Some(process) = self.directory.get(leader) {
            let environment = process.environment.clone();
            environment.spawn(async move { process.node.transfer_leadership().await });
        }
        leader
    }

    /// A random server that leads a shard, or any server when there is none.
    pub(crate) fn leader(&mut self) -> u64 {
        let leads = |machine: &&Machine| {
            machine.process.as_ref().is_some_and(|process| {
                process.node.shards().borrow().values().any(kvorum_node::Shard::serves)
            })
        };
        let leaders: Vec<u64> = self.machines.values().filter(leads).map(|machine| machine.id).collect();
        match leaders.len() as u64 {
            0 => self.any(),
            count => leaders[self.random.below(count) as usize],
        }
    }

    /// Whether all other servers have run long enough to know what this server has promised: they keep that in memory.
    fn is_known(&self, server: u64) -> bool {
        let mut others = self.machines.values().filter(|machine| machine.id != server);
        others
            .all(|other| other.process.is_some() && !other.suspended && other.started.elapsed() >= ACQUAINTED)
    }

    /// Ends every fault and starts every server.
    pub(crate) async fn make_peace(&mut self) {
        say!(self.trace, "nemesis: peace");
        self.schedule.clear();
        self.network.heal();
        self.set_clock();
        for server in self.servers() {
            self.resume(server);
            self.machines[&server].disk.set_capacity(u64::MAX);
            self.set_delays(server, 0, 2);
            // Cancels planned disk faults, including those of machines without a process.
            self.machines[&server].disk.inject(Fault::Halt { operations: u64::MAX / 2 });
            self.machines[&server].disk.inject(Fault::SyncFails { syncs: u64::MAX / 2 });
            if !self.machines[&server].disk.has_power() {
                self.lose_power(server);
            }
            self.start(server).await;
        }
    }
}

/// The machine of a server.
fn machine_of(topology: &Topology, server: ServerId) -> Option<u64> {
    machine_at(&topology.server(server)?.host)
}
