//! The state that all client ports of a process share.
//!
//! Contract: it holds no [`Node`](kvorum_node::Node). The node holds the ports as change listeners, so that
//! would be a reference cycle.

pub(crate) mod shutdown;
pub(crate) mod tls;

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
use crate::port::events::EndpointEvents;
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
use std::sync::Arc;
use tokio::sync::watch;

/// The state of a server that does not belong to one port. A process has one.
#[derive(Debug)]
pub(crate) struct ServerContext {
    pub(crate) settings: Arc<Settings>,
    pub(crate) commands: &'static CommandSet,
    pub(crate) users: Arc<Users>,
    pub(crate) tls: Arc<ClientTls>,
    /// The cluster-wide part of the configuration that was loaded last.
    pub(crate) cluster_config: watch::Receiver<ClusterConfig>,
    /// The pub/sub subscriptions of all data ports.
    pub(crate) channels: Channels,
    pub(crate) events: EndpointEvents,
    pub(crate) client_ids: Arc<ClientIds>,
    pub(crate) peers: EndpointPeers,
    pub(crate) proxies: Proxies,
    pub(crate) tie_breaker: TieBreaker,
    pub(crate) info_cache: parking_lot::Mutex<InfoCache>,
    pub(crate) all_ports: AllPorts,
    /// The file descriptors and memory that all clients together may use.
    pub(crate) allowance: Arc<Allowance>,
    pub(crate) links: super::links::Links,
    /// Passes SHUTDOWN on to the process.
    pub(crate) control: Control,
    /// The commit that the binary was built from.
    pub(crate) commit: String,
    /// Whether the server has `restore-from`, and no cluster yet.
    pub(crate) is_restoring: Flag,
    /// The cluster is below the oldest served feature level.
    pub(crate) awaits_level: Flag,
    /// Whether a standby has replaced the cluster.
    pub(crate) is_replaced: Flag,
    /// Whether the server refuses to create a cluster beside another site.
    pub(crate) is_blocked: Flag,
    /// In a proxy: the `endpoint-topology` of its servers.
    pub(crate) followed_topology: parking_lot::Mutex<kvorum_config::EndpointTopology>,
    pub(crate) stalls: Arc<StallGuard>,
    /// Whether the server has disconnected its clients because of a partition that still lasts.
    pub(crate) is_cut_off: Arc<Flag>,
    pub(crate) notices: Notices,
    pub(crate) standalone_uses: StandaloneUses,
}

/// What the layers below the command handlers need from the command tables.
#[derive(Debug)]
pub(crate) struct CommandSet {
    pub(crate) acl: Catalog,
    pub(crate) stats: CommandIndex,
    pub(crate) run_for_script: ScriptCall,
}

/// Runs a server command that a script calls, such as INFO, with the script's database and arguments.
/// The flag says whether the script came from an endpoint.
type ScriptCall =
    fn(&dyn OpenPort, bool, &'static Command, (u16, Args<'_>), Protocol, &mut dyn Sink) -> Outcome;

/// The values in a server's configuration that apply to the whole cluster.
#[derive(Clone, Debug)]
pub(crate) struct ClusterConfig {
    pub(crate) values: ClusterValues,
    pub(crate) password: Password,
    pub(crate) users: Option<AclFile>,
}
