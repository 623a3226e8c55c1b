//! The defaults of `protected-mode` and `peer-bind`, which depend on other settings and on the deployment.

use super::Env;
use crate::error::ConfigError;
use crate::settings::{Config, Settings};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

/// Looks into a server's data directory, whose format this crate does not know.
#[derive(Clone, Copy, Debug)]
pub struct DataDirectory {
    /// Whether it belongs to a cluster that still accepts other machines without a secret.
    pub has_unguarded_cluster: fn(&Path) -> bool,
    /// Whether its cluster has stored users.
    pub has_users: fn(&Path) -> bool,
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// The address at which Compose publishes the ports, if other machines can reach it.
fn public_address(env: Env<'_>) -> Option<String> {
    let is_compose = env("KVORUM_LAUNCHER").as_deref() == Some("compose");
    env("KVORUM_PUBLISH").filter(|address| is_compose && !address.is_empty() && !is_loopback(address))
}

/// The default of `protected-mode`. The image cannot set a variable for it, because that would override a file.
pub(super) fn is_protected_by_default(config: &Config, env: Env<'_>) -> bool {
    let is_in_image = matches!(env("KVORUM_LAUNCHER").as_deref(), Some("image" | "compose"));
    let needs_certificates = Settings::new(config.clone(), None).needs_client_certificates();
    !needs_certificates && (!is_in_image || public_address(env).is_some())
}

/// The default of `peer-bind`. A server that announces a loopback address expects no other machine there, but the
/// backup jobs of an earlier release may use any address until the upgrade is finished.
pub(super) fn default_peer_bind(config: &Config, data: DataDirectory) -> IpAddr {
    let has_credentials = !config.cluster_secret_file.is_empty() || !config.tls_peer_cert_file.is_empty();
    let is_single = config.standalone && config.peer_host() == Ipv4Addr::LOCALHOST.to_string();
    let is_local = !has_credentials && is_loopback(config.peer_host()) && !config.bind.is_loopback();
    if is_single || is_local && !(data.has_unguarded_cluster)(&config.dir) {
        config.peer_host().parse().unwrap_or(Ipv4Addr::LOCALHOST.into())
    } else {
        config.bind
    }
}

/// Fails if Compose publishes the ports to other machines, whose clients protected mode would all refuse.
pub(super) fn check_published(config: &Config, env: Env<'_>, data: DataDirectory) -> Result<(), ConfigError> {
    let Some(address) = public_address(env).filter(|_| config.protected_mode) else { return Ok(()) };
    let has_own_users =
        !config.requirepass.is_empty() || !config.aclfile.is_empty() || !config.users.is_empty();
    if has_own_users || (data.has_users)(&config.dir) {
        return Ok(());
    }
    Err(ConfigError(format!(
        "KVORUM_PUBLISH={address} opens the ports to other machines, but no password is set; put KVORUM_REQUIREPASS \
         into KVORUM_SECRETS_FILE"
    )))
}
