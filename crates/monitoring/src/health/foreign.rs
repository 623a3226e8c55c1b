//! The problems of two clusters that share an address, and the setting that can lead to them. Pure.

use super::kind::ProblemKind;
use super::overview::ServerRow;
use super::problems::{Found, Level, found, remedy};

pub(crate) fn problems(servers: &[ServerRow]) -> Vec<Found> {
    let mut all = Vec::new();
    for server in servers {
        let ServerRow { id, peer, .. } = server;
        if let Some(cluster) = &server.foreign_cluster {
            let title = format!("Another cluster answers at the address of server {id}");
            all.push(conflict(title, &format!("The server at {peer} belongs to cluster {cluster}.")));
        }
        if let Some(cluster) = &server.facts.claimed_by {
            let title = format!("Another cluster has a member at the address of server {id}");
            all.push(conflict(title, &format!("Servers of cluster {cluster} keep connecting to {peer}.")));
        }
        if server.facts.standalone && servers.len() > 1 {
            all.push(found(
                ProblemKind::StandaloneEnabled,
                Level::Advice,
                format!("Server {id} still has standalone enabled"),
                None,
                "If it loses its disk while the other servers cannot reach it, it creates a second cluster.",
                vec![remedy("Set standalone = false, keep its dir and endpoint-port, and restart it.", None)],
            ));
        }
    }
    all
}

fn conflict(title: String, evidence: &str) -> Found {
    let means = format!(
        "{evidence} Clients of the two clusters see different data. A server stops serving only if its cluster started empty by itself, and is the younger one."
    );
    let text = "Stop the servers of the unwanted cluster. See \"Two clusters share an address\" in \
                docs/recover/troubleshooting.md.";
    found(ProblemKind::ForeignCluster, Level::Risk, title, None, means, vec![remedy(text, None)])
}
