//! The state that all client ports of a process share.
//!
//! Contract: it holds no node, not even behind a trait. The node holds the ports as change listeners, so that
//! would be a reference cycle.

pub mod shutdown;
pub mod tls;

use crate::acl::Catalog;
use crate::acl::file::AclFile;
use crate::client::Flag;
use crate::client::auth::Users;
use crate::client::ids::ClientIds;
use crate::client::proxies::Proxies;
use crate::client::pubsub::Channels;
use crate::limits::allowance::Allowance;
use crate::port::OpenPort;
use crate::port::all_ports::AllPorts;
use crate::port::monitoring::EndpointEvents;
use crate::port::presence::EndpointPeers;
use crate::port::server::shutdown::Control;
use crate::port::server::tls::ClientTls;
use crate::port::tie_breaker::TieBreaker;
use crate::stats::CommandIndex;
use crate::stats::info_cache::InfoCache;
use crate::stats::notices::Notices;
use crate::stats::standalone_uses::StandaloneUses;
use kvorum_config::{ClusterValues, Password, Settings};
use kvorum_endpoint::StallGuard;
use kvorum_keyspace::{Args, Command, Outcome, Sink};
use kvorum_resp::Protocol;
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;

/// The state of a server that does not belong to one port. A process has one.
#[derive(Debug)]
pub struct ServerContext {
    pub settings: Arc<Settings>,
    pub commands: &'static CommandSet,
    /// Only a server runs scripts.
    pub run_for_script: OnceLock<ScriptCall>,
    pub users: Arc<Users>,
    pub tls: Arc<ClientTls>,
    /// The cluster-wide part of the configuration that was loaded last.
    pub cluster_config: watch::Receiver<ClusterConfig>,
    /// The pub/sub subscriptions of all data ports.
    pub channels: Channels,
    pub events: EndpointEvents,
    pub client_ids: Arc<ClientIds>,
    pub peers: EndpointPeers,
    pub proxies: Proxies,
    pub tie_breaker: TieBreaker,
    pub info_cache: parking_lot::Mutex<InfoCache>,
    pub all_ports: AllPorts,
    /// The file descriptors and memory that all clients together may use.
    pub allowance: Arc<Allowance>,
    pub links: super::links::Links,
    /// Passes SHUTDOWN on to the process.
    pub control: Control,
    /// The commit that the binary was built from.
    pub commit: String,
    /// Whether the server has `restore-from`, and no cluster yet.
    pub is_restoring: Flag,
    /// The cluster is below the oldest served feature level.
    pub awaits_level: Flag,
    /// Whether a standby has replaced the cluster.
    pub is_replaced: Flag,
    /// Whether the server refuses to create a cluster beside another site.
    pub is_blocked: Flag,
    /// In a proxy with `--child`: `protected-mode` admits only the clients of its own system user.
    pub is_child: Flag,
    /// In a proxy: the `endpoint-topology` of its servers.
    pub followed_topology: parking_lot::Mutex<kvorum_config::EndpointTopology>,
    pub stalls: Arc<StallGuard>,
    /// Whether the server has disconnected its clients because of a partition that still lasts.
    pub is_cut_off: Arc<Flag>,
    pub notices: Notices,
    pub standalone_uses: StandaloneUses,
}

/// What the layers below the command handlers need from the command tables.
#[derive(Debug)]
pub struct CommandSet {
    pub acl: Catalog,
    pub stats: CommandIndex,
}

/// Runs a server command that a script calls, such as INFO, with the script's database and arguments.
type ScriptCall =
    fn(&dyn OpenPort, ScriptCaller, &'static Command, (u16, Args<'_>), Protocol, &mut dyn Sink) -> Outcome;

/// The client whose script calls a server command.
pub struct ScriptCaller {
    /// Whether the script came from an endpoint.
    pub is_for_endpoint: bool,
    /// Its user, unless that may do everything.
    pub user: Option<Arc<crate::acl::User>>,
}

/// The values in a server's configuration that apply to the whole cluster.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    pub values: ClusterValues,
    pub password: Password,
    pub users: Option<AclFile>,
}
