//! Steps of the commands that give a cluster its pinned databases: `upgrade --finish` and `convert`.
//!
//! A client that has ignored a rejected SELECT keeps its keys in database 0, and would no longer find them. So the
//! upgrade names such clients before it changes anything.

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvorum_cluster::Mode;
use kvorum_node::{AdminClient, ClusterStatus, FailoverClient};
use tokio::time::{Instant, sleep};

use crate::cli::terminal::sanitized;

/// Time that the shards get to serve the databases, and the pause between two looks at them.
const SHARDS_TIMEOUT: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(100);

/// Waits until the logs of the shards have the pinned databases. `done` begins the error.
pub(super) async fn await_databases(client: &mut FailoverClient, done: &str) -> Result<()> {
    let deadline = Instant::now() + SHARDS_TIMEOUT;
    loop {
        let status = client.query(AdminClient::status).await;
        let databases = status.with_context(|| format!("{done}, but no server confirms that"))?.databases.0;
        let waits_for = match databases.iter().find(|database| database.keys.is_none()) {
            Some(database) => format!("shard {}", database.shard),
            None if databases.is_empty() => "a server".to_owned(),
            None => return Ok(()),
        };
        ensure!(
            Instant::now() < deadline,
            "{done}, but {waits_for} has not applied that yet; see `kvorum cluster status`"
        );
        sleep(POLL).await;
    }
}

pub(super) fn affected_clients(status: &ClusterStatus) -> String {
    let mut text = String::new();
    if status.rejected_selects.is_empty() {
        text.push_str("No SELECT was rejected since the servers started.\n");
    } else {
        text.push_str("The SELECT of these clients was rejected since the servers started:\n\n");
        for client in &status.rejected_selects {
            let _ = writeln!(text, "  {}", sanitized(client));
        }
        text.push_str("\nA client that ignored the error may have keys in database 0.");
        if status.mode == Mode::Cluster && status.databases.0.is_empty() {
            text.push_str(
                " After its next SELECT, usually when it\n\
                 reconnects, it will use an empty database instead.",
            );
        }
        text.push_str(" To keep its keys, configure it for database 0 first.\n");
    }
    for server in status.servers.iter().filter(|server| server.read_mode.is_none()) {
        let _ = writeln!(
            text,
            "The clients of server {} are unknown, because it did not report them.",
            server.id
        );
    }
    text
}
