//! Loads the ACL file and the certificates that a configuration names, at startup and on each reload.
//!
//! Contract: a configuration that cannot be used changes nothing.

use crate::acl::file::AclFile;
use crate::client::Flag;
use crate::client::auth::Users;
use crate::client::pubsub::Channels;
use crate::limits::allowance::Allowance;
use crate::port::all_ports::AllPorts;
use crate::port::monitoring::EndpointEvents;
use crate::port::server::shutdown::Control;
use crate::port::server::tls::{ClientTls, TlsStatus};
use crate::port::{ClusterConfig, ServerContext};
use crate::process::COMMAND_SET;
use crate::stats::notices::Notices;
use kvorum_config::{Config, ConfigError, LogLevel, Reloaded, Settings};
use kvorum_endpoint::StallGuard;
use kvorum_memory::MemoryPool;
use kvorum_tls::PeerTls;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use tokio::sync::watch;

/// The process's handle on the configuration of its server. It exists before the node starts.
#[derive(Debug)]
pub struct LiveSettings {
    settings: Arc<Settings>,
    stalls: Arc<StallGuard>,
    tls: Arc<ClientTls>,
    cluster_config: watch::Sender<ClusterConfig>,
    /// The configuration that was loaded last.
    last: Config,
}

impl LiveSettings {
    /// The settings of a server that starts with this configuration.
    ///
    /// # Errors
    /// When the users or the certificates cannot be loaded.
    pub fn new(config: Config, file: Option<PathBuf>) -> Result<LiveSettings, ConfigError> {
        let settings = Arc::new(Settings::new(config.clone(), file));
        let cluster_config = watch::Sender::new(load_cluster_config(&config, &config.aclfile)?);
        let tls = Arc::new(ClientTls::new(Arc::clone(&settings)));
        tls.reconfigure(&[]).map_err(|why| ConfigError(format!("tls: {why}")))?;
        Ok(LiveSettings { settings, stalls: Arc::default(), tls, cluster_config, last: config })
    }

    /// The log level, with each change.
    #[must_use]
    pub fn log_level(&self) -> watch::Receiver<LogLevel> {
        self.settings.log_level.subscribe()
    }

    /// See [`Settings::shown`].
    #[must_use]
    pub fn shown(&self) -> Vec<(String, String)> {
        self.settings.shown()
    }

    /// The state of the certificates for clients and for these peer credentials.
    #[must_use]
    pub fn tls(&self, peers: Option<&PeerTls>) -> TlsStatus {
        self.tls.status(peers)
    }

    /// Warnings about the users that were loaded last.
    #[must_use]
    pub fn user_warnings(&self) -> Vec<String> {
        self.cluster_config.borrow().users.iter().flat_map(|file| file.warnings.clone()).collect()
    }

    /// Applies what has changed in the configuration, and reads `aclfile` again.
    ///
    /// # Errors
    /// When the users or the certificates cannot be loaded.
    pub fn reload(&mut self, config: Config) -> Result<Reloaded, ConfigError> {
        let cluster_config = load_cluster_config(&config, &self.settings.start.aclfile)?;
        let outcome = self.settings.reload(&self.last, &config, &|values| self.tls.reconfigure(values))?;
        self.cluster_config.send_replace(cluster_config);
        self.last = config;
        Ok(outcome)
    }

    /// The context of a server that follows these settings.
    pub fn context(&self, control: Control, pool: MemoryPool, commit: &str) -> Arc<ServerContext> {
        Arc::new(ServerContext {
            notices: Notices::default(),
            standalone_uses: Default::default(),
            settings: Arc::clone(&self.settings),
            commands: &COMMAND_SET,
            is_restoring: Flag::default(),
            awaits_level: Flag::default(),
            is_replaced: Flag::default(),
            is_blocked: Flag::default(),
            is_child: Flag::default(),
            followed_topology: kvorum_config::EndpointTopology::Auto.into(),
            stalls: Arc::clone(&self.stalls),
            is_cut_off: Arc::default(),
            users: Arc::new(Users::new(Arc::clone(&self.settings), &COMMAND_SET.acl)),
            tls: Arc::clone(&self.tls),
            cluster_config: self.cluster_config.subscribe(),
            channels: Channels::new(&pool),
            links: Default::default(),
            client_ids: Arc::new(crate::client::ids::ClientIds::of_endpoint()),
            peers: Default::default(),
            proxies: Default::default(),
            tie_breaker: Default::default(),
            info_cache: Default::default(),
            events: EndpointEvents::default(),
            run_for_script: OnceLock::new(),
            all_ports: AllPorts::default(),
            allowance: Arc::new(Allowance::new(pool)),
            control,
            commit: commit.to_owned(),
        })
    }
}

fn load_cluster_config(config: &Config, aclfile: &str) -> Result<ClusterConfig, ConfigError> {
    let users = load_users(config, aclfile)?;
    Ok(ClusterConfig { values: config.cluster.clone(), password: config.requirepass.clone(), users })
}

fn load_users(config: &Config, aclfile: &str) -> Result<Option<AclFile>, ConfigError> {
    let mut file = match (config.users.first(), aclfile) {
        (None, "") => return Ok(None),
        (None, path) => {
            AclFile::read(&COMMAND_SET.acl, path).map_err(|why| ConfigError(format!("aclfile: {why}")))?
        }
        (Some(_), "") => {
            let mut file = AclFile::parse(&COMMAND_SET.acl, &config.users).map_err(ConfigError)?;
            file.protect_default(&config.requirepass);
            file
        }
        (Some(line), path) => {
            let why = format!("`user` lines cannot be combined with `aclfile`; move them to {path}");
            return Err(ConfigError(format!("{}: {why}", line.place)));
        }
    };
    file.check_default(&config.requirepass);
    Ok(Some(file))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_config::{Password, TlsMode};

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
