//! Starts, watches and stops the server processes of a playground.
//!
//! The servers are children of this process. Each watches its parent, so none outlives this process, however it ends.
//! A server that died is not restarted, because a playground should show what happens without it. Each server writes its log
//! to a file in its directory.

use std::fs::File;
use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use kvorum_config::ServerMemory;
use kvorum_platform::process::{Signal, send_signal};
use tokio::process::Command;
use tokio::sync::mpsc;

use super::plan::PlannedServer;

/// How long the servers may take to stop before they are killed.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Log lines that are shown of a server that failed.
const LAST_LINES: usize = 5;
/// Environment variables that are not passed on to the servers, because these settings differ between servers on one machine.
const PER_SERVER: [&str; 8] = [
    "KVORUM_ANNOUNCE_HOST",
    "KVORUM_BIND",
    "KVORUM_BASE_PORT",
    "KVORUM_DIR",
    "KVORUM_SEEDS",
    "KVORUM_BOOTSTRAP",
    "KVORUM_STANDALONE",
    "NOTIFY_SOCKET",
];

/// A server process ended.
#[derive(Debug)]
pub(crate) struct Ended {
    /// Number of the server, from 1.
    pub(crate) server: u16,
    /// How it ended, in words: `exited with code 1`, `was killed by signal 9`.
    pub(crate) how: String,
}

impl Ended {
    /// The last lines of the server's log, if it failed by itself.
    pub(crate) fn last_lines(&self, server: &PlannedServer) -> String {
        let log = std::fs::read(server.log()).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<&str> = log.lines().collect();
        let last = &lines[lines.len().saturating_sub(LAST_LINES)..];
        last.iter().map(|line| format!("  {line}\n")).collect()
    }
}

/// The server processes that run.
#[derive(Debug)]
pub(crate) struct Children {
    running: Vec<(u16, u32)>,
    ended: mpsc::Receiver<(u16, io::Result<ExitStatus>)>,
}

impl Children {
    /// Starts every server with the program of this process. Must be called from the main thread, because the children
    /// watch the thread that started them.
    pub(crate) fn start(servers: &[PlannedServer]) -> Result<Children> {
        let program = std::env::current_exe().context("locating the kvorum binary")?;
        let (report, ended) = mpsc::channel(servers.len());
        let mut children = Children { running: Vec::new(), ended };
        for server in servers {
            let log = File::options().create(true).append(true).open(server.log());
            let log = log.with_context(|| format!("opening {}", server.log().display()))?;
            let child = command(&program, server, servers.len(), log)?
                .spawn()
                .with_context(|| format!("starting {} for server {}", program.display(), server.number));
            let mut child = match child {
                Ok(child) => child,
                Err(e) => {
                    children.signal_all(Signal::Kill);
                    return Err(e);
                }
            };
            let pid = child.id().context("a server exited during startup")?;
            children.running.push((server.number, pid));
            let (number, report) = (server.number, report.clone());
            tokio::spawn(async move {
                let status = child.wait().await;
                let _ = report.send((number, status)).await;
            });
        }
        Ok(children)
    }

    /// Number and process id of each running server.
    pub(crate) fn running(&self) -> impl Iterator<Item = (u16, u32)> {
        self.running.iter().copied()
    }

    /// Whether all servers have ended.
    pub(crate) fn all_ended(&self) -> bool {
        self.running.is_empty()
    }

    /// Waits until a server ends; waits for ever when none is running. Cancel-safe.
    pub(crate) async fn next_end(&mut self) -> Ended {
        match self.ended.recv().await {
            Some((server, status)) => {
                self.running.retain(|(number, _)| *number != server);
                Ended { server, how: describe(status) }
            }
            None => std::future::pending().await,
        }
    }

    /// Asks all servers to stop, and waits for them. Kills the remaining ones after [`STOP_TIMEOUT`], or when `hurry`
    /// resolves. Returns the servers that did not stop cleanly.
    pub(crate) async fn stop(mut self, hurry: impl Future<Output = ()>) -> Vec<Ended> {
        let mut unclean = Vec::new();
        self.signal_all(Signal::Terminate);
        let deadline = tokio::time::sleep(STOP_TIMEOUT);
        tokio::pin!(deadline, hurry);
        let mut killed = false;
        while !self.all_ended() {
            tokio::select! {
                ended = self.next_end() => {
                    if ended.how != CLEAN {
                        unclean.push(ended);
                    }
                }
                () = &mut deadline, if !killed => killed = true,
                () = &mut hurry, if !killed => killed = true,
            }
            if killed {
                self.signal_all(Signal::Kill);
            }
        }
        unclean
    }

    fn signal_all(&self, signal: Signal) {
        for (_, pid) in &self.running {
            // An error means that the process has just ended; `ended` will report it.
            let _ = send_signal(*pid, signal);
        }
    }
}

/// The command that starts one of `count` servers.
fn command(program: &Path, server: &PlannedServer, count: usize, log: File) -> Result<Command> {
    let mut command = Command::new(program);
    command.arg("server").arg("--config").arg(&server.config).args(server.flags());
    command.arg("--exit-with-parent").arg(std::process::id().to_string());
    for name in PER_SERVER {
        command.env_remove(name);
    }
    // The servers share the machine, so each gets its part of the default.
    let config = server.effective_config();
    if config.is_ok_and(|config| config.server_memory == ServerMemory::default()) && count > 1 {
        command.env("KVORUM_SERVER_MEMORY", ServerMemory::share_bytes(count as u64).to_string());
    }
    let errors = log.try_clone().context("duplicating the log file handle")?;
    command.stdin(Stdio::null()).stdout(log).stderr(errors).kill_on_drop(true);
    // Its own process group, so that Ctrl-C reaches only this process, which then stops the servers cleanly.
    command.process_group(0);
    Ok(command)
}

const CLEAN: &str = "exited with code 0";

fn describe(status: io::Result<ExitStatus>) -> String {
    use std::os::unix::process::ExitStatusExt;
    match status {
        Ok(status) => match (status.code(), status.signal()) {
            (Some(code), _) => format!("exited with code {code}"),
            (None, Some(signal)) => format!("was killed by signal {signal}"),
            (None, None) => format!("exited: {status}"),
        },
        Err(e) => format!("can no longer be monitored: {e}"),
    }
}
