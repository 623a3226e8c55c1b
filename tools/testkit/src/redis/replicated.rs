//! Several servers of a real Redis, as a Redis Cluster or with Sentinels, and the faults that they can suffer.
//!
//! Each server has its own network namespace, or all share the loopback interface. Only namespaces can be cut, and they need root.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal};

use crate::client::addresses::Map;
use crate::client::blocking::Plain;
use crate::client::reply::Reply;
use crate::cluster::succeed;
use crate::fault::namespaces::Namespaces;
use crate::fault::{Fault, Nemesis};
use crate::os::binary::target_dir;
use crate::os::ports::PortBlock;
use crate::wait;

/// Number of masters in a cluster. Each has one replica.
pub const MASTERS: u16 = 3;
/// Milliseconds without an answer after which Redis declares a server dead; its defaults are 15 and 30 s.
const NODE_TIMEOUT_MS: &str = "1000";
/// The port of each Sentinel. Sentinels always run in namespaces.
const SENTINEL_PORT: u16 = 26379;

/// Redis servers, with Sentinels if there are any. Dropping this ends them and removes their data.
#[derive(Debug)]
pub struct Redises {
    map: Map,
    /// `None` when all servers use the loopback interface.
    namespaces: Option<Namespaces>,
    nodes: Vec<Node>,
    /// One Sentinel beside each server; empty in a Redis Cluster.
    sentinels: Vec<Child>,
    dir: tempfile::TempDir,
    _ports: PortBlock,
}

#[derive(Debug)]
struct Node {
    process: Option<Child>,
    arguments: Vec<String>,
}

impl Redises {
    /// A Redis Cluster of [`MASTERS`] masters with a replica each. `arguments` are added to those of every server.
    ///
    /// # Errors
    /// When Redis is not installed, or the servers do not form a cluster; with `isolated`, also without root.
    pub fn cluster(isolated: bool, arguments: &[&str]) -> Result<Redises> {
        let servers = 2 * MASTERS;
        let mut redises = Redises::make(servers, isolated, |map, number| {
            let bus = map.peer_addr(number);
            let bus = bus.rsplit_once(':').map_or("", |(_, port)| port);
            let words = ["--cluster-enabled", "yes", "--cluster-node-timeout", NODE_TIMEOUT_MS];
            [&words[..], &["--cluster-port", bus], arguments]
                .concat()
                .into_iter()
                .map(str::to_owned)
                .collect()
        })?;
        wait::blocking("the servers answer", || {
            redises.map.numbers().try_for_each(|number| redises.ask(number, &["PING"]).map(drop))
        })?;
        let mut create = Command::new("redis-cli");
        create.args(["--cluster", "create"]).args(redises.map.addrs());
        create.args(["--cluster-replicas", "1", "--cluster-yes"]);
        succeed(&mut create)?;
        redises.settle()?;
        Ok(redises)
    }

    /// One master, two replicas and three Sentinels, in network namespaces.
    ///
    /// # Errors
    /// When Redis is not installed, a server does not start, or without root.
    pub fn sentinel(settings: &[&str]) -> Result<Redises> {
        let mut redises = Redises::make(3, true, |map, number| {
            let mut arguments: Vec<String> = settings.iter().map(|&word| word.to_owned()).collect();
            if number != 1 {
                arguments.extend([
                    "--replicaof".to_owned(),
                    map.host(1).to_owned(),
                    map.base_port(1).to_string(),
                ]);
            }
            arguments
        })?;
        for number in 1..=3 {
            let config = redises.dir.path().join(format!("sentinel-{number}.conf"));
            let (map, own) = (&redises.map, redises.map.host(number));
            let text = format!(
                "port {SENTINEL_PORT}\nprotected-mode no\nsentinel announce-ip {own}\n\
                 sentinel monitor mymaster {} {} 2\n\
                 sentinel down-after-milliseconds mymaster {NODE_TIMEOUT_MS}\nsentinel failover-timeout mymaster 3000\n",
                map.host(1),
                map.base_port(1)
            );
            fs::write(&config, text)?;
            let mut sentinel = redises.command(number);
            sentinel.arg(&config).arg("--sentinel");
            redises.sentinels.push(quiet(&mut sentinel)?);
        }
        redises.settle()?;
        Ok(redises)
    }

    fn make(servers: u16, isolated: bool, arguments: impl Fn(&Map, u16) -> Vec<String>) -> Result<Redises> {
        let place = target_dir().join("redis");
        fs::create_dir_all(&place)?;
        let dir = tempfile::Builder::new().prefix("redises-").tempdir_in(place)?;
        let ports = PortBlock::take()?;
        let namespaces = if isolated { Some(Namespaces::make(servers)?) } else { None };
        let host = |number| match &namespaces {
            Some(namespaces) => namespaces.address(number),
            None => "127.0.0.1".to_owned(),
        };
        let map = Map::new((1..=servers).map(host).collect(), 1, false, ports.base());
        let nodes =
            map.numbers().map(|number| Node { process: None, arguments: arguments(&map, number) }).collect();
        let mut redises = Redises { map, namespaces, nodes, sentinels: Vec::new(), dir, _ports: ports };
        redises.heal()?;
        Ok(redises)
    }

    /// `host:port` of each Sentinel.
    pub fn sentinel_addrs(&self) -> Vec<String> {
        self.map.numbers().map(|number| format!("{}:{SENTINEL_PORT}", self.map.host(number))).collect()
    }

    /// Sends a command to a server.
    ///
    /// # Errors
    /// When it does not answer, or answers with an error.
    pub fn ask(&self, number: u16, argv: &[&str]) -> Result<Reply> {
        self.ask_port(number, self.map.base_port(number), argv)
    }

    /// Sends a command to the Sentinel beside a server.
    ///
    /// # Errors
    /// When it does not answer, or answers with an error.
    pub fn ask_sentinel(&self, number: u16, argv: &[&str]) -> Result<Reply> {
        self.ask_port(number, SENTINEL_PORT, argv)
    }

    fn ask_port(&self, number: u16, port: u16, argv: &[&str]) -> Result<Reply> {
        let mut connection = Plain::open((self.map.host(number), port))?;
        let reply = connection.call(argv)?;
        if let Reply::Error(text) = &reply {
            bail!("server {number}: {argv:?}: {}", text.escape_ascii());
        }
        Ok(reply)
    }

    fn text(&self, number: u16, argv: &[&str]) -> Result<String> {
        self.ask(number, argv)?.text().with_context(|| format!("{argv:?} answers with no text"))
    }

    /// In a cluster: the server that owns a slot, according to the first server.
    ///
    /// # Errors
    /// When it does not answer, or no server owns the slot.
    pub fn owner(&self, slot: u16) -> Result<u16> {
        // `<id> <ip:port@bus> <flags> … <slots>`
        let nodes = self.text(1, &["CLUSTER", "NODES"])?;
        for line in nodes.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            let has = words.iter().skip(8).any(|range| {
                let (first, last) = range.split_once('-').unwrap_or((range, range));
                matches!((first.parse(), last.parse()), (Ok(first), Ok(last)) if (first..=last).contains(&slot))
            });
            if has {
                return Ok(self.map.server_of(words[1].split('@').next().unwrap_or_default()));
            }
        }
        bail!("no server has slot {slot}")
    }

    /// In a cluster: the replica of a master.
    ///
    /// # Errors
    /// When the master does not answer, or has none.
    pub fn replica_of(&self, master: u16) -> Result<u16> {
        let info = self.text(master, &["INFO", "replication"])?;
        // `slave0:ip=…,port=…,state=…`
        let fields = info.lines().find_map(|line| line.strip_prefix("slave0:"));
        let mut fields = fields.context("the master has no replica")?.split(',');
        let port = fields.find_map(|field| field.strip_prefix("port=")).context("a replica has a port")?;
        Ok(self.map.server_of(&format!("{}:{port}", self.map.host(master))))
    }

    /// With Sentinels: the master, according to the first Sentinel.
    ///
    /// # Errors
    /// When it does not answer.
    pub fn master(&self) -> Result<u16> {
        let reply = self.ask_sentinel(1, &["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster"])?;
        let Reply::Array(parts) = &reply else { bail!("no master: {}", reply.render()) };
        let parts: Vec<String> = parts.iter().filter_map(Reply::text).collect();
        Ok(self.map.server_of(&parts.join(":")))
    }

    fn command(&self, number: u16) -> Command {
        let program = Path::new("redis-server");
        match &self.namespaces {
            Some(namespaces) => namespaces.command(number, program),
            None => Command::new(program),
        }
    }

    fn signal(&self, number: u16, signal: Signal) -> Result<()> {
        let process = self.nodes[usize::from(number) - 1].process.as_ref();
        let process = process.with_context(|| format!("server {number} does not run"))?;
        // Nothing has waited for this child yet, so its process id cannot belong to another process.
        Ok(rustix::process::kill_process(Pid::from_child(process), signal)?)
    }

    /// Ends a server by a signal, and waits until its process has ended.
    fn end(&mut self, number: u16, signal: Signal) -> Result<()> {
        self.signal(number, signal)?;
        if let Some(mut process) = self.nodes[usize::from(number) - 1].process.take() {
            process.wait()?;
        }
        Ok(())
    }

    /// Waits until all faults of the past are over for the servers, too: see [`Nemesis::settled`].
    ///
    /// # Errors
    /// After a time limit, with the missing condition.
    pub fn settle(&mut self) -> Result<()> {
        wait::blocking("the servers have settled", || self.settled())
    }
}

impl Nemesis for Redises {
    fn map(&self) -> &Map {
        &self.map
    }

    fn inflict(&mut self, fault: &Fault) -> Result<()> {
        match fault {
            Fault::Kill(number) => self.end(*number, Signal::KILL),
            Fault::Stop(number) => self.end(*number, Signal::TERM),
            Fault::Freeze(number) => self.signal(*number, Signal::STOP),
            Fault::Wipe(number) => {
                self.end(*number, Signal::KILL)?;
                Ok(fs::remove_dir_all(self.dir.path().join(format!("node-{number}")))?)
            }
            fault => match &mut self.namespaces {
                Some(namespaces) => namespaces.inflict(fault),
                None => bail!("{fault:?}: this needs a network namespace for each server, and so root"),
            },
        }
    }

    fn heal(&mut self) -> Result<()> {
        if let Some(namespaces) = &mut self.namespaces {
            namespaces.heal()?;
        }
        for number in self.map.numbers() {
            if self.nodes[usize::from(number) - 1].process.is_some() {
                self.signal(number, Signal::CONT)?;
                continue;
            }
            let dir = self.dir.path().join(format!("node-{number}"));
            fs::create_dir_all(&dir)?;
            let (host, port) = (self.map.host(number), self.map.base_port(number).to_string());
            let mut redis = self.command(number);
            redis.args(["--bind", host, "--protected-mode", "no", "--port", &port]);
            redis.args(["--save", "", "--appendonly", "no", "--repl-diskless-sync-delay", "0", "--dir"]);
            redis.arg(&dir).args(&self.nodes[usize::from(number) - 1].arguments);
            self.nodes[usize::from(number) - 1].process = Some(quiet(&mut redis)?);
        }
        Ok(())
    }

    /// Every replica is connected to a master, and all servers and Sentinels agree on the masters.
    fn settled(&self) -> Result<()> {
        let (mut masters, mut followers) = (0, 0);
        for number in self.map.numbers() {
            let info = self.text(number, &["INFO", "replication"])?;
            if info.contains("role:master") {
                masters += 1;
            } else if info.contains("master_link_status:up") {
                followers += 1;
            }
            if self.sentinels.is_empty() {
                let info = self.text(number, &["CLUSTER", "INFO"])?;
                let works = info.contains("cluster_state:ok") && info.contains("cluster_slots_ok:16384");
                ensure!(works, "{info}");
                let nodes = self.text(number, &["CLUSTER", "NODES"])?;
                ensure!(!nodes.contains("fail") && !nodes.contains("disconnected"), "{nodes}");
            }
        }
        let expected = if self.sentinels.is_empty() { (MASTERS, MASTERS) } else { (1, 2) };
        ensure!((masters, followers) == expected, "{masters} masters, {followers} followers");
        if !self.sentinels.is_empty() {
            let master = self.master()?;
            let info = self.text(master, &["INFO", "replication"])?;
            ensure!(info.contains("role:master") && info.contains("connected_slaves:2"), "{info}");
            for number in self.map.numbers() {
                let fields = fields(&self.ask_sentinel(number, &["SENTINEL", "MASTER", "mymaster"])?);
                let has = |name: &str, value: &str| fields.get(name).is_some_and(|found| found == value);
                let well =
                    has("flags", "master") && has("num-slaves", "2") && has("num-other-sentinels", "2");
                ensure!(well, "{fields:?}");
            }
        }
        Ok(())
    }
}

/// The pairs of a flat array.
fn fields(reply: &Reply) -> BTreeMap<String, String> {
    let Reply::Array(items) = reply else { return BTreeMap::new() };
    let pairs = items.as_chunks::<2>().0.iter().filter_map(|pair| Some((pair[0].text()?, pair[1].text()?)));
    pairs.collect()
}

fn quiet(command: &mut Command) -> Result<Child> {
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn().with_context(|| format!("starting {command:?}: apt-get install redis-server"))
}

impl Drop for Redises {
    fn drop(&mut self) {
        let nodes = self.nodes.iter_mut().filter_map(|node| node.process.as_mut());
        for process in nodes.chain(&mut self.sentinels) {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
