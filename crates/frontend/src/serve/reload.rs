//! Gives a running server a configuration that was read again.
//!
//! Contract: only a value that differs from the last configuration counts, so a value from CONFIG SET stays until the file changes that setting.
//! A configuration that cannot be used changes nothing.

use super::offer::offer;
use super::sources::Setting;
use super::{ClusterValues, Config, ConfigError, LogLevel, Password, ROWS, Row, Settings, cluster};
use crate::acl::{self, file::AclFile};
use kvorum_cluster::SETTINGS;
use kvorum_node::Node;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;

/// The settings of a running server, as its process holds them.
#[derive(Debug)]
pub struct LiveSettings {
    pub(crate) settings: Arc<Settings>,
    /// The configuration that was read last.
    last: Config,
}

/// The values of a configuration that count for the whole cluster.
#[derive(Clone, Debug)]
pub(crate) struct Offered {
    pub(crate) values: ClusterValues,
    pub(crate) password: Password,
    users: Option<AclFile>,
}

/// The outcome of a reload, as names of settings.
#[derive(PartialEq, Eq, Debug, Default)]
pub struct Reloaded {
    /// Settings that have their new value, or whose value is passed on to the cluster.
    pub changed: Vec<String>,
    /// Settings whose new value counts at the next start.
    pub need_restart: Vec<String>,
    /// Settings of the whole cluster that the configuration no longer has. They keep their value until CONFIG SET changes it.
    pub kept: Vec<String>,
}

impl LiveSettings {
    /// The settings of a server that starts with this configuration. Loads the users and the certificates.
    ///
    /// # Errors
    /// When those cannot be loaded.
    pub fn new(config: Config, file: Option<PathBuf>) -> Result<LiveSettings, ConfigError> {
        let settings = Arc::new(Settings::new(config.clone(), file));
        settings.offered.send_replace(Offered::of(&config)?);
        settings.change_tls(&[]).map_err(|why| ConfigError(format!("tls: {why}")))?;
        Ok(LiveSettings { settings, last: config })
    }

    /// The level of the log, with each change.
    #[must_use]
    pub fn log_level(&self) -> watch::Receiver<LogLevel> {
        self.settings.log_level.subscribe()
    }

    /// Names and values of the settings that differ from their defaults. A password is hidden.
    #[must_use]
    pub fn shown(&self) -> Vec<(String, String)> {
        let default = Config::default();
        let own = ROWS.iter().filter(|row| (row.differs)(&self.last, &default)).map(|row| match row.field {
            "requirepass" => (row.name(), "(hidden)".to_owned()),
            _ => (row.name(), String::from_utf8_lossy(&(row.shown)(&self.settings)).into_owned()),
        });
        let of_cluster = SETTINGS.iter().filter_map(|setting| {
            Some((setting.name.to_owned(), cluster::show(setting, *self.last.cluster.0.get(setting.name)?)))
        });
        own.chain(of_cluster).collect()
    }

    /// Takes over what has changed in the configuration, and reads `aclfile` again.
    ///
    /// # Errors
    /// When the users or the certificates cannot be loaded.
    pub fn reload(&mut self, config: Config) -> Result<Reloaded, ConfigError> {
        let start = &self.settings.start;
        let offered = Offered::of(&Config { aclfile: start.aclfile.clone(), ..config.clone() })?;
        let mut outcome = Reloaded::default();
        let mut changed: Vec<&Row> = Vec::new();
        for setting in Setting::all() {
            match setting {
                Setting::Own(row) if row.live.is_none() => {
                    outcome.need_restart.extend((row.differs)(start, &config).then(|| row.name()));
                }
                Setting::Own(row) if !(row.differs)(&self.last, &config) => {}
                // A line that was lost must not open the server.
                Setting::Own(Row { field: "requirepass", .. }) if config.requirepass.is_empty() => {
                    outcome.kept.push(setting.name());
                }
                Setting::Own(row) => {
                    changed.push(row);
                    outcome.changed.push(row.name());
                }
                Setting::Cluster(of_cluster) => {
                    match [&self.last, &config].map(|config| config.cluster.0.get(of_cluster.name)) {
                        [old, new] if old == new => {}
                        [_, None] => outcome.kept.push(setting.name()),
                        _ => outcome.changed.push(setting.name()),
                    }
                }
            }
        }
        // TLS comes first, because only it can still fail.
        let wanted = Settings::new(config.clone(), None);
        let of_tls = changed.iter().filter(|row| row.field.starts_with("tls"));
        let of_tls: Vec<(String, Vec<u8>)> = of_tls.map(|row| (row.name(), (row.shown)(&wanted))).collect();
        let of_tls: Vec<(&str, &[u8])> =
            of_tls.iter().map(|(name, value)| (name.as_str(), value.as_slice())).collect();
        self.settings.change_tls(&of_tls).map_err(|why| ConfigError(format!("tls: {why}")))?;
        for live in changed.iter().filter_map(|row| row.live.as_ref()) {
            (live.take)(&self.settings, &config);
        }
        self.settings.offered.send_replace(offered);
        self.last = config;
        Ok(outcome)
    }
}

impl Settings {
    /// The task that passes the values for the whole cluster on to it, at the start and after each reload. The users count from this call on.
    pub(crate) fn offers(self: &Arc<Self>, node: Node) -> impl Future<Output = ()> + use<> {
        let (settings, mut reloads) = (Arc::clone(self), self.offered.subscribe());
        let begin = move |Offered { values, password, users }| {
            let of_users = acl::offer::offer(node.clone(), Arc::clone(&settings), password, users);
            futures::future::join(offer(node.clone(), values, node.view().is_none()), of_users)
        };
        let first = begin(reloads.borrow_and_update().clone());
        async move {
            let mut offering = first;
            loop {
                let is_reloaded = tokio::select! {
                    _ = offering => false,
                    Ok(()) = reloads.changed() => true,
                };
                if !is_reloaded && reloads.changed().await.is_err() {
                    return;
                }
                let offered = reloads.borrow_and_update().clone();
                offering = begin(offered);
            }
        }
    }
}

impl Offered {
    fn of(config: &Config) -> Result<Offered, ConfigError> {
        let users = Some(&config.aclfile).filter(|path| !path.is_empty()).map(|path| AclFile::read(path));
        let users = users.transpose().map_err(|why| ConfigError(format!("aclfile: {why}")))?;
        Ok(Offered { users, ..Offered::without_users(config) })
    }

    pub(super) fn without_users(config: &Config) -> Offered {
        Offered { values: config.cluster.clone(), password: config.requirepass.clone(), users: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::TlsMode;

    fn started() -> (Config, LiveSettings) {
        let config = Config { timeout: 5, requirepass: "old".parse().unwrap(), ..Config::default() };
        (config.clone(), LiveSettings::new(config, None).unwrap())
    }

    #[test]
    fn only_what_the_file_changes_is_taken_over() {
        let (config, mut live) = started();
        live.settings.maxclients.set(77);
        let new = Config { timeout: 0, base_port: 9000, requirepass: Password::default(), ..config };
        let outcome = live.reload(new.clone()).unwrap();
        assert_eq!(
            [outcome.changed, outcome.need_restart, outcome.kept],
            [["timeout"], ["base-port"], ["requirepass"]]
        );
        assert_eq!((live.settings.timeout.get(), live.settings.maxclients.get()), (0, 77));
        assert!(live.settings.requirepass.is_set());
        let again = live.reload(new).unwrap();
        assert_eq!(again, Reloaded { need_restart: vec!["base-port".to_owned()], ..Reloaded::default() });
    }

    #[test]
    fn a_configuration_that_cannot_be_used_changes_nothing() {
        let (config, mut live) = started();
        let error = live.reload(Config { timeout: 9, tls: TlsMode::Required, ..config }).unwrap_err();
        assert_eq!(error.to_string(), "tls: TLS needs tls-cert-file and tls-key-file");
        assert_eq!((live.settings.timeout.get(), live.settings.tls.get()), (5, TlsMode::Off));
    }
}
