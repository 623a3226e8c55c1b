//! CONFIG REWRITE: writes the current settings to the server's configuration file. Its comments and other
//! settings stay.

use super::Place;
use super::files::{self, Format};
use crate::error::ConfigError;
use crate::settings::cluster::show_cluster_value;
use crate::settings::name::Setting;
use crate::settings::{Config, ROWS, Settings};
use kvorum_cluster::{ClusterSetting, NOTIFY_EVENTS, SettingValue};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use toml_edit::{DocumentMut, Item, Value};

/// Why a file could not be rewritten.
#[derive(Debug, thiserror::Error)]
pub enum RewriteError {
    /// The file system failed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The file is no longer valid TOML.
    #[error("{0}")]
    Toml(#[from] toml_edit::TomlError),
    /// Included files are never written.
    #[error(
        "{0}: cannot rewrite a `user` line in an included file; move it to the main file, or use aclfile"
    )]
    IncludedUser(String),
    /// The file or one that it includes cannot be parsed.
    #[error("{0}")]
    Invalid(#[from] crate::error::ConfigError),
}

/// Which settings CONFIG REWRITE writes, among those that CONFIG SET can change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RewriteScope {
    /// Settings that the file already contains, and settings without their default value.
    Changed,
    /// All of them.
    Everything,
}

impl Settings {
    /// Writes the settings that CONFIG SET can change to the file at `path`. `cluster_values` has the current
    /// cluster-wide settings. Without `with_password`, the file keeps its `requirepass`.
    ///
    /// # Errors
    /// When the file cannot be read, parsed or replaced.
    pub fn rewrite(
        &self,
        path: &Path,
        scope: RewriteScope,
        with_password: bool,
        cluster_values: &[(&ClusterSetting, SettingValue)],
    ) -> Result<(), RewriteError> {
        let defaults = Settings::new(Config::default(), None);
        let mut lines = Vec::new();
        for row in ROWS.iter().filter(|row| row.field != "requirepass" || with_password) {
            let Some(live) = &row.live else { continue };
            let value = (live.in_file)(self);
            let is_explicit = row.field == "failover_hold_ms" && self.failover_hold_ms.get().is_explicit();
            let is_default = scope == RewriteScope::Changed
                && !is_explicit
                && (live.in_file)(&defaults).to_string() == value.to_string();
            lines.push(Line { name: row.name(), value, is_default });
        }
        for (setting, value) in cluster_values {
            // The cluster stores its own settings. Only this one is added, because it is per server at level
            // 1.
            let is_added = setting.name == NOTIFY_EVENTS
                && (scope == RewriteScope::Everything || *value != setting.default_value());
            let text = show_cluster_value(setting, value);
            let value = text.parse::<i64>().map_or_else(|_| text.into(), Into::into);
            lines.push(Line { name: setting.name.to_owned(), value, is_default: !is_added });
        }
        rewrite(path, lines)
    }
}

/// Replaces the `user` lines of a redis.conf by `users`, the text of an ACL file. Returns whether it has such lines.
///
/// # Errors
/// When the file cannot be read, parsed or replaced, or an included file defines users.
pub fn rewrite_users(path: &Path, users: &[u8]) -> Result<bool, RewriteError> {
    let text = files::text_of(path).map_err(ConfigError)?;
    if Format::of(path, &text) == Format::Toml {
        return Ok(false);
    }
    let mut numbers = Vec::new();
    for directive in files::with_includes(files::read(path)?.1)? {
        match directive.place {
            _ if directive.name != "user" => {}
            Place::Line { file, line, .. } if file == path => numbers.push(line),
            place => return Err(RewriteError::IncludedUser(place.to_string())),
        }
    }
    let Some(&first) = numbers.first() else { return Ok(false) };
    let mut rows = Vec::new();
    for (number, row) in (1..).zip(text.lines()) {
        if number == first {
            rows.extend(users.trim_ascii_end().split(|byte| *byte == b'\n').map(user_row));
        } else if numbers.binary_search(&number).is_err() {
            rows.push(row.to_owned());
        }
    }
    replace_file(&fs::canonicalize(path)?, (rows.join("\n") + "\n").as_bytes())?;
    Ok(true)
}

/// A line of an ACL file, with the quotes that a redis.conf needs.
fn user_row(line: &[u8]) -> String {
    let words = line.split(|byte| *byte == b' ').map(|word| {
        let is_plain = word.iter().all(|byte| byte.is_ascii_graphic() && !b"\"'".contains(byte));
        if is_plain { String::from_utf8_lossy(word).into_owned() } else { quoted(word) }
    });
    words.collect::<Vec<_>>().join(" ")
}

/// A setting for the file.
struct Line {
    /// Its name.
    name: String,
    /// Its value.
    value: Value,
    /// Whether this is the default value.
    is_default: bool,
}

/// Changes the values in a file's text. Settings with their default value are not added.
fn rewritten(text: &str, lines: Vec<Line>) -> Result<String, RewriteError> {
    let mut document: DocumentMut = text.parse()?;
    for Line { name, mut value, is_default } in lines {
        let key = document.iter().map(|(key, _)| key).find(|key| means(key, &name)).map(str::to_owned);
        match key.and_then(|key| document.get_mut(&key)) {
            Some(Item::Value(old)) => {
                // Keeps the spaces and the comment around the old value.
                *value.decor_mut() = old.decor().clone();
                *old = value;
            }
            _ if is_default => {}
            _ => document[&name] = Item::Value(value),
        }
    }
    Ok(document.to_string())
}

/// The same for a redis.conf. A setting keeps the last of its lines.
fn rewritten_redis_conf(text: &str, lines: Vec<Line>) -> String {
    let mut rows: Vec<String> = text.lines().map(str::to_owned).collect();
    for Line { name, value, is_default } in lines {
        let value = match value {
            Value::Boolean(flag) => if *flag.value() { "yes" } else { "no" }.to_owned(),
            Value::String(text) => quoted(text.value()),
            number => number.to_string(),
        };
        let key_of =
            |row: &str| row.split_whitespace().next().filter(|key| means(key, &name)).map(str::to_owned);
        match rows.iter().enumerate().rev().find_map(|(place, row)| Some((place, key_of(row)?))) {
            Some((place, key)) => {
                let mut rest = rows.split_off(place);
                rest[0] = format!("{key} {value}");
                rows.retain(|row| key_of(row).is_none());
                rows.extend(rest);
            }
            None if is_default => {}
            None => rows.push(format!("{name} {value}")),
        }
    }
    rows.join("\n") + "\n"
}

/// A text as one word of a redis.conf.
fn quoted(text: impl AsRef<[u8]>) -> String {
    let escaped = text.as_ref().iter().map(|&byte| match byte {
        b'"' | b'\\' => format!("\\{}", char::from(byte)),
        b' '..=b'~' => char::from(byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    });
    format!("\"{}\"", escaped.collect::<String>())
}

/// Whether a key in a file is a spelling of this setting's name.
fn means(key: &str, name: &str) -> bool {
    !key.starts_with('#') && Setting::named(key).is_some_and(|setting| setting.name() == name)
}

/// Rewrites the file as a whole or not at all.
fn rewrite(path: &Path, lines: Vec<Line>) -> Result<(), RewriteError> {
    let text = files::text_of(path).map_err(ConfigError)?;
    let text = match Format::of(path, &text) {
        Format::Toml => rewritten(&text, lines)?,
        Format::Redis => rewritten_redis_conf(&text, lines),
    };
    // Replaces the target of a symbolic link, not the link.
    Ok(replace_file(&fs::canonicalize(path)?, text.as_bytes())?)
}

/// Writes a file as a whole or not at all. An existing one keeps its permissions.
///
/// # Errors
/// An error of the file system.
pub fn replace_file(path: &Path, text: &[u8]) -> io::Result<()> {
    let draft = PathBuf::from(format!("{}.rewrite", path.display()));
    // A leftover may be a link, which must not be followed.
    let _ = fs::remove_file(&draft);
    let mut file = File::create_new(&draft)?;
    if let Ok(old) = fs::metadata(path) {
        // Only root can keep another user as the owner.
        let _ = kvorum_platform::fs::copy_owner(&old, &file);
        file.set_permissions(old.permissions())?;
    }
    file.write_all(text)?;
    file.sync_all()?;
    fs::rename(&draft, path)?;
    File::open(path.parent().unwrap_or(Path::new("/")))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_other_settings_stay() {
        let text = "# Mine.\nbase-port = 7100 # here\n\n# Not too many.\nmaxclients = 100   # for now\nbind = \"::1\"\n";
        let lines = vec![
            Line { name: "maxclients".into(), value: Value::from(7), is_default: false },
            Line { name: "timeout".into(), value: Value::from(9), is_default: false },
            Line { name: "slowlog-max-len".into(), value: Value::from(128), is_default: true },
            Line { name: "requirepass".into(), value: Value::from("a \"b\""), is_default: false },
        ];
        let rewritten = rewritten(text, lines).unwrap();
        assert_eq!(
            rewritten,
            "# Mine.\nbase-port = 7100 # here\n\n# Not too many.\nmaxclients = 7   # for now\nbind = \"::1\"\ntimeout = 9\n\
             requirepass = 'a \"b\"'\n"
        );
    }

    #[test]
    fn a_setting_keeps_its_spelling_and_a_redis_conf_its_format() {
        let lines = || {
            let line = |name: &str, value: Value| Line { name: name.into(), value, is_default: false };
            vec![
                line("slowlog-max-len", 7.into()),
                line("log-level", "debug".into()),
                line("http-auth", true.into()),
            ]
        };
        let toml = rewritten("slowlog_max_len = 1\n", lines()).unwrap();
        assert_eq!(toml, "slowlog_max_len = 7\nlog-level = \"debug\"\nhttp-auth = true\n");
        let conf = rewritten_redis_conf("# Mine.\nloglevel notice\nport 1\nloglevel warning\n", lines());
        assert_eq!(conf, "# Mine.\nport 1\nloglevel \"debug\"\nslowlog-max-len 7\nhttp-auth yes\n");
        let odd = "a \"b\" \\ \n é";
        assert_eq!(kvorum_resp::split_words(quoted(odd).as_bytes()).unwrap(), [odd.as_bytes()]);
    }

    #[test]
    fn a_file_is_rewritten_as_a_whole_or_not_at_all() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kvorum.toml");
        fs::write(&path, "timeout = 1\n").unwrap();
        let line = || vec![Line { name: "timeout".into(), value: Value::from(2), is_default: false }];
        rewrite(&path, line()).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "timeout = 2\n");
        fs::write(&path, "timeout = \n").unwrap();
        assert!(matches!(rewrite(&path, line()), Err(RewriteError::Toml(_))));
        assert_eq!(fs::read_to_string(&path).unwrap(), "timeout = \n");
        assert!(rewrite(&dir.path().join("none"), line()).is_err());
    }
}
