//! Real servers, each as a process, in a temporary directory.
//!
//! A [`Cluster`] follows the steps of an operator: `kvorum dev --prepare` creates the directories, then each server is
//! started, and `kvorum cluster create` makes them a cluster. It sends signals only to processes that it started, by their
//! handles. It leaves no process behind: dropping it kills them, and they end when their parent does. When a test fails, it
//! prints the end of each server's log.
//!
//! All waiting is for a condition with a time limit, never for a fixed time.

pub mod compose;
pub mod dev;
pub mod image;
mod placement;
pub mod proxy;
pub mod tls;

use std::fs::{File, OpenOptions};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::AtomicU16;

use anyhow::{Context, Result, anyhow, bail, ensure};
use kvorum_platform::process::{ProcessState, state_of};
use rustix::process::{Pid, Signal};

use crate::client::addresses::{Map, join};
use crate::client::connection::{Connection, Value};
use crate::client::{Client, SlotRange};
use crate::fault::disk::Disk;
use crate::fault::memory::MemoryGroup;
use crate::fault::namespaces::Namespaces;
use crate::fault::proxy::Proxies;
use crate::fault::{Fault, Nemesis};
use crate::os::binary;
use crate::os::ports::PortBlock;
use crate::wait::{self, Fatal};

const LOOPBACK: &str = "127.0.0.1";
/// Sentinel port of server 1 of a playground, unless it is configured.
const USUAL_SENTINEL_PORT: u16 = 26_379;
/// Distance from the first port of a cluster to its leader ports.
const LEADER_PORTS: u16 = 900;
const LOG_TAIL_LINES: usize = 40;

/// The settings of servers in [`Network::Namespaces`], whose peers and clients are on other machines.
pub const REMOTE_SETTINGS: [&str; 2] = [tls::SETTINGS[0], "protected-mode = false"];

/// The setting with which a connection continues after a rejected SELECT, as in Redis.
pub const LENIENT_SELECT: &str = "endpoint-strict-select = false";

/// The setting with which endpoints and proxies return `CROSSSLOT`.
pub const NO_CROSS_SLOT: &str = "cross-slot = \"no\"";

/// The cluster to start.
#[derive(Clone, Debug)]
pub struct Shape {
    /// Number of servers.
    pub servers: u16,
    /// Number of further servers, which belong to no cluster. They are prepared, but start only when the test starts them.
    pub spares: u16,
    /// Number of shards.
    pub shards: u16,
    /// `cluster` or `standalone`.
    pub mode: &'static str,
    /// `quorum-fsync`, `quorum-memory` or `none`.
    pub durability: &'static str,
    /// Lines added to the configuration of every server.
    pub settings: Vec<String>,
    /// The network between the servers.
    pub network: Network,
    /// The host name or address of servers on the loopback interface.
    pub host: &'static str,
    /// The disks of the servers.
    pub disks: Disks,
    /// Whether every server has a leader port.
    pub leader_ports: bool,
    /// Whether every server has a unix socket.
    pub unix_sockets: bool,
    /// The bytes of memory to which the kernel limits each server on the loopback interface. Needs root.
    pub memory: Option<u64>,
}

/// The disks of the servers.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Disks {
    /// All servers use the disk of this machine.
    #[default]
    Shared,
    /// Each server has a [`Disk`] of this many bytes. Needs root.
    Own(u64),
    /// This server has a [thin](Disk::thin) disk, backed by this many bytes. Needs root.
    Thin(u16, u64),
}

/// The network between the servers of a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Network {
    /// The servers connect to each other directly on the loopback interface.
    #[default]
    Direct,
    /// A TCP proxy for each ordered pair of servers, which can cut and delay.
    Proxied,
    /// A network namespace for each server. Needs root.
    Namespaces,
}

impl Default for Shape {
    /// Three servers, three shards, `quorum-fsync`: the cluster that `kvorum dev` creates.
    fn default() -> Shape {
        Shape {
            servers: 3,
            spares: 0,
            shards: 3,
            mode: "cluster",
            durability: "quorum-fsync",
            settings: Vec::new(),
            network: Network::Direct,
            host: LOOPBACK,
            disks: Disks::Shared,
            leader_ports: false,
            unix_sockets: false,
            memory: None,
        }
    }
}

impl Shape {
    /// `servers` servers that clients use like one plain Redis.
    pub fn standalone(servers: u16, durability: &'static str) -> Shape {
        Shape { servers, shards: 1, mode: "standalone", durability, ..Shape::default() }
    }

    /// The same with a leader port and a unix socket on every server.
    #[must_use]
    pub fn with_leader_endpoints(self) -> Shape {
        Shape { leader_ports: true, unix_sockets: true, ..self }
    }
}

/// A running cluster. Servers have numbers from 1, shards from 0.
#[derive(Debug)]
pub struct Cluster {
    shape: Shape,
    program: PathBuf,
    map: Map,
    servers: Vec<Server>,
    wires: Wires,
    /// Faults since the last healing, which restarts or continues their servers.
    harmed: Vec<Fault>,
    ports: PortBlock,
    proxies_started: AtomicU16,
    disks: Vec<(u16, Disk)>,
    keep: bool,
    dir: Option<tempfile::TempDir>,
    /// Holds the unix sockets. The path of `dir` may be too long for them.
    socket_dir: Option<tempfile::TempDir>,
}

/// The network between the servers, when the test controls it.
#[derive(Debug)]
enum Wires {
    Direct,
    Proxied(Proxies),
    Namespaces(Namespaces),
}

#[derive(Debug)]
struct Server {
    number: u16,
    config: PathBuf,
    program: PathBuf,
    process: Option<Child>,
    /// Number of boots of its machine, as the server is told.
    boots: u32,
    /// How far its wall clock is ahead, in milliseconds, as the server is told.
    clock_offset_ms: i64,
    group: Option<MemoryGroup>,
}

impl Cluster {
    /// Starts a cluster with the program under test and waits until every shard serves.
    ///
    /// # Errors
    /// When a step fails or takes longer than [`wait::TIMEOUT`]; the servers' logs are printed then.
    pub async fn start(shape: Shape) -> Result<Cluster> {
        Cluster::start_program(binary::kvorum(), shape).await
    }

    /// Like [`Cluster::start`], with another program.
    ///
    /// # Errors
    /// Like [`Cluster::start`].
    pub async fn start_program(program: &Path, shape: Shape) -> Result<Cluster> {
        let mut cluster = Cluster::prepare(program, shape)?;
        let started = cluster.bring_up().await;
        if started.is_err() {
            cluster.print_logs();
        }
        started.map(|()| cluster)
    }

    /// Prepares the servers of a cluster without starting them.
    ///
    /// # Errors
    /// When a step fails.
    pub fn prepare(program: &Path, shape: Shape) -> Result<Cluster> {
        // Below `target`, because /tmp is often in memory, where syncs are free and tests of them prove nothing.
        let place = binary::target_dir().join("clusters");
        std::fs::create_dir_all(&place).with_context(|| format!("{}", place.display()))?;
        let dir =
            tempfile::Builder::new().prefix("cluster-").tempdir_in(place).context("making a directory")?;
        let ports = PortBlock::take()?;
        let base = ports.base();
        let standalone = shape.mode == "standalone";
        let numbers = 1..=shape.servers + shape.spares;
        let loopback = Map::new(
            numbers.clone().map(|_| shape.host.to_owned()).collect(),
            shape.shards,
            standalone,
            base,
        );
        let (wires, map) = match shape.network {
            Network::Direct => (Wires::Direct, loopback),
            Network::Proxied => (Wires::Proxied(Proxies::start(&loopback)?), loopback),
            Network::Namespaces => {
                let namespaces = Namespaces::make(shape.servers + shape.spares)?;
                let hosts = numbers.map(|number| namespaces.address(number)).collect();
                (Wires::Namespaces(namespaces), Map::new(hosts, shape.shards, standalone, base))
            }
        };
        let socket_dir = shape.unix_sockets.then(tempfile::tempdir).transpose()?;
        let mut cluster = Cluster {
            shape,
            program: program.to_owned(),
            map,
            servers: Vec::new(),
            wires,
            harmed: Vec::new(),
            ports,
            proxies_started: AtomicU16::new(0),
            disks: Vec::new(),
            keep: std::env::var_os("KVORUM_KEEP").is_some(),
            dir: Some(dir),
            socket_dir,
        };
        let data = cluster.dir().to_owned();
        let Shape { servers, spares, shards, mode, durability, .. } = &cluster.shape;
        let arguments = [
            ("--servers", (servers + spares).to_string()),
            ("--shards", shards.to_string()),
            ("--base-port", base.to_string()),
            ("--durability", (*durability).to_owned()),
            ("--mode", (*mode).to_owned()),
        ];
        let mut prepare = Command::new(program);
        prepare.args(["dev", "--prepare", "--data"]).arg(&data);
        for (flag, value) in &arguments {
            prepare.args([*flag, value]);
        }
        succeed(&mut prepare)?;
        let mut settings = cluster.shape.settings.clone();
        if cluster.shape.network == Network::Namespaces {
            cluster.make_tls_files()?;
            settings.extend(REMOTE_SETTINGS.map(str::to_owned));
        }
        for number in 1..=servers + spares {
            let config = data.join(format!("server-{number}")).join("kvorum.toml");
            let mut text =
                std::fs::read_to_string(&config).with_context(|| format!("{}", config.display()))?;
            let host = cluster.map.host(number);
            // Servers listen on IP addresses, so a host name replaces only the first one in the file: `announce-host`.
            text = if host.parse::<IpAddr>().is_ok() {
                text.replace(LOOPBACK, host)
            } else {
                text.replacen(LOOPBACK, host, 1)
            };
            // Set in the file and not by a flag, because programs without this flag are measured, too.
            let usual = format!("sentinel-port = {}\n", USUAL_SENTINEL_PORT + number - 1);
            let own = format!("sentinel-port = {}\n", cluster.ports.sentinel() + number - 1);
            text = text.replace(&usual, &own);
            if cluster.shape.leader_ports {
                text.push_str(&format!("endpoint-port = {}\n", base + LEADER_PORTS + number));
            }
            if cluster.shape.unix_sockets {
                text.push_str(&format!("unixsocket = \"{}\"\n", cluster.unix_socket(number)));
            }
            for line in &settings {
                text.push_str(line);
                text.push('\n');
            }
            if let Wires::Proxied(proxies) = &cluster.wires {
                text.push_str("[peer-addresses]\n");
                for (to, proxy) in proxies.from(number) {
                    text.push_str(&format!("\"{}\" = \"{proxy}\"\n", cluster.map.peer_addr(to)));
                }
            }
            std::fs::write(&config, text)?;
            let disk = match cluster.shape.disks {
                Disks::Own(bytes) => Some(Disk::mount(&cluster.server_dir(number), bytes)?),
                Disks::Thin(thin, bytes) if thin == number => {
                    Some(Disk::thin(&cluster.server_dir(number), bytes)?)
                }
                Disks::Shared | Disks::Thin(..) => None,
            };
            cluster.disks.extend(disk.map(|disk| (number, disk)));
            let name = format!("kvorum-test-{}-{base}-{number}", std::process::id());
            let group = cluster.shape.memory.map(|bytes| MemoryGroup::make(&name, bytes));
            cluster.servers.push(Server {
                number,
                config,
                program: program.to_owned(),
                process: None,
                boots: 1,
                clock_offset_ms: 0,
                group: group.transpose()?,
            });
        }
        Ok(cluster)
    }

    /// Starts the servers of a prepared cluster, creates it, and waits until every shard serves.
    ///
    /// # Errors
    /// When a step fails.
    pub async fn bring_up(&mut self) -> Result<()> {
        self.spawn_founders().await?;
        succeed(&mut self.create())?;
        self.ready().await
    }

    /// Starts all servers that are members from the beginning, and waits until they listen.
    ///
    /// # Errors
    /// When a server does not start.
    pub async fn spawn_founders(&mut self) -> Result<()> {
        for number in self.numbers() {
            self.spawn(number)?;
        }
        for number in self.numbers() {
            self.listens(number).await?;
        }
        Ok(())
    }

    /// The command `kvorum cluster create`, which makes the servers a cluster. Each has a replica of each shard.
    pub fn create(&self) -> Command {
        let peers: Vec<String> = self.numbers().map(|n| self.peer_addr(n)).collect();
        let mut create = self.kvorum(&["cluster", "create", "--servers", &peers.join(",")]);
        create.args(["--shards", &self.shape.shards.to_string()]);
        create.args(["--replicas", &self.shape.servers.to_string()]);
        create.args(["--durability", self.shape.durability, "--mode", self.shape.mode]);
        create
    }

    /// A command that runs the program under test with these arguments.
    pub fn kvorum(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.args(args).envs(
            Some(self.tls_file("secret"))
                .filter(|file| file.exists())
                .map(|file| ("KVORUM_CLUSTER_SECRET_FILE", file)),
        );
        command
    }

    /// The numbers of the servers that are members from the beginning.
    pub fn numbers(&self) -> std::ops::RangeInclusive<u16> {
        1..=self.shape.servers
    }

    /// The shape that it was started with.
    pub fn shape(&self) -> &Shape {
        &self.shape
    }

    /// The directory with a folder for each server.
    pub fn dir(&self) -> &Path {
        self.dir.as_ref().expect("the directory goes when the cluster goes").path()
    }

    /// The folder of a server, with its configuration and data. Its output is in `server-<n>.log` beside it.
    pub fn server_dir(&self, number: u16) -> PathBuf {
        self.dir().join(format!("server-{number}"))
    }

    /// The addresses of the servers.
    pub fn map(&self) -> &Map {
        &self.map
    }

    /// The first client port of a server.
    pub fn base_port(&self, number: u16) -> u16 {
        self.map.base_port(number)
    }

    /// `host:port` at which a server serves clients of Redis Sentinel.
    pub fn sentinel_addr(&self, number: u16) -> String {
        join(self.map.host(number), self.ports.sentinel() + number - 1)
    }

    /// `host:port` of the leader port of a server, if the shape has these ports.
    pub fn leader_port(&self, number: u16) -> String {
        join(self.map.host(number), self.ports.base() + LEADER_PORTS + number)
    }

    /// A plain connection to the endpoint (the leader port) of a server.
    ///
    /// # Errors
    /// An error of the operating system.
    pub async fn connect_endpoint(&self, number: u16) -> Result<Connection> {
        let addr = self.leader_port(number);
        Connection::open(&addr).await.with_context(|| format!("connecting to {addr}"))
    }

    /// The path of the unix socket of a server.
    ///
    /// # Panics
    /// When the shape has no unix sockets.
    pub fn unix_socket(&self, number: u16) -> String {
        let dir = self.socket_dir.as_ref().expect("the shape has unix sockets");
        format!("{}/{number}", dir.path().display())
    }

    /// The ways to the leader besides its data port: its own leader port, the leader port of the next server,
    /// which is a follower, and its unix socket.
    ///
    /// # Errors
    /// When there is no leader.
    pub async fn leader_endpoints(&self) -> Result<[String; 3]> {
        let leader = self.server_of(&self.leader(0).await?);
        let next = leader % self.shape.servers + 1;
        Ok([self.leader_port(leader), self.leader_port(next), self.unix_socket(leader)])
    }

    /// `host:port` of the HTTP port of a server.
    pub fn http_addr(&self, number: u16) -> String {
        join(self.map.host(number), self.base_port(number) + 99)
    }

    /// `host:port` of the peer port of a server.
    pub fn peer_addr(&self, number: u16) -> String {
        self.map.peer_addr(number)
    }

    /// `host:port` at which a server serves a shard.
    pub fn addr(&self, number: u16, shard: u16) -> String {
        self.map.addr(number, shard)
    }

    /// All client addresses, including those of stopped servers.
    pub fn addrs(&self) -> Vec<String> {
        self.map.addrs()
    }

    /// The number of the server at a client address.
    ///
    /// # Panics
    /// When the address does not belong to this cluster.
    pub fn server_of(&self, addr: &str) -> u16 {
        self.map.server_of(addr)
    }

    /// A client that may connect to any server first.
    pub fn client(&self) -> Client {
        self.map.client()
    }

    /// A connection to a server's port of a shard.
    ///
    /// # Errors
    /// An error of the operating system.
    pub async fn connect(&self, number: u16, shard: u16) -> Result<Connection> {
        self.map.connect(number, shard).await
    }

    /// Servers whose process this test has not ended.
    pub fn running(&self) -> Vec<u16> {
        self.servers.iter().filter(|server| server.process.is_some()).map(|server| server.number).collect()
    }

    /// Process id of a running server.
    pub fn pid(&self, number: u16) -> Option<u32> {
        self.server(number).process.as_ref().map(Child::id)
    }

    /// Kills a server at once (SIGKILL) and waits until its process has ended.
    ///
    /// # Errors
    /// When the server does not run.
    pub fn kill(&mut self, number: u16) -> Result<()> {
        self.kill_together(&[number])
    }

    /// Kills several servers at the same moment, then waits until their processes have ended.
    ///
    /// # Errors
    /// When one of them does not run; the others are still killed.
    pub fn kill_together(&mut self, numbers: &[u16]) -> Result<()> {
        let signalled: Vec<Result<()>> = numbers.iter().map(|&n| self.signal(n, Signal::KILL)).collect();
        for &number in numbers {
            if let Some(mut process) = self.server_mut(number).process.take() {
                process.wait().context("waiting for a killed server")?;
            }
        }
        signalled.into_iter().collect()
    }

    /// Freezes a server (SIGSTOP): it keeps its connections and does nothing.
    ///
    /// # Errors
    /// When the server does not run.
    pub fn freeze(&mut self, number: u16) -> Result<()> {
        self.signal(number, Signal::STOP)?;
        // A busy machine may let it run on for a moment.
        let pid = self.pid(number).context("it runs")?;
        let is_stopped = || state_of(pid) == ProcessState::Stopped;
        wait::blocking(&format!("server {number} is suspended"), is_stopped)
    }

    /// Continues a frozen server (SIGCONT).
    ///
    /// # Errors
    /// When the server does not run.
    pub fn thaw(&mut self, number: u16) -> Result<()> {
        self.signal(number, Signal::CONT)
    }

    /// Shuts a server down (SIGTERM) and waits until its process has ended.
    ///
    /// # Errors
    /// When the server does not run, or still runs after [`wait::TIMEOUT`].
    pub async fn stop(&mut self, number: u16) -> Result<ExitStatus> {
        self.signal(number, Signal::TERM)?;
        self.exit_of(number).await
    }

    /// Waits until the process of a server ends by itself.
    ///
    /// # Errors
    /// When the server does not run, or still runs after [`wait::TIMEOUT`].
    pub async fn exit_of(&mut self, number: u16) -> Result<ExitStatus> {
        let process = self.server_mut(number).process.as_mut();
        let process = process.with_context(|| format!("server {number} does not run"))?;
        let status =
            wait::until(&format!("server {number} exits"), async || process.try_wait().transpose()).await??;
        self.server_mut(number).process = None;
        Ok(status)
    }

    /// Starts a server that does not run, and returns at once.
    ///
    /// # Errors
    /// When the server runs already, or the program cannot be started.
    pub fn spawn(&mut self, number: u16) -> Result<()> {
        let log = self.open_log(number)?;
        let program = self.server(number).program.clone();
        ensure!(self.server(number).process.is_none(), "server {number} runs already");
        let mut command = match &self.wires {
            Wires::Namespaces(namespaces) => namespaces.command(number, &program),
            Wires::Direct | Wires::Proxied(_) => match &self.server(number).group {
                Some(group) => group.command(&program),
                None => Command::new(program),
            },
        };
        let server = self.server_mut(number);
        command.arg("server").arg("--config").arg(&server.config);
        command.arg("--exit-with-parent").arg(std::process::id().to_string());
        remove_test_variables(&mut command);
        // Stops are fast unless a test sets the drain time. Earlier versions ignore the variable.
        if !std::fs::read_to_string(&server.config).is_ok_and(|text| text.contains("shutdown-drain-ms")) {
            command.env("KVORUM_SHUTDOWN_DRAIN_MS", "0");
        }
        command.env("KVORUM_BOOT_ID", format!("machine-{number}-boot-{}", server.boots));
        command.env("KVORUM_CLOCK_OFFSET_MS", server.clock_offset_ms.to_string());
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        server.process = Some(command.spawn().with_context(|| format!("starting server {number}"))?);
        Ok(())
    }

    /// Chooses the program with which a server starts from now on. Commands of operators use the one that was chosen last.
    pub fn set_program(&mut self, number: u16, program: &Path) {
        self.set_client_program(program);
        self.server_mut(number).program = program.to_owned();
    }

    /// Sets the binary of later proxies and administrative commands.
    pub fn set_client_program(&mut self, program: &Path) {
        self.program = program.to_owned();
    }

    /// Kills a server like a power failure: at its next start the server finds that its machine was booted, too. Data that
    /// it had not synced are still there, but the server cannot know that.
    ///
    /// # Errors
    /// When the server does not run.
    pub fn lose_power(&mut self, number: u16) -> Result<()> {
        self.kill(number)?;
        self.server_mut(number).boots += 1;
        Ok(())
    }

    /// Sets how far the wall clock of a server is ahead (or behind, when negative), from its next start on.
    pub fn set_clock(&mut self, number: u16, offset_ms: i64) {
        self.server_mut(number).clock_offset_ms = offset_ms;
    }

    /// The separate file system of a server.
    ///
    /// # Errors
    /// When the server has none.
    pub fn disk(&self, number: u16) -> Result<&Disk> {
        let disk = self.disks.iter().find(|(of, _)| *of == number).map(|(_, disk)| disk);
        disk.with_context(|| format!("server {number} has no disk of its own"))
    }

    /// Keeps logs and data when this is dropped.
    pub fn keep(&mut self) {
        self.keep = true;
    }

    /// Removes all files of a stopped server except its configuration: it starts as a new server.
    ///
    /// # Errors
    /// When the server runs, or the files cannot be removed.
    pub fn wipe(&mut self, number: u16) -> Result<()> {
        ensure!(self.server(number).process.is_none(), "server {number} runs");
        for entry in std::fs::read_dir(self.server_dir(number))? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                std::fs::remove_dir_all(entry.path())?;
            } else if entry.path() != self.server(number).config {
                std::fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    /// Removes one of the data files of a stopped server.
    fn forget(&self, number: u16, choice: u64) -> Result<()> {
        let mut folders = vec![self.server_dir(number)];
        let mut files = Vec::new();
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(folder)? {
                let entry = entry?;
                if entry.file_type()?.is_dir() {
                    folders.push(entry.path());
                } else if entry.path() != self.server(number).config {
                    files.push(entry.path());
                }
            }
        }
        // The order of a directory is accidental.
        files.sort();
        ensure!(!files.is_empty(), "server {number} has no data");
        Ok(std::fs::remove_file(&files[(choice % files.len() as u64) as usize])?)
    }

    /// Waits until a server listens on its peer port.
    ///
    /// # Errors
    /// After [`wait::TIMEOUT`], or when its process has ended.
    pub async fn listens(&mut self, number: u16) -> Result<()> {
        let peer = self.peer_addr(number);
        self.wait(&format!("server {number} listens on {peer}"), async |cluster: &mut Cluster| {
            cluster.check_running(number)?;
            tokio::net::TcpStream::connect(&peer).await.context("connecting")?;
            Ok(())
        })
        .await
    }

    /// Waits until every shard has a leader that serves, and all running servers agree on each leader.
    ///
    /// # Errors
    /// After [`wait::TIMEOUT`], with the last missing condition.
    pub async fn ready(&mut self) -> Result<()> {
        self.wait("the cluster serves", async |cluster: &mut Cluster| {
            for number in cluster.running() {
                cluster.check_running(number)?;
            }
            cluster.map.serves(&cluster.running()).await
        })
        .await
    }

    /// Waits until every replica of every shard runs, is connected, and has applied what its leader has by now, according to
    /// `kvorum cluster status`. Clients may go on writing.
    ///
    /// # Errors
    /// After [`wait::TIMEOUT`], with the last missing condition.
    pub async fn caught_up(&mut self) -> Result<()> {
        let mut before = None;
        self.wait("all replicas have caught up", async |cluster: &mut Cluster| {
            let status = cluster.status()?;
            let before = match &before {
                Some(before) => before,
                None => before.insert(cluster.map.applied(&status)?),
            };
            cluster.map.has_applied(&status, before)
        })
        .await
    }

    /// The output of `kvorum cluster status --json` for the first running server.
    ///
    /// # Errors
    /// When the command fails.
    pub fn status(&self) -> Result<serde_json::Value> {
        self.status_of(*self.running().first().context("no server runs")?)
    }

    /// Like [`status`](Self::status), for one given server.
    ///
    /// # Errors
    /// When the command fails.
    pub fn status_of(&self, number: u16) -> Result<serde_json::Value> {
        self.told_by("status", number)
    }

    /// Changes the cgroup limit of a server, which may be running.
    ///
    /// # Errors
    /// When the shape has no memory limit, or the kernel rejects the new one.
    pub fn resize_memory(&self, number: u16, bytes: u64) -> Result<()> {
        self.server(number).group.as_ref().context("the server has no cgroup")?.set_limit(bytes)
    }

    /// The failover timeline of a server, from `kvorum cluster events`.
    ///
    /// # Errors
    /// When the command fails.
    pub fn events_of(&self, number: u16) -> Result<serde_json::Value> {
        self.told_by("events", number)
    }

    /// The output of `kvorum cluster WHAT --json` for a server.
    fn told_by(&self, what: &str, number: u16) -> Result<serde_json::Value> {
        let mut ask = self.kvorum(&["cluster", what, "--json", "--server", &self.peer_addr(number)]);
        serde_json::from_str(&succeed(&mut ask)?).with_context(|| format!("cluster {what} printed no JSON"))
    }

    /// Runs `kvorum cluster handover`, after which another replica leads the shard.
    ///
    /// # Errors
    /// When the command fails.
    pub fn handover(&self, shard: u16) -> Result<()> {
        let any = *self.running().first().context("no server runs")?;
        let (server, shard) = (self.peer_addr(any), shard.to_string());
        let mut handover = self.kvorum(&["cluster", "handover", "--server", &server, "--shard", &shard]);
        succeed(&mut handover).map(drop)
    }

    /// `host:port` of the leader of a shard. All running servers must agree on it, and it must run.
    ///
    /// # Errors
    /// When they do not agree, or a server does not answer.
    pub async fn leader(&self, shard: u16) -> Result<String> {
        self.map.leader(&self.running(), shard).await
    }

    /// The ranges of slots, according to the first running server; in standalone mode one range of all slots.
    ///
    /// # Errors
    /// When the server does not answer.
    pub async fn ranges(&self) -> Result<Vec<SlotRange>> {
        self.map.ranges(&self.running()).await
    }

    /// The ranges of slots of a shard.
    ///
    /// # Errors
    /// When no server answers.
    pub async fn slots_of(&self, shard: u16) -> Result<Vec<(u16, u16)>> {
        self.map.slots_of(&self.running(), shard).await
    }

    /// The whole log of a server so far.
    pub fn log(&self, number: u16) -> String {
        let bytes = std::fs::read(self.log_path(number)).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// [`wait::until`], which also prints the servers' logs when it fails.
    ///
    /// # Errors
    /// After [`wait::TIMEOUT`], with the last reason why it did not hold.
    pub async fn wait(
        &mut self,
        what: &str,
        mut condition: impl AsyncFnMut(&mut Cluster) -> Result<()>,
    ) -> Result<()> {
        wait::until(what, async || condition(self).await).await.inspect_err(|_| self.print_logs())
    }

    /// The servers that ended though the test has not ended them, since the last call. They do not run again by themselves.
    pub fn ended_by_themselves(&mut self) -> Vec<(u16, ExitStatus)> {
        let mut ended = Vec::new();
        for server in &mut self.servers {
            let status = server.process.as_mut().and_then(|process| process.try_wait().ok().flatten());
            if let Some(status) = status {
                server.process = None;
                ended.push((server.number, status));
            }
        }
        ended
    }

    fn check_running(&mut self, number: u16) -> Result<()> {
        let ended = match self.server_mut(number).process.as_mut() {
            Some(process) => process.try_wait()?,
            None => bail!("server {number} does not run"),
        };
        match ended {
            Some(status) => Err(anyhow!("server {number} ended by itself: {status}").context(Fatal)),
            None => Ok(()),
        }
    }

    fn signal(&self, number: u16, signal: Signal) -> Result<()> {
        // Nothing has waited for this child yet, so its process id cannot belong to another process.
        let pid = self.pid(number).and_then(|pid| Pid::from_raw(pid.try_into().ok()?));
        let pid = pid.with_context(|| format!("server {number} does not run"))?;
        rustix::process::kill_process(pid, signal).with_context(|| format!("signalling server {number}"))
    }

    fn server(&self, number: u16) -> &Server {
        &self.servers[usize::from(number) - 1]
    }

    fn server_mut(&mut self, number: u16) -> &mut Server {
        &mut self.servers[usize::from(number) - 1]
    }

    fn log_path(&self, number: u16) -> PathBuf {
        self.dir().join(format!("server-{number}.log"))
    }

    fn open_log(&self, number: u16) -> Result<File> {
        let path = self.log_path(number);
        OpenOptions::new()
            .create(true)
            .append(true)
            .open(&path)
            .with_context(|| format!("{}", path.display()))
    }

    /// Prints the end of each server's log to standard error.
    pub fn print_logs(&self) {
        for server in &self.servers {
            print_log_tail(&format!("server {}", server.number), &self.log(server.number));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for server in &mut self.servers {
            if let Some(mut process) = server.process.take() {
                // SIGKILL ends a frozen process, too.
                let _ = process.kill();
                let _ = process.wait();
            }
        }
        if std::thread::panicking() {
            self.print_logs();
        }
        let disks = std::mem::take(&mut self.disks);
        if self.keep
            && let Some(dir) = self.dir.take()
        {
            for (number, disk) in disks {
                if let Err(error) = disk.keep() {
                    eprintln!("cannot keep the data of server {number}: {error:#}");
                }
            }
            eprintln!("kept {}", dir.keep().display());
        }
    }
}

impl Nemesis for Cluster {
    fn map(&self) -> &Map {
        &self.map
    }

    fn inflict(&mut self, fault: &Fault) -> Result<()> {
        match fault {
            Fault::Kill(number) => self.kill(*number)?,
            Fault::Stop(number) => {
                self.signal(*number, Signal::TERM)?;
                if let Some(mut process) = self.server_mut(*number).process.take() {
                    process.wait().context("waiting for a stopped server")?;
                }
            }
            Fault::Freeze(number) => self.freeze(*number)?,
            Fault::Wipe(number) => {
                self.kill(*number)?;
                self.wipe(*number)?;
            }
            Fault::Forget(number, choice) => {
                self.kill(*number)?;
                self.forget(*number, *choice)?;
            }
            Fault::LosePower(number) => self.lose_power(*number)?,
            Fault::Skew(number, ahead_ms) => {
                self.kill(*number)?;
                self.set_clock(*number, *ahead_ms);
                self.spawn(*number)?;
            }
            Fault::Fill(number) => self.disk(*number)?.leave(1 << 20)?,
            fault => match &mut self.wires {
                Wires::Direct => bail!("{fault:?}: nothing of ours lies between these servers"),
                Wires::Proxied(proxies) => proxies.inflict(fault)?,
                Wires::Namespaces(namespaces) => namespaces.inflict(fault)?,
            },
        }
        self.harmed.push(fault.clone());
        Ok(())
    }

    fn heal(&mut self) -> Result<()> {
        match &mut self.wires {
            Wires::Direct => {}
            Wires::Proxied(proxies) => proxies.heal(),
            Wires::Namespaces(namespaces) => namespaces.heal()?,
        }
        // Several faults may have met the same server, and the last one may have ended its process.
        let harmed = std::mem::take(&mut self.harmed);
        for fault in &harmed {
            match fault {
                Fault::Freeze(number) if self.pid(*number).is_some() => self.thaw(*number)?,
                Fault::Skew(number, _) => {
                    self.set_clock(*number, 0);
                    if self.pid(*number).is_some() {
                        self.kill(*number)?;
                    }
                }
                Fault::Fill(number) => self.disk(*number)?.clear()?,
                _ => {}
            }
        }
        for fault in harmed {
            let (Fault::Kill(number)
            | Fault::Stop(number)
            | Fault::Wipe(number)
            | Fault::Forget(number, _)
            | Fault::LosePower(number)
            | Fault::Skew(number, _)) = fault
            else {
                continue;
            };
            if self.pid(number).is_none() {
                self.spawn(number)?;
            }
        }
        Ok(())
    }

    fn settled(&self) -> Result<()> {
        // Clients may go on writing.
        let before = self.map.applied(&self.status()?)?;
        let status = self.status()?;
        self.map.keeps_members(&status)?;
        self.map.has_applied(&status, &before)
    }
}

/// Hides the variables that configure tests from a process, which would read them as settings.
fn remove_test_variables(command: &mut Command) {
    // The known bug that a test wants to find must reach the server; see the crate `kvorum-bugs`.
    let is_foreign = |name: &str| name.starts_with("KVORUM_") && name != "KVORUM_BUG";
    for (name, _) in std::env::vars().filter(|(name, _)| is_foreign(name)) {
        command.env_remove(name);
    }
}

fn print_log_tail(process: &str, log: &str) {
    let lines: Vec<&str> = log.lines().collect();
    let tail = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
    eprintln!("--- {process}: last {} of {} log lines", tail.len(), lines.len());
    for line in tail {
        eprintln!("    {line}");
    }
}

/// Runs a command to its end and returns its output.
///
/// # Errors
/// When the command fails, with its output.
pub fn succeed(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("starting {command:?}"))?;
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    ensure!(output.status.success(), "{command:?} failed ({}):\n{out}{err}", output.status);
    Ok(out.into_owned())
}

/// The fields of an INFO reply, with their values.
///
/// # Panics
/// When the reply is not a text.
pub fn info_fields(reply: &Value) -> std::collections::BTreeMap<String, String> {
    let text = reply.text().expect("INFO answers with text");
    let fields = text.lines().filter_map(|line| line.trim_end().split_once(':'));
    fields.map(|(field, value)| (field.to_owned(), value.to_owned())).collect()
}
