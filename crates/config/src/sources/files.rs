//! Reads a configuration file, tells its format, and follows the `include` lines of a redis.conf.

use super::{ConfigError, Directive, Place, redis_conf, toml};
use kvorum_keyspace::glob;
use std::ffi::OsStr;
use std::io::Read;
use std::path::{Path, PathBuf};

/// Most bytes of a file. The redis.conf that comes with Redis has a tenth of it.
const FILE_BYTES: usize = 1 << 20;

/// Most files that are included. This also ends a file that includes itself.
const INCLUDED_FILES: usize = 100;

/// The format of a configuration file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Format {
    Toml,
    Redis,
}

impl Format {
    /// Only a name that ends with `.toml` decides. Otherwise the first setting does: in TOML, it has a `=`.
    pub(super) fn of(path: &Path, text: &str) -> Format {
        let mut lines = text.lines().map(str::trim);
        let is_redis = match lines.find(|line| !line.is_empty() && !line.starts_with('#')) {
            _ if path.extension().is_some_and(|end| end == "toml") => false,
            Some(line) => {
                let rest =
                    line.trim_start_matches(|letter: char| letter.is_alphanumeric() || "-_".contains(letter));
                rest.len() < line.len() && !rest.trim_start().starts_with(['=', '.', ':'])
            }
            None => path.file_name().is_some_and(|name| name == "redis.conf" || name == "valkey.conf"),
        };
        if is_redis { Format::Redis } else { Format::Toml }
    }
}

pub(super) fn read(path: &Path) -> Result<(Format, Vec<Directive>), ConfigError> {
    let text = text_of(path).map_err(ConfigError)?;
    Ok(match Format::of(path, &text) {
        Format::Toml => (Format::Toml, toml::parse(path, &text)?),
        Format::Redis => (Format::Redis, redis_conf::parse(path, &text)?),
    })
}

/// Replaces each `include` by the directives of its files.
pub(super) fn with_includes(mut pending: Vec<Directive>) -> Result<Vec<Directive>, ConfigError> {
    let (mut done, mut files) = (Vec::new(), 0);
    pending.reverse();
    while let Some(directive) = pending.pop() {
        if directive.name != "include" {
            done.push(directive);
            continue;
        }
        for path in included(&directive).iter().rev() {
            files += 1;
            if files > INCLUDED_FILES {
                let why =
                    format!("more than {INCLUDED_FILES} files are included; does a file include itself?");
                return Err(directive.refused(why));
            }
            let text = text_of(path).map_err(|why| directive.refused(why))?;
            pending.extend(redis_conf::parse(path, &text)?.into_iter().rev());
        }
    }
    Ok(done)
}

/// The files of an `include`, by name. They are looked for beside the including file, and then in the working directory.
fn included(directive: &Directive) -> Vec<PathBuf> {
    let written = kvorum_platform::text::os_string(directive.value.clone());
    let written = Path::new(&written);
    let beside = match &directive.place {
        Place::Line { file, .. } => file.with_file_name("").join(written),
        _ => Path::new(".").join(written),
    };
    let Some(pattern) = written
        .file_name()
        .map(OsStr::as_encoded_bytes)
        .filter(|name| name.iter().any(|byte| b"*?[".contains(byte)))
    else {
        return vec![if beside.exists() || !written.exists() { beside } else { written.to_owned() }];
    };
    let entries = std::fs::read_dir(super::paths::folder_of(&beside)).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries
        .filter(|entry| glob::matches(pattern, entry.file_name().as_encoded_bytes(), false))
        .map(|entry| entry.path())
        .collect();
    paths.sort();
    paths
}

/// The text of a file. The error names it.
pub(super) fn text_of(path: &Path) -> Result<String, String> {
    let mut bytes = Vec::new();
    let read =
        std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES as u64 + 1).read_to_end(&mut bytes));
    let text = match read {
        Err(error) => Err(error.to_string()),
        Ok(len) if len > FILE_BYTES => Err(format!("file exceeds {FILE_BYTES} bytes")),
        Ok(_) => kvorum_tls::text::decode(&bytes).map_err(|error| error.to_string()),
    };
    text.map_err(|why| format!("{}: {why}", path.display()))
}
