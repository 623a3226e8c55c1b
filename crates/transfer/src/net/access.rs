//! Addresses and credentials. No type here shows a password, and no error quotes one.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;

use kvorum_tls::Dialer;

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
        let parts = text.rsplit_once(':').filter(|(host, _)| !host.is_empty() && !host.contains(['/', '@']));
        let (host, port) = parts.ok_or(AddressError::Syntax)?;
        let port = port.parse().map_err(|_| AddressError::Port)?;
        Ok(Address { host: host.trim_start_matches('[').trim_end_matches(']').to_owned(), port })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Address { host, port } = self;
        if host.contains(':') { write!(out, "[{host}]:{port}") } else { write!(out, "{host}:{port}") }
    }
}

/// A text that may hold a password.
#[derive(Clone)]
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
    pub(crate) tls: Option<Dialer>,
    /// The name in the certificates of nodes that announce only their IP address, as those of managed services do.
    pub(crate) certified_name: Option<String>,
}

impl Access {
    /// The name that the certificate of this server must have.
    pub(crate) fn name_of<'a>(&'a self, address: &'a Address) -> &'a str {
        let is_ip = address.host.parse::<IpAddr>().is_ok();
        self.certified_name.as_deref().filter(|_| is_ip).unwrap_or(&address.host)
    }
}

/// The credentials for Kvorum, with the flags of redis-cli.
#[derive(Debug, clap::Args)]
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
            certified_name: None,
        })
    }
}

/// The credentials for a source, beside those in its URL.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "TLS for a rediss:// source")]
pub(crate) struct SourceArgs {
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
        let has_files = self.source_cacert.is_some() || self.source_cert.is_some();
        if has_files && !url.has_tls {
            return Err(UrlError::TlsRequired.into());
        }
        let identity = self.source_cert.as_deref().zip(self.source_key.as_deref());
        Ok(Access {
            user: url.user.clone(),
            password: password(url.password.clone(), &["KVORUM_SOURCE_PASSWORD"]),
            tls: url.has_tls.then(|| Dialer::load(self.source_cacert.as_deref(), identity)).transpose()?,
            certified_name: Some(url.address.host.clone()).filter(|host| host.parse::<IpAddr>().is_err()),
        })
    }
}

fn password(given: Option<Secret>, variables: &[&str]) -> Option<Secret> {
    let variables = variables.iter().filter_map(|name| std::env::var(name).ok()).map(Secret);
    given.into_iter().chain(variables).find(|password| !password.0.is_empty())
}

/// `redis[s]://[[USER:]PASSWORD@]HOST[:PORT]`, as redis-cli reads it.
#[derive(Debug)]
pub(crate) struct Url {
    pub(crate) address: Address,
    has_tls: bool,
    user: Option<String>,
    password: Option<Secret>,
}

/// No variant holds a part of the URL, which may contain a password.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UrlError {
    #[error("expected redis:// or rediss://")]
    Scheme,
    #[error("--source-cacert and --source-cert require rediss://")]
    TlsRequired,
    #[error("a database cannot be selected, because all databases are imported")]
    Path,
    #[error("malformed percent-encoding; write a literal % as %25")]
    PercentEncoding,
    #[error(transparent)]
    Address(#[from] AddressError),
}

impl Url {
    /// Returns `None` for a text without a scheme.
    pub(crate) fn parse(text: &str) -> Result<Option<Url>, UrlError> {
        let Some((scheme, rest)) = text.split_once("://") else { return Ok(None) };
        if !matches!(scheme, "redis" | "rediss") {
            return Err(UrlError::Scheme);
        }
        let (credentials, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        let (user, password) = credentials.split_once(':').unwrap_or(("", credentials));
        let (place, path) = rest.split_once('/').unwrap_or((rest, ""));
        if !matches!(path, "" | "0") {
            return Err(UrlError::Path);
        }
        let has_port = place.contains(':') && !place.ends_with(']');
        let address = if has_port { place.parse() } else { format!("{place}:6379").parse() };
        Ok(Some(Url {
            address: address?,
            has_tls: scheme == "rediss",
            user: Some(unescaped(user)?).filter(|user| !user.is_empty()),
            password: Some(Secret(unescaped(password)?)),
        }))
    }
}

/// Unlike standard percent-decoding, rejects a stray `%`, which is usually an unescaped password.
fn unescaped(text: &str) -> Result<String, UrlError> {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2).ok_or(UrlError::PercentEncoding)?;
        bytes.push(u8::from_str_radix(digits, 16).map_err(|_| UrlError::PercentEncoding)?);
        bytes.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8(bytes).map_err(|_| UrlError::PercentEncoding)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_read_as_redis_cli_reads_them() {
        let read = |text: &str| {
            let url = Url::parse(text).unwrap().unwrap();
            let (user, password) = (url.user.unwrap_or_default(), url.password.unwrap().0);
            format!("{} {user} {password} {}", url.address, url.has_tls)
        };
        assert_eq!(read("redis://db"), "db:6379   false");
        assert_eq!(read("rediss://me:p%40/s@:@db:6380/0"), "db:6380 me p@/s@: true");
        assert_eq!(read("redis://key=@[::1]"), "[::1]:6379  key= false");
        assert_eq!(read("redis://me:@[::1]:7/"), "[::1]:7 me  false");
        assert!(Url::parse("dump.rdb").unwrap().is_none());
    }

    #[test]
    fn no_error_and_no_debug_text_has_the_password() {
        let wrong = ["http://:sesame@db", "redis://:sesame@db/3", "redis://:sesame%@db", "redis://me:sesame"];
        for text in wrong {
            assert!(!format!("{:?}", Url::parse(text).unwrap_err()).contains("sesame"));
        }
        assert!(!format!("{:?}", Url::parse("redis://:sesame@db")).contains("sesame"));
    }
}
