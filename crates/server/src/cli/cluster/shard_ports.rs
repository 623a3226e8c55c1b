//! The data ports of new shards, for `kvorum cluster add-shard`.

use crate::cli::local;
use anyhow::{Result, bail};
use kvorum_cluster::{Address, REPLICAS_PER_SERVER};
use kvorum_config::Source;
use kvorum_node::{AdminClient, ReshardRequest};
use std::collections::BTreeSet;
use std::fmt::Write as _;

/// Lists the ports of the request's new shards on all servers, since replicas can move.
///
/// Fails if the local server is a member, and one of the ports is beyond its `announce-last-port`.
pub(super) async fn preview(client: &mut AdminClient, request: ReshardRequest) -> Result<String> {
    let mut added = client.reshard(ReshardRequest { dry_run: true, ..request }).await?.added;
    // Shards with higher IDs get any free port when they are created.
    added.retain(|(shard, _)| shard.0 < REPLICAS_PER_SERVER);
    let servers = client.status().await?.servers;

    // The command has already warned about an unreadable configuration.
    if let Ok(config) = local::config(None, Source::default())
        && servers
            .iter()
            .any(|server| server.peer == Address::new(config.peer_host(), config.peer_port()).to_string())
        && let Some((shard, _)) = added.last()
        && let Some(port) = config.unpublished_port(shard.0)
    {
        bail!(
            "shard {shard} needs port {port}, but announce-last-port is {}. Publish more ports on all servers \
             first; with Compose, set KVORUM_LAST_PORT={:02} in .env and run deploy/docker/rolling-up.sh",
            config.announce_last_port,
            shard.0
        );
    }

    let mut text = String::new();
    let base_ports: BTreeSet<u16> = servers.iter().map(|server| server.base_port).collect();
    for (shard, _) in &added {
        let ports: Vec<String> = base_ports.iter().map(|base| (base + shard.0).to_string()).collect();
        let _ = writeln!(text, "data ports of shard {shard}: {}", ports.join(", "));
    }
    Ok(text)
}
