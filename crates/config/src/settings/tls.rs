//! Validates the TLS settings together, and loads their files.

use super::InternalClients;
use super::{Config, ROWS, Settings};
use crate::error::ConfigError;
use crate::values::{AuthClients, TlsMode};
use kvorum_tls::{Acceptor, AcceptorConfig, CertificateNeed, ClientProof, FileStamps, PeerFiles, PeerTls};
use std::path::PathBuf;
use std::sync::Arc;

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
                return Err("tls-auth-clients needs a CA certificate in tls-ca-cert-file or tls-ca-cert-dir"
                    .to_owned());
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
            suites: self.tls_ciphersuites.get(),
            cipher_list: self.tls_ciphers.get(),
            prefers_own_order: self.tls_prefer_server_ciphers.get(),
            sessions: if self.tls_session_caching.get() {
                self.tls_session_cache_size.get() as usize
            } else {
                0
            },
        }))
    }

    /// Sets TLS settings to values that are individually valid, and loads the files. If TLS is on, `install`
    /// receives the new acceptor before the values take effect. Calls must not overlap.
    ///
    /// # Errors
    /// When the values contradict each other or a file is unusable. Nothing has changed then.
    pub fn change_tls(&self, values: &[(&str, &[u8])], install: &dyn Fn(Acceptor)) -> Result<(), String> {
        let (trial, mut changes) = (Settings::new(Config::default(), None), Vec::new());
        for row in ROWS.iter().filter(|row| row.field.starts_with("tls")) {
            let Some(live) = &row.live else { continue };
            let given = values.iter().find(|(name, _)| *name == row.name()).map(|(_, value)| value.to_vec());
            let value = given.unwrap_or_else(|| (row.shown)(self));
            (live.parse)(&trial, &value, None)?(&trial);
            changes.push((live.parse)(self, &value, None)?);
        }
        if let Some(config) = trial.acceptor_config()? {
            install(Acceptor::load(&config).map_err(|error| error.to_string())?);
        }
        changes.into_iter().for_each(|change| change(self));
        Ok(())
    }

    /// What clients demand of the certificate: its purpose, and each name that this server announces to them.
    pub fn client_certificate_needs(&self) -> Vec<CertificateNeed> {
        let mut names = std::collections::BTreeSet::from([self.start.announce_host.clone()]);
        names.extend(self.endpoint_announce.get().0.map(|address| address.host().to_owned()));
        if !matches!(self.start.internal_clients, InternalClients::None | InternalClients::Auto) {
            names.insert(self.start.peer_host().to_owned());
        }
        let has_authority = !self.tls_ca_cert_file.get().is_empty();
        let needs = names.into_iter().map(CertificateNeed::Name).chain([CertificateNeed::ServerAuth]);
        needs.chain(has_authority.then_some(CertificateNeed::KnownIssuer)).collect()
    }

    /// Whether only clients with a certificate get in.
    pub fn needs_client_certificates(&self) -> bool {
        let has_authority =
            || !self.tls_ca_cert_file.get().is_empty() || !self.tls_ca_cert_dir.get().is_empty();
        self.tls.get() == TlsMode::Required
            && matches!(self.tls_auth_clients.get(), AuthClients::Yes | AuthClients::Auto)
            && has_authority()
    }

    /// The current state of the TLS files for clients, to detect changes.
    pub fn tls_stamps(&self) -> FileStamps {
        self.acceptor_config().ok().flatten().map(|config| config.stamps()).unwrap_or_default()
    }
}
