//! The limits for clients that a proxy takes from the servers, unless it has a value of its own.

use super::{Config, ROWS, ServerSetting, Settings};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

/// Name prefixes of the limits for a client's requests, replies and keys.
const OF_CLIENTS: [&str; 7] = [
    "client_output_buffer_limit",
    "client_query_buffer_limit",
    "maxmemory_clients",
    "proto_max_bulk_len",
    "tcp_keepalive",
    "timeout",
    "tracking_table_max_keys",
];

/// Name prefixes of the limits for new connections. The values that a server starts with suit its own port, while a
/// proxy may bundle many more clients. So only later changes reach a proxy.
const OF_CONNECTIONS: [&str; 2] = ["accept_rate", "maxclients"];

static DEFAULTS: LazyLock<Config> = LazyLock::new(Config::default);

/// Values by name, as CONFIG GET shows them. A missing limit has its default.
pub type ClientLimitValues = BTreeMap<String, String>;

impl ServerSetting {
    fn is_among(&self, prefixes: &[&str]) -> bool {
        prefixes.iter().any(|prefix| self.field.starts_with(prefix))
    }

    pub(crate) fn is_client_limit(&self) -> bool {
        self.is_among(&OF_CLIENTS) || self.is_among(&OF_CONNECTIONS)
    }
}

impl Settings {
    /// In a server: the values that its proxies follow.
    #[must_use]
    pub fn limits_for_proxies(&self) -> ClientLimitValues {
        let is_set = |row: &&ServerSetting| {
            row.live.as_ref().is_some_and(|live| (live.has_changed)(self))
                || row.is_among(&OF_CLIENTS) && (row.differs)(&self.start, &DEFAULTS)
        };
        let rows = ROWS.iter().filter(|row| row.is_client_limit()).filter(is_set);
        rows.map(|row| (row.name(), String::from_utf8_lossy(&row.value(self)).into_owned())).collect()
    }

    /// In a proxy: applies a server's values, except to the settings in `own`. An invalid value counts as missing.
    pub fn follow_limits(&self, values: &ClientLimitValues, own: &BTreeSet<String>) {
        for row in ROWS.iter().filter(|row| row.is_client_limit() && !own.contains(&row.name())) {
            let Some(live) = &row.live else { continue };
            match values.get(&row.name()).map(|value| row.change(value.as_bytes(), self)) {
                Some(Ok(Some(change))) => change(self),
                _ => (live.take)(self, &DEFAULTS),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_follows_the_limits_that_it_does_not_set_itself() {
        let server = Settings::new(Config { timeout: 60, maxclients: 50, ..Config::default() }, None);
        let proxy = Settings::new(Config { tcp_keepalive: 7, ..Config::default() }, None);
        let follow =
            || proxy.follow_limits(&server.limits_for_proxies(), &["tcp-keepalive".to_owned()].into());
        server.tcp_keepalive.set(9);
        follow();
        assert_eq!([proxy.timeout.get(), proxy.maxclients.get(), proxy.tcp_keepalive.get()], [60, 10_000, 7]);

        server.maxclients.set(20);
        follow();
        assert_eq!(proxy.maxclients.get(), 20);
        server.maxclients.set(50);
        follow();
        assert_eq!(proxy.maxclients.get(), 10_000);
    }

    #[test]
    fn each_limit_can_be_set_to_the_value_that_it_shows() {
        let settings = Settings::new(Config::default(), None);
        for row in ROWS.iter().filter(|row| row.is_client_limit()) {
            assert!(matches!(row.change(&row.value(&settings), &settings), Ok(Some(_))), "{}", row.name());
        }
    }
}
