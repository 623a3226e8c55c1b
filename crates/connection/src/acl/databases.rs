//! The databases that a selector may use: the rules `db=`, `alldbs` and `resetdbs` of Valkey 9.1.

use super::selector::{Denial, SYNTAX};
use crate::adaptations::is_tie_breaker_read;
use kvorum_keyspace::command::integer;
use kvorum_keyspace::{Args, Command, DATABASES, DatabaseUse};
use std::collections::BTreeSet;

const OUT_OF_RANGE: &str = "The provided database ID is out of range";

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) enum Databases {
    #[default]
    All,
    /// The numbers may exceed those that exist, so that the users of a Valkey with more databases load.
    Only(BTreeSet<i32>),
}

impl Databases {
    /// Parses what follows `db=`.
    pub(super) fn parse(list: &[u8]) -> Result<Databases, &'static str> {
        let number = |text: &[u8]| {
            let number = std::str::from_utf8(text).ok().and_then(|text| text.parse::<i64>().ok());
            i32::try_from(number.ok_or(SYNTAX)?).ok().filter(|db| *db >= 0).ok_or(OUT_OF_RANGE)
        };
        list.split(|byte| *byte == b',').map(number).collect::<Result<_, _>>().map(Databases::Only)
    }

    pub(super) fn contains(&self, db: u16) -> bool {
        match self {
            Databases::All => true,
            Databases::Only(numbers) => numbers.contains(&db.into()),
        }
    }

    /// The rule that gives them to a new selector, if it needs one.
    pub(super) fn rule(&self) -> Option<Vec<u8>> {
        let Databases::Only(numbers) = self else { return None };
        let list = numbers.iter().map(i32::to_string).collect::<Vec<_>>().join(",");
        Some(if list.is_empty() { b"resetdbs".to_vec() } else { format!("db={list}").into_bytes() })
    }

    /// The rules as ACL GETUSER shows them.
    pub(super) fn shown(&self) -> Vec<Vec<u8>> {
        match self {
            Databases::Only(numbers) if numbers.is_empty() => Vec::new(),
            _ => vec![self.rule().unwrap_or_else(|| b"alldbs".to_vec())],
        }
    }

    /// Checks the databases that a request in database `db` uses or names.
    pub(super) fn check(&self, command: &Command, db: u16, args: Args<'_>) -> Result<(), Denial> {
        // See `adaptations::TIE_BREAKER_DATABASE`.
        if *self == Databases::All || is_tie_breaker_read(db, args) {
            return Ok(());
        }
        // An argument that is no database is an error of the command.
        let is_denied = |index: &usize| {
            let number = args.get(*index).and_then(|text| u16::try_from(integer(text).ok()?).ok());
            number.is_some_and(|number| number < DATABASES && !self.contains(number))
        };
        if let Some(index) = (command.database_arguments)(args).find(is_denied) {
            return Err(Denial::Database(Some(index)));
        }
        let is_allowed = match command.database_use() {
            DatabaseUse::None | DatabaseUse::Described => true,
            DatabaseUse::Selected => self.contains(db),
            DatabaseUse::All => (0..DATABASES).all(|db| self.contains(db)),
        };
        if is_allowed { Ok(()) } else { Err(Denial::Database(None)) }
    }
}
