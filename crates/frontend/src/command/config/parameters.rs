//! CONFIG GET, CONFIG SET and CONFIG REWRITE.
//!
//! Names, units and error texts are Redis's where Redis has the setting. All ports of a server share its settings, because they share a configuration
//! file.

use super::file::{self, Line};
use super::live::parse_number;
use super::{Change, Config, EventClasses, Password, ROWS, Row, Settings, cluster, redis};
use crate::command::is_secret_setting;
use crate::port::PortContext;
use kvorum_cluster::{ClusterSetting, Feature, FeatureLevel, NOTIFY_EVENTS, SETTINGS};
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
    /// Another setting of Redis.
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
    /// The user `default` of the cluster.
    Password(Password),
}

/// The part of a CONFIG SET that concerns the whole cluster.
#[derive(Default)]
pub(crate) struct ClusterChanges {
    pub(crate) values: BTreeMap<String, i64>,
    pub(crate) password: Option<Password>,
}

pub(super) const IMMUTABLE: &str = "can't set immutable config";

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
    let of_redis = redis::ROWS.iter().flat_map(|row| row.names().map(move |name| (name, Shown::Redis(row))));
    own.chain(of_cluster).chain(of_redis)
}

fn find(name: &[u8]) -> Option<(String, Shown)> {
    all().find(|(other, _)| other.as_bytes().eq_ignore_ascii_case(name))
}

/// The value of a setting of the whole cluster, as it counts on this server.
fn value_in_cluster(place: PortContext<'_>, setting: &ClusterSetting) -> i64 {
    match setting.name {
        NOTIFY_EVENTS => {
            let settings = &place.port.settings;
            place.replica.inspect(|replica| settings.follow(&replica.view().topology));
            settings.notify_keyspace_events.get().0.into()
        }
        name => place.setting(name),
    }
}

impl Shown {
    fn value(self, place: PortContext<'_>) -> Vec<u8> {
        match self {
            Shown::Own(Row { field: "requirepass", .. }) => {
                place.port.settings.shown_password().reveal().to_vec()
            }
            Shown::Own(row) => (row.shown)(&place.port.settings),
            Shown::Cluster(setting) => cluster::show(setting, value_in_cluster(place, setting)).into_bytes(),
            Shown::Redis(row) => row.value(place).into_bytes(),
        }
    }

    /// Parses a new value, or returns Redis's error text.
    fn parse(self, text: &[u8], place: PortContext<'_>) -> Result<Effect, String> {
        let is_same = match self {
            Shown::Own(Row { field: "requirepass", .. })
                if place
                    .replica
                    .is_some_and(|replica| replica.view().topology.level.supports(Feature::AclUsers)) =>
            {
                return Ok(Effect::Password(text.into()));
            }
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
            Shown::Cluster(setting) if setting.name == NOTIFY_EVENTS => {
                let classes = cluster::parse(setting, text)?;
                let view = place.replica.map(|replica| replica.view());
                let shared = view
                    .as_ref()
                    .map(|view| &view.topology)
                    .filter(|topology| topology.level >= setting.level);
                return Ok(match shared {
                    Some(topology) if topology.settings.get(setting.name) != Some(&classes) => {
                        Effect::Cluster(setting.name, classes)
                    }
                    _ => Effect::Own(Box::new(move |own| {
                        own.notify_keyspace_events.set(EventClasses::of(classes))
                    })),
                });
            }
            Shown::Cluster(setting) => match cluster::parse(setting, text)? {
                number if number == place.setting(setting.name) => true,
                number => return Ok(Effect::Cluster(setting.name, number)),
            },
            Shown::Own(_) => text == self.value(place),
            Shown::Redis(row) => {
                return row.change(text, place).map(|change| change.map_or(Effect::None, Effect::Own));
            }
        };
        if is_same { Ok(Effect::None) } else { Err(IMMUTABLE.to_owned()) }
    }
}

/// CONFIG GET: names and values of the settings that match one of the patterns. A setting that was named without
/// wildcards is shown as the client wrote it.
pub(crate) fn get(place: PortContext<'_>, patterns: &[&[u8]], shows_secrets: bool, out: &mut dyn Sink) {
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
        let value = setting.value(place);
        out.bulk(if shows_secrets || value.is_empty() || !is_secret_setting(&name) {
            &value
        } else {
            b"(redacted)"
        });
    }
}

/// CONFIG SET: changes all of the settings or none. Returns those of the whole cluster, which the caller has to change.
pub(crate) fn set(place: PortContext<'_>, pairs: Args<'_>) -> Result<ClusterChanges, Error> {
    if !pairs.len().is_multiple_of(2) {
        return Err(Error::SYNTAX);
    }
    let mut settings: Vec<(String, Shown, &[u8])> = Vec::new();
    for pair in pairs.chunks(2) {
        let Some((name, setting)) = find(pair[0]) else {
            let what = "ERR Unknown option or number of arguments for CONFIG SET - '";
            return Err(Error::quoting(what, pair[0], "'"));
        };
        if matches!(setting, Shown::Redis(row) if row.is_fixed()) {
            return refuse(pair[0], IMMUTABLE);
        }
        if settings.iter().any(|(other, ..)| *other == name) {
            return refuse(pair[0], "duplicate parameter");
        }
        settings.push((name, setting, pair[1]));
    }
    let mut effects = Vec::new();
    for (name, setting, value) in &settings {
        match setting.parse(value, place) {
            Ok(effect) => effects.push(effect),
            Err(why) => return refuse(name.as_bytes(), &why),
        }
    }
    let of_tls: Vec<_> = settings
        .iter()
        .filter(|(name, ..)| name.starts_with("tls"))
        .map(|(name, _, value)| (name.as_str(), *value))
        .collect();
    if let Some((name, _)) = of_tls.first()
        && let Err(why) = place.port.settings.change_tls(&of_tls)
    {
        return refuse(name.as_bytes(), &why);
    }
    let mut of_cluster = ClusterChanges::default();
    for effect in effects {
        match effect {
            Effect::None => {}
            Effect::Own(change) => change(&place.port.settings),
            Effect::Cluster(name, number) => _ = of_cluster.values.insert(name.to_owned(), number),
            Effect::Password(password) => of_cluster.password = Some(password),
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
    // The file keeps its password while the one in force is not known here, or comes from a file of its own.
    let knows_password =
        settings.shown_password() == settings.requirepass.get() && settings.start.requirepass_file.is_empty();
    let lines = ROWS.iter().filter(|row| row.field != "requirepass" || knows_password).filter_map(|row| {
        let in_file = row.live.as_ref()?.in_file;
        let value = in_file(settings);
        let is_default = extent == Extent::Changed && in_file(&fresh).to_string() == value.to_string();
        Some(Line { name: row.name(), value, is_default })
    });
    // The cluster keeps its settings, so the file gets only the one that belongs to a server at level 1.
    let of_cluster = SETTINGS.iter().filter(|_| place.replica.is_some()).map(|setting| {
        let value = value_in_cluster(place, setting);
        let is_added =
            setting.name == NOTIFY_EVENTS && (extent == Extent::Everything || value != setting.default);
        let text = cluster::show(setting, value);
        let value = text.parse::<i64>().map_or_else(|_| text.into(), Into::into);
        Line { name: setting.name.to_owned(), value, is_default: !is_added }
    });
    file::rewrite(path, lines.chain(of_cluster).collect()).map_err(|error| {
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
