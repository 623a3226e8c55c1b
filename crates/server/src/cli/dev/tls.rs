//! The certificates and the secret of a playground with `--tls`, in the folder `tls` of its directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use kvorum_config::ProxyFlags;
use kvorum_tls::{Authority, PeerFiles, PeerTls};

use crate::cli::access::Admin;
use crate::cli::secret;

/// How long the certificate of the servers is valid. Apple's systems accept no longer time.
const VALIDITY: Duration = Duration::from_secs(800 * 86_400);

/// The folder with the files.
#[derive(Debug)]
pub(super) struct TlsFolder(PathBuf);

impl TlsFolder {
    /// The folder of a playground that is to have TLS now, or has had it before.
    pub(super) fn of(dir: &Path, is_wished: bool) -> Option<TlsFolder> {
        Some(TlsFolder(dir.join("tls"))).filter(|folder| is_wished || folder.secret().exists())
    }

    pub(super) fn authority(&self) -> PathBuf {
        self.0.join("ca.crt")
    }

    pub(super) fn secret(&self) -> PathBuf {
        self.0.join("secret")
    }

    /// Makes the files that are missing. The authority's key is thrown away, so a client that trusts it trusts these servers only.
    pub(super) fn write(&self) -> Result<()> {
        let context = || self.0.display().to_string();
        std::fs::create_dir_all(&self.0).with_context(context)?;
        if !self.authority().exists() {
            let authority = Authority::new("Kvorum playground")?;
            let server = authority.issue(&["localhost", "127.0.0.1", "::1"], SystemTime::now() + VALIDITY)?;
            for (name, text) in [
                ("server.key", server.key),
                ("server.crt", server.certificate),
                ("ca.crt", authority.certificate()),
            ] {
                std::fs::write(self.0.join(name), text).with_context(context)?;
            }
        }
        secret::create(&self.secret()).map(drop)
    }

    /// The flags of each server.
    pub(super) fn flags(&self) -> Vec<String> {
        let files = [
            ("tls-cert-file", "server.crt"),
            ("tls-key-file", "server.key"),
            ("cluster-secret-file", "secret"),
        ];
        let files = files.map(|(setting, name)| format!("--{setting}={}", self.0.join(name).display()));
        [&["--tls=required".to_owned()][..], &files].concat()
    }

    /// Adds the flags of the proxy, which shares the servers' certificate.
    pub(super) fn proxy_flags(&self, flags: ProxyFlags) -> ProxyFlags {
        flags
            .with("tls", Some("required"))
            .with("tls-cert-file", Some(self.0.join("server.crt").display()))
            .with("tls-key-file", Some(self.0.join("server.key").display()))
            .with("upstream-cacert", Some(self.authority().display()))
    }

    pub(super) fn admin(&self) -> Result<Admin> {
        Ok(Admin::as_owner(Some(Arc::new(PeerTls::load(PeerFiles::Secret(self.secret()))?))))
    }
}
