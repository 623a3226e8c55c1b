//! Which servers may make up a cluster from feature level 5: all have the secret, or one user runs them all on one
//! machine. It is checked whenever a cluster gets that level or a server, so that a later password cuts nobody off.

use super::listener_user;
use crate::control::{Denial, Rejection};
use crate::data_dir::identity::recorded_level;
use crate::data_dir::topology::saved_topology;
use crate::local::config::NodeConfig;
use crate::local::error::StartError;
use kvorum_cluster::{Feature, FeatureLevel};
use kvorum_proto::admin as rpc;
use kvorum_raft::{Connector, TcpConfig};
use serde::{Deserialize, Serialize};
use std::path::Path;

/// What protects the peer port of a server.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct PeerPort {
    /// The server has a cluster secret or a peer certificate.
    pub has_credentials: bool,
    /// The port listens on a loopback address.
    pub is_loopback: bool,
}

impl PeerPort {
    /// Whether other machines reach the port, although none of them could authenticate.
    pub fn is_open(self) -> bool {
        !self.has_credentials && !self.is_loopback
    }

    /// `None` for a simulated server.
    pub(crate) fn of(config: &NodeConfig) -> Option<PeerPort> {
        Some(PeerPort {
            has_credentials: config.peer_tls.is_some(),
            is_loopback: config.access.is_loopback()?,
        })
    }
}

impl From<rpc::PeerPort> for PeerPort {
    fn from(rpc::PeerPort { has_credentials, is_loopback }: rpc::PeerPort) -> PeerPort {
        PeerPort { has_credentials, is_loopback }
    }
}

impl From<PeerPort> for rpc::PeerPort {
    fn from(PeerPort { has_credentials, is_loopback }: PeerPort) -> rpc::PeerPort {
        rpc::PeerPort { has_credentials, is_loopback }
    }
}

/// The peer port of a present or future member.
pub(crate) struct MemberPort {
    pub(crate) addr: String,
    pub(crate) port: Option<PeerPort>,
}

/// Checks that these servers may be in one cluster.
pub(crate) async fn check_ports(config: &NodeConfig, members: &[MemberPort]) -> Result<(), Rejection> {
    if members.iter().all(|member| member.port.is_none_or(|port| port.has_credentials)) {
        return Ok(());
    }
    if let Some(open) = members.iter().find(|member| member.port.is_some_and(|port| !port.is_loopback)) {
        return Err(Rejection::NeedsSecret { addr: open.addr.clone() });
    }
    let connector = Connector::new(TcpConfig::default().connect_timeout, config.peer_addresses.clone());
    for member in members.iter().filter(|member| member.addr != config.peer_addr()) {
        if let Ok(stream) = connector.connect(&member.addr).await
            && let Ok(address) = stream.tcp().peer_addr()
            && listener_user(address).await.is_some_and(|user| user != kvorum_platform::process::user())
        {
            return Err(Rejection::Denied(Denial::OtherUser(address)));
        }
    }
    Ok(())
}

/// Whether `dir` belongs to a cluster that still accepts other machines without a secret.
pub fn has_unguarded_cluster(dir: &Path) -> bool {
    recorded_level(dir).is_some_and(|level| !level.supports(Feature::GuardedPeerPorts))
}

/// Keeps a member from starting with a peer port that is meant for other machines, which it would refuse.
pub(crate) fn check_start(config: &NodeConfig) -> Result<(), StartError> {
    let is_open = PeerPort::of(config).is_some_and(PeerPort::is_open);
    let is_guarded =
        recorded_level(&config.dir).is_some_and(|level| level.supports(Feature::GuardedPeerPorts));
    let is_alone = || saved_topology(&config.dir).is_none_or(|topology| topology.servers.len() == 1);
    if is_open && is_guarded && (config.has_own_bind || !is_alone()) {
        return Err(StartError::PeerPort(Rejection::NeedsSecret { addr: config.peer_addr() }));
    }
    Ok(())
}
