//! `kvorum dev` on the portable fallbacks of `kvorum-platform`, and on the native calls for comparison.

use std::net::TcpListener;
use std::process::{Child, Command, Stdio};

use anyhow::{Result, anyhow, ensure};
use kvorum_platform::PORTABLE_VARIABLE;
use kvorum_platform::process::{ProcessState, Signal, send_signal, state_of};
use kvorum_testkit::os::ports::PortBlock;
use kvorum_testkit::wait::{self, Fatal};
use kvorum_testkit::{Client, Outcome, Value};

const SERVERS: u16 = 3;

/// The directory and the ports of a playground, and its process while it runs.
struct DevCluster {
    dir: tempfile::TempDir,
    ports: PortBlock,
    is_portable: bool,
    process: Option<Child>,
}

impl DevCluster {
    fn new(is_portable: bool) -> Result<DevCluster> {
        Ok(DevCluster { dir: tempfile::tempdir()?, ports: PortBlock::take()?, is_portable, process: None })
    }

    fn command(&self) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvorum"));
        command.args(["dev", "--data", "data", "--base-port", &self.ports.base().to_string()]);
        command.args(["--sentinel-port", &self.ports.sentinel().to_string()]);
        command.env(PORTABLE_VARIABLE, if self.is_portable { "1" } else { "0" });
        command.current_dir(&self.dir).stdin(Stdio::null());
        command
    }

    /// Starts the playground, and returns the process IDs of its servers.
    fn start(&mut self) -> Result<Vec<u32>> {
        let path = self.dir.path().join("output");
        let file = std::fs::File::create(&path)?;
        let process = self.command().stdout(file.try_clone()?).stderr(file).spawn()?;
        let process = self.process.insert(process);
        wait::blocking("the playground is up", || {
            let exited = process.try_wait()?;
            let output = std::fs::read_to_string(&path)?;
            if let Some(status) = exited {
                return Err(anyhow!("{status}: {output}").context(Fatal));
            }
            ensure!(output.contains(" is up."), "{output}");
            Ok(())
        })?;
        let pid_file = |server| self.dir.path().join(format!("data/server-{server}/pid"));
        (1..=SERVERS).map(|server| Ok(std::fs::read_to_string(pid_file(server))?.trim().parse()?)).collect()
    }

    fn client(&self) -> Client {
        Client::new((0..SERVERS).map(|n| format!("127.0.0.1:{}", self.ports.base() + 100 * n)))
    }

    /// Kills `kvorum dev` itself, so that it cannot stop its servers.
    fn kill_parent(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        self.kill_parent();
    }
}

fn wait_for_exit(pids: &[u32]) -> Result<()> {
    let alive = || pids.iter().filter(|pid| state_of(**pid) != ProcessState::Exited);
    let exited = wait::blocking("the servers have exited", || alive().count() == 0);
    for pid in alive() {
        send_signal(*pid, Signal::Kill)?;
    }
    exited
}

#[tokio::test]
async fn data_survives_a_kill_and_servers_exit_with_their_parent() -> Result<()> {
    let mut cluster = DevCluster::new(true)?;
    let keys: Vec<String> = (0..30).map(|n| format!("key:{n}")).collect();
    let pids = cluster.start()?;
    let mut client = cluster.client();
    for key in &keys {
        assert_eq!(client.call(&["SET", key, key]).await, Outcome::Ok(Value::ok()));
    }
    for pid in &pids {
        send_signal(*pid, Signal::Kill)?;
    }
    cluster.kill_parent();
    wait_for_exit(&pids)?;

    let pids = cluster.start()?;
    let mut client = cluster.client();
    for key in &keys {
        assert_eq!(client.call(&["GET", key]).await, Outcome::Ok(Value::bulk(key.clone())));
    }
    assert!(pids.iter().all(|pid| state_of(*pid) == ProcessState::Running));
    cluster.kill_parent();
    wait_for_exit(&pids)
}

#[test]
fn servers_exit_with_their_parent_on_the_native_calls() -> Result<()> {
    let mut cluster = DevCluster::new(false)?;
    let pids = cluster.start()?;
    cluster.kill_parent();
    wait_for_exit(&pids)
}

/// Only the native implementation can name the process that holds a port.
#[test]
fn the_variable_selects_the_fallbacks() -> Result<()> {
    let cluster = DevCluster::new(true)?;
    let _busy = TcpListener::bind(("127.0.0.1", cluster.ports.base()))?;
    let error = String::from_utf8(cluster.command().output()?.stderr)?;
    assert!(error.contains("is in use by another process"), "{error}");
    Ok(())
}
