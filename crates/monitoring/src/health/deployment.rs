//! Settings of a deployment that no longer fit its cluster: too few published ports, or another mode.

use super::kind::ProblemKind;
use super::overview::ServerRow;
use super::problems::{Found, Level, found, remedy};
use crate::events::incidents::several;
use kvorum_cluster::Mode;
use kvorum_config::{Bootstrap, Config};
use kvorum_node::Node;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// How one server's settings differ from what the topology needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DeploymentMismatch {
    /// The highest announced port of its replicas, if that exceeds `announce-last-port`.
    unpublished_port: Option<u16>,
    /// The cluster's mode, if `bootstrap` names the other one.
    actual_mode: Option<Mode>,
}

impl DeploymentMismatch {
    /// `None` while the node belongs to no cluster.
    pub(crate) fn of(node: &Node, config: &Config) -> Option<DeploymentMismatch> {
        let topology = &node.view()?.topology;
        let replicas = topology.replicas_on(node.server().server_id?);
        let last_offset = replicas.map(|(shard, replica)| replica.offset(shard.id)).max();
        let has_other_mode = matches!(
            (config.bootstrap, topology.mode),
            (Bootstrap::Cluster, Mode::Standalone) | (Bootstrap::Standalone, Mode::Cluster)
        ) && !topology.is_converted();
        Some(DeploymentMismatch {
            unpublished_port: last_offset.and_then(|offset| config.unpublished_port(offset)),
            actual_mode: has_other_mode.then_some(topology.mode),
        })
    }
}

pub(super) fn problems(servers: &[ServerRow]) -> impl Iterator<Item = Found> {
    servers.iter().filter_map(unpublished_port).chain(other_mode(servers))
}

fn unpublished_port(server: &ServerRow) -> Option<Found> {
    let port = server.facts.mismatch.unpublished_port?;
    let title = format!("Port {port} of server {} is not published", server.id);
    let means = "Cluster and Sentinel clients cannot reach shards at ports above announce-last-port.";
    let text = format!(
        "Publish the ports up to {port}, and raise announce-last-port. With Compose, set KVORUM_LAST_PORT to at \
         least {:02} in .env and run deploy/docker/rolling-up.sh.",
        port % 100
    );
    Some(found(ProblemKind::AnnouncedUnreachable, Level::Bad, title, None, means, vec![remedy(text, None)]))
}

fn other_mode(servers: &[ServerRow]) -> Option<Found> {
    let mode = servers.iter().find_map(|server| server.facts.mismatch.actual_mode)?;
    let affected = servers.iter().filter(|server| server.facts.mismatch.actual_mode.is_some());
    let ids: BTreeSet<u64> = affected.map(|server| server.id).collect();
    let title = format!("The mode configured on {} has no effect", several("server", &ids));
    let means = format!("The cluster was created in {mode} mode, and stays in it.");
    let change = match mode {
        Mode::Standalone => "run `kvorum cluster convert`",
        Mode::Cluster => "create a new cluster and import a backup",
    };
    let text = format!("Set bootstrap (with Compose, KVORUM_MODE) to {mode}. To change the mode, {change}.");
    Some(found(ProblemKind::ModeMismatch, Level::Advice, title, None, means, vec![remedy(text, None)]))
}
