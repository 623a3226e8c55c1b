//! Settings of the whole cluster as text: in CONFIG, and in a server's file, environment and flags.

use super::Config;
use super::name::Setting;
use crate::units::parse_bytes;
use crate::values::EventClasses;
use crate::values::live::{not_one_of, one_of, out_of_range, parse_number};
use clap::{Arg, ArgMatches};
use kvorum_cluster::{
    ClusterSetting, DatabaseValue, DatabaseValues, SETTINGS, SettingValue, SettingValues, Unit,
};
use kvorum_keyspace::{ErrorRate, ImportScope, InvalidScope, POLICIES, SeriesSettings};

/// The values that a server's own sources give to settings of the whole cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClusterValues(pub(crate) SettingValues);

/// Parses a value, or returns Redis's error text.
pub fn parse_cluster_value(setting: &ClusterSetting, text: &[u8]) -> Result<SettingValue, String> {
    let words = String::from_utf8_lossy(text);
    let number = match setting.unit {
        Unit::Bytes => i64::try_from(parse_bytes(&words)?).unwrap_or(i64::MAX),
        Unit::Events => words.parse::<EventClasses>()?.0.into(),
        Unit::Word(options) => word_number(options, &words)?.cast_signed() as i64,
        Unit::ImportMode if words.contains(':') => {
            let scope: ImportScope = words.parse().map_err(|error: InvalidScope| error.to_string())?;
            return Ok(SettingValue::Text(scope.to_string()));
        }
        Unit::ImportMode => word_number(&["no", "yes"], &words)?.cast_signed() as i64,
        Unit::Count | Unit::ChunkBytes => parse_number(text)?,
        Unit::ErrorRate => {
            let rate = ErrorRate::parse(text).ok_or("argument must be a number between 0 and 1 exclusive")?;
            return Ok(SettingValue::Text(rate.to_string()));
        }
        Unit::PerDatabase(kind) => {
            let values = DatabaseValues::parse(kind, &words, |value| match kind {
                DatabaseValue::Policy => word_number(POLICIES, value).map(|number| number as u64),
                DatabaseValue::Bytes => parse_bytes(value),
            });
            return Ok(SettingValue::Text(values.map_err(|error| error.to_string())?.to_string()));
        }
        Unit::Series(setting) => {
            let mut series = SeriesSettings::default();
            series.set(setting, &words).map_err(|error| error.to_string())?;
            return Ok(SettingValue::Text(series.get(setting)));
        }
    };
    let range = &setting.range;
    if !range.contains(&number) {
        return Err(out_of_range(range.start(), range.end()));
    }
    if setting.unit == Unit::ChunkBytes && !setting.accepts(&number.into()) {
        return Err("TSDB: CHUNK_SIZE value must be a multiple of 8 in the range [48 .. 1048576]".to_owned());
    }
    Ok(number.into())
}

/// New words are appended, because their numbers are stored. The error groups them by prefix, as Redis does.
fn word_number(options: &[&str], word: &str) -> Result<usize, String> {
    if let Ok(number) = one_of(options, word) {
        return Ok(number);
    }
    let mut grouped = options.to_vec();
    grouped
        .sort_by_key(|it| options.iter().position(|first| first.split('-').next() == it.split('-').next()));
    Err(not_one_of(&grouped))
}

/// A value as CONFIG GET shows it.
pub fn show_cluster_value(setting: &ClusterSetting, value: &SettingValue) -> String {
    let value = match value {
        SettingValue::Number(number) => *number,
        SettingValue::Text(_) if setting.unit == Unit::ImportMode => 1,
        SettingValue::Text(text) => return text.clone(),
    };
    match setting.unit {
        Unit::Bytes
        | Unit::Count
        | Unit::ChunkBytes
        | Unit::Series(_)
        | Unit::ErrorRate
        | Unit::PerDatabase(_) => value.to_string(),
        Unit::Word(options) => {
            options.get(value as usize).map_or_else(|| value.to_string(), |&word| word.to_owned())
        }
        Unit::ImportMode => if value == 0 { "no" } else { "yes" }.to_owned(),
        Unit::Events => EventClasses::of(value).to_string(),
    }
}

impl ClusterValues {
    /// The values by the names of their settings.
    pub fn by_name(&self) -> &SettingValues {
        &self.0
    }

    /// The values as flags of `kvorum server`.
    pub fn flags(&self) -> impl Iterator<Item = String> {
        let flag = |setting: &ClusterSetting| {
            Some(format!("--{}={}", setting.name, show_cluster_value(setting, self.0.get(setting.name)?)))
        };
        SETTINGS.iter().filter_map(flag)
    }
}

/// The flags of `kvorum dev`.
impl clap::Args for ClusterValues {
    fn augment_args(command: clap::Command) -> clap::Command {
        command.args(SETTINGS.iter().map(|setting| {
            described(Arg::new(setting.name).long(setting.name), setting)
                .value_name("VALUE")
                .allow_negative_numbers(true)
                .value_parser(move |text: &str| {
                    let mut config = Config::default();
                    Setting::Cluster(setting)
                        .set(&mut config, text.as_bytes())
                        .map(|_| config.cluster.0[setting.name].clone())
                })
        }))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        ClusterValues::augment_args(command)
    }
}

impl clap::FromArgMatches for ClusterValues {
    fn from_arg_matches(matches: &ArgMatches) -> Result<ClusterValues, clap::Error> {
        let given = |setting: &ClusterSetting| {
            Some((setting.name.to_owned(), matches.get_one::<SettingValue>(setting.name)?.clone()))
        };
        Ok(ClusterValues(SETTINGS.iter().filter_map(given).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(ClusterValues::from_arg_matches(matches)?.0);
        Ok(())
    }
}

/// Gives the flag of a setting its help.
pub(crate) fn described(flag: Arg, setting: &ClusterSetting) -> Arg {
    flag.help(format!(
        "{} [default: {}]",
        setting.about,
        show_cluster_value(setting, &setting.default_value())
    ))
    .help_heading("Cluster-wide settings")
}
