//! The settings of TLS: checks them together, loads their files, and loads those again when they change.

use super::redis::one_of;
use super::{Config, ConfigError, ROWS, Settings};
use kvorum_tls::{Acceptor, AcceptorConfig, ClientProof, FileStamps, PeerFiles, PeerTls};
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;
use tracing::{info, warn};

/// How often the files are looked at.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Declares a setting that is one of some words.
macro_rules! words {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $word:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum $name {
            $($(#[$variant_doc])* $variant,)*
        }

        impl FromStr for $name {
            type Err = String;
            fn from_str(text: &str) -> Result<$name, String> {
                Ok([$($name::$variant),*][one_of(&[$($word),*], text)?])
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str([$($word),*][*self as usize])
            }
        }
    };
}

words! {
    /// Whether the ports for clients speak TLS.
    TlsMode {
        /// They do not.
        Off = "off",
        /// The first byte of a connection decides.
        Optional = "optional",
        /// Connections without it are refused.
        Required = "required",
    }
}

words! {
    /// Whether clients with TLS need a certificate.
    AuthClients {
        /// They are not asked for one.
        No = "no",
        /// They need one.
        Yes = "yes",
        /// One that they show must be valid.
        Optional = "optional",
        /// They need one when an authority is set.
        Auto = "auto",
    }
}

impl Config {
    /// The credentials for the peer port, if there are any.
    ///
    /// # Errors
    /// When the settings contradict each other, or a file cannot be used.
    pub fn peer_tls(&self) -> Result<Option<Arc<PeerTls>>, ConfigError> {
        let pki = [&self.tls_peer_cert_file, &self.tls_peer_key_file, &self.tls_peer_ca_cert_file];
        let (setting, files) = match (
            self.cluster_secret_file.as_str(),
            pki.iter().filter(|file| !file.is_empty()).count(),
        ) {
            ("", 0) => return Ok(None),
            ("", 3) => {
                let [certificate, key, authorities] = pki.map(PathBuf::from);
                ("tls-peer-*", PeerFiles::Pki { certificate, key, authorities })
            }
            (secret, 0) => ("cluster-secret-file", PeerFiles::Secret(secret.into())),
            _ => {
                let why = "set either cluster-secret-file, or all of tls-peer-cert-file, tls-peer-key-file and tls-peer-ca-cert-file";
                return Err(ConfigError(why.to_owned()));
            }
        };
        PeerTls::load(files)
            .map(|tls| Some(Arc::new(tls)))
            .map_err(|error| ConfigError(format!("{setting}: {error}")))
    }
}

impl Settings {
    fn acceptor_config(&self) -> Result<Option<AcceptorConfig>, String> {
        let (certificate, key) = (self.tls_cert_file.get(), self.tls_key_file.get());
        match self.tls.get() {
            TlsMode::Off => return Ok(None),
            _ if certificate.is_empty() || key.is_empty() => {
                return Err("TLS needs tls-cert-file and tls-key-file".to_owned());
            }
            _ => {}
        }
        let (file, folder) = (self.tls_ca_cert_file.get(), self.tls_ca_cert_dir.get());
        let mut authorities: Vec<PathBuf> =
            (!file.is_empty()).then(|| file.clone().into()).into_iter().collect();
        if !folder.is_empty() {
            let entries = std::fs::read_dir(&folder).map_err(|error| format!("{folder}: {error}"))?;
            let is_certificate = |path: &PathBuf| {
                path.extension().is_some_and(|end| ["pem", "crt", "0"].iter().any(|known| end == *known))
            };
            authorities.extend(entries.flatten().map(|entry| entry.path()).filter(is_certificate));
            authorities.sort();
        }
        let proof = match self.tls_auth_clients.get() {
            AuthClients::No => ClientProof::None,
            AuthClients::Auto if file.is_empty() && folder.is_empty() => ClientProof::None,
            _ if authorities.is_empty() => {
                return Err(
                    "tls-auth-clients needs an authority in tls-ca-cert-file or tls-ca-cert-dir".to_owned()
                );
            }
            AuthClients::Optional => ClientProof::Optional,
            AuthClients::Yes | AuthClients::Auto => ClientProof::Required,
        };
        Ok(Some(AcceptorConfig {
            certificate: certificate.into(),
            key: key.into(),
            authorities,
            proof,
            protocols: self.tls_protocols.get(),
            suites: format!("{}:{}", self.tls_ciphersuites.get(), self.tls_ciphers.get()),
            prefers_own_order: self.tls_prefer_server_ciphers.get(),
            sessions: if self.tls_session_caching.get() {
                self.tls_session_cache_size.get() as usize
            } else {
                0
            },
        }))
    }

    /// Gives settings of TLS new values, which are valid each by itself, and loads the files. On an error nothing has changed.
    pub(crate) fn change_tls(&self, values: &[(&str, &[u8])]) -> Result<(), String> {
        let _alone = self.client_tls.loading.lock();
        let (trial, mut changes) = (Settings::new(Config::default(), None), Vec::new());
        for row in ROWS.iter().filter(|row| row.field.starts_with("tls")) {
            let Some(live) = &row.live else { continue };
            let given = values.iter().find(|(name, _)| *name == row.name()).map(|(_, value)| value.to_vec());
            let value = given.unwrap_or_else(|| (row.shown)(self));
            (live.parse)(&trial, &value, None)?(&trial);
            changes.push((live.parse)(self, &value, None)?);
        }
        if let Some(config) = trial.acceptor_config()? {
            self.client_tls.set(Acceptor::load(&config).map_err(|error| error.to_string())?);
        }
        changes.into_iter().for_each(|change| change(self));
        Ok(())
    }

    /// Whether only clients with a certificate get in.
    pub(super) fn needs_client_certificates(&self) -> bool {
        let has_authority =
            || !self.tls_ca_cert_file.get().is_empty() || !self.tls_ca_cert_dir.get().is_empty();
        self.tls.get() == TlsMode::Required
            && matches!(self.tls_auth_clients.get(), AuthClients::Yes | AuthClients::Auto)
            && has_authority()
    }

    fn tls_stamps(&self) -> FileStamps {
        self.acceptor_config().ok().flatten().map(|config| config.stamps()).unwrap_or_default()
    }
}

/// Loads the files of TLS again when they change. While they cannot be used, the old ones stay in force.
pub(crate) async fn watch_files(settings: Arc<Settings>, peers: Option<Arc<PeerTls>>) {
    // Operators wait for the log line, so a change before the first check must be reported, too.
    let mut seen = [
        settings.client_tls.loaded_stamps(),
        peers.as_deref().map(PeerTls::initial_stamps).unwrap_or_default(),
    ];
    loop {
        tokio::time::sleep_until(kvorum_node::next_turn(WATCH_INTERVAL)).await;
        if peers.is_none() && settings.tls.get() == TlsMode::Off {
            continue;
        }
        let (settings, peers) = (Arc::clone(&settings), peers.clone());
        let look = move || {
            let reload_peers =
                || peers.iter().try_for_each(|peers| peers.reload().map_err(|error| error.to_string()));
            let sides: [(&str, _, &dyn Fn() -> _); 2] = [
                ("clients", settings.tls_stamps(), &|| settings.change_tls(&[])),
                ("peers", peers.as_deref().map(PeerTls::stamps).unwrap_or_default(), &reload_peers),
            ];
            for ((side, stamps, reload), seen) in sides.into_iter().zip(&mut seen) {
                let before = std::mem::replace(seen, stamps);
                match (before != *seen).then(reload) {
                    Some(Ok(())) => {
                        info!(side, "the files of TLS have changed, and count for new connections")
                    }
                    Some(Err(error)) => {
                        warn!(side, error, "the files of TLS cannot be used; the old ones stay in force")
                    }
                    None => {}
                }
            }
            seen
        };
        seen = tokio::task::spawn_blocking(look).await.unwrap_or_default();
    }
}
