//! Finds a setting by a name as people write it, and gives it a value.

use crate::settings::{Config, ROWS, ServerSetting, cluster};
use crate::values::LogLevel;
use crate::values::spelling::Form;
use kvorum_cluster::{ClusterSetting, DatabaseValue, SETTINGS, Unit};

/// Names that Redis has for settings of a server.
const ALIASES: [(&str, &str); 5] = [
    ("loglevel", "log-level"),
    ("lua-time-limit", "busy-reply-threshold"),
    ("cluster-announce-ip", "announce-host"),
    ("cluster-announce-hostname", "announce-host"),
    ("cluster-announce-port", "announce-port"),
];

/// Settings of earlier releases. Every source rejects them, even the environment, where other unknown names only warn.
pub(crate) const REMOVED: [&str; 2] = ["client-threads", "raft-threads"];

/// A setting of a server, or of the whole cluster.
#[derive(Clone, Copy)]
pub(crate) enum Setting {
    Own(&'static ServerSetting),
    Cluster(&'static ClusterSetting),
}

/// A name in lower case and with hyphens.
pub(crate) fn normal(name: &str) -> String {
    name.to_ascii_lowercase().replace('_', "-")
}

impl Setting {
    pub(crate) fn all() -> impl Iterator<Item = Setting> {
        ROWS.iter().map(Setting::Own).chain(SETTINGS.iter().map(Setting::Cluster))
    }

    pub(crate) fn named(name: &str) -> Option<Setting> {
        let name = normal(name);
        let name = ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name.as_str(), |(_, name)| name);
        let field = name.replace('-', "_");
        Setting::all().find(|setting| match setting {
            Setting::Own(row) => row.field == field || row.former_name() == Some(name),
            Setting::Cluster(setting) => setting.name == name || setting.old_name == Some(name),
        })
    }

    /// The setting whose name differs from this one by a typing error.
    pub(crate) fn similar_to(name: &str) -> Option<Setting> {
        let name: String = normal(name).chars().take(64).collect();
        let distances = Setting::all().map(|setting| (strsim::osa_distance(&setting.name(), &name), setting));
        let near = distances.filter(|(distance, _)| *distance <= (name.len() / 4).min(2));
        near.min_by_key(|(distance, _)| *distance).map(|(_, setting)| setting)
    }

    pub(crate) fn name(self) -> String {
        match self {
            Setting::Own(row) => row.name(),
            Setting::Cluster(setting) => setting.name.to_owned(),
        }
    }

    /// Every name that has a flag and an environment variable, with its setting. A former name precedes the
    /// current one.
    pub(crate) fn all_names() -> impl Iterator<Item = (String, Setting)> {
        Setting::all().flat_map(|setting| {
            let former = match setting {
                Setting::Own(row) => row.former_name().map(str::to_owned),
                Setting::Cluster(_) => None,
            };
            former.into_iter().chain([setting.name()]).map(move |name| (name, setting))
        })
    }

    pub(crate) fn form(self) -> Form {
        let of_type = match self {
            Setting::Own(row) => row.form,
            Setting::Cluster(setting) => match setting.unit {
                Unit::Bytes | Unit::ChunkBytes => Form::Bytes,
                Unit::Count => Form::Number,
                Unit::Word(_) | Unit::ImportMode => Form::Word,
                Unit::PerDatabase(DatabaseValue::Bytes) => Form::BytesByDatabase,
                Unit::Events | Unit::Series(_) | Unit::ErrorRate | Unit::PerDatabase(_) => Form::Text,
            },
        };
        of_type.of_setting(&self.name())
    }

    /// Gives the setting a value. Returns a warning if the value does not count as it is written.
    pub(crate) fn set(self, config: &mut Config, value: &[u8]) -> Result<Option<String>, String> {
        match (self, std::str::from_utf8(value)) {
            (Setting::Own(ServerSetting { field: "dir", .. }), Err(_)) => {
                config.dir = kvorum_platform::text::os_string(value.to_vec()).into()
            }
            (Setting::Own(ServerSetting { field: "requirepass", .. }), Err(_)) => {
                config.requirepass = value.into()
            }
            (_, Err(_)) => return Err("the value is not UTF-8".to_owned()),
            (Setting::Own(ServerSetting { field: "log_level", .. }), Ok(text)) => {
                let (level, warning) = LogLevel::at_start(text)?;
                config.log_level = level;
                return Ok(warning);
            }
            (Setting::Own(row), Ok(text)) => return self.form().read(text, |text| (row.read)(config, text)),
            (Setting::Cluster(setting), Ok(text)) => {
                return self.form().read(text, |text| {
                    config.cluster.0.insert(
                        setting.name.to_owned(),
                        cluster::parse_cluster_value(setting, text.as_bytes())?,
                    );
                    Ok(())
                });
            }
        }
        Ok(None)
    }
}

/// Why a name is refused that is no setting.
pub(crate) fn unknown(name: &str) -> String {
    let advice = match Setting::similar_to(name) {
        _ if REMOVED.contains(&normal(name).as_str()) => {
            "remove it; `threads` sets the number of threads".to_owned()
        }
        Some(similar) => format!("did you mean `{}`?", similar.name()),
        None if ["mode", "shards", "replicas", "durability"].contains(&normal(name).as_str()) => {
            "it is chosen when the cluster is created; see the `bootstrap` settings".to_owned()
        }
        None => "`kvorum server --help` lists the settings".to_owned(),
    };
    format!("unknown setting `{}`; {advice}", name.escape_debug())
}
