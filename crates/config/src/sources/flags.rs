//! Settings on the command line, also in the forms of redis-server: `--port 6379 --save 60 1000`.
//!
//! clap cannot know how many words such a flag has, so [`Source::normalize`] first makes one argument of each.

use super::{Directive, Place, directives};
use crate::settings::name::{Setting, normal};
use crate::settings::{Config, cluster};
use crate::values::spelling::{Form, flag};
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches};
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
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
        for arg in args {
            let (name, attached) = split(arg.as_bytes().strip_prefix(b"--").unwrap_or_default());
            let is_secret = name == "pass" || crate::settings::is_secret_setting(name.as_bytes());
            let hidden = match attached {
                _ if is_password => arg.len(),
                Some(value) if is_secret => value.len(),
                _ => 0,
            };
            is_password = is_secret && attached.is_none();
            let mut bytes = arg.as_bytes().to_vec();
            bytes[arg.len() - hidden..].fill(b'*');
            redacted.push(OsString::from_vec(bytes));
        }
        redacted
    }

    /// Makes one argument `--name=value` of each setting among the arguments. All others stay as they are.
    pub fn normalize(args: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
        let (mut args, mut normalized) = (args.into_iter().peekable(), Vec::new());
        while let Some(arg) = args.next() {
            let (name, attached) = split(arg.as_bytes().strip_prefix(b"--").unwrap_or_default());
            let (mut joined, form) = match Setting::named(&name) {
                Some(setting) => (format!("--{}=", setting.name()).into_bytes(), setting.form()),
                None if directives::is_of_redis(&name) => {
                    (format!("--{OF_REDIS}={name}=").into_bytes(), Form::List)
                }
                None => {
                    normalized.push(arg);
                    continue;
                }
            };
            let is_value = |next: &OsString, is_first: bool| match (form, next.as_bytes()) {
                (Form::Flag, _) => is_first && next.to_str().and_then(flag).is_some(),
                (_, [b'-', b'-', ..] | b"-h") => false,
                // The configuration file may follow a list.
                (_, word) => {
                    is_first
                        || form.has_several_words() && !word.ends_with(b".toml") && !word.ends_with(b".conf")
                }
            };
            let mut words = Vec::from_iter(attached.map(<[u8]>::to_vec));
            while let Some(word) = args.next_if(|next| attached.is_none() && is_value(next, words.is_empty()))
            {
                words.push(word.into_vec());
            }
            if words.is_empty() && form == Form::Flag {
                // A next word that is no file is a wrong value, not the configuration file.
                let is_wrong = |next: &OsString| {
                    next.as_bytes().iter().all(u8::is_ascii_alphanumeric)
                        && !std::path::Path::new(next).exists()
                };
                joined.extend(args.next_if(is_wrong).map_or(b"yes".to_vec(), OsString::into_vec));
            } else if words.is_empty() && Setting::named(&name).is_some() {
                // clap says that the value is missing.
                joined.pop();
            }
            joined.extend(words.join(&b' '));
            normalized.push(OsString::from_vec(joined));
        }
        normalized
    }
}

/// Splits `name=value`.
fn split(text: &[u8]) -> (String, Option<&[u8]>) {
    let mut parts = text.splitn(2, |byte| *byte == b'=');
    (normal(&String::from_utf8_lossy(parts.next().unwrap_or_default())), parts.next())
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
                let directive = of_flag(name, value.as_bytes());
                let refuse = |why| {
                    clap::Error::raw(ErrorKind::ValueValidation, format!("{}\n", directive.refused(why)))
                };
                setting.set(&mut trial, &directive.value).map_err(refuse)?;
                flags.push((index, directive));
            }
        }
        for (index, text) in given(OF_REDIS) {
            let (name, value) = split(text.as_bytes());
            flags.push((index, of_flag(&name, value.unwrap_or_default())));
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
