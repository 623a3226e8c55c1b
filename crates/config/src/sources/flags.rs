//! Settings on the command line, also in the forms of redis-server: `--port 6379 --save 60 1000`, or
//! `"--port 6379"` as one argument, which is read like a line of a redis.conf.
//!
//! clap cannot know how many words such a flag has, so [`Source::normalize`] first makes one argument of each.

use super::{Directive, Place, directives, redis_conf};
use crate::error::ConfigError;
use crate::settings::name::{Setting, normal};
use crate::settings::{Config, cluster, is_secret_setting};
use crate::values::spelling::{Form, flag};
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches};
use kvorum_platform::text::os_string;
use std::ffi::{OsStr, OsString};
use std::sync::LazyLock;

/// The hidden flag that carries a flag of redis-server, as `name=value`.
const OF_REDIS: &str = "of-redis";

/// The settings that `-h` lists, each with a one-line description. `--help` lists all settings in full.
const COMMON: &[(&str, &str)] = &[
    ("announce-host", "Host that clients use to reach this server"),
    ("seeds", "Comma-separated servers to form or join a cluster with"),
    ("bootstrap", "Mode of a new cluster: `cluster`, `standalone` or `off`"),
    ("standalone", "Run as a single server"),
    ("bind", "Listen address"),
    ("base-port", "First data port"),
    ("endpoint-port", "Port on which plain clients reach all shards"),
    ("dir", "Data directory"),
    ("requirepass-file", "File containing the client password"),
    ("cluster-secret-file", "File containing the secret that authenticates servers"),
    ("log-level", "`error`, `warn`, `info`, `debug` or `trace`"),
    ("maxmemory", "Data limit per shard, such as 1GiB"),
    ("maxmemory-policy", "Eviction policy, such as `allkeys-lfu`"),
];

/// clap borrows names for ever.
static NAMES: LazyLock<Vec<(String, Setting)>> = LazyLock::new(|| Setting::all_names().collect());

/// The settings of a command line, in their order.
#[derive(Clone, Debug, Default)]
pub struct Source(pub(super) Vec<Directive>);

impl Source {
    /// Adds a flag, if there is a value.
    #[must_use]
    pub fn with(mut self, name: &str, value: Option<impl ToString>) -> Source {
        self.0.extend(value.map(|value| of_flag(name, value.to_string().as_bytes())));
        self
    }

    /// Whether no setting was given.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The arguments with an asterisk for each byte of a password.
    pub fn redact(args: &[OsString]) -> Vec<OsString> {
        let mut redacted = Vec::new();
        let mut is_password = false;
        let mut has_user = false;
        for arg in args {
            let flag = arg.as_encoded_bytes().strip_prefix(b"--").unwrap_or_default();
            let name_end = flag.iter().position(|byte| *byte == b'=' || byte.is_ascii_whitespace());
            let name = first_word(flag);
            let is_secret = name == "pass" || is_secret_setting(name.as_bytes());
            has_user = name == "user" || has_user && name.is_empty();
            // In the rules of a user, a password follows `>` or `<`.
            let rule = arg.as_encoded_bytes().iter().position(|byte| has_user && b"<>".contains(byte));
            let hidden = match (name_end, rule) {
                _ if is_password => arg.len(),
                (Some(end), _) if is_secret => flag.len() - end - 1,
                (_, Some(start)) => arg.len() - start - 1,
                _ => 0,
            };
            is_password = is_secret && name_end.is_none();
            let mut bytes = arg.as_encoded_bytes().to_vec();
            bytes[arg.len() - hidden..].fill(b'*');
            redacted.push(os_string(bytes));
        }
        redacted
    }

    /// Makes one argument `--name=value` of each setting among the arguments. All others stay as they are.
    ///
    /// # Errors
    /// When a setting has more or fewer words than it takes. The error quotes none of them.
    pub fn normalize(args: impl IntoIterator<Item = OsString>) -> Result<Vec<OsString>, ConfigError> {
        let (mut args, mut normalized) = (args.into_iter().peekable(), Vec::new());
        while let Some(arg) = args.next() {
            let flag_text = arg.as_encoded_bytes().strip_prefix(b"--").unwrap_or_default();
            let (name, attached) = match read_as_line(flag_text)? {
                Some(directive) => (directive.name, Some(directive.value)),
                None => split(flag_text),
            };
            let is_secret = is_secret_setting(name.as_bytes());
            let (mut joined, form) = match Setting::named(&name) {
                Some(setting) => (format!("--{}=", setting.name()).into_bytes(), setting.form()),
                None if directives::is_of_redis(&name) => {
                    (format!("--{OF_REDIS}={name}=").into_bytes(), Form::List)
                }
                None => {
                    check_other_argument(&arg)?;
                    normalized.push(arg);
                    continue;
                }
            };
            let is_value = |next: &OsString, is_first: bool| match (form, next.as_encoded_bytes()) {
                (Form::Flag, _) => is_first && next.to_str().and_then(flag).is_some(),
                // A password may look like a flag.
                (_, [b'-', b'-', rest @ ..]) => is_first && is_secret && !is_known(&first_word(rest)),
                (_, b"-h") => false,
                // The configuration file may follow a list.
                (_, word) => {
                    is_first
                        || form.has_several_words() && !word.ends_with(b".toml") && !word.ends_with(b".conf")
                }
            };
            let mut words = Vec::from_iter(attached.clone());
            while let Some(word) = args.next_if(|next| attached.is_none() && is_value(next, words.is_empty()))
            {
                words.push(word.into_encoded_bytes());
            }
            // Otherwise the rest of a password would be reported as a missing configuration file.
            if is_secret
                && args
                    .peek()
                    .is_some_and(|next| !next.as_encoded_bytes().starts_with(b"-") && !is_file(next))
            {
                return Err(not_one_value(&name));
            }
            // Otherwise an ignored flag would take the next one with it, and an error would quote that.
            if name != "requirepass" && has_another_flag(&words.join(&b' ')) {
                return Err(not_one_value(&name));
            }
            if words.is_empty() && form == Form::Flag {
                // A next word that is no file is a wrong value, not the configuration file.
                let is_wrong = |next: &OsString| {
                    next.as_encoded_bytes().iter().all(u8::is_ascii_alphanumeric)
                        && !std::path::Path::new(next).exists()
                };
                joined.extend(args.next_if(is_wrong).map_or(b"yes".to_vec(), OsString::into_encoded_bytes));
            } else if words.is_empty() && Setting::named(&name).is_some() {
                // clap says that the value is missing.
                joined.pop();
            }
            joined.extend(words.join(&b' '));
            normalized.push(os_string(joined));
        }
        Ok(normalized)
    }
}

fn is_known(name: &str) -> bool {
    Setting::named(name).is_some() || directives::is_of_redis(name) || ["config", "help"].contains(&name)
}

/// Whether a value contains a flag, or a password behind the name of its setting.
fn has_another_flag(value: &[u8]) -> bool {
    value.split(u8::is_ascii_whitespace).enumerate().any(|(position, word)| match word.strip_prefix(b"--") {
        Some(flag) => is_known(&first_word(flag)),
        None => position > 0 && is_secret_setting(word),
    })
}

/// Rejects a password whose flag lacks its dashes, because the error for a missing file would quote it.
fn check_other_argument(arg: &OsStr) -> Result<(), ConfigError> {
    let name = first_word(arg.to_string_lossy().trim_start_matches([' ', '\t', '-']).as_bytes());
    if is_secret_setting(name.as_bytes()) && !is_file(arg) {
        return Err(ConfigError(format!("{name}: the argument must begin with `--{name}`")));
    }
    Ok(())
}

fn is_file(arg: &OsStr) -> bool {
    let path = std::path::Path::new(arg);
    path.exists() || path.extension().is_some_and(|extension| extension == "toml" || extension == "conf")
}

fn first_word(text: &[u8]) -> String {
    let word = text.split(|byte| *byte == b'=' || byte.is_ascii_whitespace()).next();
    normal(&String::from_utf8_lossy(word.unwrap_or_default()))
}

/// Reads `name value`, if the text has that form and the name is known.
fn read_as_line(text: &[u8]) -> Result<Option<Directive>, ConfigError> {
    let name = first_word(text);
    if !text.get(name.len()).is_some_and(u8::is_ascii_whitespace) || !is_known(&name) {
        return Ok(None);
    }
    let words = redis_conf::words_of(text).map_err(|why| ConfigError(format!("--{name}: {why}")))?;
    let value = redis_conf::value_of(&name, text, &words[1..]).ok_or_else(|| not_one_value(&name))?;
    Ok(Some(of_flag(&name, &value)))
}

fn not_one_value(name: &str) -> ConfigError {
    ConfigError(format!(
        "--{name}: expected one value; quote a value with spaces, and pass each flag separately"
    ))
}

/// Splits `name=value`.
fn split(text: &[u8]) -> (String, Option<Vec<u8>>) {
    let mut parts = text.splitn(2, |byte| *byte == b'=');
    (normal(&String::from_utf8_lossy(parts.next().unwrap_or_default())), parts.next().map(<[u8]>::to_vec))
}

fn of_flag(name: &str, value: &[u8]) -> Directive {
    Directive { name: name.to_owned(), value: value.to_vec(), place: Place::Flag }
}

/// Moves a flag's description to `--help` and the man page, and lists the flag in `-h` only if it is common.
fn with_short_help(arg: Arg) -> Arg {
    let description = arg.get_help().cloned().unwrap_or_default();
    let arg = arg.long_help(description);
    match COMMON.iter().find(|(name, _)| arg.get_id() == name) {
        Some((_, summary)) => arg.help(*summary),
        None => arg.hide_short_help(true),
    }
}

impl clap::Args for Source {
    fn augment_args(command: clap::Command) -> clap::Command {
        let arg = |name: &'static str| {
            Arg::new(name)
                .long(name)
                .value_name("VALUE")
                .action(ArgAction::Append)
                .value_parser(clap::value_parser!(OsString))
        };
        let settings = NAMES.iter().map(|(name, setting)| {
            let arg = match setting.form() {
                Form::Flag => arg(name).value_name("yes|no").num_args(0..=1).default_missing_value("yes"),
                _ => arg(name),
            };
            let arg = match setting {
                Setting::Own(row) => arg
                    .help(match row.former_name() == Some(name.as_str()) {
                        true => format!("Alias of --{}", row.name()),
                        false => row.help.trim().to_owned(),
                    })
                    .help_heading("Settings (also in the file, and as KVORUM_<NAME> in the environment)"),
                Setting::Cluster(setting) => cluster::described(arg, setting),
            };
            with_short_help(arg)
        });
        command.args(settings).arg(arg(OF_REDIS).hide(true))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Source::augment_args(command)
    }
}

impl clap::FromArgMatches for Source {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Source, clap::Error> {
        let given = |name: &str| -> Vec<(usize, &OsStr)> {
            matches
                .indices_of(name)
                .into_iter()
                .flatten()
                .zip(matches.get_raw(name).into_iter().flatten())
                .collect()
        };
        let (mut flags, mut trial) = (Vec::new(), Config::default());
        for (name, setting) in NAMES.iter() {
            for (index, value) in given(name) {
                let directive = of_flag(name, value.as_encoded_bytes());
                let refuse = |why| {
                    clap::Error::raw(ErrorKind::ValueValidation, format!("{}\n", directive.refused(why)))
                };
                setting.set(&mut trial, &directive.value).map_err(refuse)?;
                flags.push((index, directive));
            }
        }
        for (index, text) in given(OF_REDIS) {
            let (name, value) = split(text.as_encoded_bytes());
            flags.push((index, of_flag(&name, &value.unwrap_or_default())));
        }
        flags.sort_by_key(|(index, _)| *index);
        Ok(Source(flags.into_iter().map(|(_, directive)| directive).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Source::from_arg_matches(matches)?.0);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Args;

    #[test]
    fn short_help_lists_the_common_flags_and_long_help_lists_all() {
        let mut command = Source::augment_args(clap::Command::new("server"));
        let short = command.render_help().to_string();
        let long = command.render_long_help().to_string();
        let flag_count = short.lines().filter(|line| line.trim_start().starts_with("--")).count();
        assert_eq!(flag_count, COMMON.len(), "{short}");
        assert!(short.lines().count() <= 50, "{short}");
        for (name, _) in NAMES.iter() {
            assert!(long.contains(&format!("--{name} ")), "{name} is missing from --help");
        }
    }
}
