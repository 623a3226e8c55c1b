//! The address and credentials of a Redis server, from a URL or a StackExchange.Redis connection string.
//!
//! Contract: no error quotes any part of the input, because a typo can put a password anywhere in it.

use std::path::Path;

use super::access::{Address, AddressError, Secret};

const DEFAULT_PORT: u16 = 6379;
const SENTINEL_PORT: u16 = 26379;
/// The default of StackExchange.Redis with `ssl=True`.
const DEFAULT_TLS_PORT: u16 = 6380;
/// StackExchange.Redis enables TLS for these domains by default.
const AZURE_DOMAINS: [&str; 3] =
    [".redis.cache.windows.net", ".redisenterprise.cache.azure.net", ".redis.azure.net"];
/// Options that only tune a client library, in lower case and without underscores.
const IGNORED_OPTIONS: &str = "abortconnect allowadmin channelprefix checkcertificaterevocation clientname \
    configchannel configcheckseconds connectretry decoderesponses family healthcheckinterval highintegrity \
    highprioritysocketthreads keepalive maxconnections maxretries name poolsize preserveasyncorder protocol proxy \
    resolvedns setlib socketkeepalive sslcertreqs sslprotocols tiebreaker version writebuffer";

/// `redis[s]://[[USER:]PASSWORD@]HOST[:PORT][?OPTIONS]`, or `HOST:PORT[,NAME=VALUE…]`.
#[derive(Debug)]
pub(crate) struct Url {
    pub(crate) address: Address,
    /// The further Sentinels of a connection string.
    pub(crate) other_addresses: Vec<Address>,
    /// `serviceName`, which makes the addresses those of Sentinels.
    pub(crate) master_name: Option<String>,
    pub(crate) has_tls: bool,
    /// The name in the server's certificate, if it differs from the host.
    pub(crate) tls_name: Option<String>,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<Secret>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum UrlError {
    #[error("expected redis://, rediss://, s3:// or az://")]
    Scheme,
    #[error("HTTP is not supported; use az://CONTAINER/BLOB or s3://BUCKET/KEY, or download the file")]
    Http,
    #[error("an object storage URL cannot contain credentials; set them in the environment")]
    ObjectCredentials,
    #[error("certificate options require rediss:// or ssl=True")]
    TlsRequired,
    #[error("the address cannot select a database; remove the database from it, and use --db")]
    Database,
    #[error("malformed percent-encoding; write a literal % as %25, and @ in a query as %40")]
    PercentEncoding,
    #[error("option {0} is unknown or malformed; expected NAME=VALUE, such as password=… or ssl=True")]
    Option(usize),
    #[error("ssl must be True or False")]
    TlsFlag,
    #[error("the target of an export cannot be a Sentinel; use the master's address")]
    Sentinel,
    #[error(transparent)]
    Address(#[from] AddressError),
}

impl Url {
    /// Returns `None` for a path or an object storage URL. An existing file takes precedence over `HOST:PORT`.
    pub(crate) fn parse(text: &str) -> Result<Option<Url>, UrlError> {
        if Path::new(text).exists() {
            return Ok(None);
        }
        let text = unquoted(text.trim());
        let is_scheme = |word: &str| word.chars().all(|c| c.is_ascii_alphanumeric() || "+-".contains(c));
        let Some((scheme, rest)) = text.split_once("://").filter(|(scheme, _)| is_scheme(scheme)) else {
            return is_address(text).then(|| Url::from_connection_string(text)).transpose();
        };
        match scheme.to_ascii_lowercase().as_str() {
            "redis" | "valkey" => Url::from_url(rest, false).map(Some),
            "rediss" | "valkeys" => Url::from_url(rest, true).map(Some),
            "s3" | "az" if rest.contains(['?', '@']) => Err(UrlError::ObjectCredentials),
            "s3" | "az" => Ok(None),
            "http" | "https" => Err(UrlError::Http),
            _ => Err(UrlError::Scheme),
        }
    }

    /// Parses the text after the scheme. Azure's keys contain `/`, `+` and `=`, so these need no escaping.
    fn from_url(text: &str, has_tls: bool) -> Result<Url, UrlError> {
        let (credentials, rest) = text.rsplit_once('@').unwrap_or(("", text));
        if credentials.to_ascii_lowercase().contains("password=") {
            return Err(UrlError::PercentEncoding);
        }
        let (user, password) = credentials.split_once(':').unwrap_or(("", credentials));
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (endpoint, database) = rest.split_once('/').unwrap_or((rest, ""));
        let address = with_default_port(endpoint, DEFAULT_PORT)?;
        check_database(database)?;
        let mut options =
            Options { user: unescaped(user)?, password: unescaped(password)?, ..Options::default() };
        for (index, option) in query.split('&').filter(|option| !option.is_empty()).enumerate() {
            options.set(index + 1, &unescaped(option)?)?;
        }
        let has_tls = has_tls || options.has_tls == Some(true);
        Ok(options.into_url(address, has_tls))
    }

    /// Of several endpoints, only the first is used, unless they are Sentinels.
    fn from_connection_string(text: &str) -> Result<Url, UrlError> {
        let mut options = Options::default();
        let mut endpoints = Vec::new();
        let mut position = 0;
        for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            // After the password, a bare word may be the rest of a password with a comma.
            let may_omit_port = options.password.is_empty() && !part.contains('=');
            if may_omit_port || part.parse::<Address>().is_ok() {
                endpoints.push(part);
            } else {
                position += 1;
                options.set(position, part)?;
            }
        }
        let (endpoint, others) = endpoints.split_first().ok_or(AddressError::Syntax)?;
        if options.master_name.is_some() {
            let sentinel = |endpoint: &&str| with_default_port(endpoint, SENTINEL_PORT);
            let other_addresses = others.iter().map(sentinel).collect::<Result<_, _>>()?;
            let has_tls = options.has_tls == Some(true);
            return Ok(Url { other_addresses, ..options.into_url(sentinel(endpoint)?, has_tls) });
        }
        let with_tls = with_default_port(endpoint, DEFAULT_TLS_PORT)?;
        let is_azure = AZURE_DOMAINS.iter().any(|domain| with_tls.host.ends_with(domain));
        let has_tls = options.has_tls.unwrap_or(is_azure && with_tls.port != DEFAULT_PORT);
        let address = if has_tls { with_tls } else { with_default_port(endpoint, DEFAULT_PORT)? };
        Ok(options.into_url(address, has_tls))
    }
}

#[derive(Default)]
struct Options {
    user: String,
    password: String,
    has_tls: Option<bool>,
    tls_name: Option<String>,
    master_name: Option<String>,
}

impl Options {
    /// Applies `NAME=VALUE`. Errors identify the option by its position.
    fn set(&mut self, position: usize, option: &str) -> Result<(), UrlError> {
        let (name, value) = option.split_once('=').ok_or(UrlError::Option(position))?;
        let value = value.trim();
        match name.trim().replace('_', "").to_ascii_lowercase().as_str() {
            "user" | "username" => value.clone_into(&mut self.user),
            "password" => value.clone_into(&mut self.password),
            "ssl" | "tls" => {
                self.has_tls = Some(value.to_ascii_lowercase().parse().map_err(|_| UrlError::TlsFlag)?)
            }
            "sslhost" if value.is_empty() => {}
            "sslhost" => self.tls_name = Some(with_default_port(value, DEFAULT_TLS_PORT)?.host),
            "db" | "database" | "defaultdatabase" => check_database(value)?,
            "servicename" => self.master_name = Some(value.to_owned()),
            // `$NAME=` disables a command in StackExchange.Redis.
            name if name.starts_with('$') || name.ends_with("timeout") => {}
            name if IGNORED_OPTIONS.split(' ').any(|ignored| ignored == name) => {}
            _ => return Err(UrlError::Option(position)),
        }
        Ok(())
    }

    fn into_url(self, address: Address, has_tls: bool) -> Url {
        let user = Some(self.user).filter(|user| !user.is_empty());
        Url {
            address,
            other_addresses: Vec::new(),
            master_name: self.master_name,
            has_tls,
            tls_name: self.tls_name,
            user,
            password: Some(Secret(self.password)),
        }
    }
}

/// Whether a text without a scheme is meant as an address, possibly a malformed one. Messages quote paths, so
/// anything that may hold a password counts as an address.
fn is_address(text: &str) -> bool {
    let lower = text.to_ascii_lowercase();
    let names_secret = ["password=", "accountkey=", "sig="].iter().any(|name| lower.contains(name));
    let has_file_extension = [".rdb", ".aof", ".gz", ".manifest"].iter().any(|end| lower.ends_with(end));
    let first_component = text.split('/').next().unwrap_or_default();
    let has_separator =
        first_component.contains([':', ',', ';', '=']) || text.contains('@') || text.ends_with('=');
    names_secret || has_separator && !has_file_extension
}

/// Removes the quotes that remain when a value is copied from a configuration file.
fn unquoted(text: &str) -> &str {
    ['"', '\''].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote)).unwrap_or(text)
}

fn with_default_port(endpoint: &str, port: u16) -> Result<Address, AddressError> {
    let has_port = endpoint.contains(':') && !endpoint.ends_with(']');
    if has_port { endpoint.parse() } else { format!("{endpoint}:{port}").parse() }
}

fn check_database(database: &str) -> Result<(), UrlError> {
    if matches!(database, "" | "0" | "-1") { Ok(()) } else { Err(UrlError::Database) }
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

    fn read(text: &str) -> String {
        let url = Url::parse(text).unwrap().unwrap();
        format!(
            "{} {} {} {}",
            url.address,
            url.user.unwrap_or_default(),
            url.password.unwrap().0,
            url.has_tls
        )
    }

    #[test]
    fn urls_are_read_as_clients_read_them() {
        assert_eq!(read("redis://db"), "db:6379   false");
        assert_eq!(read("rediss://me:p%40/s@:@db:6380/0"), "db:6380 me p@/s@: true");
        assert_eq!(read("redis://key=@[::1]"), "[::1]:6379  key= false");
        assert_eq!(read("redis://me:@[::1]:7/"), "[::1]:7 me  false");
        assert_eq!(
            read("rediss://:a+/?=@db:1/0?ssl_cert_reqs=required&socket_timeout=5"),
            "db:1  a+/?= true"
        );
        assert_eq!(read("REDIS://db?username=me&password=a%40+=&ssl=true"), "db:6379 me a@+= true");
    }

    #[test]
    fn connection_strings_are_read_as_dotnet_reads_them() {
        assert_eq!(read("db:6380"), "db:6380   false");
        assert_eq!(read("db:6380,password=a+/b=,ssl=True,abortConnect=False"), "db:6380  a+/b= true");
        assert_eq!(read("\"db, SSL = true, User=me, Password=x://y@z,\"\r\n"), "db:6380 me x://y@z true");
        assert_eq!(read("password=k,a:1,b:2,defaultDatabase=0,$CONFIG=,syncTimeout=9"), "a:1  k false");
        assert_eq!(read("c.redis.cache.windows.net,password=k"), "c.redis.cache.windows.net:6380  k true");
        assert_eq!(read("c.redis.cache.windows.net:6379"), "c.redis.cache.windows.net:6379   false");
    }

    #[test]
    fn a_service_name_makes_all_hosts_sentinels() {
        let url = Url::parse("a,b:5000,serviceName=orders,password=k").unwrap().unwrap();
        assert_eq!(url.master_name.as_deref(), Some("orders"));
        assert_eq!([url.address.to_string(), url.other_addresses[0].to_string()], ["a:26379", "b:5000"]);
    }

    #[test]
    fn paths_and_objects_are_not_servers() {
        for text in
            ["dump.rdb", "-", "12:30.rdb", "backups/12:30", "/data/day=1/dump", "s3://b/day=1/x", "az://c/x"]
        {
            assert!(Url::parse(text).unwrap().is_none(), "{text}");
        }
    }

    #[test]
    fn no_error_and_no_debug_text_has_the_password() {
        for text in [
            "http://:sesame@db",
            "redis://:sesame@db/3",
            "redis://:sesame%@db",
            "redis://me:sesame",
            "redis://me:sesame:6379",
            "redis:/:sesame@db",
            "redis://db?password=a@sesame",
            "redis://db:1,password=sesame",
            "me:sesame@db:1",
            "db:1;password=sesame",
            "db:1 password=sesame",
            "db:1,pasword=sesame",
            "db:1,sesame=",
            "password=a,sesame,db:1",
            "db:1,ssl=True;password=sesame",
            "db:1,sslHost=a;password=sesame",
            "db:1,password=sesame,defaultDatabase=2",
            "ses/sesame=",
            "az://c/x.rdb?sig=sesame",
            "s3://id:sesame@b/x.rdb",
        ] {
            assert!(!format!("{:?}", Url::parse(text).expect_err(text)).contains("sesame"), "{text}");
        }
        assert!(!format!("{:?}", Url::parse("redis://:sesame@db")).contains("sesame"));
    }
}
