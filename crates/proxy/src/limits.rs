//! The proxy's limits for clients: its shares of files and memory, and the settings that it takes from the servers.

use super::Shared;
use super::accounts::account::Account;
use kvorum_config::{MemoryLimit, ProxyConfig, usable_memory_bytes};
use kvorum_connection::command::proxy_protocol::for_proxy::Status;
use kvorum_connection::limits::allowance::{Resources, Shares};
use kvorum_keyspace::Args;
use tracing::{info, warn};

impl Shared {
    /// Applies the limits of one server, because servers may differ: the home server of the first account.
    pub(super) fn follow_limits(&self, account: &Account, status: &Status) {
        let Some(values) = status.access.as_ref().and_then(|access| access.client_limits.as_ref()) else {
            return;
        };
        if !self.accounts.is_first(&account.name) || !account.followed.borrow().is_home(&status.server_id) {
            return;
        }
        let mut followed = self.followed_limits.lock();
        if followed.as_ref() == Some(values) {
            return;
        }
        if followed.replace(values.clone()).is_some() || !values.is_empty() {
            info!(limits = ?values, "following the servers' client limits, except those set for this proxy");
        }
        self.port.settings.follow_limits(values, &self.own_settings);
        self.update_shares();
    }

    pub(super) fn update_shares(&self) {
        let limit = self.port.settings.maxmemory_clients.get();
        self.port.server.allowance.set(shares(limit));
    }

    /// `args` are those of a CONFIG SET, whose reply cannot say that it does not apply here.
    pub(super) fn warn_of_own_settings(&self, args: Args<'_>) {
        for name in args[2..].iter().step_by(2) {
            let name = String::from_utf8_lossy(name).to_ascii_lowercase();
            if self.own_settings.contains(&name) {
                warn!(
                    setting = name,
                    "CONFIG SET changes this setting only on the servers; the proxy has its own"
                );
            }
        }
    }
}

/// The capacity of the cache. Clients may take half of the memory, and a quarter stays for everything else.
pub(super) fn cache_bytes(config: &ProxyConfig) -> usize {
    let most = usable_memory_bytes() / 4;
    if config.cache_bytes > most && !config.cache_prefixes.is_empty() {
        warn!(bytes = most, "the cache gets a quarter of the proxy's memory, which is less than cache-bytes");
    }
    usize::try_from(config.cache_bytes.min(most)).unwrap_or(usize::MAX)
}

/// The limits for clients. The other files are for connections to servers.
pub(super) fn shares(maxmemory_clients: MemoryLimit) -> Shares {
    let files = kvorum_platform::process::open_file_limit().unwrap_or(u64::MAX);
    let memory = usable_memory_bytes();
    let client_bytes = maxmemory_clients.bytes(usable_memory_bytes);
    let peer_files = files / 4;
    Resources { files, peer_files, replicas: 0, memory, shared_bytes: memory / 2, client_bytes }.shares()
}
