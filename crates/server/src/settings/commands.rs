//! CONFIG GET, CONFIG SET and CONFIG REWRITE.
//!
//! Names, units and error texts are Redis's where Redis has the setting. All ports of a server share its settings, because they share a configuration
//! file.

use super::file::{self, Line};
use super::live::{out_of_range, parse_number};
use super::{Change, Config, ROWS, Row, Settings, redis};
use crate::port::PortContext;
use crate::settings::units::parse_bytes;
use kvorum_cluster::{ClusterSetting, SETTINGS, Unit};
use kvorum_keyspace::{Args, Error, Outcome, Sink, glob};
use std::collections::{BTreeMap, BTreeSet};
use tracing::warn;

/// A setting that CONFIG GET shows.
#[derive(Clone, Copy)]
enum Shown {
    /// A setting of this server.
    Own(&'static Row),
    /// A setting of the whole cluster.
    Cluster(&'static ClusterSetting),
    /// A setting of Redis that has one value here.
    Redis(&'static redis::Row),
}

/// The effect of a new value.
enum Effect {
    /// Nothing: it is the current value.
    None,
    /// This server.
    Own(Change),
    /// The whole cluster.
    Cluster(&'static str, i64),
}

const IMMUTABLE: &str = "can't set immutable config";

/// All settings with the names that they have.
fn all() -> impl Iterator<Item = (String, Shown)> {
    let own = ROWS.iter().flat_map(|row| {
        let old_name = (row.field == "busy_reply_threshold").then(|| "lua-time-limit".to_owned());
        [Some(row.name()), old_name].into_iter().flatten().map(move |name| (name, Shown::Own(row)))
    });
    let of_cluster = SETTINGS.iter().flat_map(|setting| {
        let names = [Some(setting.name), setting.old_name].into_iter().flatten();
        names.map(move |name| (name.to_owned(), Shown::Cluster(setting)))
    });
    own.chain(of_cluster).chain(redis::ROWS.iter().map(|row| (row.name.to_owned(), Shown::Redis(row))))
}

fn find(name: &[u8]) -> Option<(String, Shown)> {
    all().find(|(other, _)| other.as_bytes().eq_ignore_ascii_case(name))
}

impl Shown {
    fn value(self, place: PortContext<'_>) -> Vec<u8> {
        match self {
            Shown::Own(row) => (row.shown)(&place.port.settings),
            Shown::Cluster(setting) => place.setting(setting.name).to_string().into_bytes(),
            Shown::Redis(row) => (row.value)(place).into_bytes(),
        }
    }

    /// Parses a new value, or returns Redis's error text.
    fn parse(self, text: &[u8], place: PortContext<'_>) -> Result<Effect, String> {
        let is_same = match self {
            Shown::Own(Row { field, live: Some(live), range, .. }) => {
                let most = place.port.allowance.most_connections();
                let raises = |number: i64| {
                    number.unsigned_abs()
                        > most
                            .max(place.port.settings.maxclients.get())
                            .max(place.port.settings.start.maxclients)
                };
                let is_valid =
                    |number: &i64| range.as_ref().is_some_and(|range| range.contains(&i128::from(*number)));
                if *field == "maxclients" && parse_number(text).ok().filter(is_valid).is_some_and(raises) {
                    return Err(format!(
                        "The operating system is not able to handle the specified number of clients, try with {most}"
                    ));
                }
                return (live.parse)(&place.port.settings, text, range.as_ref()).map(Effect::Own);
            }
            Shown::Cluster(setting) => {
                let number = match setting.unit {
                    Unit::Bytes => {
                        i64::try_from(parse_bytes(&String::from_utf8_lossy(text))?).unwrap_or(i64::MAX)
                    }
                    Unit::Count => parse_number(text)?,
                };
                if !setting.range.contains(&number) {
                    return Err(out_of_range(setting.range.start(), setting.range.end()));
                }
                if number != place.setting(setting.name) {
                    return Ok(Effect::Cluster(setting.name, number));
                }
                true
            }
            Shown::Own(_) => text == self.value(place),
            Shown::Redis(row) => match &row.form {
                Some(form) => form.is_same(text, &(row.value)(place))?,
                None => false,
            },
        };
        if is_same { Ok(Effect::None) } else { Err(IMMUTABLE.to_owned()) }
    }
}

/// CONFIG GET: names and values of the settings that match one of the patterns. A setting that was named without
/// wildcards is shown as the client wrote it.
pub(crate) fn get(place: PortContext<'_>, patterns: &[&[u8]], out: &mut dyn Sink) {
    let mut shown: Vec<(Vec<u8>, Shown)> = Vec::new();
    let mut seen = BTreeSet::new();
    for pattern in patterns {
        if !pattern.iter().any(|byte| b"[*?".contains(byte)) {
            if let Some((name, setting)) = find(pattern)
                && seen.insert(name)
            {
                shown.push((pattern.to_vec(), setting));
            }
            continue;
        }
        for (name, setting) in all() {
            if glob::matches(pattern, name.as_bytes(), true) && seen.insert(name.clone()) {
                shown.push((name.into_bytes(), setting));
            }
        }
    }
    out.map(shown.len());
    for (name, setting) in shown {
        out.bulk(&name);
        out.bulk(&setting.value(place));
    }
}

/// CONFIG SET: changes all of the settings or none. Returns those of the whole cluster, which the caller has to change.
pub(crate) fn set(place: PortContext<'_>, pairs: Args<'_>) -> Result<BTreeMap<String, i64>, Error> {
    if !pairs.len().is_multiple_of(2) {
        return Err(Error::SYNTAX);
    }
    let mut settings: Vec<(String, Shown, &[u8])> = Vec::new();
    for pair in pairs.chunks(2) {
        let Some((name, setting)) = find(pair[0]) else {
            let what = "ERR Unknown option or number of arguments for CONFIG SET - '";
            return Err(Error::quoting(what, pair[0], "'"));
        };
        if matches!(setting, Shown::Redis(redis::Row { form: None, .. })) {
            return refuse(pair[0], IMMUTABLE);
        }
        if settings.iter().any(|(other, ..)| *other == name) {
            return refuse(pair[0], "duplicate parameter");
        }
        settings.push((name, setting, pair[1]));
    }
    let mut effects = Vec::new();
    for (name, setting, value) in settings {
        match setting.parse(value, place) {
            Ok(effect) => effects.push(effect),
            Err(why) => return refuse(name.as_bytes(), &why),
        }
    }
    let mut of_cluster = BTreeMap::new();
    for effect in effects {
        match effect {
            Effect::None => {}
            Effect::Own(change) => change(&place.port.settings),
            Effect::Cluster(name, number) => _ = of_cluster.insert(name.to_owned(), number),
        }
    }
    Ok(of_cluster)
}

/// Which settings CONFIG REWRITE writes, among those that CONFIG SET can change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Extent {
    /// Settings that the file already contains, and settings without their default value.
    Changed,
    /// All of them.
    Everything,
}

/// CONFIG REWRITE: writes the settings that CONFIG SET can change to the configuration file, under the same names.
pub(crate) fn rewrite(place: PortContext<'_>, extent: Extent) -> Outcome {
    let settings = &place.port.settings;
    let Some(path) = &settings.file else {
        return Err(Error::new("ERR The server is running without a config file"));
    };
    let fresh = Settings::new(Config::default(), None);
    let lines = ROWS.iter().filter_map(|row| {
        let in_file = row.live.as_ref()?.in_file;
        let value = in_file(settings);
        let is_default = extent == Extent::Changed && in_file(&fresh).to_string() == value.to_string();
        Some(Line { name: row.name(), value, is_default })
    });
    file::rewrite(path, lines.collect()).map_err(|error| {
        warn!(path = %path.display(), %error, "cannot rewrite the configuration file");
        Error::one_line(format!("ERR Rewriting config file: {error}"))
    })
}

/// The error of CONFIG SET. As in Redis, it names the setting as the client wrote it, except when the value is not valid.
fn refuse<T>(name: &[u8], why: &str) -> Result<T, Error> {
    Err(Error::quoting("ERR CONFIG SET failed (possibly related to argument '", name, &format!("') - {why}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stand_once() {
        let names: BTreeSet<String> = all().map(|(name, _)| name).collect();
        assert_eq!(names.len(), all().count());
    }
}
