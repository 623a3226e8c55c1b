//! The part of a source that an import or export copies, and its databases and names on the target.
//!
//! Contract: the mapping is one-to-one. Every key of the target therefore either corresponds to exactly one possible source key, or lies
//! outside the selection and must be neither overwritten nor deleted.

pub(crate) mod commands;
pub(crate) mod rules;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::str::FromStr;

use kvorum_keyspace::{ImportScope, ScopeClause, glob};

use crate::destination::marker::{PREFIX, is_marker};
use crate::error::Result;
use crate::format::CRC;
use crate::format::rdb::Record;
use crate::net::connection::Connection;
use crate::net::keyspace::{self, Scan};

/// Separates a source's name from its selection in the target's markers. Persisted and frozen.
const QUALIFIER: &str = ", selection ";

/// The flags that import and export share.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Selection")]
pub(crate) struct SelectionArgs {
    /// Copy only keys that match this glob pattern, as in SCAN; repeat for several patterns
    #[arg(long = "match", value_name = "PATTERN")]
    patterns: Vec<OsString>,
    /// Copy only these databases, optionally to other numbers: 0,3 or 40:0,41:1
    #[arg(long = "db", value_name = "N[:TARGET]", value_delimiter = ',')]
    databases: Vec<DatabaseMapping>,
    /// Prepend this text to each key name on the target
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,
    /// Also copy function libraries when --match, --db or --prefix is given
    #[arg(long)]
    functions: bool,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SelectionError {
    #[error(
        "--flush cannot be combined with --match, --db or --prefix: it would delete keys outside the selection"
    )]
    WithFlush,
    #[error("expected a database number, or SOURCE:TARGET")]
    InvalidDatabase,
    #[error("--db lists database {0} twice")]
    DuplicateSource(u32),
    #[error(
        "--db maps several databases to database {0}, where their keys could overwrite each other; copy them one at \
         a time, each with its own --prefix"
    )]
    DuplicateTarget(u32),
    #[error("this --prefix is reserved for the importer's own keys")]
    ReservedPrefix,
}

impl SelectionArgs {
    /// Validates the flags. `flush` tells whether the command was also asked to empty the target.
    pub(crate) fn load(&self, flush: bool) -> Result<Selection> {
        let mut databases = BTreeMap::new();
        for &DatabaseMapping { source, target } in &self.databases {
            if databases.contains_key(&source) {
                return Err(SelectionError::DuplicateSource(source).into());
            }
            if databases.values().any(|taken| *taken == target) {
                return Err(SelectionError::DuplicateTarget(target).into());
            }
            databases.insert(source, target);
        }
        let bytes = |text: &OsString| text.as_encoded_bytes().to_vec();
        let mut patterns: Vec<_> = self.patterns.iter().map(bytes).collect();
        patterns.sort();
        let prefix = self.prefix.as_ref().map(bytes).unwrap_or_default();
        if is_marker(&prefix) {
            return Err(SelectionError::ReservedPrefix.into());
        }
        let selection = Selection { patterns, databases, prefix, adds_functions: self.functions };
        // An empty prefix may come from an unset shell variable.
        if flush && (!selection.is_everything() || self.prefix.is_some()) {
            return Err(SelectionError::WithFlush.into());
        }
        Ok(selection)
    }
}

#[derive(Clone, Copy, Debug)]
struct DatabaseMapping {
    source: u32,
    target: u32,
}

impl FromStr for DatabaseMapping {
    type Err = SelectionError;

    fn from_str(text: &str) -> Result<DatabaseMapping, SelectionError> {
        let (source, target) = text.split_once(':').unwrap_or((text, text));
        let number = |text: &str| text.parse().map_err(|_| SelectionError::InvalidDatabase);
        Ok(DatabaseMapping { source: number(source)?, target: number(target)? })
    }
}

/// A validated selection. The default selects everything.
#[derive(Clone, Debug, Default)]
pub(crate) struct Selection {
    /// Empty for all keys.
    patterns: Vec<Vec<u8>>,
    /// The target of each source database. Empty for all databases under their own numbers.
    databases: BTreeMap<u32, u32>,
    prefix: Vec<u8>,
    adds_functions: bool,
}

impl Selection {
    pub(crate) fn is_everything(&self) -> bool {
        self.has_whole_databases() && self.databases.is_empty()
    }

    /// Whether each database, on both sides, is either entirely inside the selection or entirely outside.
    pub(crate) fn has_whole_databases(&self) -> bool {
        self.patterns.is_empty() && self.prefix.is_empty()
    }

    pub(crate) fn has_functions(&self) -> bool {
        self.adds_functions || self.is_everything()
    }

    pub(crate) fn target_db(&self, source_db: u32) -> Option<u32> {
        if self.databases.is_empty() { Some(source_db) } else { self.databases.get(&source_db).copied() }
    }

    pub(crate) fn source_db(&self, target_db: u32) -> Option<u32> {
        if self.databases.is_empty() {
            return Some(target_db);
        }
        self.databases.iter().find(|(_, target)| **target == target_db).map(|(source, _)| *source)
    }

    /// Whether a key of the source is selected. An importer's own keys never are.
    pub(crate) fn contains(&self, source_db: u32, key: &[u8]) -> bool {
        let matches =
            self.patterns.is_empty() || self.patterns.iter().any(|it| glob::matches(it, key, false));
        matches && self.target_db(source_db).is_some() && !is_marker(key)
    }

    pub(crate) fn target_key(&self, source_key: &[u8]) -> Vec<u8> {
        [&self.prefix, source_key].concat()
    }

    /// The database and name on the source for a key of the target; `None` outside the selection.
    pub(crate) fn to_source<'k>(&self, target_db: u32, target_key: &'k [u8]) -> Option<(u32, &'k [u8])> {
        let db = self.source_db(target_db)?;
        let key = target_key.strip_prefix(self.prefix.as_slice())?;
        (self.contains(db, key) && !is_marker(target_key)).then_some((db, key))
    }

    /// A record of the source as the target gets it; `None` outside the selection.
    pub(crate) fn apply(&self, record: Record) -> Option<Record> {
        let Record::Key(mut entry) = record else { return self.has_functions().then_some(record) };
        if !self.contains(entry.db, &entry.key) {
            return None;
        }
        entry.db = self.target_db(entry.db)?;
        if !self.prefix.is_empty() {
            entry.key = self.target_key(&entry.key);
        }
        if let Some(series) = entry.value.series_mut() {
            series.head.key.clone_from(&entry.key);
            let destinations = series.head.rules.iter_mut().map(|rule| &mut rule.destination);
            for name in destinations.chain(&mut series.head.source) {
                *name = self.target_key(name);
            }
        }
        Some(Record::Key(entry))
    }

    /// Extends the name under which the target knows a source, so that an import resumes only with the same selection.
    pub(crate) fn qualify(&self, source_name: &str) -> String {
        if self.is_everything() {
            return source_name.to_owned();
        }
        let mut flags = format!("{}\n{}", self.adds_functions, self.prefix.escape_ascii());
        flags.extend(self.patterns.iter().map(|pattern| format!("\nmatch {}", pattern.escape_ascii())));
        flags.extend(self.databases.iter().map(|(source, target)| format!("\ndb {source}:{target}")));
        format!("{source_name}{QUALIFIER}{:016x}", CRC.checksum(flags.as_bytes()))
    }

    /// The inverse of [`qualify`](Self::qualify), for any selection.
    pub(crate) fn unqualified(name: &str) -> &str {
        name.rsplit_once(QUALIFIER).map_or(name, |(source_name, _)| source_name)
    }

    /// Counts the keys of a target server that lie inside the selection, in the databases that `counts` accepts.
    pub(crate) fn count_on_target(
        &self,
        connection: &mut Connection,
        counts: impl Fn(u32) -> bool,
    ) -> Result<u64> {
        let mut sizes = keyspace::sizes(connection)?;
        sizes.retain(|db, _| counts(*db) && self.source_db(*db).is_some());
        if self.has_whole_databases() {
            return Ok(sizes.values().sum());
        }
        let mut count = 0;
        for db in sizes.into_keys() {
            let mut scan = Scan::new(db);
            while let Some(keys) = scan.page(connection)? {
                count += keys.iter().filter(|key| self.to_source(db, key).is_some()).count() as u64;
            }
        }
        Ok(count)
    }

    /// The keys of the target that only the source may expire, with the importer's own; `None` for all keys.
    pub(crate) fn scope(&self) -> Option<ImportScope> {
        if self.is_everything() {
            return None;
        }
        // No target has a database with a higher number.
        let databases =
            Vec::from_iter(self.databases.values().map(|db| u16::try_from(*db).unwrap_or(u16::MAX)));
        let patterns = if self.has_whole_databases() { vec![Vec::new()] } else { self.target_patterns() };
        let selected =
            patterns.into_iter().map(|pattern| ScopeClause { databases: databases.clone(), pattern });
        let own = ScopeClause { databases: Vec::new(), pattern: format!("{PREFIX}*").into_bytes() };
        Some(selected.chain([own]).collect())
    }

    /// Glob patterns for the selected names on the target.
    pub(crate) fn target_patterns(&self) -> Vec<Vec<u8>> {
        let literal: Vec<u8> = self.prefix.iter().flat_map(|byte| [b'\\', *byte]).collect();
        let any = [b"*".to_vec()];
        let patterns = if self.patterns.is_empty() { &any[..] } else { &self.patterns[..] };
        patterns.iter().map(|pattern| [&literal[..], &pattern[..]].concat()).collect()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use clap::{Args, FromArgMatches};

    use super::*;

    fn args(flags: &str) -> SelectionArgs {
        let command = SelectionArgs::augment_args(clap::Command::new("test").no_binary_name(true));
        SelectionArgs::from_arg_matches(&command.try_get_matches_from(flags.split_whitespace()).unwrap())
            .unwrap()
    }

    pub(crate) fn selection(flags: &str) -> Selection {
        args(flags).load(false).unwrap()
    }

    #[test]
    fn target_keys_map_back_to_their_source() {
        let selection = selection("--match a* --match b --db 63:0,2 --prefix p*");
        assert_eq!(selection.to_source(0, b"p*a1"), Some((63, &b"a1"[..])));
        assert_eq!(selection.to_source(2, b"p*b"), Some((2, &b"b"[..])));
        for (db, key) in [(63, "p*a1"), (0, "a1"), (0, "p*c"), (0, "pxa1")] {
            assert_eq!(selection.to_source(db, key.as_bytes()), None, "{db} {key}");
        }
        assert_eq!(selection.target_patterns(), [&br"\p\*a*"[..], br"\p\*b"]);
    }

    #[test]
    fn flags_that_could_destroy_other_keys_are_rejected() {
        let error = |flags, flush| args(flags).load(flush).unwrap_err().to_string();
        for flags in ["--match *", "--db 0", "--prefix p", "--prefix="] {
            assert!(error(flags, true).contains("--flush cannot be combined"));
        }
        assert!(error("--db 0,1:0", false).contains("several databases"));
        assert!(error("--db 1:2 --db 1:3", false).contains("twice"));
        assert!(args("").load(true).is_ok());
    }

    #[test]
    fn each_selection_has_its_own_source_name() {
        let name = |flags| selection(flags).qualify("file");
        let all = ["", "--match a", "--prefix a", "--db 1", "--db 1:0", "--db 1 --functions"];
        assert_eq!(std::collections::BTreeSet::from(all.map(name)).len(), all.len());
        assert_eq!(name(""), "file");
        assert_eq!(name("--match a --match b"), name("--match b --match a"));
    }
}
