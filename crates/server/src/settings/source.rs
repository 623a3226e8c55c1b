//! Reads the settings: a TOML file, overridden by the environment, overridden by flags.
//!
//! All values are checked here, once. Errors name the setting as the user wrote it, and for a file also the line.

use super::{Config, HIGHEST_BASE_PORT, HTTP_PORT_OFFSET, ROWS, Source};
use kvorum_cluster::is_host;
use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::str::FromStr;

/// An error in a configuration. The message names the setting, and the place where it was set.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConfigError(String);

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ConfigError {}

impl Config {
    /// Loads the configuration from `file`, `env` (a look-up of environment variables) and `flags`. Later sources override
    /// earlier ones.
    ///
    /// # Errors
    /// When a source cannot be read, or a value is not valid.
    pub fn load(
        file: Option<&Path>,
        env: &dyn Fn(&str) -> Option<String>,
        flags: Source,
    ) -> Result<Config, ConfigError> {
        let from_file = match file {
            Some(path) => read_file(path)?,
            None => Source::default(),
        };
        let mut config = flags.over(Source::from_env(env)?).over(from_file).or_default().checked()?;
        // CONFIG GET shows the port and the address in use.
        config.http_port.0.get_or_insert(config.base_port + HTTP_PORT_OFFSET);
        config.http_bind.0.get_or_insert(config.bind);
        Ok(config)
    }

    /// Checks each setting, and the settings that depend on each other.
    fn checked(self) -> Result<Config, ConfigError> {
        let refuse = |key: &str, why: String| Err(ConfigError(format!("{key}: {why}")));
        for row in ROWS {
            if let (Some(range), Some(number)) = (&row.range, (row.number)(&self))
                && !range.contains(&number)
            {
                return refuse(
                    &row.name(),
                    format!("{number} is not in {}..={}", range.start(), range.end()),
                );
            }
        }
        let announced_port = i128::from(self.announced_port());
        if announced_port > HIGHEST_BASE_PORT {
            return refuse("announce-port", format!("{announced_port} is not in 0..={HIGHEST_BASE_PORT}"));
        }
        for (key, host) in [("announce-host", self.announce_host.as_str()), ("peer-host", self.peer_host())] {
            if let Err(why) = check_host(host) {
                return refuse(key, why);
            }
        }
        if let Some(http) = self.http()
            && (self.base_port..=self.peer_port()).contains(&http.port())
        {
            let why = format!("{} is one of the ports for clients and peers", http.port());
            return refuse("http-port", why);
        }
        if let Some(port) = self.sentinel_port.0.filter(|port| *port > 0) {
            let taken = (self.base_port..=self.peer_port()).contains(&port)
                || self.http().is_some_and(|http| http.port() == port);
            if taken {
                return refuse(
                    "sentinel-port",
                    format!("{port} is one of the ports for clients, peers and HTTP"),
                );
            }
        }
        let own = [self.http(), self.sentinel()].map(|address| address.map(|address| address.port()));
        let is_taken = (self.base_port..=self.peer_port()).contains(&self.leader_port)
            || own.contains(&Some(self.leader_port));
        if is_taken && !self.leader_port_optional {
            return refuse(
                "leader-port",
                format!("{} is one of the other ports of this server", self.leader_port),
            );
        }
        if self.unix_socket_mode().is_none() {
            return refuse(
                "unixsocketperm",
                format!("{:?} is no octal number up to 777", self.unixsocketperm),
            );
        }
        if self.sentinel().is_none() && self.sentinel_announce_port > 0 {
            return refuse(
                "sentinel-announce-port",
                "sentinel-port is 0, so there is nothing to announce".to_owned(),
            );
        }
        let name = &self.sentinel_master_name;
        let plain = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
        if name.is_empty() || name.len() > 64 || !name.chars().all(plain) || name.starts_with("shard-") {
            let why =
                format!("{name:?} is not up to 64 letters, digits, '.', '-' and '_', or begins with shard-");
            return refuse("sentinel-master-name", why);
        }
        if self.dir.as_os_str().is_empty() {
            return refuse("dir", "without a configuration file the data directory must be named".to_owned());
        }
        let least = self.heartbeat_ms * 3 / 2;
        if self.election_timeout_min_ms < least {
            let why = format!("{} is below {least}: one and a half heartbeats", self.election_timeout_min_ms);
            return refuse("election-timeout-min-ms", why);
        }
        if self.election_timeout_max_ms <= self.election_timeout_min_ms {
            let why = format!(
                "{} is not above election-timeout-min-ms ({})",
                self.election_timeout_max_ms, self.election_timeout_min_ms
            );
            return refuse("election-timeout-max-ms", why);
        }
        if self.stale_read_limit_ms < self.election_timeout_max_ms {
            let why = format!(
                "{} is below election-timeout-max-ms ({}): every failover would stop stale reads",
                self.stale_read_limit_ms, self.election_timeout_max_ms
            );
            return refuse("stale-read-limit-ms", why);
        }
        if self.server_replace_after != 0 && !(5..=31_536_000).contains(&self.server_replace_after) {
            let why = format!("{} is neither 0 nor in 5..=31536000", self.server_replace_after);
            return refuse("server-replace-after", why);
        }
        if let Err(why) = log_filter(&self.log_level) {
            return refuse("log-level", why);
        }
        Ok(self)
    }
}

fn check_host(host: &str) -> Result<(), String> {
    if !is_host(host) {
        let hint = if host.starts_with('[') { ": an IPv6 address has no brackets here" } else { "" };
        return Err(format!("{host:?} is no host name and no address{hint}"));
    }
    if host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified()) {
        return Err(format!("{host} means \"any address\"; others cannot connect to it"));
    }
    Ok(())
}

/// Makes a filter from `log-level`. A plain level applies to Kvorum's own lines. Libraries log only warnings. openraft logs
/// nothing unless the filter names it: it takes every server that does not answer for an error, and Kvorum reports what stops a replica.
///
/// # Errors
/// When `level` is neither a level nor a filter.
pub fn log_filter(level: &str) -> Result<tracing_subscriber::EnvFilter, String> {
    const LEVELS: [&str; 5] = ["error", "warn", "info", "debug", "trace"];
    let directives = match level {
        "error" => "error".to_owned(),
        plain if LEVELS.contains(&plain) => format!("warn,kvorum={plain}"),
        filter if filter.trim().is_empty() => return Err(format!("expected one of {}", LEVELS.join(", "))),
        filter => filter.to_owned(),
    };
    let quiet = if directives.contains("openraft") { "" } else { "openraft=off," };
    tracing_subscriber::EnvFilter::try_new(format!("{quiet}{directives}"))
        .map_err(|e| format!("{level:?}: {e}; expected one of {}, or a filter", LEVELS.join(", ")))
}

pub(super) fn from_variable<T>(
    env: &dyn Fn(&str) -> Option<String>,
    field: &str,
) -> Result<Option<T>, ConfigError>
where
    T: FromStr<Err: fmt::Display>,
{
    let name = format!("KVORUM_{}", field.to_ascii_uppercase());
    match env(&name) {
        Some(text) => match text.parse() {
            Ok(value) => Ok(Some(value)),
            Err(e) => Err(ConfigError(format!("{name}={text:?}: {e}"))),
        },
        None => Ok(None),
    }
}

/// Reads the settings of a file and makes its paths relative to the file's folder.
fn read_file(path: &Path) -> Result<Source, ConfigError> {
    let text = std::fs::read_to_string(path).map_err(|e| ConfigError(format!("{}: {e}", path.display())))?;
    let mut settings =
        parse(&text).map_err(|ConfigError(e)| ConfigError(format!("{}:{e}", path.display())))?;
    let folder = match path.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => folder,
        _ => Path::new("."),
    };
    let dir = settings.dir.as_deref().map_or(folder.to_owned(), |dir| folder.join(dir));
    // Removes the `/.` that `dir = "."` leaves at the end, because users see this path.
    settings.dir = Some(dir.components().collect());
    Ok(settings)
}

/// Parses TOML; an error has the form `<line>: <key>: <message>`.
fn parse(text: &str) -> Result<Source, ConfigError> {
    toml::from_str(text).map_err(|e| {
        let message = e.message().replace("unknown field", "unknown setting").replace('\n', "; ");
        let start = e.span().map_or(0, |span| span.start.min(text.len()));
        let line = text.as_bytes()[..start].iter().filter(|&&b| b == b'\n').count();
        let key = text.lines().nth(line).and_then(|l| l.split_once('=')).map(|(key, _)| key.trim());
        match key {
            Some(key) if !message.contains(key) => ConfigError(format!("{}: {key}: {message}", line + 1)),
            _ => ConfigError(format!("{}: {message}", line + 1)),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::super::{PeerAddresses, ReadMode};
    use super::*;

    fn no_env(_: &str) -> Option<String> {
        None
    }

    fn in_file(text: &str) -> Result<Config, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kvorum.toml");
        std::fs::write(&path, text).unwrap();
        Config::load(Some(&path), &no_env, Source::default())
            .map_err(|e| e.to_string().replace(&dir.path().display().to_string(), "DIR"))
    }

    #[test]
    fn an_empty_file_gives_the_documented_defaults() {
        let config = in_file("").unwrap();
        assert_eq!((config.base_port, config.peer_port()), (7100, 7198));
        assert_eq!(config.http(), Some("127.0.0.1:7199".parse().unwrap()));
        assert_eq!(config.read_mode, ReadMode::Lease);
        let timing = (config.heartbeat_ms, config.election_timeout_min_ms, config.election_timeout_max_ms);
        assert_eq!(timing, (100, 150, 500));
    }

    #[test]
    fn http_has_a_port_and_an_address_of_its_own_or_none() {
        let http = |text: &str| in_file(text).map(|config| config.http().map(|address| address.to_string()));
        assert_eq!(http("base-port = 7000"), Ok(Some("127.0.0.1:7099".to_owned())));
        assert_eq!(http("http-port = 9000\nhttp-bind = \"::1\""), Ok(Some("[::1]:9000".to_owned())));
        assert_eq!(http("http-port = 0"), Ok(None));
        assert!(http("http-port = 7198").is_err_and(|error| error.to_string().contains("http-port")));
    }

    #[test]
    fn sentinel_has_the_usual_port_another_one_or_none() {
        let port = |text: &str| in_file(text).unwrap().sentinel().map(|address| address.to_string());
        assert_eq!(port(""), Some("127.0.0.1:26379".to_owned()));
        assert_eq!(in_file("").unwrap().sentinel_port.0, None, "nobody asked for it");
        assert_eq!(port("sentinel-port = 5000"), Some("127.0.0.1:5000".to_owned()));
        assert_eq!(port("sentinel-port = 0"), None);
    }

    #[test]
    fn the_documented_default_is_the_one_in_force() {
        let command = <Source as clap::Args>::augment_args(clap::Command::new("server"));
        let shown = format!("{:?}", Config::default());
        for arg in command.get_arguments().filter(|a| a.get_id() != "dir") {
            let help = arg.get_help().unwrap().to_string();
            let (_, default) =
                help.rsplit_once("[default: ").unwrap_or_else(|| panic!("{}: {help}", arg.get_id()));
            let default = default.trim_end_matches(']');
            let field = format!("{}: ", arg.get_id());
            let (_, value) = shown.split_once(&field).unwrap();
            assert!(
                value.to_lowercase().trim_start_matches('"').starts_with(default),
                "{field}{default} but {value}"
            );
        }
    }

    #[test]
    fn flags_win_over_the_environment_and_that_over_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kvorum.toml");
        std::fs::write(&path, "base-port = 1000\nmaxclients = 7\ntimeout = 3\n").unwrap();
        let env = |name: &str| match name {
            "KVORUM_BASE_PORT" => Some("2000".to_owned()),
            "KVORUM_MAXCLIENTS" => Some("8".to_owned()),
            _ => None,
        };
        let flags = Source { base_port: Some(3000), ..Source::default() };
        let config = Config::load(Some(&path), &env, flags).unwrap();
        assert_eq!((config.base_port, config.maxclients, config.timeout), (3000, 8, 3));
    }

    #[test]
    fn paths_in_the_file_are_relative_to_its_folder() {
        assert!(in_file("").unwrap().dir.is_absolute());
        assert!(in_file("dir = \"data\"").unwrap().dir.ends_with("data"));
        assert_eq!(in_file("dir = \"/srv/kvorum\"").unwrap().dir, Path::new("/srv/kvorum"));
        let none = Config::load(None, &no_env, Source::default()).unwrap_err();
        assert_eq!(none.to_string(), "dir: without a configuration file the data directory must be named");
    }

    #[test]
    fn clients_and_servers_may_be_told_different_addresses() {
        let config = in_file("announce-host = \"db.example\"").unwrap();
        assert_eq!((config.announced_port(), config.peer_host()), (7100, "db.example"));
        let split = "announce-host = \"db.example\"\nannounce-port = 17100\npeer-host = \"inner\"\n\
                     [peer-addresses]\n\"inner-2:7198\" = \"127.0.0.1:9000\"\n";
        let config = in_file(split).unwrap();
        assert_eq!((config.announced_port(), config.peer_host()), (17100, "inner"));
        assert_eq!(config.peer_addresses.announced_to_used()["inner-2:7198"], "127.0.0.1:9000");
        assert_eq!(config.peer_addresses, "inner-2:7198 = 127.0.0.1:9000,".parse().unwrap());
        assert_eq!(config.announced_sentinel_port(), None);
        let mapped = in_file("sentinel-announce-port = 36379").unwrap();
        assert_eq!(
            (mapped.announced_sentinel_port(), mapped.sentinel().unwrap().port()),
            (Some(36_379), 26_379)
        );
        for (wrong, why) in [
            ("peer-host = \"0.0.0.0\"", "peer-host: 0.0.0.0 means"),
            ("announce-port = 65500", "announce-port: 65500 is not in"),
            ("[peer-addresses]\n\"inner\" = \"a:1\"", "DIR/kvorum.toml:2: \"inner\" is not host:port"),
        ] {
            let error = in_file(wrong).unwrap_err();
            assert!(error.starts_with(why), "{error}");
        }
        assert!("inner-2:7198".parse::<PeerAddresses>().is_err());
    }

    #[test]
    fn an_unknown_setting_is_an_error_with_its_line() {
        let error = in_file("# ports\nbase-port = 7100\nbase-prot = 7200\n").unwrap_err();
        assert!(
            error.starts_with("DIR/kvorum.toml:3: unknown setting `base-prot`, expected one of"),
            "{error}"
        );
        assert!(error.contains("`base-port`"), "{error}");
    }

    #[test]
    fn a_value_of_the_wrong_kind_names_line_and_setting() {
        let error = in_file("\nread-mode = \"leas\"\n").unwrap_err();
        assert_eq!(
            error,
            "DIR/kvorum.toml:2: read-mode: unknown variant `leas`, expected `lease` or `quorum`"
        );
        let error = in_file("base-port = 70000\n").unwrap_err();
        assert!(error.starts_with("DIR/kvorum.toml:1: base-port: invalid value: integer `70000`"), "{error}");
        let error = in_file("bind = \"localhos\"\n").unwrap_err();
        assert!(error.starts_with("DIR/kvorum.toml:1: bind: "), "{error}");
    }

    #[test]
    fn text_that_is_no_toml_names_the_line() {
        let error = in_file("base-port = 7100\nbind 127.0.0.1\n").unwrap_err();
        assert!(error.starts_with("DIR/kvorum.toml:2: "), "{error}");
    }

    #[test]
    fn a_bad_environment_variable_is_named() {
        let env = |name: &str| (name == "KVORUM_READ_MODE").then(|| "fast".to_owned());
        let error = Config::load(None, &env, Source::default()).unwrap_err();
        assert_eq!(error.to_string(), "KVORUM_READ_MODE=\"fast\": expected `lease` or `quorum`");
        let env = |name: &str| (name == "KVORUM_BASE_PORT").then(|| "x".to_owned());
        let error = Config::load(None, &env, Source::default()).unwrap_err();
        assert_eq!(error.to_string(), "KVORUM_BASE_PORT=\"x\": invalid digit found in string");
    }

    #[test]
    fn values_that_cannot_work_are_refused_by_name() {
        for (text, start) in [
            ("announce-host = \"\"", "announce-host: "),
            ("announce-host = \"a b\"", "announce-host: "),
            ("announce-host = \"0.0.0.0\"", "announce-host: 0.0.0.0 means"),
            ("announce-host = \"::\"", "announce-host: :: means"),
            ("base-port = 0", "base-port: 0 is not in 1..=65436"),
            ("base-port = 65437", "base-port: 65437 is not in"),
            ("sentinel-port = 7100", "sentinel-port: 7100 is one of the ports for clients, peers and HTTP"),
            ("sentinel-port = 7199", "sentinel-port: 7199 is one of the ports"),
            ("sentinel-port = 0\nsentinel-announce-port = 1", "sentinel-announce-port: sentinel-port is 0"),
            ("sentinel-master-name = \"shard-0\"", "sentinel-master-name: \"shard-0\" is not up to 64"),
            ("sentinel-master-name = \"a b\"", "sentinel-master-name: \"a b\" is not up to 64"),
            ("heartbeat-ms = 9", "heartbeat-ms: 9 is not in 10..=10000"),
            ("election-timeout-min-ms = 149", "election-timeout-min-ms: 149 is below 150"),
            ("election-timeout-max-ms = 150", "election-timeout-max-ms: 150 is not above"),
            ("write-timeout-ms = 99", "write-timeout-ms: 99 is not in"),
            ("failover-hold-ms = 600001", "failover-hold-ms: 600001 is not in 0..=600000"),
            ("stale-read-limit-ms = 499", "stale-read-limit-ms: 499 is below election-timeout-max-ms (500)"),
            ("server-replace-after = 4", "server-replace-after: 4 is neither 0 nor in 5..=31536000"),
            ("maxclients = 0", "maxclients: 0 is not in 1..=4294967295"),
            ("threads = 2000", "threads: 2000 is not in 0..=1024"),
            ("log-level = \"\"", "log-level: expected one of error, warn"),
            ("log-level = \"kvorum=loud\"", "log-level: \"kvorum=loud\": "),
        ] {
            let error = in_file(text).unwrap_err();
            assert!(error.starts_with(start), "{text}: {error}");
        }
    }
}
