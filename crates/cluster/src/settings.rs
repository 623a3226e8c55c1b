//! Settings of the whole cluster. The meta group's log has their values, so all servers have the same ones.

use crate::{BASE_LEVEL, Layout, VERSION};
use kvorum_keyspace::EncodingLimits;
use std::{collections::BTreeMap, ops::RangeInclusive, time::Duration};

/// A setting of the whole cluster. Its value is a number.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterSetting {
    /// Its name, as CONFIG GET shows it.
    pub name: &'static str,
    /// A name that it had in earlier versions of Redis.
    pub old_name: Option<&'static str>,
    /// Its purpose, for `docs/configuration.md`.
    pub about: &'static str,
    /// The unit of its value.
    pub unit: Unit,
    /// Its value until it is changed.
    pub default: i64,
    /// The values that it can have.
    pub range: RangeInclusive<i64>,
    /// Whether the effect of commands on the data depends on it. Then the log of every shard has its changes, too, so that all replicas change at
    /// the same place.
    pub in_shards: bool,
}

/// The unit of a setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unit {
    /// Bytes. Clients may write them with a unit, such as `64mb`.
    Bytes,
    /// Anything else.
    Count,
}

/// Most bytes that the data behind one client port may take; 0 for no limit. Above it, commands that may grow the data are refused.
pub const MAX_MEMORY: &str = "maxmemory";

const HASH_ENTRIES: &str = "hash-max-listpack-entries";
const HASH_VALUE: &str = "hash-max-listpack-value";
const SET_ENTRIES: &str = "set-max-intset-entries";
const SORTED_SET_ENTRIES: &str = "zset-max-listpack-entries";
const SORTED_SET_VALUE: &str = "zset-max-listpack-value";
const LIST_NODE: &str = "list-max-listpack-size";

const SCRIPT_WORK: &str = "script-work-limit";
const SCRIPT_MEMORY: &str = "script-memory-limit";

/// Units of `script-work-limit` in a microsecond of processor time.
pub const WORK_PER_US: u64 = 150;

/// The defaults that differ at level 1. Logs of that level depend on them.
const LEVEL_1_DEFAULTS: [(&str, i64); 2] = [(SCRIPT_WORK, 300_000_000), (SCRIPT_MEMORY, 64 << 20)];

const fn of_data(
    name: &'static str,
    old_name: Option<&'static str>,
    unit: Unit,
    default: i64,
    about: &'static str,
) -> ClusterSetting {
    ClusterSetting { name, old_name, about, unit, default, range: 0..=i64::MAX, in_shards: true }
}

/// All settings of the whole cluster.
pub const SETTINGS: &[ClusterSetting] = &[
    ClusterSetting {
        name: MAX_MEMORY,
        old_name: None,
        about: "How many bytes the data behind one client port (one shard) may take, as INFO's `used_memory_dataset` counts them; 0 for no limit. Above the limit, commands that may grow the data get Redis's `OOM` error. Nothing is evicted",
        unit: Unit::Bytes,
        default: 0,
        range: 0..=i64::MAX,
        in_shards: false,
    },
    of_data(
        HASH_ENTRIES,
        Some("hash-max-ziplist-entries"),
        Unit::Count,
        512,
        "Most fields of a hash that is stored in one piece, with the encoding listpack. Larger values save memory and cost time",
    ),
    of_data(
        HASH_VALUE,
        Some("hash-max-ziplist-value"),
        Unit::Bytes,
        64,
        "The longest field or value in such a hash",
    ),
    of_data(
        SET_ENTRIES,
        None,
        Unit::Count,
        512,
        "Most members of a set of integers that is stored in one piece, with the encoding intset",
    ),
    of_data(
        SORTED_SET_ENTRIES,
        Some("zset-max-ziplist-entries"),
        Unit::Count,
        128,
        "Most members of a sorted set that is stored in one piece, with the encoding listpack",
    ),
    of_data(
        SORTED_SET_VALUE,
        Some("zset-max-ziplist-value"),
        Unit::Bytes,
        64,
        "The longest member of such a sorted set",
    ),
    ClusterSetting {
        name: LIST_NODE,
        old_name: Some("list-max-ziplist-size"),
        about: "The size of the nodes into which DUMP cuts a list: a number of elements, or -1 to -5 for 4 to 64 KiB. It does not change how lists are stored here",
        unit: Unit::Count,
        default: -2,
        range: i32::MIN as i64..=i32::MAX as i64,
        in_shards: true,
    },
    ClusterSetting {
        name: "list-compress-depth",
        old_name: None,
        about: "Has no effect, because lists are never compressed. Scripts that configure a Redis can set it",
        unit: Unit::Count,
        default: 0,
        range: 0..=i32::MAX as i64,
        in_shards: false,
    },
    ClusterSetting {
        name: SCRIPT_WORK,
        old_name: None,
        about: "How much processor time a script may take, at 150,000,000 units a second: by default 30 s. A script that reaches a limit ends with an error and has changed nothing. At level 1 a unit is an instruction, and the default is 300000000",
        unit: Unit::Count,
        default: 4_500_000_000,
        range: 100_000..=100_000_000_000,
        in_shards: true,
    },
    ClusterSetting {
        name: SCRIPT_MEMORY,
        old_name: None,
        about: "How much memory a script may use, but at most half of what `server-memory` leaves free for its shard. At level 1 the default is 64 MiB",
        unit: Unit::Bytes,
        default: 1 << 30,
        range: 1 << 20..=16 << 30,
        in_shards: true,
    },
];

/// A setting, or a value of it, that this version does not know. A later version has written it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the setting {name} = {value} needs a version after Kvorum {VERSION}")]
pub struct UnknownSetting {
    pub(crate) name: String,
    pub(crate) value: i64,
}

/// Checks that this version knows each of these settings, and its value.
pub(crate) fn check(changed: &BTreeMap<String, i64>) -> Result<(), UnknownSetting> {
    let is_known =
        |name: &str, value| SETTINGS.iter().any(|known| known.name == name && known.range.contains(value));
    match changed.iter().find(|(name, value)| !is_known(name, value)) {
        Some((name, &value)) => Err(UnknownSetting { name: name.clone(), value }),
        None => Ok(()),
    }
}

/// The value of a setting among those that were changed. An unknown name has the value 0.
fn value_of(changed: &BTreeMap<String, i64>, name: &str, level: u16) -> i64 {
    let former = || {
        LEVEL_1_DEFAULTS.iter().find(|(own, _)| level == BASE_LEVEL && *own == name).map(|(_, value)| *value)
    };
    let default = || SETTINGS.iter().find(|setting| setting.name == name).map(|setting| setting.default);
    changed.get(name).copied().or_else(former).or_else(default).unwrap_or(0)
}

impl Layout {
    /// The value of a setting. An unknown name has the value 0.
    pub fn setting(&self, name: &str) -> i64 {
        value_of(&self.settings, name, self.level)
    }

    /// The processor time that a script may take.
    pub fn script_time(&self) -> Duration {
        limits(&self.settings).supervised_time
    }

    /// The changed settings that each shard has in its own log.
    pub fn settings_in_shards(&self) -> BTreeMap<String, i64> {
        let in_shards = |name: &str| SETTINGS.iter().any(|setting| setting.in_shards && setting.name == name);
        let changed = self.settings.iter().filter(|(name, _)| in_shards(name));
        changed.map(|(name, value)| (name.clone(), *value)).collect()
    }
}

/// The limits of the data by these settings.
pub(crate) fn limits(changed: &BTreeMap<String, i64>) -> EncodingLimits {
    let value = |name| usize::try_from(value_of(changed, name, BASE_LEVEL)).unwrap_or(0);
    let supervised = |name| value_of(changed, name, BASE_LEVEL + 1).unsigned_abs();
    EncodingLimits {
        hash_entries: value(HASH_ENTRIES),
        hash_value: value(HASH_VALUE),
        set_entries: value(SET_ENTRIES),
        sorted_set_entries: value(SORTED_SET_ENTRIES),
        sorted_set_value: value(SORTED_SET_VALUE),
        list_node: value_of(changed, LIST_NODE, BASE_LEVEL),
        script_work: value(SCRIPT_WORK) as u64,
        script_memory: value(SCRIPT_MEMORY) as u64,
        supervised_time: Duration::from_micros(supervised(SCRIPT_WORK) / WORK_PER_US),
        supervised_memory: supervised(SCRIPT_MEMORY),
        ..EncodingLimits::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_those_of_the_keyspace() {
        assert_eq!(limits(&BTreeMap::new()), EncodingLimits::default());
    }
}
