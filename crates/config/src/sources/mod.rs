//! Reads the settings: a TOML file or a redis.conf, overridden by the environment, overridden by flags.
//!
//! Each source yields [`Directive`]s, which are text, and one parser reads their values. Errors name the setting, and the place where it was set.

mod directives;
mod environment;
mod files;
mod flags;
mod password_file;
mod paths;
mod protection;
pub(crate) mod proxy;
mod redis_conf;
pub(crate) mod rewrite;
#[cfg(test)]
mod tests;
mod toml;

pub use environment::unknown_variable;

pub use flags::Source;
pub use protection::DataDirectory;

use self::directives::{DEFAULT_PORT, Translation};
use self::files::Format;
use crate::error::ConfigError;
use crate::settings::Config;
use crate::settings::name::Setting;
use crate::values::{Bootstrap, HTTP_PORT_OFFSET};
use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

/// The data directory of a server that stands alone and was given none, in the working directory.
const STANDALONE_DIR: &str = "kvorum-standalone";

/// The default names of Redis's data files. Where several exist, Redis loads the first.
const REDIS_DATA: [&str; 3] = ["appendonlydir", "appendonly.aof", "dump.rdb"];

/// Settings that accept any text, so that a stray character causes no error.
const LITERAL_SETTINGS: [&str; 4] = ["backup-to", "dir", "requirepass", "unixsocket"];

/// A look-up of environment variables.
type Env<'a> = &'a dyn Fn(&str) -> Option<String>;

/// A name and its value, as one source has them.
#[derive(Clone)]
struct Directive {
    /// In lower case and with hyphens.
    name: String,
    /// Several words are joined by blanks. Those of a `user` line keep their quotes.
    value: Vec<u8>,
    place: Place,
}

/// Where a directive stands.
#[derive(Clone, Debug)]
enum Place {
    Line { file: PathBuf, line: usize, format: Format },
    Variable(String),
    Flag,
}

impl Config {
    /// Loads the configuration of a server from `file`, `env` (a look-up of environment variables) and `flags`. Later sources override
    /// earlier ones.
    ///
    /// # Errors
    /// When a source cannot be read, or a value is not valid.
    pub fn load(
        file: Option<&Path>,
        env: Env<'_>,
        flags: Source,
        data: DataDirectory,
    ) -> Result<Config, ConfigError> {
        let (mut config, redis_data) = Config::read_sources(file, env, flags, data)?;
        if config.dir.as_os_str().is_empty() {
            return Err(ConfigError("dir: a data directory is required without a TOML file".to_owned()));
        }
        config.check_bootstrap().map_err(|(name, why)| ConfigError(format!("{name}: {why}")))?;
        config.read_password()?;
        protection::check_published(&config, env, data)?;
        let is_first_start = !config.dir.join(paths::IDENTITY).exists();
        if let Some(path) = redis_data.iter().find(|path| is_first_start && path.exists()) {
            return Err(ConfigError(format!(
                "{0} has Redis's data, which a server does not load, so it would start empty. Set dir to another \
                 directory, start the server, and then load the data with `kvorum import --from {0} --to HOST:PORT`",
                path.display()
            )));
        }
        Ok(config)
    }

    /// Like [`Config::load`], for a program that only connects to the server: it needs no data directory and no seeds, which may be among the
    /// server's flags, and does not read `requirepass-file`.
    ///
    /// # Errors
    /// When a source cannot be read, or a value is not valid.
    pub fn read(
        file: Option<&Path>,
        env: Env<'_>,
        flags: Source,
        data: DataDirectory,
    ) -> Result<Config, ConfigError> {
        Ok(Config::read_sources(file, env, flags, data)?.0)
    }

    /// Also returns the paths at which a Redis with these sources would have its data.
    fn read_sources(
        file: Option<&Path>,
        env: Env<'_>,
        flags: Source,
        data: DataDirectory,
    ) -> Result<(Config, Vec<PathBuf>), ConfigError> {
        let (format, of_file) = file.map(files::read).transpose()?.unzip();
        let all = [of_file.unwrap_or_default(), environment::read(env), flags.0].concat();
        let Translation { settings, port, is_cluster, users, data_files, warnings } =
            directives::translate(files::with_includes(all)?)?;
        let (mut config, mut given) = (Config { users, warnings, ..Config::default() }, BTreeMap::new());
        for (setting, directive) in settings {
            directive.set(setting, &mut config)?;
            given.insert(setting.name(), directive);
        }
        for directive in LITERAL_SETTINGS.iter().filter_map(|name| given.get(*name)) {
            if let Some(warning) = whitespace_warning(&directive.value) {
                config.warnings.push(format!("{}: {}: {warning}", directive.place, directive.name));
            }
        }
        paths::resolve(&mut config, &given, env)?;
        let is_unset = |name: &str| !given.contains_key(name);
        let is_like_redis = format == Some(Format::Redis) || port.is_some();
        if is_like_redis && is_unset("standalone") {
            config.standalone = !is_cluster && config.seeds.is_empty() && config.bootstrap == Bootstrap::Off;
        }
        match port {
            Some(port) => {
                let name = if is_unset("base-port") { "base-port" } else { "endpoint-port" };
                let mut ports = Config::default();
                port.set(Setting::named("base-port").expect("the list has it"), &mut ports)?;
                match ports.base_port {
                    number if name == "base-port" => config.base_port = number,
                    number if number == config.base_port => {}
                    _ if is_cluster || !is_unset(name) => {
                        return Err(port.refused(
                            "base-port is also set, so this port would not be opened; remove one of them",
                        ));
                    }
                    number => config.endpoint_port = number,
                }
            }
            None if !is_unset("base-port") => {}
            None if is_like_redis => config.base_port = DEFAULT_PORT,
            None if config.standalone && is_unset("endpoint-port") => {
                (config.endpoint_port, config.endpoint_port_optional) = (DEFAULT_PORT, true);
            }
            None => {}
        }
        if is_unset("dir") {
            match file.filter(|_| format == Some(Format::Toml)) {
                Some(file) => config.dir = paths::folder_of(file).components().collect(),
                None if config.standalone => config.dir = STANDALONE_DIR.into(),
                None => {}
            }
        }
        // Redis's default is the working directory.
        let redis_dir = if is_like_redis && is_unset("dir") { Path::new(".") } else { &config.dir };
        let names = REDIS_DATA.into_iter().chain(data_files.iter().map(String::as_str));
        let redis_data = names.map(|name| redis_dir.join(name)).collect();
        if is_unset("protected-mode") {
            config.protected_mode = protection::is_protected_by_default(&config, env);
        }
        // The `bind` of a Redis opens only a port that its password protects.
        if config.standalone && is_like_redis {
            config.http_bind.0.get_or_insert(Ipv4Addr::LOCALHOST.into());
        }
        let mut config = config.checked()?;
        // CONFIG GET shows the port and the address in use.
        config.http_port.0.get_or_insert(config.base_port + HTTP_PORT_OFFSET);
        config.http_bind.0.get_or_insert(config.bind);
        config.has_own_peer_bind = config.peer_bind.0.is_some();
        config.peer_bind.0 =
            config.peer_bind.0.or_else(|| Some(protection::default_peer_bind(&config, data)));
        Ok((config, redis_data))
    }
}

/// A warning about a value that is used byte for byte, if it begins or ends with whitespace. It does not quote the
/// value, which may be a password.
#[must_use]
pub fn whitespace_warning(value: &[u8]) -> Option<&'static str> {
    let text = String::from_utf8_lossy(value);
    (text.trim() != text)
        .then_some("the value has leading or trailing whitespace, and is used exactly as written")
}

impl Directive {
    fn set(&self, setting: Setting, config: &mut Config) -> Result<(), ConfigError> {
        let warning = setting.set(config, &self.value).map_err(|why| self.refused(why))?;
        config.warnings.extend(warning.map(|warning| self.remark(warning)));
        Ok(())
    }

    fn refused(&self, why: impl fmt::Display) -> ConfigError {
        ConfigError(self.remark(why))
    }

    /// A text about this directive, behind its place. Only the value of a setting is quoted, because that of a directive may be a password.
    fn remark(&self, text: impl fmt::Display) -> String {
        let is_secret = crate::settings::is_secret_setting(self.name.as_bytes());
        let value = String::from_utf8_lossy(if is_secret { b"(hidden)" } else { &self.value });
        match &self.place {
            Place::Line { .. } => format!("{}: {}: {text}", self.place, self.name),
            Place::Variable(name) => format!("{name}={value:?}: {text}"),
            Place::Flag if Setting::named(&self.name).is_some() => {
                format!("--{} {value:?}: {text}", self.name)
            }
            Place::Flag => format!("--{}: {text}", self.name),
        }
    }
}

/// Leaves the value out, because it may be a password.
impl fmt::Debug for Directive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.place, self.name)
    }
}

impl Place {
    fn is_redis_conf(&self) -> bool {
        matches!(self, Place::Line { format: Format::Redis, .. })
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Place::Line { file, line, .. } => write!(f, "{}:{line}", file.display()),
            Place::Variable(name) => f.write_str(name),
            Place::Flag => f.write_str("the command line"),
        }
    }
}
