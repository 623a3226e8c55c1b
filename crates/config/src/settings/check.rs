//! Checks the values of a configuration, each by itself and together. An error begins with the name of the setting.

use super::{Config, HIGHEST_BASE_PORT, ROWS};
use crate::error::ConfigError;
use kvorum_cluster::{is_host, is_zone};
use std::net::IpAddr;

impl Config {
    /// The zone, or else the node's name. Long names differ in their first label, which a zone can hold.
    pub fn zone(&self) -> Option<String> {
        let name = [&self.zone, &self.node_name].into_iter().find(|name| !name.is_empty())?;
        Some(name.chars().take(63).collect())
    }

    /// Checks each setting, and the settings that depend on each other.
    pub(crate) fn checked(mut self) -> Result<Config, ConfigError> {
        let refuse = |key: &str, why: String| Err(ConfigError(format!("{key}: {why}")));
        for row in ROWS {
            if let (Some(range), Some(number)) = (&row.range, (row.number)(&self))
                && !range.contains(&number)
            {
                return refuse(
                    &row.name(),
                    format!("{number} is out of range: expected {} to {}", range.start(), range.end()),
                );
            }
        }
        let announced_port = i128::from(self.announced_port());
        if announced_port > HIGHEST_BASE_PORT {
            return refuse(
                "announce-port",
                format!("{announced_port} is out of range: expected 0 to {HIGHEST_BASE_PORT}"),
            );
        }
        if let Some(first) = self.unpublished_port(0) {
            let why = format!("{} is below the first announced port ({first})", self.announce_last_port);
            return refuse("announce-last-port", why);
        }
        for (key, host) in [("announce-host", self.announce_host.as_str()), ("peer-host", self.peer_host())] {
            if let Err(why) = check_host(host) {
                return refuse(key, why);
            }
        }
        if self.node_name.len() > 253 || !self.node_name.split_inclusive(|_| true).all(is_zone) {
            return refuse("node-name", "expected up to 253 letters, digits, '-', '_' and '.'".to_owned());
        }
        if !self.zone.is_empty() && !is_zone(&self.zone) {
            return refuse(
                "zone",
                format!("invalid name {:?}: expected up to 63 letters, digits, '-', '_' and '.'", self.zone),
            );
        }
        if let Some(http) = self.http()
            && (self.base_port..=self.peer_port()).contains(&http.port())
        {
            let why = format!("{} conflicts with a client or peer port", http.port());
            return refuse("http-port", why);
        }
        if let Some(port) = self.sentinel_port.0.filter(|port| *port > 0) {
            let taken = (self.base_port..=self.peer_port()).contains(&port)
                || self.http().is_some_and(|http| http.port() == port);
            if taken {
                return refuse("sentinel-port", format!("{port} conflicts with a client, peer or HTTP port"));
            }
        }
        let own = [self.http(), self.sentinel()].map(|address| address.map(|address| address.port()));
        let is_taken = (self.base_port..=self.peer_port()).contains(&self.endpoint_port)
            || own.contains(&Some(self.endpoint_port));
        if is_taken && !self.endpoint_port_optional {
            return refuse(
                "endpoint-port",
                format!("{} conflicts with another port of this server", self.endpoint_port),
            );
        }
        if let Some((scheme, _)) = self.backup_to.split_once("://")
            && !["s3", "az"].contains(&scheme)
        {
            return refuse(
                "backup-to",
                format!("{scheme}://… is not a directory, s3://BUCKET/PREFIX or az://CONTAINER/PREFIX"),
            );
        }
        if self.backup_to.starts_with("az://") && self.backup_to.contains('?') {
            return refuse(
                "backup-to",
                "must not contain a SAS token; set AZURE_STORAGE_SAS_TOKEN".to_owned(),
            );
        }
        if self.backup_log && self.backup_to.is_empty() {
            return refuse("backup-log", "requires backup-to".to_owned());
        }
        if self.unix_socket_mode().is_none() {
            return refuse(
                "unixsocketperm",
                format!("invalid mode {:?}: expected an octal number up to 777", self.unixsocketperm),
            );
        }
        if self.sentinel().is_none() && self.sentinel_announce_port > 0 {
            return refuse(
                "sentinel-announce-port",
                "sentinel-port is 0, so there is nothing to announce".to_owned(),
            );
        }
        let name = &self.sentinel_master_name;
        let plain = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
        if name.is_empty() || name.len() > 64 || !name.chars().all(plain) || name.starts_with("shard-") {
            let why = format!(
                "invalid name {name:?}: expected up to 64 letters, digits, '.', '-' and '_', not starting \
                 with shard-"
            );
            return refuse("sentinel-master-name", why);
        }
        let least = self.heartbeat_ms * 3 / 2;
        if self.election_timeout_min_ms < least {
            let why = format!("{} is below {least} (1.5 times heartbeat-ms)", self.election_timeout_min_ms);
            return refuse("election-timeout-min-ms", why);
        }
        if self.election_timeout_max_ms <= self.election_timeout_min_ms {
            let why = format!(
                "{} must be greater than election-timeout-min-ms ({})",
                self.election_timeout_max_ms, self.election_timeout_min_ms
            );
            return refuse("election-timeout-max-ms", why);
        }
        if self.stale_read_limit_ms < self.election_timeout_max_ms {
            let why = format!(
                "{} is below election-timeout-max-ms ({}): every failover would stop stale reads",
                self.stale_read_limit_ms, self.election_timeout_max_ms
            );
            return refuse("stale-read-limit-ms", why);
        }
        if self.server_replace_after != 0 && !(5..=31_536_000).contains(&self.server_replace_after) {
            let why = format!("{} is out of range: expected 0, or 5 to 31536000", self.server_replace_after);
            return refuse("server-replace-after", why);
        }
        if let Err(why) = self.internal_clients.resolve(&self.announce_host) {
            return refuse("internal-clients", why);
        }
        Ok(self)
    }
}

fn check_host(host: &str) -> Result<(), String> {
    if !is_host(host) {
        let hint = if host.starts_with('[') { ": write IPv6 addresses without brackets" } else { "" };
        return Err(format!("invalid host name or IP address {host:?}{hint}"));
    }
    if host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
        return Err(format!("{host} is a wildcard address; other machines cannot connect to it"));
    }
    Ok(())
}
