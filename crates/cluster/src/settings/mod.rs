//! Settings of the whole cluster. The meta group's log has their values, so all servers have the same ones.

mod databases;

pub use databases::{DatabaseValue, DatabaseValues, InvalidDatabaseValues};

use crate::{BASE_LEVEL, Feature, FeatureLevel, Layout, Mode, VERSION};
use kvorum_keyspace::{
    ClockOffset, EncodingLimits, ErrorRate, FilterSettings, IdempotencyWindow, ImportScope, Order, POLICIES,
    Policy, SeriesSetting, SeriesSettings,
};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, fmt, ops::RangeInclusive, time::Duration};

/// A setting of the whole cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterSetting {
    /// Its name, as CONFIG GET shows it.
    pub name: &'static str,
    /// A name that it had in earlier versions of Redis.
    pub old_name: Option<&'static str>,
    /// Its purpose, for `docs/reference/settings.md`.
    pub about: &'static str,
    /// The unit of its value.
    pub unit: Unit,
    /// Its value until it is changed, if that is a number.
    pub default: i64,
    /// The numbers that it can have.
    pub range: RangeInclusive<i64>,
    /// Whether the effect of commands on the data depends on it. Then the log of every shard has its changes, too, so that all replicas change at
    /// the same place.
    pub in_shards: bool,
    /// The feature level that brought it. It cannot be changed before, because earlier versions refuse a log that has it.
    pub level: u16,
}

/// The unit of a setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unit {
    /// Bytes. Clients may write them with a unit, such as `64mb`.
    Bytes,
    /// Classes of keyspace notifications, one bit for each.
    Events,
    /// One of these words, by its number.
    Word(&'static [&'static str]),
    /// The size of a time series chunk, which is a multiple of 8.
    ChunkBytes,
    /// The canonical text of a time series setting.
    Series(SeriesSetting),
    /// The canonical text of an [`ErrorRate`].
    ErrorRate,
    /// 0, 1 for all keys, or the text of an [`ImportScope`].
    ImportMode,
    /// The canonical text of [`DatabaseValues`].
    PerDatabase(DatabaseValue),
    /// Anything else.
    Count,
}

/// The value of a setting.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(untagged)]
pub enum SettingValue {
    /// A number in the setting's [`Unit`].
    Number(i64),
    /// A text. Servers below level 3 cannot read it.
    Text(String),
}

/// Values by the names of their settings.
pub type SettingValues = BTreeMap<String, SettingValue>;

impl SettingValue {
    /// The number; 0 for a text.
    pub fn number(&self) -> i64 {
        if let SettingValue::Number(number) = self { *number } else { 0 }
    }
}

impl From<i64> for SettingValue {
    fn from(number: i64) -> SettingValue {
        SettingValue::Number(number)
    }
}

impl fmt::Debug for SettingValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SettingValue::Number(number) => write!(f, "{number}"),
            SettingValue::Text(text) => write!(f, "{text:?}"),
        }
    }
}

/// Most bytes that the data behind one client port may take; 0 for no limit. Above it, the policy applies.
pub const MAX_MEMORY: &str = "maxmemory";

/// The number of the [policy](POLICIES) of eviction.
pub const MAX_MEMORY_POLICY: &str = "maxmemory-policy";
/// The databases that have a policy of their own.
pub const DATABASE_POLICY: &str = "database-maxmemory-policy";
/// The databases that have a quota.
pub const DATABASE_MAX_MEMORY: &str = "database-maxmemory";
const SAMPLES: &str = "maxmemory-samples";
const LOG_FACTOR: &str = "lfu-log-factor";
const DECAY_TIME: &str = "lfu-decay-time";

/// On while an import runs: its keys do not expire, and nothing is evicted. See [`is_importing`].
pub const IMPORT_MODE: &str = "import-mode";

/// The changes of keys that subscribers are told of.
pub const NOTIFY_EVENTS: &str = "notify-keyspace-events";

/// 1 if `kvorum_connection::adaptations::SHORTER_HOLD` is on.
pub const ADAPTIVE_HOLD: &str = "adaptive-failover-hold";

/// The number of a [`CrossSlot`] mode.
pub const CROSS_SLOT: &str = "cross-slot";

/// Milliseconds for which a script may hold the locks of a cross-slot request.
pub const CROSS_SLOT_SCRIPT_LIMIT: &str = "cross-slot-script-limit-ms";

/// What endpoints and proxies do with a request whose keys are in several slots of database 0.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CrossSlot {
    /// Commands such as MGET are split, and the others get `CROSSSLOT`.
    #[default]
    No,
    /// All are atomic. Below level 5, commands such as MGET are split instead.
    Yes,
    /// All are atomic.
    Atomic,
}

impl Layout {
    /// The setting [`CROSS_SLOT`], which has no effect in standalone mode.
    pub fn cross_slot(&self) -> CrossSlot {
        match (self.mode, self.setting(CROSS_SLOT)) {
            (Mode::Cluster, 1) => CrossSlot::Yes,
            (Mode::Cluster, 2) => CrossSlot::Atomic,
            _ => CrossSlot::No,
        }
    }

    /// Whether the shard of slot 0 may decide requests or rounds for other shards, so that a cut must pause it.
    pub fn has_coordinator(&self) -> bool {
        self.cross_slot() != CrossSlot::No
            || self.mode == Mode::Cluster && self.level.supports(Feature::PreparedRounds)
    }

    /// Whether the cluster was in standalone mode before, so that its clients expect one Redis.
    pub fn is_converted(&self) -> bool {
        self.mode == Mode::Cluster && self.setting(CONVERTED) == 1
    }

    /// Gives the cluster a higher level, with the defaults and the databases that come with it.
    pub(crate) fn raise_level(&mut self, level: u16) {
        upgrade_defaults(&mut self.settings, self.level, level);
        let lacks_databases = self.mode == Mode::Cluster && self.databases == 1;
        if lacks_databases && level > self.level && level.supports(Feature::UpgradedDefaults) {
            self.databases = kvorum_keyspace::DATABASES;
        }
        self.level = self.level.max(level);
    }

    /// Turns standalone mode into cluster mode, with the settings that keep its clients working.
    pub fn convert(&mut self) {
        if std::mem::replace(&mut self.mode, Mode::Cluster) == Mode::Standalone {
            self.settings.insert(CROSS_SLOT.to_owned(), (CrossSlot::Atomic as i64).into());
            self.settings.insert(CONVERTED.to_owned(), 1.into());
        }
    }
}

/// Stored like a setting, but only `kvorum cluster correct-clock` changes it. Raising it by hand would move TTLs.
pub const CLOCK_OFFSET: &str = "clock-offset-ms";
/// 1 after `kvorum cluster convert`. As a setting, it also reaches restored and recovered clusters.
const CONVERTED: &str = "converted";
/// The number of a [`Demotion`]. It never falls, so a delayed request cannot undo a later one.
pub const DEMOTION: &str = "demotion";
const INTERNAL_SETTINGS: &[ClusterSetting] = &[
    of_feature(
        Feature::Demotion,
        DEMOTION,
        Unit::Count,
        0,
        "How often the cluster was demoted, or that was undone",
    ),
    ClusterSetting {
        range: 0..=1,
        in_shards: false,
        ..of_feature(
            Feature::Conversion,
            CONVERTED,
            Unit::Count,
            0,
            "Whether the cluster was in standalone mode",
        )
    },
    ClusterSetting {
        range: 0..=1 << 50,
        ..of_feature(
            Feature::ClockOffset,
            CLOCK_OFFSET,
            Unit::Count,
            0,
            "Lead of the shard clocks over the wall clocks",
        )
    },
];

const HASH_ENTRIES: &str = "hash-max-listpack-entries";
const HASH_VALUE: &str = "hash-max-listpack-value";
const SET_ENTRIES: &str = "set-max-intset-entries";
const SORTED_SET_ENTRIES: &str = "zset-max-listpack-entries";
const SORTED_SET_VALUE: &str = "zset-max-listpack-value";
const LIST_NODE: &str = "list-max-listpack-size";
const SET_TEXTS: &str = "set-max-listpack-entries";
const SET_VALUE: &str = "set-max-listpack-value";
const STREAM_ENTRIES: &str = "stream-node-max-entries";
const STREAM_BYTES: &str = "stream-node-max-bytes";
const IDMP_DURATION: &str = "stream-idmp-duration";
const IDMP_SIZE: &str = "stream-idmp-maxsize";
const SPARSE_BYTES: &str = "hll-sparse-max-bytes";

const SERIES_RETENTION: &str = "ts-retention-policy";
const SERIES_CHUNK_BYTES: &str = "ts-chunk-size-bytes";
const SERIES_IGNORE_TIME: &str = "ts-ignore-max-time-diff";

const BLOOM_ERROR_RATE: &str = "bf-error-rate";
const BLOOM_CAPACITY: &str = "bf-initial-size";
const BLOOM_EXPANSION: &str = "bf-expansion-factor";
const CUCKOO_CAPACITY: &str = "cf-initial-size";
const CUCKOO_BUCKET_SIZE: &str = "cf-bucket-size";
const CUCKOO_ITERATIONS: &str = "cf-max-iterations";
const CUCKOO_EXPANSION: &str = "cf-expansion-factor";
const CUCKOO_LAYERS: &str = "cf-max-expansions";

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
    ClusterSetting {
        name,
        old_name,
        about,
        unit,
        default,
        range: 0..=i64::MAX,
        in_shards: true,
        level: BASE_LEVEL,
    }
}

/// The same for a setting that came with a feature.
const fn of_feature(
    feature: Feature,
    name: &'static str,
    unit: Unit,
    default: i64,
    about: &'static str,
) -> ClusterSetting {
    ClusterSetting { level: feature.level(), ..of_data(name, None, unit, default, about) }
}

const fn of_series(name: &'static str, unit: Unit, about: &'static str) -> ClusterSetting {
    of_feature(Feature::Redis86, name, unit, 0, about)
}

const fn of_filters(
    name: &'static str,
    default: i64,
    range: RangeInclusive<i64>,
    about: &'static str,
) -> ClusterSetting {
    ClusterSetting { range, ..of_feature(Feature::ModuleTypes, name, Unit::Count, default, about) }
}

/// All settings of the whole cluster.
pub const SETTINGS: &[ClusterSetting] = &[
    ClusterSetting {
        name: MAX_MEMORY,
        old_name: None,
        about: "Data limit per shard in bytes, measured as `used_memory_dataset`; 0 is unlimited. Above it, \
                `maxmemory-policy` applies",
        unit: Unit::Bytes,
        default: 0,
        range: 0..=i64::MAX,
        in_shards: false,
        level: BASE_LEVEL,
    },
    ClusterSetting {
        range: 0..=9,
        ..of_feature(
            Feature::Eviction,
            MAX_MEMORY_POLICY,
            Unit::Word(POLICIES),
            7,
            "Eviction policy at `maxmemory` or `server-memory`. `noeviction` returns `OOM`; `allkeys-lru`, \
             `allkeys-lfu`, `allkeys-lrm` and `allkeys-random` evict any key; `volatile-lru`, `volatile-lfu`, \
             `volatile-lrm`, `volatile-random` and `volatile-ttl` evict keys with a TTL",
        )
    },
    of_feature(
        Feature::DatabaseLimits,
        DATABASE_POLICY,
        Unit::PerDatabase(DatabaseValue::Policy),
        0,
        "Eviction policies of single databases, such as `0=allkeys-lfu,1=noeviction`. The others use \
         `maxmemory-policy`",
    ),
    of_feature(
        Feature::DatabaseLimits,
        DATABASE_MAX_MEMORY,
        Unit::PerDatabase(DatabaseValue::Bytes),
        0,
        "Data limits of single databases per shard, such as `1=2gb,2=500mb`. Above its limit, a database evicts \
         its own keys or returns `OOM`, as its policy says",
    ),
    ClusterSetting {
        range: 1..=64,
        ..of_feature(Feature::Eviction, SAMPLES, Unit::Count, 5, "Number of keys sampled per eviction")
    },
    ClusterSetting {
        range: 0..=i32::MAX as i64,
        ..of_feature(
            Feature::Eviction,
            LOG_FACTOR,
            Unit::Count,
            10,
            "Higher values make LFU counters grow more slowly",
        )
    },
    ClusterSetting {
        range: 0..=i32::MAX as i64,
        ..of_feature(
            Feature::Eviction,
            DECAY_TIME,
            Unit::Count,
            1,
            "Minutes per decrement of an LFU counter; 0 disables decay",
        )
    },
    ClusterSetting {
        range: 0..=1,
        ..of_feature(
            Feature::ImportMode,
            IMPORT_MODE,
            Unit::ImportMode,
            0,
            "Suspend eviction and expiration. `kvorum import` sets this while it replicates from a source, and \
             keys outside its selection then still expire",
        )
    },
    ClusterSetting {
        name: NOTIFY_EVENTS,
        old_name: None,
        about: "Keyspace notification classes as in Redis, such as `KEA`",
        unit: Unit::Events,
        default: 0,
        range: 0..=0xffff,
        in_shards: false,
        level: Feature::ClusterNotifications.level(),
    },
    ClusterSetting {
        name: ADAPTIVE_HOLD,
        old_name: None,
        about: "Endpoints and proxies without an explicit `failover-hold-ms` answer go-redis and redis-py before \
                their default timeout, after which they would resend the command",
        unit: Unit::Word(&["no", "yes"]),
        default: 1,
        range: 0..=1,
        in_shards: false,
        level: Feature::AdaptiveHold.level(),
    },
    ClusterSetting {
        name: CROSS_SLOT,
        old_name: None,
        about: "With `yes`, endpoints and proxies run transactions, scripts and multi-key commands across the \
                slots of database 0. `atomic` means the same, except for proxies of 0.4. `no` returns `CROSSSLOT`; \
                restart the clients after switching to it",
        unit: Unit::Word(&["no", "yes", "atomic"]),
        default: 1,
        range: 0..=2,
        in_shards: false,
        level: Feature::CrossSlot.level(),
    },
    ClusterSetting {
        name: CROSS_SLOT_SCRIPT_LIMIT,
        old_name: None,
        about: "Time after which a request that uses several shards is rolled back. Other cross-slot requests wait \
                meanwhile",
        unit: Unit::Count,
        default: 30_000,
        range: 1..=600_000,
        in_shards: false,
        level: Feature::CrossSlot.level(),
    },
    of_data(
        HASH_ENTRIES,
        Some("hash-max-ziplist-entries"),
        Unit::Count,
        512,
        "Maximum number of fields in a listpack-encoded hash. Higher values trade CPU time for memory",
    ),
    of_data(
        HASH_VALUE,
        Some("hash-max-ziplist-value"),
        Unit::Bytes,
        64,
        "Maximum field or value length in a listpack-encoded hash",
    ),
    of_data(SET_ENTRIES, None, Unit::Count, 512, "Maximum number of members in an intset-encoded set"),
    of_feature(
        Feature::EncodingSettings,
        SET_TEXTS,
        Unit::Count,
        128,
        "Maximum number of members in a listpack-encoded set",
    ),
    of_feature(
        Feature::EncodingSettings,
        SET_VALUE,
        Unit::Count,
        64,
        "Maximum member length in a listpack-encoded set",
    ),
    of_data(
        SORTED_SET_ENTRIES,
        Some("zset-max-ziplist-entries"),
        Unit::Count,
        128,
        "Maximum number of members in a listpack-encoded sorted set",
    ),
    of_data(
        SORTED_SET_VALUE,
        Some("zset-max-ziplist-value"),
        Unit::Bytes,
        64,
        "Maximum member length in a listpack-encoded sorted set",
    ),
    ClusterSetting {
        name: LIST_NODE,
        old_name: Some("list-max-ziplist-size"),
        about: "Maximum size of a listpack-encoded list: an element count, or -1 to -5 for 4 to 64 KiB. It does \
                not affect storage",
        unit: Unit::Count,
        default: -2,
        range: i32::MIN as i64..=i32::MAX as i64,
        in_shards: true,
        level: BASE_LEVEL,
    },
    ClusterSetting {
        name: "list-compress-depth",
        old_name: None,
        about: "Has no effect: lists are never compressed",
        unit: Unit::Count,
        default: 0,
        range: 0..=i32::MAX as i64,
        in_shards: false,
        level: BASE_LEVEL,
    },
    of_feature(
        Feature::EncodingSettings,
        STREAM_ENTRIES,
        Unit::Count,
        100,
        "Maximum number of entries per stream node; 0 is unlimited. Trimming with `~` removes whole nodes",
    ),
    of_feature(
        Feature::EncodingSettings,
        STREAM_BYTES,
        Unit::Bytes,
        4096,
        "Maximum size of a stream node; 0 and values above 1 MiB mean 1 MiB",
    ),
    ClusterSetting {
        range: 1..=IdempotencyWindow::MAX.duration_s as i64,
        ..of_feature(
            Feature::Redis86,
            IDMP_DURATION,
            Unit::Count,
            IdempotencyWindow::DEFAULT.duration_s as i64,
            "Seconds for which new streams keep an idempotent ID. XCFGSET changes existing streams",
        )
    },
    ClusterSetting {
        range: 1..=IdempotencyWindow::MAX.size as i64,
        ..of_feature(
            Feature::Redis86,
            IDMP_SIZE,
            Unit::Count,
            IdempotencyWindow::DEFAULT.size as i64,
            "Maximum number of idempotent IDs per producer in new streams",
        )
    },
    of_feature(
        Feature::EncodingSettings,
        SPARSE_BYTES,
        Unit::Bytes,
        3000,
        "Maximum size of a sparse HyperLogLog",
    ),
    of_series(
        SERIES_RETENTION,
        Unit::Count,
        "Default RETENTION of new time series in milliseconds; 0 is unlimited",
    ),
    of_series(
        "ts-duplicate-policy",
        Unit::Series(SeriesSetting::DuplicatePolicy),
        "Default DUPLICATE_POLICY of new time series",
    ),
    of_series("ts-encoding", Unit::Series(SeriesSetting::Encoding), "Default ENCODING of new time series"),
    ClusterSetting {
        default: 4096,
        range: 48..=1 << 20,
        ..of_series(SERIES_CHUNK_BYTES, Unit::ChunkBytes, "Default CHUNK_SIZE of new time series")
    },
    of_series(
        SERIES_IGNORE_TIME,
        Unit::Count,
        "Default IGNORE time difference of new time series in milliseconds",
    ),
    of_series(
        "ts-ignore-max-val-diff",
        Unit::Series(SeriesSetting::IgnoreValue),
        "Default IGNORE value difference of new time series",
    ),
    of_series(
        "ts-compaction-policy",
        Unit::Series(SeriesSetting::CompactionPolicy),
        "Compaction rules for time series that TS.ADD, TS.INCRBY or TS.DECRBY creates, such as \
         `max:1M:1d;avg:1h:30d`. In database 0 of cluster mode, their keys then need a hash tag",
    ),
    of_feature(
        Feature::ModuleTypes,
        BLOOM_ERROR_RATE,
        Unit::ErrorRate,
        0,
        "Default error rate of new Bloom filters, capped at 0.25",
    ),
    of_filters(
        BLOOM_CAPACITY,
        100,
        1..=FilterSettings::MAX_CAPACITY,
        "Default capacity of new Bloom filters",
    ),
    of_filters(
        BLOOM_EXPANSION,
        2,
        0..=FilterSettings::MAX_EXPANSION,
        "Default EXPANSION of new Bloom filters; 0 makes them non-scaling",
    ),
    of_filters(
        CUCKOO_CAPACITY,
        1024,
        2..=FilterSettings::MAX_CAPACITY,
        "Default capacity of new Cuckoo filters, which get at least two buckets",
    ),
    of_filters(CUCKOO_BUCKET_SIZE, 2, 1..=255, "Default BUCKETSIZE of new Cuckoo filters"),
    of_filters(CUCKOO_ITERATIONS, 20, 1..=65_535, "Default MAXITERATIONS of new Cuckoo filters"),
    of_filters(
        CUCKOO_EXPANSION,
        1,
        0..=FilterSettings::MAX_EXPANSION,
        "Default EXPANSION of new Cuckoo filters; 0 makes them non-scaling",
    ),
    of_filters(
        CUCKOO_LAYERS,
        32,
        1..=65_536,
        "Number of sub-filters at which a Cuckoo filter rejects insertions",
    ),
    ClusterSetting {
        name: SCRIPT_WORK,
        old_name: None,
        about: "CPU time limit per script, at 150,000,000 units per second (30 s by default). A script that \
                exceeds it is rolled back",
        unit: Unit::Count,
        default: 4_500_000_000,
        range: 100_000..=100_000_000_000,
        in_shards: true,
        level: BASE_LEVEL,
    },
    ClusterSetting {
        name: SCRIPT_MEMORY,
        old_name: None,
        about: "Memory limit per script, capped at half of its shard's free `server-memory`",
        unit: Unit::Bytes,
        default: 1 << 30,
        range: 1 << 20..=16 << 30,
        in_shards: true,
        level: BASE_LEVEL,
    },
];

/// A setting, or a value of it, that this version does not know. A later version has written it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the setting {name} = {value:?} needs a version after Kvorum {VERSION}")]
pub struct UnknownSetting {
    pub(crate) name: String,
    pub(crate) value: SettingValue,
}

/// Checks that this version knows each of these settings, and its value.
pub(crate) fn check(changed: &SettingValues) -> Result<(), UnknownSetting> {
    let is_known = |name: &str, value| ClusterSetting::named(name).is_some_and(|known| known.accepts(value));
    match changed.iter().find(|(name, value)| !is_known(name, value)) {
        Some((name, value)) => Err(UnknownSetting { name: name.clone(), value: value.clone() }),
        None => Ok(()),
    }
}

impl ClusterSetting {
    /// The setting with this name.
    pub fn named(name: &str) -> Option<&'static ClusterSetting> {
        SETTINGS.iter().chain(INTERNAL_SETTINGS).find(|setting| setting.name == name)
    }

    /// Its value until it is changed.
    pub fn default_value(&self) -> SettingValue {
        match self.unit {
            Unit::Series(setting) => SettingValue::Text(SeriesSettings::default().get(setting)),
            Unit::ErrorRate => SettingValue::Text(FilterSettings::DEFAULT.bloom_error_rate.to_string()),
            Unit::PerDatabase(_) => SettingValue::Text(String::new()),
            _ => self.default.into(),
        }
    }

    /// Whether it can have this value.
    pub fn accepts(&self, value: &SettingValue) -> bool {
        match (self.unit, value) {
            (Unit::Series(setting), SettingValue::Text(text)) => {
                SeriesSettings::default().set(setting, text).is_ok()
            }
            (Unit::ErrorRate, SettingValue::Text(text)) => ErrorRate::parse(text.as_bytes()).is_some(),
            (Unit::ImportMode, SettingValue::Text(text)) => text.parse::<ImportScope>().is_ok(),
            (Unit::PerDatabase(kind), SettingValue::Text(text)) => DatabaseValues::stored(kind, text).is_ok(),
            (Unit::Series(_) | Unit::ErrorRate | Unit::PerDatabase(_), _) | (_, SettingValue::Text(_)) => {
                false
            }
            (Unit::ChunkBytes, SettingValue::Number(bytes)) if bytes % 8 != 0 => false,
            (_, SettingValue::Number(number)) => self.range.contains(number),
        }
    }

    /// The feature level that the named setting needs for a value.
    pub fn level_for(name: &str, value: &SettingValue) -> u16 {
        if name == IMPORT_MODE && matches!(value, SettingValue::Text(_)) {
            return Feature::ImportScopes.level();
        }
        ClusterSetting::named(name).map_or(BASE_LEVEL, |setting| setting.level_of(value.number()))
    }

    /// The feature level that a value needs, which is above the setting's own for values that were added later.
    pub fn level_of(&self, value: i64) -> u16 {
        match self.name {
            MAX_MEMORY_POLICY if Policy::numbered(value as usize).order == Some(Order::Lrm) => {
                Feature::Redis86.level()
            }
            // The classes `o` and `c`.
            NOTIFY_EVENTS if value > 0x3fff => Feature::Redis86.level(),
            _ => self.level,
        }
    }
}

/// The settings that are off in a cluster that was upgraded to their feature, until level 5.
const OFF_AFTER_UPGRADE: [(&str, Feature); 2] =
    [(ADAPTIVE_HOLD, Feature::AdaptiveHold), (CROSS_SLOT, Feature::CrossSlot)];

/// The value of a setting among those that were changed. An unknown name has the value 0.
fn value_of(changed: &SettingValues, name: &str, level: u16) -> i64 {
    if OFF_AFTER_UPGRADE.iter().any(|(own, feature)| !level.supports(*feature) && *own == name) {
        return 0;
    }
    let former = || {
        LEVEL_1_DEFAULTS
            .iter()
            .find(|(own, _)| !level.supports(Feature::ScriptEffects) && *own == name)
            .map(|(_, value)| *value)
    };
    let default = || ClusterSetting::named(name).map(|setting| setting.default);
    changed.get(name).map(SettingValue::number).or_else(former).or_else(default).unwrap_or(0)
}

/// Adapts the stored values when a cluster moves to a level at which new clusters have other defaults. Level 4 keeps
/// the former ones, and level 5 ends them.
pub fn upgrade_defaults(changed: &mut SettingValues, from_level: u16, to_level: u16) {
    let gains = |feature| to_level.supports(feature) && !from_level.supports(feature);
    for (name, feature) in OFF_AFTER_UPGRADE {
        if gains(Feature::UpgradedDefaults) {
            // A stored `no` may be the operator's, but more likely stems from the upgrade to level 4.
            changed.retain(|own, value| own != name || value.number() != 0);
        } else if gains(feature) {
            changed.entry(name.to_owned()).or_insert(0.into());
        }
    }
}

/// How often a cluster was demoted, plus how often that was undone. While it is odd, clients cannot write.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Demotion(u64);

impl Demotion {
    /// The value of [`DEMOTION`] among these settings.
    pub fn of(changed: &SettingValues) -> Demotion {
        Demotion(changed.get(DEMOTION).map_or(0, |value| value.number().unsigned_abs()))
    }

    /// The value in the round with this number.
    pub fn in_round(round: u64, is_active: bool) -> Demotion {
        Demotion(2 * round + u64::from(is_active))
    }

    /// Whether the cluster is demoted.
    pub fn is_active(self) -> bool {
        self.0 % 2 == 1
    }

    /// How many demotions were undone.
    pub fn round(self) -> u64 {
        self.0 / 2
    }

    /// The setting with this value.
    pub fn setting(self) -> SettingValues {
        [(DEMOTION.to_owned(), self.0.cast_signed().into())].into()
    }
}

/// Whether [`IMPORT_MODE`] is on among these settings, for all keys or for some.
pub fn is_importing(changed: &SettingValues) -> bool {
    changed.get(IMPORT_MODE).is_some_and(|value| *value != SettingValue::Number(0))
}

/// The value of [`CLOCK_OFFSET`] among these settings.
pub fn clock_offset(changed: &SettingValues) -> ClockOffset {
    ClockOffset(changed.get(CLOCK_OFFSET).map_or(0, |value| value.number().unsigned_abs()))
}

impl Layout {
    /// The value of a setting. An unknown name has the value 0.
    pub fn setting(&self, name: &str) -> i64 {
        value_of(&self.settings, name, self.level)
    }

    /// Whether the cluster is demoted, and how often it was.
    pub fn demotion(&self) -> Demotion {
        Demotion::of(&self.settings)
    }

    /// Whether new time series get compaction rules.
    pub fn has_compaction_policy(&self) -> bool {
        !series_settings(&self.settings).get(SeriesSetting::CompactionPolicy).is_empty()
    }

    /// The processor time that a script may take.
    pub fn script_time(&self) -> Duration {
        limits(&self.settings).supervised_time
    }

    /// The changed settings that each shard has in its own log.
    pub fn settings_in_shards(&self) -> SettingValues {
        let in_shards = |name: &str| ClusterSetting::named(name).is_some_and(|setting| setting.in_shards);
        let changed = self.settings.iter().filter(|(name, _)| in_shards(name));
        changed.map(|(name, value)| (name.clone(), value.clone())).collect()
    }
}

/// The limits of the data by these settings.
pub(crate) fn limits(changed: &SettingValues) -> EncodingLimits {
    let value = |name| usize::try_from(value_of(changed, name, BASE_LEVEL)).unwrap_or(0);
    let supervised = |name| value_of(changed, name, Feature::ScriptEffects.level()).unsigned_abs();
    let import = match changed.get(IMPORT_MODE) {
        Some(SettingValue::Text(text)) => Some(text.parse().expect("the settings were checked")),
        _ => is_importing(changed).then(ImportScope::all),
    };
    let is_demoted = Demotion::of(changed).is_active();
    let policy = |number: usize| {
        let named = Policy::numbered(number);
        Policy {
            samples: value(SAMPLES),
            log_factor: value(LOG_FACTOR) as u64,
            decay_minutes: value(DECAY_TIME) as u64,
            order: named.order.filter(|_| import.is_none() && !is_demoted),
            ..named
        }
    };
    EncodingLimits {
        hash_entries: value(HASH_ENTRIES),
        hash_value: value(HASH_VALUE),
        set_entries: value(SET_ENTRIES),
        set_texts: value(SET_TEXTS),
        set_value: value(SET_VALUE),
        stream_entries: value(STREAM_ENTRIES),
        stream_bytes: value(STREAM_BYTES),
        stream_idempotency: IdempotencyWindow {
            duration_s: value(IDMP_DURATION) as u32,
            size: value(IDMP_SIZE) as u32,
        },
        sparse_bytes: value(SPARSE_BYTES),
        sorted_set_entries: value(SORTED_SET_ENTRIES),
        sorted_set_value: value(SORTED_SET_VALUE),
        list_node: value_of(changed, LIST_NODE, BASE_LEVEL),
        script_work: value(SCRIPT_WORK) as u64,
        script_memory: value(SCRIPT_MEMORY) as u64,
        supervised_time: Duration::from_micros(supervised(SCRIPT_WORK) / WORK_PER_US),
        supervised_memory: supervised(SCRIPT_MEMORY),
        eviction: policy(value(MAX_MEMORY_POLICY)),
        policies: databases::policy_numbers(changed).into_iter().map(policy).collect(),
        quotas: databases::quotas(changed).into(),
        import,
        is_demoted,
        clock_offset: clock_offset(changed),
        series: series_settings(changed),
        filters: filter_settings(changed),
    }
}

fn series_settings(changed: &SettingValues) -> SeriesSettings {
    let number = |name| value_of(changed, name, BASE_LEVEL).unsigned_abs();
    let mut series = SeriesSettings::default();
    for row in SETTINGS {
        if let (Unit::Series(setting), Some(SettingValue::Text(text))) = (row.unit, changed.get(row.name)) {
            series.set(setting, text).expect("the settings were checked");
        }
    }
    series.retention_ms = number(SERIES_RETENTION);
    series.chunk_bytes = number(SERIES_CHUNK_BYTES) as usize;
    series.ignore_ms = number(SERIES_IGNORE_TIME);
    series
}

fn filter_settings(changed: &SettingValues) -> FilterSettings {
    let number = |name| value_of(changed, name, BASE_LEVEL);
    let error_rate = match changed.get(BLOOM_ERROR_RATE) {
        Some(SettingValue::Text(text)) => ErrorRate::parse(text.as_bytes()),
        _ => None,
    };
    FilterSettings {
        bloom_error_rate: error_rate.unwrap_or(FilterSettings::DEFAULT.bloom_error_rate),
        bloom_capacity: number(BLOOM_CAPACITY) as u32,
        bloom_expansion: number(BLOOM_EXPANSION) as u16,
        cuckoo_capacity: number(CUCKOO_CAPACITY) as u32,
        cuckoo_bucket_size: number(CUCKOO_BUCKET_SIZE) as u8,
        cuckoo_max_iterations: number(CUCKOO_ITERATIONS) as u16,
        cuckoo_expansion: number(CUCKOO_EXPANSION) as u16,
        cuckoo_max_layers: number(CUCKOO_LAYERS) as u32,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_demoted_cluster_evicts_nothing() {
        for is_active in [false, true] {
            let mut changed = Demotion::in_round(1, is_active).setting();
            changed.insert(MAX_MEMORY_POLICY.to_owned(), 1.into());
            assert_eq!(limits(&changed).eviction.order.is_none(), is_active);
        }
    }

    #[test]
    fn stored_values_must_have_the_type_of_their_setting() {
        for (json, is_valid) in [
            (r#"{"maxmemory":1,"ts-compaction-policy":"max:1M:1d"}"#, true),
            (r#"{"maxmemory":"1"}"#, false),
            (r#"{"ts-compaction-policy":0}"#, false),
            (r#"{"ts-compaction-policy":"max"}"#, false),
            (r#"{"ts-chunk-size-bytes":50}"#, false),
            (r#"{"bf-error-rate":"0.001","cf-bucket-size":255}"#, true),
            (r#"{"bf-error-rate":"1"}"#, false),
            (r#"{"bf-error-rate":0}"#, false),
            (r#"{"cf-bucket-size":256}"#, false),
        ] {
            let values: SettingValues = serde_json::from_str(json).unwrap();
            assert_eq!(check(&values).is_ok(), is_valid, "{json}");
            assert_eq!(serde_json::to_string(&values).unwrap(), json);
        }
    }

    #[test]
    fn the_defaults_are_those_of_the_keyspace() {
        assert_eq!(limits(&BTreeMap::new()), EncodingLimits::default());
    }
}
