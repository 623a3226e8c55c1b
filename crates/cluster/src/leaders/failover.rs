//! Reports what happens to the leaders of shards, as events of Redis Sentinel.
//!
//! To a client of Sentinel each shard is a monitored master with a name ([`MasterNames`]), and every server is a
//! Sentinel. [`FailoverWatch`] compares successive [`Picture`]s of one server and derives what happened in between: the
//! events that Redis Sentinel publishes, with the same payloads and in the same order.
//!
//! Contract: pure. The same pictures give the same events. Each server has its own pictures, so servers report the same
//! failover with different details. The server whose replica was elected reports the steps of the promotion, like the
//! Sentinel that coordinates a failover. The other servers report that they learned of it.
//!
//! Raft has no notion of suspicion and agreement, so these are derived from what Raft knows. A server that is silent,
//! or was silent at an election, is subjectively down. If an election takes the leadership from a silent server, a
//! majority agrees that this server is down. The meta group's statement that a server is down counts as agreement too.

use crate::{Address, Leader, Replica, ReplicaId, ServerId, Shard, ShardId, Topology, View};
use std::collections::{BTreeMap, BTreeSet};

/// The names of the shards for clients of Sentinel: `shard-0`, `shard-1` and so on. If a cluster has only one shard,
/// that shard has a second name, by which it is listed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MasterNames {
    alone: String,
}

impl Default for MasterNames {
    /// The name in Redis's own example, which most clients use in their examples too.
    fn default() -> MasterNames {
        MasterNames { alone: "mymaster".to_owned() }
    }
}

impl MasterNames {
    /// Uses this name for the only shard of a cluster.
    pub fn new(alone: &str) -> MasterNames {
        MasterNames { alone: alone.to_owned() }
    }

    /// The name by which a shard is listed.
    pub fn of(&self, topology: &Topology, shard: ShardId) -> String {
        if topology.shards.len() == 1 { self.alone.clone() } else { format!("shard-{shard}") }
    }

    /// The shard of that name.
    pub fn find<'a>(&self, topology: &'a Topology, name: &[u8]) -> Option<&'a Shard> {
        if let [only] = topology.shards.as_slice()
            && name == self.alone.as_bytes()
        {
            return Some(only);
        }
        let number = std::str::from_utf8(name.strip_prefix(b"shard-")?).ok()?;
        let id = ShardId(number.parse().ok()?);
        // A shard has one name, not one for each way to write its number.
        topology.shard(id).filter(|_| id.to_string() == number)
    }
}

/// Number of servers that have to agree: a majority.
pub fn quorum(topology: &Topology) -> usize {
    topology.servers.len() / 2 + 1
}

impl View {
    /// The replica that clients of Sentinel get as the master: the leader, or the last leader while there is none.
    /// `None` if no leader was ever known, or if that replica no longer exists.
    pub fn last_leader<'a>(&self, shard: &'a Shard) -> Option<(&'a Replica, Leader)> {
        let last = self.leaders.last(shard.id)?;
        let replica = shard.replicas.iter().find(|replica| replica.id == last.replica)?;
        Some((replica, last))
    }

    /// Whether this server hears fewer servers than a quorum. Then its knowledge may be old.
    pub fn is_cut_off(&self) -> bool {
        let silent = self.silent.iter().filter(|server| self.topology.servers.contains_key(server)).count();
        self.topology.servers.len() - silent < quorum(&self.topology)
    }
}

/// A server in its role as a Sentinel.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SentinelId {
    /// 40 hex digits.
    pub id: String,
    /// Port for clients of Sentinel.
    pub port: u16,
}

/// A server's knowledge at one moment.
#[derive(Clone, Copy, Debug)]
pub struct Picture<'a> {
    /// The servers, the leaders, and the silent servers.
    pub view: &'a View,
    /// The server that this picture belongs to.
    pub me: ServerId,
    /// Servers that have not been heard for a while. If a leader on such a server loses the leadership now, it has
    /// failed and did not transfer it. A server becomes suspect before it counts as silent.
    pub suspects: &'a BTreeSet<ServerId>,
    /// The servers as Sentinels, this one included.
    pub sentinels: &'a BTreeMap<ServerId, SentinelId>,
}

/// An event in a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FailoverEvent {
    /// The shard.
    pub shard: ShardId,
    /// The shard's name for clients of Sentinel.
    pub master: String,
    /// Redis Sentinel's name of the event, which is also the channel that it is published in.
    pub name: &'static str,
    /// The payload that Redis Sentinel publishes.
    pub payload: String,
    /// The reason, for people to read.
    pub cause: String,
}

/// Compares the successive pictures of one server.
#[derive(Clone, Debug, Default)]
pub struct FailoverWatch {
    names: MasterNames,
    shards: BTreeMap<ShardId, Watched>,
    sentinels: BTreeSet<ServerId>,
}

/// A shard, as it was reported last.
#[derive(Clone, Debug)]
struct Watched {
    name: String,
    master: Member,
    term: u64,
    members: BTreeMap<ReplicaId, Member>,
    /// Servers that are subjectively down.
    down: BTreeSet<ServerId>,
    /// Whether the master was reported as objectively down.
    agreed_down: bool,
    /// The former leader, if it was silent when it lost the leadership and has not come back as a follower.
    deposed: Option<ReplicaId>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Member {
    id: ReplicaId,
    server: ServerId,
    address: Address,
}

impl FailoverWatch {
    /// A watch that has seen no picture yet.
    pub fn new(names: MasterNames) -> FailoverWatch {
        FailoverWatch { names, ..FailoverWatch::default() }
    }

    /// Compares a picture with the one before. Returns the events in between.
    pub fn look(&mut self, picture: Picture<'_>) -> Vec<FailoverEvent> {
        let topology = &picture.view.topology;
        let mut events = Vec::new();
        self.shards.retain(|id, watched| {
            let cause = match topology.shard(*id) {
                None => "the shard was removed",
                // The only shard of a cluster has a name of its own.
                Some(_) if watched.name != self.names.of(topology, *id) => "the shard was renamed",
                Some(_) => return true,
            };
            EventWriter::new(*id, watched, &mut events).master("-monitor", &watched.master, cause);
            false
        });
        let others: BTreeSet<ServerId> =
            topology.servers.keys().copied().filter(|id| *id != picture.me).collect();
        for shard in &topology.shards {
            let Some((leader, term)) = picture.view.last_leader(shard) else { continue };
            let Some(leader) = member(topology, shard, leader) else { continue };
            let name = self.names.of(topology, shard.id);
            let known = self.shards.remove(&shard.id);
            let is_new = known.is_none();
            let mut watched = match known {
                Some(watched) => watched,
                None => Watched::begin(name, shard, leader.clone(), term.term, topology, &mut events),
            };
            watched.look(shard, &leader, term.term, picture, &mut events);
            let met = if is_new { BTreeSet::new() } else { self.sentinels.clone() };
            watched.meet_sentinels(shard.id, others.difference(&met), picture, &mut events);
            self.shards.insert(shard.id, watched);
        }
        // Sentinels are reported only once a shard is watched.
        if !self.shards.is_empty() {
            self.sentinels = others;
        }
        events
    }
}

/// A replica with its address; `None` if its server does not exist.
fn member(topology: &Topology, shard: &Shard, replica: &Replica) -> Option<Member> {
    let server = topology.server(replica.server)?;
    let address = Address::new(&server.host, server.client_port(shard.id, replica));
    Some(Member { id: replica.id, server: replica.server, address })
}

impl Watched {
    fn begin(
        name: String,
        shard: &Shard,
        master: Member,
        term: u64,
        topology: &Topology,
        events: &mut Vec<FailoverEvent>,
    ) -> Watched {
        let members = members(topology, shard);
        let watched =
            Watched { name, master, term, members, down: BTreeSet::new(), agreed_down: false, deposed: None };
        let mut writer = EventWriter::new(shard.id, &watched, events);
        let cause = "this server started monitoring the shard";
        let quorum = quorum(topology);
        writer.notify("+monitor", format!("{} quorum {quorum}", writer.of_master(&watched.master)), cause);
        for slave in watched.slaves() {
            writer.slave("+slave", slave, &watched.master, "", cause);
        }
        watched
    }

    /// The members that do not lead, in the order of their ids.
    fn slaves(&self) -> impl Iterator<Item = &Member> {
        self.members.values().filter(|member| member.id != self.master.id)
    }

    fn look(
        &mut self,
        shard: &Shard,
        leader: &Member,
        term: u64,
        picture: Picture<'_>,
        events: &mut Vec<FailoverEvent>,
    ) {
        let topology = &picture.view.topology;
        let silent = &picture.view.silent;
        let came = self.change_members(shard, topology);
        if leader.id != self.master.id {
            self.switch(shard.id, leader.clone(), term, picture, events);
        } else {
            if leader.address != self.master.address {
                self.move_master(shard.id, leader.clone(), events);
            }
            if term > self.term {
                self.term = term;
                let cause = format!("{} was re-elected in term {term}", place(leader));
                EventWriter::new(shard.id, self, events).notify("+new-epoch", term.to_string(), &cause);
            }
        }
        for slave in came.iter().filter(|member| member.id != self.master.id) {
            let cause = format!("{} joined the shard", place(slave));
            EventWriter::new(shard.id, self, events).slave("+slave", slave, &self.master, "", &cause);
        }
        // A server is down if it is silent, or if it was suspect at an election and has not been heard since.
        let is_down = |server: &ServerId, was: bool| {
            *server != picture.me && (silent.contains(server) || was && picture.suspects.contains(server))
        };
        let servers: Vec<ServerId> = topology.servers.keys().copied().collect();
        for server in servers {
            let was = self.down.contains(&server);
            match (was, is_down(&server, was)) {
                (false, true) => self.lose(shard.id, server, picture, events),
                (true, false) => self.hear_again(shard.id, server, picture, events),
                _ => {}
            }
        }
        self.down.retain(|server| topology.servers.contains_key(server));
        self.hear_meta_group(shard.id, topology, events);
    }

    /// Adopts the new members. Returns those at an address that had no member before.
    fn change_members(&mut self, shard: &Shard, topology: &Topology) -> Vec<Member> {
        let members = members(topology, shard);
        if members == self.members {
            return Vec::new();
        }
        // A replica that replaced another one at the same address is not news for clients.
        let known: BTreeSet<&Address> = self.members.values().map(|member| &member.address).collect();
        let came = members.values().filter(|member| !known.contains(&member.address)).cloned().collect();
        self.members = members;
        came
    }

    /// The same leader has another address.
    fn move_master(&mut self, shard: ShardId, leader: Member, events: &mut Vec<FailoverEvent>) {
        let cause = format!("{} changed its address", place(&leader));
        let old = std::mem::replace(&mut self.master, leader);
        EventWriter::new(shard, self, events).switch(&old, &self.master, &cause);
    }

    /// Another replica leads.
    fn switch(
        &mut self,
        shard: ShardId,
        new: Member,
        term: u64,
        picture: Picture<'_>,
        events: &mut Vec<FailoverEvent>,
    ) {
        let quorum = quorum(&picture.view.topology);
        let old = self.master.clone();
        let lost = old.server != picture.me
            && (picture.view.silent.contains(&old.server)
                || picture.suspects.contains(&old.server)
                || self.down.contains(&old.server));
        let cause = if lost {
            format!("{} was elected in term {term}; {} was unreachable", place(&new), place(&old))
        } else {
            format!("{} took over leadership from {} in term {term}", place(&new), place(&old))
        };
        let mut writer = EventWriter::new(shard, self, events);
        if lost && !self.down.contains(&old.server) {
            writer.master("+sdown", &old, &format!("{} is unreachable", place(&old)));
        }
        let agree = |writer: &mut EventWriter<'_>| {
            if lost && !self.agreed_down {
                let payload = format!("{} #quorum {quorum}/{quorum}", writer.of_master(&old));
                writer.notify("+odown", payload, "a majority elected another leader");
            }
        };
        let epoch = term.to_string();
        let voted = sentinel(picture, new.server);
        let vote = format!("{} {epoch}", voted.id);
        if new.server == picture.me {
            agree(&mut writer);
            writer.notify("+new-epoch", epoch, &cause);
            writer.master("+try-failover", &old, &cause);
            writer.notify("+vote-for-leader", vote, &cause);
            writer.master("+elected-leader", &old, &cause);
            writer.master("+failover-state-select-slave", &old, &cause);
            writer.slave("+selected-slave", &new, &old, "", &cause);
            writer.slave("+failover-state-send-slaveof-noone", &new, &old, "", &cause);
            writer.slave("+failover-state-wait-promotion", &new, &old, "", &cause);
            writer.slave("-role-change", &new, &old, " new reported role is master", &cause);
            writer.slave("+promoted-slave", &new, &old, "", &cause);
            writer.master("+failover-state-reconf-slaves", &old, &cause);
            let others = self.slaves().filter(|slave| slave.id != new.id);
            for slave in others.filter(|slave| !self.down.contains(&slave.server)) {
                for step in ["+slave-reconf-sent", "+slave-reconf-inprog", "+slave-reconf-done"] {
                    writer.slave(step, slave, &old, "", &cause);
                }
            }
            writer.master("+failover-end", &old, &cause);
        } else {
            writer.notify("+new-epoch", epoch, &cause);
            if lost {
                writer.notify("+vote-for-leader", vote, &cause);
            }
            agree(&mut writer);
            writer.slave("-role-change", &new, &old, " new reported role is master", &cause);
            let host = host(picture, new.server);
            let payload = format!(
                "sentinel {} {host} {} @ {} {}",
                voted.id,
                voted.port,
                self.name,
                spaced(&old.address)
            );
            writer.notify("+config-update-from", payload, &cause);
        }
        writer.switch(&old, &new, &cause);
        for slave in self.slaves().filter(|slave| slave.id != new.id) {
            writer.slave("+slave", slave, &new, "", &cause);
        }
        let stays = self.members.contains_key(&old.id);
        if stays {
            writer.slave("+slave", &old, &new, "", &cause);
        }
        if lost && stays {
            writer.slave("+sdown", &old, &new, "", &format!("{} is unreachable", place(&old)));
        }
        // A new leader is alive, even if its server seemed to be down.
        self.down.remove(&new.server);
        if lost {
            self.down.insert(old.server);
        }
        self.deposed = lost.then_some(old.id);
        self.agreed_down = false;
        self.term = term;
        self.master = new;
    }

    /// A server is no longer heard.
    fn lose(
        &mut self,
        shard: ShardId,
        server: ServerId,
        picture: Picture<'_>,
        events: &mut Vec<FailoverEvent>,
    ) {
        self.down.insert(server);
        let cause = format!("server {server} is unreachable");
        self.notify_of_server("+sdown", shard, server, picture, &cause, events);
    }

    /// A server is heard again.
    fn hear_again(
        &mut self,
        shard: ShardId,
        server: ServerId,
        picture: Picture<'_>,
        events: &mut Vec<FailoverEvent>,
    ) {
        self.down.remove(&server);
        let cause = format!("server {server} is reachable again");
        self.notify_of_server("-sdown", shard, server, picture, &cause, events);
        let back = self.deposed.and_then(|id| self.members.get(&id)).filter(|member| member.server == server);
        if let Some(back) = back.cloned() {
            self.deposed = None;
            let role = " new reported role is slave";
            EventWriter::new(shard, self, events).slave("+role-change", &back, &self.master, role, &cause);
        }
    }

    fn notify_of_server(
        &self,
        name: &'static str,
        shard: ShardId,
        server: ServerId,
        picture: Picture<'_>,
        cause: &str,
        events: &mut Vec<FailoverEvent>,
    ) {
        let mut writer = EventWriter::new(shard, self, events);
        if self.master.server == server {
            writer.master(name, &self.master, cause);
        } else if let Some(slave) = self.members.values().find(|member| member.server == server) {
            writer.slave(name, slave, &self.master, "", cause);
        }
        writer.sentinel(name, server, picture, &self.master, cause);
    }

    /// The meta group says that the master's server is down, or up again.
    fn hear_meta_group(&mut self, shard: ShardId, topology: &Topology, events: &mut Vec<FailoverEvent>) {
        // As in Redis, a server that is objectively down is subjectively down too. The meta group may notice late that
        // it is back.
        let up = topology.server(self.master.server).is_none_or(|server| server.up)
            || !self.down.contains(&self.master.server);
        if up != self.agreed_down {
            return;
        }
        self.agreed_down = !up;
        let master = &self.master;
        let quorum = quorum(topology);
        let mut writer = EventWriter::new(shard, self, events);
        let payload = writer.of_master(master);
        if up {
            writer.notify("-odown", payload, &format!("server {} is reachable again", master.server));
        } else {
            let cause = format!("the meta group cannot reach server {}", master.server);
            writer.notify("+odown", format!("{payload} #quorum {quorum}/{quorum}"), &cause);
        }
    }

    fn meet_sentinels<'a>(
        &self,
        shard: ShardId,
        came: impl Iterator<Item = &'a ServerId>,
        picture: Picture<'_>,
        events: &mut Vec<FailoverEvent>,
    ) {
        let mut writer = EventWriter::new(shard, self, events);
        for server in came {
            let cause = format!("server {server} belongs to the cluster");
            writer.sentinel("+sentinel", *server, picture, &self.master, &cause);
        }
    }
}

fn members(topology: &Topology, shard: &Shard) -> BTreeMap<ReplicaId, Member> {
    let members = shard.replicas.iter().filter_map(|replica| member(topology, shard, replica));
    members.map(|member| (member.id, member)).collect()
}

/// An address as Redis Sentinel writes it in events.
fn spaced(address: &Address) -> String {
    format!("{} {}", address.host(), address.port())
}

/// A member, for people to read.
fn place(member: &Member) -> String {
    format!("{} (server {})", member.address, member.server)
}

fn sentinel(picture: Picture<'_>, server: ServerId) -> SentinelId {
    let known = picture.sentinels.get(&server).cloned();
    known.unwrap_or_else(|| SentinelId { id: format!("{:040x}", server.0), port: 0 })
}

fn host(picture: Picture<'_>, server: ServerId) -> &str {
    picture.view.topology.server(server).map_or("", |server| &server.host)
}

/// Writes the events of one shard.
struct EventWriter<'a> {
    shard: ShardId,
    master: String,
    events: &'a mut Vec<FailoverEvent>,
}

impl<'a> EventWriter<'a> {
    fn new(shard: ShardId, watched: &Watched, events: &'a mut Vec<FailoverEvent>) -> EventWriter<'a> {
        EventWriter { shard, master: watched.name.clone(), events }
    }

    fn notify(&mut self, name: &'static str, payload: String, cause: &str) {
        let (shard, master, cause) = (self.shard, self.master.clone(), cause.to_owned());
        self.events.push(FailoverEvent { shard, master, name, payload, cause });
    }

    fn of_master(&self, master: &Member) -> String {
        format!("master {} {}", self.master, spaced(&master.address))
    }

    fn master(&mut self, name: &'static str, master: &Member, cause: &str) {
        self.notify(name, self.of_master(master), cause);
    }

    fn slave(&mut self, name: &'static str, slave: &Member, master: &Member, more: &str, cause: &str) {
        let (name_of_slave, slave, master) =
            (&slave.address, spaced(&slave.address), spaced(&master.address));
        let payload = format!("slave {name_of_slave} {slave} @ {} {master}{more}", self.master);
        self.notify(name, payload, cause);
    }

    fn sentinel(
        &mut self,
        name: &'static str,
        server: ServerId,
        picture: Picture<'_>,
        master: &Member,
        cause: &str,
    ) {
        let SentinelId { id, port } = sentinel(picture, server);
        let host = host(picture, server);
        let master = spaced(&master.address);
        let payload = format!("sentinel {id} {host} {port} @ {} {master}", self.master);
        self.notify(name, payload, cause);
    }

    fn switch(&mut self, old: &Member, new: &Member, cause: &str) {
        let payload = format!("{} {} {}", self.master, spaced(&old.address), spaced(&new.address));
        self.notify("+switch-master", payload, cause);
    }
}
