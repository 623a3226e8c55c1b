//! The data of an old shard: databases of strings, and the clock that decides which of them have expired.

use kvorum_keyspace::value::Encoding;
use std::collections::HashMap;

/// The keys of one database. Expired ones may still be here.
type Database = HashMap<Box<[u8]>, Value>;

/// The databases of a shard.
#[derive(Default)]
pub(crate) struct Strings {
    databases: Vec<Database>,
    /// The clock of the log, in milliseconds since 1970. It never goes back.
    pub(crate) clock_ms: u64,
}

/// What a key has.
#[derive(Clone)]
pub(crate) struct Value {
    pub(crate) bytes: Vec<u8>,
    /// One of [`Value::FORMS`]. OBJECT ENCODING and OBJECT REFCOUNT depend on it.
    pub(crate) form: Encoding,
    pub(crate) deadline_ms: Option<u64>,
}

impl Value {
    /// The forms of strings, by their numbers in a snapshot.
    pub(super) const FORMS: [Encoding; 4] =
        [Encoding::Whole, Encoding::Edited, Encoding::Text, Encoding::Copied];

    /// A string that is stored as a whole.
    pub(super) fn whole(bytes: impl Into<Vec<u8>>, deadline_ms: Option<u64>) -> Value {
        Value { bytes: bytes.into(), form: Encoding::Whole, deadline_ms }
    }

    fn is_alive(&self, clock_ms: u64) -> bool {
        self.deadline_ms.is_none_or(|deadline_ms| deadline_ms > clock_ms)
    }
}

impl Strings {
    pub(super) fn create_databases(&mut self, count: u16) {
        self.databases.resize_with(count.into(), Database::new);
    }

    pub(crate) fn databases(&self) -> u16 {
        u16::try_from(self.databases.len()).expect("created from a u16")
    }

    pub(super) fn get(&mut self, db: u16, key: &[u8]) -> Option<&mut Value> {
        self.databases[usize::from(db)].get_mut(key).filter(|value| value.is_alive(self.clock_ms))
    }

    pub(super) fn put(&mut self, db: u16, key: &[u8], value: Value) {
        self.databases[usize::from(db)].insert(key.into(), value);
    }

    pub(super) fn remove(&mut self, db: u16, key: &[u8]) -> Option<Value> {
        self.databases[usize::from(db)].remove(key).filter(|value| value.is_alive(self.clock_ms))
    }

    pub(super) fn flush(&mut self, db: u16) {
        self.databases[usize::from(db)] = Database::new();
    }

    pub(super) fn swap(&mut self, db: u16, with: u16) {
        self.databases.swap(db.into(), with.into());
    }

    /// The keys of all databases that have not expired.
    pub(crate) fn keys(&self) -> impl Iterator<Item = (&[u8], &Value)> {
        let keys = self.databases.iter().flatten();
        keys.filter(|(_, value)| value.is_alive(self.clock_ms)).map(|(key, value)| (&**key, value))
    }

    /// Removes the keys of a database, and returns those that have not expired. A database that does not exist is empty.
    pub(crate) fn drain(&mut self, db: u16) -> impl Iterator<Item = (Box<[u8]>, Value)> {
        let keys = self.databases.get_mut(usize::from(db)).map(std::mem::take).unwrap_or_default();
        keys.into_iter().filter(|(_, value)| value.is_alive(self.clock_ms))
    }
}
