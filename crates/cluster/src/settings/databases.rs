//! The settings that give single databases a value: their eviction policy, and their quota.
//!
//! The stored text is persisted and frozen: `DATABASE=VALUE` pairs in ascending order, with commas between them. A value is
//! the name of a policy, or a decimal number of bytes.

use super::{
    DATABASE_MAX_MEMORY, DATABASE_POLICY, MAX_MEMORY_POLICY, SettingValue, SettingValues, is_importing,
    value_of,
};
use crate::{BASE_LEVEL, Layout};
use kvorum_keyspace::{DATABASES, POLICIES, Policy, Quota};
use std::collections::BTreeMap;
use std::fmt;

/// In `import-mode`, a quota is higher by this part of it, so that the export of a full database fits.
const IMPORT_MARGIN_PART: u64 = 16;

/// The kind of value that a setting gives to databases.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DatabaseValue {
    /// A number in [`POLICIES`].
    Policy,
    /// Bytes; 0 for no limit.
    Bytes,
}

/// The values of some databases.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DatabaseValues {
    kind: DatabaseValue,
    by_database: BTreeMap<u16, u64>,
}

/// Why a text is no [`DatabaseValues`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InvalidDatabaseValues {
    /// A part has no `=`.
    #[error("expected DATABASE=VALUE pairs with commas between them, such as {0}")]
    NoPair(&'static str),
    /// The left side of a pair is no database.
    #[error("the database before '=' must be a number from 0 to {}", DATABASES - 1)]
    NoDatabase,
    /// A database has two pairs.
    #[error("duplicate database {0}")]
    Duplicate(u16),
    /// The right side of this database's pair is invalid.
    #[error("database {0}: {1}")]
    Value(u16, String),
}

impl DatabaseValues {
    /// Parses a list whose values `parse_value` understands. Blanks around its parts do not count.
    pub fn parse(
        kind: DatabaseValue,
        text: &str,
        parse_value: impl Fn(&str) -> Result<u64, String>,
    ) -> Result<DatabaseValues, InvalidDatabaseValues> {
        let example = match kind {
            DatabaseValue::Policy => "0=allkeys-lfu,1=noeviction",
            DatabaseValue::Bytes => "1=2gb,2=500mb",
        };
        let mut by_database = BTreeMap::new();
        for pair in text.split(',').filter(|pair| !pair.trim().is_empty()) {
            let sides = pair.split_once('=').filter(|(_, value)| !value.contains('='));
            let (db, value) = sides.ok_or(InvalidDatabaseValues::NoPair(example))?;
            let db = db.trim().parse().ok().filter(|db| *db < DATABASES);
            let db = db.ok_or(InvalidDatabaseValues::NoDatabase)?;
            let value = parse_value(value.trim()).map_err(|why| InvalidDatabaseValues::Value(db, why))?;
            if by_database.insert(db, value).is_some() {
                return Err(InvalidDatabaseValues::Duplicate(db));
            }
        }
        by_database.retain(|_, value| kind == DatabaseValue::Policy || *value > 0);
        Ok(DatabaseValues { kind, by_database })
    }

    /// Parses the stored text.
    pub(super) fn stored(kind: DatabaseValue, text: &str) -> Result<DatabaseValues, InvalidDatabaseValues> {
        DatabaseValues::parse(kind, text, |value| {
            let number = match kind {
                DatabaseValue::Policy => (0..).zip(POLICIES).find(|(_, name)| **name == value).map(|it| it.0),
                DatabaseValue::Bytes => value.parse().ok(),
            };
            number.ok_or_else(|| "unknown value".to_owned())
        })
    }

    fn of(changed: &SettingValues, name: &str, kind: DatabaseValue) -> BTreeMap<u16, u64> {
        let Some(SettingValue::Text(text)) = changed.get(name) else { return BTreeMap::new() };
        DatabaseValues::stored(kind, text).expect("the settings were checked").by_database
    }
}

impl fmt::Display for DatabaseValues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = self.by_database.iter().map(|(db, value)| match self.kind {
            DatabaseValue::Policy => format!("{db}={}", POLICIES[*value as usize]),
            DatabaseValue::Bytes => format!("{db}={value}"),
        });
        f.write_str(&pairs.collect::<Vec<_>>().join(","))
    }
}

/// The number of each database's policy; empty while all inherit.
pub(super) fn policy_numbers(changed: &SettingValues) -> Vec<usize> {
    let own = DatabaseValues::of(changed, DATABASE_POLICY, DatabaseValue::Policy);
    if own.is_empty() {
        return Vec::new();
    }
    let inherited = value_of(changed, MAX_MEMORY_POLICY, BASE_LEVEL).unsigned_abs();
    (0..DATABASES).map(|db| own.get(&db).copied().unwrap_or(inherited) as usize).collect()
}

/// The quotas that the shards enforce.
pub(super) fn quotas(changed: &SettingValues) -> Vec<Quota> {
    let quota = |(db, bytes): (u16, u64)| {
        let margin = if is_importing(changed) { bytes / IMPORT_MARGIN_PART } else { 0 };
        Quota { db, bytes: bytes.saturating_add(margin) }
    };
    DatabaseValues::of(changed, DATABASE_MAX_MEMORY, DatabaseValue::Bytes).into_iter().map(quota).collect()
}

impl Layout {
    /// The policy that the settings give to a database, also while an import or a demotion suspends it.
    pub fn policy(&self, db: u16) -> Policy {
        let own = policy_numbers(&self.settings).get(usize::from(db)).copied();
        Policy::numbered(own.unwrap_or_else(|| self.setting(MAX_MEMORY_POLICY) as usize))
    }

    /// Whether that policy evicts for any database.
    pub fn evicts(&self) -> bool {
        let own = policy_numbers(&self.settings);
        if own.is_empty() {
            return self.policy(0).order.is_some();
        }
        own.into_iter().take(self.databases.into()).any(|number| Policy::numbered(number).order.is_some())
    }

    /// The quota that the settings give to a database.
    pub fn quota(&self, db: u16) -> Option<u64> {
        DatabaseValues::of(&self.settings, DATABASE_MAX_MEMORY, DatabaseValue::Bytes).get(&db).copied()
    }

    /// Whether other settings give each database the same policy.
    pub fn has_policies_of(&self, other: &SettingValues) -> bool {
        [MAX_MEMORY_POLICY, DATABASE_POLICY].iter().all(|name| self.settings.get(*name) == other.get(*name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::{IMPORT_MODE, check, limits};

    fn settings(json: &str) -> SettingValues {
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn unlisted_databases_inherit_and_an_import_suspends_all_policies() {
        let mut changed = settings(
            r#"{"maxmemory-policy":4,"database-maxmemory-policy":"1=noeviction,2=volatile-ttl","database-maxmemory":"2=1600"}"#,
        );
        let given = limits(&changed);
        let names = [0, 1, 2, 15].map(|db| given.policy(db).name());
        assert_eq!(names, ["allkeys-lru", "noeviction", "volatile-ttl", "allkeys-lru"]);
        assert_eq!([given.quota(1), given.quota(2)], [None, Some(1600)]);
        changed.insert(IMPORT_MODE.to_owned(), 1.into());
        let importing = limits(&changed);
        assert!(given.evicts() && !importing.evicts());
        assert_eq!(importing.quota(2), Some(1700));
    }

    #[test]
    fn a_stored_list_with_an_unknown_part_is_refused() {
        for json in [
            r#"{"database-maxmemory-policy":"1=allkeys-new"}"#,
            r#"{"database-maxmemory-policy":7}"#,
            r#"{"database-maxmemory":"16=1"}"#,
            r#"{"database-maxmemory":"1=2gb"}"#,
        ] {
            assert!(check(&settings(json)).is_err(), "{json}");
        }
    }
}
