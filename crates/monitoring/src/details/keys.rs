//! Big and hot keys for the console. Their names need the password, like those in [`details`](crate::details).

use super::shown;
use kvorum_frontend::Permissions;
use kvorum_keyspace::Keyspace;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;

/// Most keys of each kind in an answer.
const KEYS: usize = 20;

/// The keys that stand out on one server, or on all.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Keys {
    /// Those that take the most memory, the largest first.
    pub(crate) big: Vec<Big>,
    /// Those that are used most, the most used first.
    pub(crate) hot: Vec<Hot>,
}

/// A key that takes much memory.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Big {
    /// Its name, shortened.
    pub(crate) key: String,
    /// The number of its database.
    pub(crate) db: u16,
    /// The type of its value.
    pub(crate) kind: String,
    /// Its accounted memory.
    pub(crate) bytes: u64,
}

/// A key that is used often.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Hot {
    /// Its name, shortened.
    pub(crate) key: String,
    /// The number of its database.
    pub(crate) db: u16,
    /// Estimated uses per second.
    pub(crate) per_second: u64,
}

impl Keys {
    /// The keys of a shard that this server leads.
    pub(crate) fn of(keyspace: &Keyspace, now_ms: u64) -> Keys {
        let big = keyspace.big_keys(KEYS).into_iter().map(|big| Big {
            key: shown(&big.key),
            db: big.db,
            kind: big.kind.to_owned(),
            bytes: big.bytes,
        });
        let hot = keyspace.hot_keys(now_ms).into_iter().take(KEYS);
        let hot = hot.map(|hot| Hot { key: shown(&hot.key), db: hot.db, per_second: hot.per_second });
        Keys { big: big.collect(), hot: hot.collect() }
    }

    /// Removes the keys that the user could not find and measure over RESP.
    pub(crate) fn restrict_to(&mut self, user: Option<&Permissions>) {
        let may_run = |db, args: &[&[u8]]| user.is_some_and(|user| user.may_run(db, args));
        let finds = |db: u16| {
            may_run(db, &[b"scan", b"0"]) && (db == 0 || may_run(db, &[b"select", db.to_string().as_bytes()]))
        };
        self.big.retain(|big| finds(big.db) && may_run(big.db, &[b"memory", b"usage", big.key.as_bytes()]));
        self.hot.retain(|hot| finds(hot.db));
    }

    /// Adds the keys of another shard.
    pub(crate) fn add(&mut self, other: Keys) {
        self.big.extend(other.big);
        self.big.sort_by_key(|big| Reverse(big.bytes));
        self.big.truncate(KEYS);
        self.hot.extend(other.hot);
        self.hot.sort_by_key(|hot| Reverse(hot.per_second));
        self.hot.truncate(KEYS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_all_shards_are_in_one_order() {
        let big = |bytes: u64| Big { key: bytes.to_string(), db: 0, kind: "list".to_owned(), bytes };
        let hot = |per_second| Hot { key: String::new(), db: 0, per_second };
        let mut keys = Keys { big: vec![big(9), big(3)], hot: vec![hot(5)] };
        keys.add(Keys { big: (0..KEYS as u64).map(|n| big(n + 4)).collect(), hot: vec![hot(7)] });
        assert_eq!(keys.big.len(), KEYS);
        assert_eq!((keys.big[0].bytes, keys.big[KEYS - 1].bytes), (23, 5));
        assert_eq!(keys.hot, [hot(7), hot(5)]);
    }
}
