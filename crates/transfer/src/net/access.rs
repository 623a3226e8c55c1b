//! Addresses and credentials. No type here shows a password, and no error quotes one.

use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use kvorum_tls::Dialer;

use super::password_file::PasswordFile;
use super::sockets::Sockets;
pub(crate) use super::url::{Url, UrlError};
use crate::error::Result;

/// A host and a port.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Address {
    pub(crate) host: String,
    pub(crate) port: u16,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum AddressError {
    #[error("expected HOST:PORT")]
    Syntax,
    #[error("invalid port: expected 0-65535")]
    Port,
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Address, AddressError> {
        let (host, port) = text.rsplit_once(':').ok_or(AddressError::Syntax)?;
        let host = host.trim_start_matches('[').trim_end_matches(']');
        // Messages show the host, so a misplaced password must not pass as a part of it.
        let is_name = !host.is_empty() && host.chars().all(|c| c.is_alphanumeric() || ".-_".contains(c));
        let without_zone = host.split_once('%').map_or(host, |(ip, _)| ip);
        if !is_name && without_zone.parse::<IpAddr>().is_err() {
            return Err(AddressError::Syntax);
        }
        Ok(Address { host: host.to_owned(), port: port.parse().map_err(|_| AddressError::Port)? })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Address { host, port } = self;
        if host.contains(':') { write!(out, "[{host}]:{port}") } else { write!(out, "{host}:{port}") }
    }
}

/// A text that may hold a password.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Secret(pub(crate) String);

impl From<String> for Secret {
    fn from(text: String) -> Secret {
        Secret(text)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("(hidden)")
    }
}

/// The way into the servers of one cluster.
#[derive(Clone, Default)]
pub(crate) struct Access {
    pub(crate) user: Option<String>,
    pub(crate) password: Option<Secret>,
    /// Takes precedence over `password`.
    password_file: Option<Arc<PasswordFile>>,
    pub(crate) tls: Option<Dialer>,
    /// The name in the certificates of nodes that announce only their IP address, as those of managed services do.
    pub(crate) certified_name: Option<String>,
    /// The name in the certificates of all nodes, whatever their address.
    pub(crate) tls_name: Option<String>,
    /// Learns of each connection that is opened.
    pub(crate) sockets: Option<Arc<Sockets>>,
}

impl Access {
    /// The same TLS settings with another user and password.
    pub(crate) fn with_login(&self, user: Option<String>, password: Option<Secret>) -> Access {
        Access { user, password, password_file: None, ..self.clone() }
    }

    pub(crate) fn current_password(&self) -> Option<Secret> {
        self.password_file.as_ref().map(|file| file.current()).or_else(|| self.password.clone())
    }

    /// The name that the certificate of this server must have.
    pub(crate) fn name_of<'a>(&'a self, address: &'a Address) -> &'a str {
        let is_ip = address.host.parse::<IpAddr>().is_ok();
        let certified_name = self.certified_name.as_deref().filter(|_| is_ip);
        self.tls_name.as_deref().or(certified_name).unwrap_or(&address.host)
    }
}

/// The credentials for Kvorum, with the flags of redis-cli.
#[derive(Debug, Default, clap::Args)]
#[command(next_help_heading = "Credentials for Kvorum")]
pub(crate) struct KvorumArgs {
    /// ACL user name [default: default]
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Password [default: KVORUM_REQUIREPASS or REDISCLI_AUTH in the environment]
    #[arg(long, value_name = "PASSWORD")]
    pass: Option<Secret>,
    /// Connect with TLS
    #[arg(long)]
    tls: bool,
    /// CA certificate for verifying the servers; implies --tls [default: system trust store]
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Client certificate for mTLS; implies --tls
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
}

impl KvorumArgs {
    pub(crate) fn load(&self) -> Result<Access> {
        let has_tls = self.tls || self.cacert.is_some() || self.cert.is_some();
        let identity = self.cert.as_deref().zip(self.key.as_deref());
        Ok(Access {
            user: self.user.clone(),
            password: password(self.pass.clone(), &["KVORUM_REQUIREPASS", "REDISCLI_AUTH"]),
            tls: has_tls.then(|| Dialer::load(self.cacert.as_deref(), identity)).transpose()?,
            ..Access::default()
        })
    }
}

/// The credentials for a source, beside those in its URL.
#[derive(Debug, Default, clap::Args)]
#[command(next_help_heading = "Credentials for a Redis source")]
pub(crate) struct SourceArgs {
    /// File with the source's password or access token; read again when it changes
    #[arg(long, value_name = "FILE")]
    source_password_file: Option<PathBuf>,
    /// CA certificate for verifying the source [default: system trust store]
    #[arg(long, value_name = "FILE")]
    source_cacert: Option<PathBuf>,
    /// Client certificate for mTLS with the source
    #[arg(long, value_name = "FILE", requires = "source_key")]
    source_cert: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    source_key: Option<PathBuf>,
}

impl SourceArgs {
    pub(crate) fn load(&self, url: &Url) -> Result<Access> {
        let identity = self.source_cert.as_deref().zip(self.source_key.as_deref());
        Access::of_url(
            url,
            self.source_cacert.as_deref(),
            identity,
            self.source_password_file.as_deref(),
            "KVORUM_SOURCE_PASSWORD",
        )
    }
}

/// The credentials for the target of an export, beside those in its URL.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Credentials for a Redis target")]
pub(crate) struct TargetArgs {
    /// File with the target's password or access token; read again when it changes
    #[arg(long, value_name = "FILE")]
    target_password_file: Option<PathBuf>,
    /// CA certificate for verifying the target [default: system trust store]
    #[arg(long, value_name = "FILE")]
    target_cacert: Option<PathBuf>,
    /// Client certificate for mTLS with the target
    #[arg(long, value_name = "FILE", requires = "target_key")]
    target_cert: Option<PathBuf>,
    /// Private key of the client certificate
    #[arg(long, value_name = "FILE", requires = "target_cert")]
    target_key: Option<PathBuf>,
}

impl TargetArgs {
    pub(crate) fn load(&self, url: &Url) -> Result<Access> {
        if url.master_name.is_some() {
            return Err(UrlError::Sentinel.into());
        }
        let identity = self.target_cert.as_deref().zip(self.target_key.as_deref());
        Access::of_url(
            url,
            self.target_cacert.as_deref(),
            identity,
            self.target_password_file.as_deref(),
            "KVORUM_TARGET_PASSWORD",
        )
    }
}

impl Access {
    /// `identity` is a client certificate and its key.
    fn of_url(
        url: &Url,
        cacert: Option<&Path>,
        identity: Option<(&Path, &Path)>,
        password_file: Option<&Path>,
        password_variable: &str,
    ) -> Result<Access> {
        if (cacert.is_some() || identity.is_some()) && !url.has_tls {
            return Err(UrlError::TlsRequired.into());
        }
        Ok(Access {
            user: url.user.clone(),
            password: password(url.password.clone(), &[password_variable]),
            password_file: password_file.map(PasswordFile::open).transpose()?.map(Arc::new),
            tls: url.has_tls.then(|| Dialer::load(cacert, identity)).transpose()?,
            tls_name: url.tls_name.clone(),
            certified_name: Some(url.address.host.clone()).filter(|host| host.parse::<IpAddr>().is_err()),
            sockets: None,
        })
    }
}

fn password(given: Option<Secret>, variables: &[&str]) -> Option<Secret> {
    let variables = variables.iter().filter_map(|name| std::env::var(name).ok()).map(Secret);
    given.into_iter().chain(variables).find(|password| !password.0.is_empty())
}
