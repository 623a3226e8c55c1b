//! The servers that a proxy knows, and the choice among them.
//!
//! Contract: the cluster never changes once it is known. A connection to any other cluster is closed before it carries
//! a password.

pub(crate) mod dial;
pub(crate) mod first_choice;
pub(crate) mod follow;
pub(crate) mod successor;

use crate::error::UpstreamError;
use crate::servers::dial::{ReloadingDialer, ServerConnection};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kvorum_cluster::{Address, FeatureLevel, UnservedLevel};
use kvorum_config::{PeerAddresses, ProxyConfig};
use kvorum_connection::command::proxy_protocol::for_proxy::Status;
use kvorum_connection::limits::allowance::Allowance;
use kvorum_endpoint::ClusterView;
use kvorum_tls::TlsError;
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// How long a server has to answer before the next one is tried in parallel.
const STAGGER: Duration = Duration::from_millis(200);

/// How the proxy reaches servers, whichever cluster they belong to.
pub(crate) struct Seeds {
    configured: Vec<Address>,
    pub(crate) addresses: PeerAddresses,
    pub(crate) tls: Option<ReloadingDialer>,
}

impl Seeds {
    pub(crate) fn new(config: ProxyConfig) -> Result<Seeds, TlsError> {
        let tls = config.tls.map(ReloadingDialer::new).transpose()?;
        Ok(Seeds { configured: config.seeds, addresses: config.addresses, tls })
    }
}

pub(crate) struct Servers {
    pub(crate) seeds: Arc<Seeds>,
    allowance: Arc<Allowance>,
    cluster_id: OnceLock<String>,
    /// Cancelled when the proxy has switched to the cluster's successor.
    retired: CancellationToken,
    /// The members' base ports in order of preference. It starts out random, to spread proxies over servers.
    members: Mutex<Vec<Address>>,
    /// The merged views of all followed servers.
    pub(crate) views: watch::Sender<Option<Arc<ClusterView>>>,
}

/// Why each server was unusable.
#[derive(Clone, Default)]
pub(crate) struct Failures(pub(crate) Vec<(Address, UpstreamError)>);

impl Failures {
    /// At least one line, in a stable order.
    pub(crate) fn lines(&self) -> Vec<String> {
        let mut lines: Vec<String> =
            self.0.iter().map(|(address, error)| format!("{address}: {error}")).collect();
        lines.sort();
        lines.extend(self.0.is_empty().then(|| "no server has answered yet".to_owned()));
        lines
    }
}

impl From<Failures> for UpstreamError {
    fn from(failures: Failures) -> UpstreamError {
        // A server that answered says more than one that is down.
        let errors = failures.0.into_iter().map(|(_, error)| error);
        let rank = |error: &UpstreamError| (error.is_permanent(), !matches!(error, UpstreamError::Broken(_)));
        errors.max_by_key(rank).unwrap_or(UpstreamError::NoServer)
    }
}

impl Servers {
    /// Without an ID, the seeds [determine](crate::servers::first_choice) the cluster.
    pub(crate) fn new(seeds: Arc<Seeds>, cluster_id: Option<String>, allowance: Arc<Allowance>) -> Servers {
        Servers {
            seeds,
            allowance,
            cluster_id: cluster_id.map_or_else(OnceLock::new, OnceLock::from),
            retired: CancellationToken::new(),
            members: Mutex::default(),
            views: watch::Sender::new(None),
        }
    }

    pub(crate) fn cluster_id(&self) -> Option<&str> {
        self.cluster_id.get().map(String::as_str)
    }

    pub(crate) fn is_seed(&self, address: &Address) -> bool {
        self.seeds.configured.contains(address)
    }

    /// The members in order of preference, and then the other seeds.
    pub(crate) fn candidates(&self) -> Vec<Address> {
        let members = self.members.lock();
        let seeds = self.seeds.configured.iter().filter(|seed| !members.contains(seed));
        members.iter().chain(seeds).cloned().collect()
    }

    /// Fails all further attempts to connect, so that nothing reaches the cluster even if it returns.
    pub(crate) fn retire(&self) {
        self.retired.cancel();
    }

    pub(crate) fn view(&self) -> Option<Arc<ClusterView>> {
        self.views.borrow().clone()
    }

    /// Merges a server's view into the known one.
    pub(crate) fn record(&self, view: &ClusterView) {
        self.views.send_if_modified(|known| {
            let merged = known.as_ref().map_or_else(|| view.clone(), |known| known.merged(view));
            if known.as_deref() == Some(&merged) {
                return false;
            }
            let addresses = &self.seeds.addresses;
            self.set_members(merged.servers.iter().map(|base| addresses.client_port(base)).collect());
            *known = Some(Arc::new(merged));
            true
        });
    }

    fn set_members(&self, current: Vec<Address>) {
        let mut members = self.members.lock();
        members.retain(|member| current.contains(member));
        let kept = members.len();
        for address in current {
            if !members.contains(&address) {
                let index = rand::random_range(kept..=members.len());
                members.insert(index, address);
            }
        }
    }

    /// Makes a server that has failed the last choice.
    pub(crate) fn demote(&self, address: &Address) {
        self.members.lock().sort_by_key(|member| member == address);
    }

    /// Connects to a port of any cluster.
    pub(crate) async fn open(&self, address: Address) -> Result<ServerConnection, UpstreamError> {
        let reply_bytes = usize::try_from(self.allowance.reply_bytes(true)).unwrap_or(usize::MAX);
        let opening = ServerConnection::open(address, self.seeds.tls.as_ref(), reply_bytes);
        self.retired.run_until_cancelled(opening).await.unwrap_or(Err(UpstreamError::Retired))
    }

    /// Connects to one port of the cluster.
    pub(crate) async fn connect(&self, address: Address) -> Result<ServerConnection, UpstreamError> {
        let connection = self.open(address).await?;
        let Status { cluster_id, level, .. } = &connection.status;
        if self.cluster_id.get_or_init(|| cluster_id.clone()) != cluster_id {
            return Err(UpstreamError::OtherCluster(cluster_id.clone()));
        }
        match level.is_served() {
            true => Ok(connection),
            // A server that replays its log passes through earlier levels.
            false if self.view().is_some() => Err(UpstreamError::Stale),
            false => Err(UnservedLevel(*level).into()),
        }
    }

    /// Connects to the first suitable server that answers. A partitioned server is the last resort.
    pub(crate) async fn connect_any(
        &self,
        is_suitable: impl Fn(&Status) -> bool,
    ) -> Result<ServerConnection, Failures> {
        if self.cluster_id().is_none() {
            let chosen = crate::servers::first_choice::ask_seeds(self).await?;
            self.cluster_id.get_or_init(|| chosen);
        }
        let mut candidates = self.candidates().into_iter();
        let mut attempts = FuturesUnordered::new();
        let mut failures = Failures::default();
        let mut partitioned = None;
        loop {
            if let Some(address) = candidates.next() {
                attempts.push(async move { (address.clone(), self.connect(address).await) });
            }
            match timeout(STAGGER, attempts.next()).await {
                Ok(Some((address, Ok(connection)))) if !is_suitable(&connection.status) => {
                    failures.0.push((address, UpstreamError::Stale));
                }
                Ok(Some((_, Ok(connection)))) if connection.status.is_partitioned => {
                    partitioned = Some(connection)
                }
                Ok(Some((_, Ok(connection)))) => return Ok(connection),
                Ok(Some((address, Err(error)))) => {
                    self.demote(&address);
                    failures.0.push((address, error));
                }
                Ok(None) => return partitioned.ok_or(failures),
                Err(_) => {}
            }
        }
    }
}
