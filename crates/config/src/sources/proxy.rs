//! The configuration of `kvorum proxy`: flags override `KVORUM_PROXY_<NAME>` variables.
//!
//! The proxy shares the server's settings for client connections. It ignores the server's variables, because
//! the container image sets those to listen on all interfaces.

use super::directives::{DEFAULT_PORT, PER_CLASS};
use super::environment::is_of_kubernetes;
use super::{Directive, Env, Place};
use crate::error::ConfigError;
use crate::settings::name::Setting;
use crate::settings::{Config, ROWS};
use crate::units::Bytes;
use crate::values::spelling::{Form, flag, items};
use crate::values::{HTTP_PORT_OFFSET, HttpPort, PeerAddresses, SentinelPort};
use clap::{Arg, ArgAction, ArgMatches};
use kvorum_cluster::{Address, is_host};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::LazyLock;

/// Name, value name and description of the flags that a server lacks or defines differently.
const OWN: [(&str, &str, &str); 18] = [
    ("seeds", "HOST:PORT,...", "Base ports of one or more servers; the port defaults to 7100"),
    ("follow-successor", "yes|no", "Switch to a restored or recovered cluster at the seeds [default: yes]"),
    ("port", "PORT", "Port for clients; 0 disables it [default: 6379]"),
    ("bind", "ADDRESS", "Listen address [default: 127.0.0.1]"),
    ("unixsocket", "PATH", "Unix socket for clients"),
    (
        "sentinel-port",
        "PORT",
        "Port on which the proxy answers as a Sentinel, and names itself [default: none]",
    ),
    ("sentinel-names", "NAME,...", "Further master names to list there, which redis-py needs"),
    ("http-port", "PORT", "Port for health checks and metrics; 0 disables it [default: port + 99]"),
    ("protected-mode", "yes|no", "Refuse remote clients while the cluster has no password [default: yes]"),
    (
        "cache-prefixes",
        "PREFIX,...",
        "Answer reads of these keys from a cache, which may be 500 ms stale [default: none]",
    ),
    ("cache-bytes", "SIZE", "Memory for that cache; at most a quarter of the proxy's [default: 64mb]"),
    ("threads", "N", "Number of threads for clients [default: 1]"),
    ("tls", "MODE", "TLS for clients and HTTP: `off`, `optional` or `required` [default: off]"),
    ("upstream-tls", "yes|no", "Connect to the servers with TLS [default: yes if a certificate is set]"),
    ("upstream-cacert", "FILE", "CA certificate for verifying servers [default: the system trust store]"),
    ("upstream-cert", "FILE", "Client certificate presented to the servers"),
    ("upstream-key", "FILE", "Private key for --upstream-cert"),
    ("upstream-addresses", "FROM=TO,...", "Overrides for announced base ports, each side as HOST:PORT"),
];

const DEFAULT_CACHE_BYTES: u64 = 64 << 20;
const MIN_CACHE_BYTES: u64 = 64 << 10;
/// Each read is compared with all prefixes.
const MAX_CACHE_PREFIXES: usize = 100;

/// Name prefixes of the server settings that apply to the proxy unchanged.
const SHARED: [&str; 29] = [
    "accept-rate",
    "client-output-buffer-limit",
    "client-query-buffer-limit",
    "endpoint-announce",
    "endpoint-order",
    "endpoint-strict-select",
    "endpoint-topology",
    "failover-hold-ms",
    "http-bind",
    "internal-clients",
    "log-",
    "maxclients",
    "maxmemory-clients",
    "proto-max-bulk-len",
    "pubsub-disconnect-on-gap",
    "stall-limit-ms",
    "tcp-keepalive",
    "timeout",
    "tls-auth-clients",
    "tls-ca-cert",
    "tls-cert-file",
    "tls-ciphers",
    "tls-key-file",
    "tls-prefer-server-ciphers",
    "tls-protocols",
    "tls-session",
    "tracking-table-max-keys",
    "trusted-addresses",
    "unixsocketperm",
];

/// All flags, in the form of [`OWN`].
static FLAGS: LazyLock<Vec<(String, &str, &str)>> = LazyLock::new(|| {
    let own = OWN.into_iter().map(|(name, value, help)| (name.to_owned(), value, help));
    let rows = ROWS
        .iter()
        .map(|row| (row.name(), if row.form == Form::Flag { "yes|no" } else { "VALUE" }, row.help.trim()));
    own.chain(rows.filter(|(name, ..)| SHARED.iter().any(|prefix| name.starts_with(prefix)))).collect()
});

/// The validated configuration of a proxy.
#[derive(Clone, Debug)]
pub struct ProxyConfig {
    /// The settings for client connections. `endpoint_port` is the proxy's port.
    pub clients: Config,
    /// The names of the server settings that the proxy has too, and does not take from the servers.
    pub own_settings: BTreeSet<String>,
    /// Client ports through which the proxy finds the cluster.
    pub seeds: Vec<Address>,
    /// What its Sentinel port lists beside the servers' `sentinel-master-name`.
    pub sentinel_names: Vec<String>,
    /// The prefixes of the keys whose reads it caches.
    pub cache_prefixes: Vec<String>,
    /// The memory that was asked for that cache.
    pub cache_bytes: u64,
    /// Whether the proxy switches to a cluster that was restored or recovered from its own.
    pub follows_successor: bool,
    /// Replacements for the base ports that servers announce.
    pub addresses: PeerAddresses,
    /// Whether it serves one application, so that `protected-mode` admits only the clients of its own system user.
    pub is_child: bool,
    /// TLS towards the servers, if it is enabled.
    pub tls: Option<UpstreamTls>,
}

/// The files for TLS connections from a proxy to the servers.
#[derive(Clone, Debug)]
pub struct UpstreamTls {
    /// The CA certificates; `None` for the system trust store.
    pub authorities: Option<PathBuf>,
    /// The client certificate and its private key.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// The flags of a proxy, by name.
#[derive(Clone, Debug, Default)]
pub struct ProxyFlags(BTreeMap<String, String>);

impl ProxyFlags {
    /// Sets a flag, if there is a value.
    #[must_use]
    pub fn with(mut self, name: &str, value: Option<impl ToString>) -> ProxyFlags {
        self.0.extend(value.map(|value| (name.to_owned(), value.to_string())));
        self
    }

    /// Whether a flag or its variable is set.
    pub fn has(&self, name: &str, env: Env<'_>) -> bool {
        self.get(name, env).is_some()
    }

    /// The value of a flag, or else of its variable.
    fn get(&self, name: &str, env: Env<'_>) -> Option<Directive> {
        let variable = variable_of(name);
        let (value, place) = match self.0.get(name) {
            Some(value) => (value.clone(), Place::Flag),
            None => {
                let is_set = |value: &String| !value.is_empty() && !is_of_kubernetes(&variable, value);
                (env(&variable).filter(is_set)?, Place::Variable(variable))
            }
        };
        Some(Directive { name: name.to_owned(), value: value.into_bytes(), place })
    }
}

impl ProxyConfig {
    /// Reads the configuration from `env`, a look-up of environment variables, and `flags`.
    ///
    /// # Errors
    /// When a value is missing or invalid.
    pub fn load(env: Env<'_>, flags: &ProxyFlags) -> Result<ProxyConfig, ConfigError> {
        let missing =
            || ConfigError("--seeds is required: the client address of at least one server".to_owned());
        let seeds = parsed(flags.get("seeds", env), |text| items(text).map(parse_seed).collect())?;
        Ok(ProxyConfig {
            clients: ProxyConfig::client_settings(env, flags)?,
            own_settings: own_settings(env, flags),
            seeds: seeds.filter(|seeds: &Vec<Address>| !seeds.is_empty()).ok_or_else(missing)?,
            sentinel_names: parsed(flags.get("sentinel-names", env), |text| {
                Ok(items(text).map(str::to_owned).collect())
            })?
            .unwrap_or_default(),
            cache_prefixes: parsed(flags.get("cache-prefixes", env), parse_prefixes)?.unwrap_or_default(),
            cache_bytes: parsed(flags.get("cache-bytes", env), parse_cache_size)?
                .unwrap_or(DEFAULT_CACHE_BYTES),
            follows_successor: parsed(flags.get("follow-successor", env), parse_flag)?.unwrap_or(true),
            addresses: parsed(flags.get("upstream-addresses", env), str::parse)?.unwrap_or_default(),
            is_child: false,
            tls: upstream_tls(env, flags)?,
        })
    }

    /// Reads only the settings for client connections.
    ///
    /// # Errors
    /// When a value is invalid.
    pub fn client_settings(env: Env<'_>, flags: &ProxyFlags) -> Result<Config, ConfigError> {
        let mut config = Config { endpoint_port: DEFAULT_PORT, threads: 1, ..Config::default() };
        for (name, ..) in FLAGS.iter() {
            let setting = Setting::named(if name == "port" { "endpoint-port" } else { name });
            if let Some((setting, directive)) = setting.zip(flags.get(name, env)) {
                directive.set(setting, &mut config)?;
            }
        }
        let port = config.endpoint_port;
        let usual_http = port.checked_add(HTTP_PORT_OFFSET).filter(|_| port > 0).unwrap_or(0);
        let http = config.http_port.0.unwrap_or(usual_http);
        if port == 0 && config.unixsocket.is_empty() {
            return Err(ConfigError("port: 0 requires --unixsocket".to_owned()));
        }
        if port > 0 && port == http {
            return Err(ConfigError(format!("http-port: {http} conflicts with --port")));
        }
        let sentinel = config.sentinel_port.0.unwrap_or(0);
        if sentinel > 0 && port == 0 {
            return Err(ConfigError("sentinel-port: requires a --port that it can name".to_owned()));
        }
        if sentinel > 0 && [port, http].contains(&sentinel) {
            return Err(ConfigError(format!(
                "sentinel-port: {sentinel} conflicts with --port or --http-port"
            )));
        }
        // The proxy's ports cannot conflict with those that only a server opens.
        let portless = Config {
            endpoint_port: 0,
            http_port: HttpPort(Some(0)),
            sentinel_port: SentinelPort(Some(0)),
            ..config
        };
        Ok(Config {
            endpoint_port: port,
            http_port: HttpPort(Some(http)),
            sentinel_port: SentinelPort(Some(sentinel)),
            ..portless.checked()?
        })
    }
}

fn own_settings(env: Env<'_>, flags: &ProxyFlags) -> BTreeSet<String> {
    let is_own = |name: &String| match Setting::named(name) {
        Some(Setting::Own(row)) => {
            let is_followed = row.is_client_limit() || name == "endpoint-topology";
            !is_followed || flags.has(name, env)
        }
        _ => false,
    };
    FLAGS.iter().map(|(name, ..)| name.clone()).filter(is_own).collect()
}

fn variable_of(name: &str) -> String {
    format!("KVORUM_PROXY_{}", name.replace('-', "_").to_ascii_uppercase())
}

/// Whether the proxy reads this environment variable.
pub(super) fn is_variable(variable: &str) -> bool {
    FLAGS.iter().any(|(name, ..)| variable_of(name) == variable)
}

fn parsed<T>(
    directive: Option<Directive>,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Option<T>, ConfigError> {
    let Some(directive) = directive else { return Ok(None) };
    parse(&String::from_utf8_lossy(&directive.value)).map(Some).map_err(|why| directive.refused(why))
}

fn parse_flag(text: &str) -> Result<bool, String> {
    flag(text).ok_or_else(|| "expected yes or no".to_owned())
}

fn parse_prefixes(text: &str) -> Result<Vec<String>, String> {
    let prefixes: Vec<String> = items(text).map(str::to_owned).collect();
    if prefixes.len() > MAX_CACHE_PREFIXES {
        return Err(format!("at most {MAX_CACHE_PREFIXES} prefixes are allowed"));
    }
    match prefixes.iter().find(|prefix| prefix.ends_with('*')) {
        Some(pattern) => Err(format!("{pattern:?} is a pattern; give the beginning of the keys, without *")),
        None => Ok(prefixes),
    }
}

fn parse_cache_size(text: &str) -> Result<u64, String> {
    let mut size = 0;
    Form::Bytes.read(text, |text| text.parse().map(|Bytes(bytes)| size = bytes))?;
    if size < MIN_CACHE_BYTES {
        return Err(format!(
            "expected at least {MIN_CACHE_BYTES} bytes; to turn the cache off, give it no prefixes"
        ));
    }
    Ok(size)
}

fn parse_seed(text: &str) -> Result<Address, String> {
    match is_host(text) {
        true => Ok(Address::new(text, Config::default().base_port)),
        false => text.parse().map_err(|_| format!("invalid seed {text:?}: expected HOST or HOST:PORT")),
    }
}

fn upstream_tls(env: Env<'_>, flags: &ProxyFlags) -> Result<Option<UpstreamTls>, ConfigError> {
    let path = |name| parsed(flags.get(name, env), |text| Ok(PathBuf::from(text)));
    let authorities = path("upstream-cacert")?;
    let identity = match (path("upstream-cert")?, path("upstream-key")?) {
        (Some(certificate), Some(key)) => Some((certificate, key)),
        (None, None) => None,
        _ => return Err(ConfigError("--upstream-cert and --upstream-key require each other".to_owned())),
    };
    let explicit = parsed(flags.get("upstream-tls", env), parse_flag)?;
    let is_enabled = explicit.unwrap_or(authorities.is_some() || identity.is_some());
    Ok(is_enabled.then_some(UpstreamTls { authorities, identity }))
}

impl clap::Args for ProxyFlags {
    fn augment_args(command: clap::Command) -> clap::Command {
        let args = FLAGS.iter().enumerate().map(|(index, (name, value, help))| {
            let arg = Arg::new(name.as_str())
                .long(name.as_str())
                .value_name(*value)
                .action(ArgAction::Append)
                .help(*help)
                .help_heading("Settings (also as KVORUM_PROXY_<NAME> in the environment)")
                .hide_short_help(index >= OWN.len());
            if *value == "yes|no" { arg.num_args(0..=1).default_missing_value("yes") } else { arg }
        });
        command.args(args)
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        ProxyFlags::augment_args(command)
    }
}

impl clap::FromArgMatches for ProxyFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<ProxyFlags, clap::Error> {
        let mut flags = ProxyFlags::default();
        for (name, ..) in FLAGS.iter() {
            let Some(values) = matches.get_many::<String>(name) else { continue };
            let mut values: Vec<String> = values.cloned().collect();
            let adds_up = name == PER_CLASS || name == "cache-prefixes";
            let value = if adds_up { Some(values.join(" ")) } else { values.pop() };
            flags = flags.with(name, value);
        }
        Ok(flags)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(ProxyFlags::from_arg_matches(matches)?.0);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{Args as _, FromArgMatches as _};

    fn load(variables: &[(&str, &str)], flags: &str) -> Result<ProxyConfig, String> {
        let command = ProxyFlags::augment_args(clap::Command::new("proxy").no_binary_name(true));
        let matches =
            command.try_get_matches_from(flags.split_whitespace()).map_err(|error| error.to_string())?;
        let variables = BTreeMap::from_iter(variables.iter().copied());
        let env = |name: &str| variables.get(name).map(ToString::to_string);
        ProxyConfig::load(&env, &ProxyFlags::from_arg_matches(&matches).unwrap())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn the_defaults_are_safe_inside_the_container_image() {
        let variables = [("KVORUM_BIND", "0.0.0.0"), ("KVORUM_PROXY_PORT", "tcp://10.0.0.1:6379")];
        let ProxyConfig { clients, seeds, tls, .. } = load(&variables, "--seeds a,[::1]:7200").unwrap();
        assert!(clients.bind.is_loopback() && clients.protected_mode && tls.is_none());
        assert_eq!((clients.endpoint_port, clients.http()), (6379, "127.0.0.1:6478".parse().ok()));
        assert_eq!(clients.sentinel(), None);
        assert_eq!(seeds, [Address::new("a", 7100), Address::new("::1", 7200)]);
    }

    #[test]
    fn the_cache_is_off_until_it_has_prefixes() {
        assert!(load(&[], "--seeds a").unwrap().cache_prefixes.is_empty());
        let config =
            load(&[("KVORUM_PROXY_CACHE_PREFIXES", "entity:, {a}")], "--seeds a --cache-bytes 2MiB").unwrap();
        assert_eq!(config.cache_prefixes, ["entity:", "{a}"]);
        assert_eq!(config.cache_bytes, 2 << 20);
        let repeated = load(&[], "--seeds a --cache-prefixes a: --cache-prefixes b:").unwrap();
        assert_eq!(repeated.cache_prefixes, ["a:", "b:"]);
    }

    #[test]
    fn flags_override_variables() {
        let variables =
            [("KVORUM_PROXY_SEEDS", "a"), ("KVORUM_PROXY_PORT", "1"), ("KVORUM_PROXY_TIMEOUT", "2min")];
        let config = load(&variables, "--port 7100 --upstream-cacert ca.crt").unwrap();
        assert_eq!((config.clients.endpoint_port, config.clients.timeout), (7100, 120));
        assert!(config.tls.is_some());
    }

    #[test]
    fn each_buffer_limit_flag_changes_its_own_class() {
        let command = ProxyFlags::augment_args(clap::Command::new("proxy").no_binary_name(true));
        let flag = "--client-output-buffer-limit";
        let matches = command.get_matches_from([flag, "pubsub 1 2 3", flag, "normal 4 5 6"]);
        let flags = ProxyFlags::from_arg_matches(&matches).unwrap();
        let limits = ProxyConfig::client_settings(&|_| None, &flags).unwrap().client_output_buffer_limit;
        assert_eq!([limits.pubsub().hard_bytes, limits.normal().hard_bytes], [1, 4]);
    }

    #[test]
    fn errors_name_their_cause() {
        for (flags, cause) in [
            ("", "--seeds is required"),
            ("--seeds a:b", "invalid seed"),
            ("--seeds a --follow-successor maybe", "expected yes or no"),
            ("--seeds a --port 0", "requires --unixsocket"),
            ("--seeds a --port 70000", "out of range"),
            ("--seeds a --http-port 6379", "conflicts"),
            ("--seeds a --sentinel-port 6379", "conflicts"),
            ("--seeds a --port 0 --unixsocket s --sentinel-port 26379", "requires a --port"),
            ("--seeds a --maxclients 0", "maxclients: 0 is out of range"),
            ("--seeds a --cache-prefixes a:,entity:*", "is a pattern"),
            ("--seeds a --cache-bytes much", "cache-bytes"),
            ("--seeds a --cache-bytes 0", "at least 65536 bytes"),
            ("--seeds a --upstream-key k", "require each other"),
            ("--seeds a --cluster-secret-file s", "unexpected argument"),
        ] {
            let error = load(&[], flags).unwrap_err();
            assert!(error.contains(cause), "{flags}: {error}");
        }
    }

    #[test]
    fn an_address_override_covers_all_client_ports_of_a_server() {
        let config = load(&[], "--seeds a --upstream-addresses h:7100=a:8000,h:7200=b:8000").unwrap();
        for (announced, used) in
            [("h:7102", "a:8002"), ("h:7200", "b:8000"), ("h:7300", "h:7300"), ("i:7200", "i:7200")]
        {
            assert_eq!(config.addresses.client_port(&announced.parse().unwrap()).to_string(), used);
        }
    }
}
