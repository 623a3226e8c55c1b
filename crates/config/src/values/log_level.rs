//! `log-level`: a level of Kvorum or of Redis, or a filter by modules.
//!
//! Contract: only `off` and `nothing` silence the whole log.

use super::live::Changeable;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;
use tokio::sync::watch;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::LevelFilter;

const EXPECTED: &str = "expected one of error, warn, info, debug, trace, or a filter";

/// The levels of Redis, each with Kvorum's. The first that fits is shown for one of Kvorum's.
const OF_REDIS: [(&str, LevelFilter); 5] = [
    ("nothing", LevelFilter::OFF),
    ("warning", LevelFilter::WARN),
    ("notice", LevelFilter::INFO),
    ("verbose", LevelFilter::INFO),
    ("debug", LevelFilter::DEBUG),
];

/// A valid value of `log-level`, as it was written.
#[derive(Clone, PartialEq, Eq)]
pub struct LogLevel(String);

impl LogLevel {
    /// The level of a configuration. An unknown word is `info` with a warning, because releases started with it.
    pub(crate) fn at_start(text: &str) -> Result<(LogLevel, Option<String>), String> {
        let (known, unknown): (Vec<&str>, Vec<&str>) = parts(text).partition(|part| is_known(part));
        if unknown.is_empty() {
            return Ok((text.parse()?, None));
        }
        let level: LogLevel = match known.iter().any(|part| level(part).is_some()) {
            true => known.join(",").parse()?,
            false => [&["info"], &known[..]].concat().join(",").parse()?,
        };
        let warning = format!("unknown level {:?}, using {level}; {EXPECTED}", unknown.join(","));
        Ok((level, Some(warning)))
    }

    /// A plain level applies to Kvorum's own lines. Libraries log only warnings, as do the modules that a filter without a level leaves out.
    /// openraft logs nothing unless the filter names it: it takes every server that does not answer for an error, and Kvorum reports what stops
    /// a replica.
    #[must_use]
    pub fn filter(&self) -> EnvFilter {
        EnvFilter::new(self.directives())
    }

    fn directives(&self) -> String {
        let directives = match level(self.0.trim()) {
            Some(plain) if plain > LevelFilter::WARN => format!("warn,kvorum={plain}"),
            _ => {
                let parts =
                    parts(&self.0).map(|part| level(part).map_or(part.to_owned(), |level| level.to_string()));
                let base = self.base().is_none().then(|| "warn".to_owned());
                base.into_iter().chain(parts).collect::<Vec<_>>().join(",")
            }
        };
        if directives.contains("openraft") { directives } else { format!("openraft=off,{directives}") }
    }

    /// The level of the modules that are not named.
    fn base(&self) -> Option<LevelFilter> {
        parts(&self.0).filter_map(level).last()
    }

    /// The nearest value of Redis's `loglevel`.
    pub fn in_redis(&self) -> &'static str {
        let base = self.base().unwrap_or(LevelFilter::WARN);
        let named = OF_REDIS.iter().find(|(name, _)| *name == self.0);
        named.or_else(|| OF_REDIS.iter().find(|(_, level)| *level >= base)).map_or("debug", |(name, _)| name)
    }
}

fn parts(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|part| !part.is_empty())
}

fn level(word: &str) -> Option<LevelFilter> {
    let of_redis = OF_REDIS.iter().find(|(name, _)| name.eq_ignore_ascii_case(word));
    of_redis.map(|(_, level)| *level).or_else(|| word.parse().ok().filter(|_| !word.is_empty()))
}

/// Whether a part of a filter is a level, or names a module.
fn is_known(part: &str) -> bool {
    level(part).is_some()
        || part.contains(['=', '[', ']', ':'])
        || part.starts_with("kvorum")
        || part == "openraft"
}

impl Default for LogLevel {
    fn default() -> LogLevel {
        LogLevel("info".to_owned())
    }
}

impl FromStr for LogLevel {
    type Err = String;
    fn from_str(text: &str) -> Result<LogLevel, String> {
        if parts(text).next().is_none() || !parts(text).all(is_known) {
            return Err(EXPECTED.to_owned());
        }
        let level = LogLevel(text.to_owned());
        EnvFilter::try_new(level.directives()).map_err(|error| format!("{text:?}: {error}; {EXPECTED}"))?;
        Ok(level)
    }
}

impl fmt::Display for LogLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

crate::units::debug_as_display!(LogLevel);

/// The process follows the cell, because it owns the log.
impl Changeable for LogLevel {
    type Cell = watch::Sender<LogLevel>;

    fn cell(self) -> Self::Cell {
        watch::Sender::new(self)
    }

    fn load(cell: &Self::Cell) -> LogLevel {
        cell.borrow().clone()
    }

    fn store(cell: &Self::Cell, level: LogLevel) {
        cell.send_replace(level);
    }

    fn changed(&self, text: &[u8], _: Option<&RangeInclusive<i128>>) -> Result<LogLevel, String> {
        String::from_utf8_lossy(text).parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_word_silences_the_log_by_mistake() {
        for (text, directives, in_redis, warns) in [
            ("info", "warn,kvorum=info", "notice", false),
            ("error", "error", "warning", false),
            ("NOTICE", "warn,kvorum=info", "notice", false),
            ("verbose", "warn,kvorum=info", "verbose", false),
            ("warning", "warn", "warning", false),
            ("trace", "warn,kvorum=trace", "debug", false),
            ("nothing", "off", "nothing", false),
            ("notice, kvorum_raft=debug", "info,kvorum_raft=debug", "notice", false),
            ("kvorum_raft=debug", "warn,kvorum_raft=debug", "warning", false),
            ("eror", "warn,kvorum=info", "notice", true),
            ("inof,kvorum_raft=debug", "info,kvorum_raft=debug", "notice", true),
        ] {
            let (level, warning) = LogLevel::at_start(text).unwrap();
            assert_eq!(level.directives(), format!("openraft=off,{directives}"), "{text}");
            assert_eq!((level.in_redis(), warning.is_some()), (in_redis, warns), "{text}");
            assert_eq!(text.parse::<LogLevel>().is_err(), warns, "CONFIG SET refuses a wrong level: {text}");
        }
    }
}
