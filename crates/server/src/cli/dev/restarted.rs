//! Stops the servers that the user restarted by hand. They are not child processes of `kvorum dev`, but would
//! keep the ports that its next run needs.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use kvorum_config::PEER_PORT_OFFSET;
use kvorum_platform::process::{Signal, send_signal};
use tokio::time::{sleep, timeout};

use super::children::STOP_TIMEOUT;
use super::plan::PlannedServer;
use crate::cli::process::lock::{self, LockError};
use crate::cli::process::ports;
use kvorum_platform::net::PortError;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A restarted server that has been sent SIGTERM.
pub(super) struct RestartedServer {
    pub(super) number: u16,
    pid: u32,
    dir: PathBuf,
}

impl RestartedServer {
    /// Whether some process holds the directory of `server`.
    pub(super) fn exists(server: &PlannedServer) -> bool {
        matches!(lock::stopped(&server.current_data_dir()), Err(LockError::Held { .. }))
    }

    /// Sends SIGTERM to the process that runs `server`, if there is one.
    pub(super) fn terminate(server: &PlannedServer) -> Option<RestartedServer> {
        let dir = server.current_data_dir();
        let Err(LockError::Held { pid: Some(pid), .. }) = lock::stopped(&dir) else { return None };
        // Offline commands lock the directory without replacing a stale `pid` file, but they open no port.
        let peer = SocketAddr::new(PlannedServer::HOST, server.base_port + PEER_PORT_OFFSET);
        let Err(PortError::Busy(_, holder)) = ports::check_free(peer) else { return None };
        if !holder.map_or_else(|| runs_server(pid, server), |holder| holder.pid == pid) {
            super::say(format!(
                "kvorum: server-{} is still running: cannot confirm that it has pid {pid}\n",
                server.number
            ));
            return None;
        }
        send_signal(pid, Signal::Terminate).ok()?;
        Some(RestartedServer { number: server.number, pid, dir })
    }

    /// Waits until the server has released its directory, for at most [`STOP_TIMEOUT`].
    pub(super) async fn wait(&self) {
        let released = async {
            while self.is_running() {
                sleep(POLL_INTERVAL).await;
            }
        };
        let _ = timeout(STOP_TIMEOUT, released).await;
    }

    /// Kills the server if it is still running. Returns whether it was.
    pub(super) fn kill(&self) -> bool {
        self.is_running() && send_signal(self.pid, Signal::Kill).is_ok()
    }

    fn is_running(&self) -> bool {
        matches!(lock::stopped(&self.dir), Err(LockError::Held { pid, .. }) if pid == Some(self.pid))
    }
}

/// Checks the arguments of a process, where the system does not tell who holds a port. The `pid` file alone proves
/// nothing: a full disk leaves it stale, and a server in a container writes a pid of another namespace.
fn runs_server(pid: u32, server: &PlannedServer) -> bool {
    let Ok(listed) = Command::new("ps").args(["-ww", "-o", "args=", "-p", &pid.to_string()]).output() else {
        return false;
    };
    let arguments = String::from_utf8_lossy(&listed.stdout);
    let config = server.config.strip_prefix(".").unwrap_or(&server.config);
    arguments.contains(" server ") && arguments.contains(&*config.to_string_lossy())
}
