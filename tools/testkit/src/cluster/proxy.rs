//! `kvorum proxy` as a process in front of a [`Cluster`], and the choice between it and a server's endpoint.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::Ordering;

use anyhow::{Context, Result, anyhow, ensure};
use rustix::process::{Pid, Signal};
use tokio::net::TcpStream;

use super::{Cluster, LOOPBACK, ProcessState, Wires, print_log_tail, remove_test_variables, state_of};
use crate::client::addresses::join;
use crate::client::connection::Connection;
use crate::fault::memory::MemoryGroup;
use crate::os::wine;
use crate::wait::{self, Fatal};

/// Offsets from the first port of a cluster. Each proxy takes two ports.
const PORTS: std::ops::Range<u16> = 920..990;

/// Where a plain client connects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Via {
    /// The endpoint port of a server.
    Endpoint,
    /// A `kvorum proxy`.
    Proxy,
}

impl Via {
    /// Its name on command lines and in reports.
    pub fn name(self) -> &'static str {
        match self {
            Via::Endpoint => "endpoint",
            Via::Proxy => "proxy",
        }
    }
}

/// The binary that runs a proxy.
#[derive(Clone, Debug, Default)]
pub enum ProxyProgram {
    /// That of the servers.
    #[default]
    OfServers,
    /// This `kvorum-proxy.exe`, under Wine.
    Windows(PathBuf),
}

impl ProxyProgram {
    /// The command of a proxy that ends with this process.
    fn command(&self, cluster: &Cluster, group: Option<&MemoryGroup>) -> Result<Command> {
        match self {
            ProxyProgram::OfServers => {
                // Not `Cluster::kvorum`: a proxy must work without the cluster secret.
                let program = &cluster.program;
                let mut command = group.map_or_else(|| Command::new(program), |group| group.command(program));
                command
                    .args(["proxy", "--exit-with-parent", &std::process::id().to_string()])
                    .stdin(Stdio::null());
                Ok(command)
            }
            ProxyProgram::Windows(program) => {
                let mut command = wine::command(program)?;
                // The clients of a test are not processes of a Windows user.
                command.args(["--child", "--protected-mode=no"]).stdin(Stdio::piped());
                Ok(command)
            }
        }
    }
}

/// A running `kvorum proxy`. Dropping this kills it.
#[derive(Debug)]
pub struct Proxy {
    process: Child,
    port: u16,
    log: PathBuf,
    _group: Option<MemoryGroup>,
}

impl Proxy {
    /// Starts a proxy with all servers as seeds and with additional flags, and waits until it listens. If the
    /// servers have a memory limit, the proxy gets half of it.
    ///
    /// # Errors
    /// When it exits or does not listen; with its log.
    pub async fn start(cluster: &Cluster, flags: &[&str]) -> Result<Proxy> {
        Proxy::start_program(cluster, &ProxyProgram::OfServers, flags).await
    }

    /// Like [`Proxy::start`], with this binary.
    ///
    /// # Errors
    /// Like [`Proxy::start`].
    pub async fn start_program(cluster: &Cluster, program: &ProxyProgram, flags: &[&str]) -> Result<Proxy> {
        let mut seeds: Vec<String> = cluster.numbers().map(|number| cluster.addr(number, 0)).collect();
        // `--upstream-addresses` does not apply to seeds, so the proxy could bypass a partition through them.
        if let Wires::Proxied(relays) = &cluster.wires {
            for seed in &mut seeds {
                *seed = relays.relay_of(seed).context("the seed has no relay")?.to_string();
            }
        }
        Proxy::launch(cluster, program, &seeds, flags).await
    }

    /// Like [`Proxy::start`], with these seed addresses.
    ///
    /// # Errors
    /// Like [`Proxy::start`].
    pub async fn start_with_seeds(cluster: &Cluster, seeds: &[String], flags: &[&str]) -> Result<Proxy> {
        Proxy::launch(cluster, &ProxyProgram::OfServers, seeds, flags).await
    }

    async fn launch(
        cluster: &Cluster,
        program: &ProxyProgram,
        seeds: &[String],
        flags: &[&str],
    ) -> Result<Proxy> {
        let index = cluster.proxies_started.fetch_add(1, Ordering::Relaxed);
        let offset = PORTS.start + 2 * index;
        ensure!(PORTS.contains(&offset), "the cluster has no ports left for another proxy");
        let port = cluster.ports.base() + offset;
        let log = cluster.dir().join(format!("proxy-{}.log", index + 1));
        let output = File::create(&log).with_context(|| format!("{}", log.display()))?;
        let name = format!("kvorum-proxy-{}-{port}", std::process::id());
        let group = cluster.shape.memory.map(|bytes| MemoryGroup::make(&name, bytes / 2)).transpose()?;
        let mut command = program.command(cluster, group.as_ref())?;
        command.args(["--seeds", &seeds.join(",")]);
        command.args(["--port", &port.to_string(), "--http-port", &(port + 1).to_string()]);
        command.args(flags);
        if let Wires::Proxied(relays) = &cluster.wires {
            command.args(["--upstream-addresses", &relays.upstream_addresses()]);
        }
        remove_test_variables(&mut command);
        command.stdout(output.try_clone()?).stderr(output);
        let mut proxy =
            Proxy { process: command.spawn().context("starting the proxy")?, port, log, _group: group };
        wait::until("the proxy listens", async || {
            if let Some(status) = proxy.exit_status() {
                return Err(anyhow!("the proxy exited ({status}):\n{}", proxy.log()).context(Fatal));
            }
            TcpStream::connect(proxy.addr()).await.with_context(|| proxy.log())
        })
        .await?;
        Ok(proxy)
    }

    /// `host:port` for clients.
    pub fn addr(&self) -> String {
        join(LOOPBACK, self.port)
    }

    /// `host:port` for health checks and metrics.
    pub fn http_addr(&self) -> String {
        join(LOOPBACK, self.port + 1)
    }

    /// A plain connection, which never retries or reconnects.
    ///
    /// # Errors
    /// An error of the operating system.
    pub async fn connect(&self) -> Result<Connection> {
        Connection::open(&self.addr()).await.context("connecting to the proxy")
    }

    /// Its process ID.
    pub fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Its log so far.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Prints the end of its log to standard error.
    pub fn print_log(&self) {
        print_log_tail("proxy", &self.log());
    }

    /// The exit status, if the process has exited.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.process.try_wait().ok().flatten()
    }

    /// Suspends the process (SIGSTOP): it keeps its connections and does nothing.
    ///
    /// # Errors
    /// When it has exited.
    pub fn freeze(&self) -> Result<()> {
        rustix::process::kill_process(Pid::from_child(&self.process), Signal::STOP)?;
        wait::blocking("the proxy is suspended", || state_of(self.pid()) == ProcessState::Stopped)
    }

    /// Continues a suspended process (SIGCONT).
    ///
    /// # Errors
    /// When it has exited.
    pub fn thaw(&self) -> Result<()> {
        Ok(rustix::process::kill_process(Pid::from_child(&self.process), Signal::CONT)?)
    }

    /// Sends SIGTERM, or closes the input of a Windows proxy, and waits until the process exits.
    ///
    /// # Errors
    /// When it has already exited, or still runs after [`wait::TIMEOUT`].
    pub async fn stop(&mut self) -> Result<ExitStatus> {
        ensure!(self.exit_status().is_none(), "the proxy has already exited:\n{}", self.log());
        if self.process.stdin.take().is_none() {
            rustix::process::kill_process(Pid::from_child(&self.process), Signal::TERM)?;
        }
        wait::until("the proxy exits", async || self.exit_status()).await
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        if std::thread::panicking() {
            self.print_log();
        }
    }
}
