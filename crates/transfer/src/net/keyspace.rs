//! Questions about the keys of one server.

use std::collections::BTreeMap;

use kvorum_resp::client::Reply;

use super::connection::{Connection, integer};
use crate::error::{Context, Result};

/// Most keys that one step of SCAN asks for, and that one pipeline examines.
pub(crate) const PAGE_KEYS: usize = 4096;
/// The intended size of the key names of a page.
pub(crate) const PAGE_NAME_BYTES: usize = 256 << 10;
/// The keys of a page whose names are long, or of unknown length.
const SHORT_PAGE_KEYS: usize = 256;
/// The TTLs that are read after each TIME.
const KEYS_PER_TIME: usize = 64;

/// The number of keys in each database that has any.
pub(crate) fn sizes(connection: &mut Connection) -> Result<BTreeMap<u32, u64>> {
    count(connection, |keys, _| keys)
}

/// The same for the keys without a deadline, whose number expiry does not change.
pub(crate) fn lasting_sizes(connection: &mut Connection) -> Result<BTreeMap<u32, u64>> {
    count(connection, u64::saturating_sub)
}

/// `of` gets the number of keys of a database, and of those with a deadline.
fn count(connection: &mut Connection, of: fn(u64, u64) -> u64) -> Result<BTreeMap<u32, u64>> {
    let size = |line: &str| {
        let (db, fields) = line.strip_prefix("db")?.split_once(':')?;
        let field = |name: &str| fields.split(',').find_map(|field| field.strip_prefix(name)?.parse().ok());
        let keys = of(field("keys=")?, field("expires=").unwrap_or(0));
        (keys > 0).then_some((db.parse().ok()?, keys))
    };
    connection.pins_databases()?;
    Ok(connection.call(&["INFO", "keyspace"])?.text().lines().filter_map(size).collect())
}

/// A walk over the keys of a database.
pub(crate) struct Scan {
    db: u32,
    /// `None` behind the last page.
    cursor: Option<Vec<u8>>,
    count: usize,
}

impl Scan {
    pub(crate) fn new(db: u32) -> Scan {
        Scan { db, cursor: Some(b"0".to_vec()), count: SHORT_PAGE_KEYS }
    }

    /// The next keys. After an error, the same page can be asked for on another connection.
    pub(crate) fn page(&mut self, connection: &mut Connection) -> Result<Option<Vec<Vec<u8>>>> {
        let Some(cursor) = &self.cursor else { return Ok(None) };
        connection.select(self.db)?;
        let reply = connection.call(&[b"SCAN", &cursor[..], b"COUNT", self.count.to_string().as_bytes()])?;
        self.cursor =
            Some(reply.element(0).bytes().to_vec()).filter(|cursor| cursor != b"0" && !cursor.is_empty());
        let keys: Vec<_> = reply.element(1).elements().iter().map(|key| key.bytes().to_vec()).collect();
        let name_bytes: usize = keys.iter().map(Vec::len).sum();
        self.count = (PAGE_NAME_BYTES * keys.len() / name_bytes.max(1)).clamp(SHORT_PAGE_KEYS, PAGE_KEYS);
        Ok(Some(keys))
    }
}

/// Sends a command for each key, and reads the replies.
pub(crate) fn for_each<T>(
    connection: &mut Connection,
    name: &str,
    keys: &[Vec<u8>],
    parse: impl Fn(&Reply) -> Result<T>,
) -> Result<Vec<T>> {
    for key in keys {
        connection.client.queue(&[name.as_bytes(), key]);
    }
    let replies: Result<_> = keys.iter().map(|_| parse(&connection.client.read_reply()?)).collect();
    replies.on_server(name, &connection.address)
}

pub(crate) fn types(connection: &mut Connection, keys: &[Vec<u8>]) -> Result<Vec<String>> {
    for_each(connection, "TYPE", keys, |reply| Ok(reply.text()))
}

/// The way in which a server tells deadlines.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Deadlines {
    Exact,
    /// Before Redis 7.0, a deadline is the server's time plus the remaining lifetime, which are read a moment apart.
    Computed,
}

impl Deadlines {
    pub(crate) fn of(connection: &mut Connection) -> Result<Deadlines> {
        // A node of a cluster may redirect the question, which also shows that it knows the command.
        match connection.call(&["PEXPIRETIME", "key"]) {
            Err(error) if error.is_permanent_rejection() => Ok(Deadlines::Computed),
            Err(error) if error.reply().is_none() => Err(error),
            _ => Ok(Deadlines::Exact),
        }
    }

    /// The deadline of each key in milliseconds since 1970; -1 for a key without one, and -2 for a missing key.
    pub(crate) fn read(self, connection: &mut Connection, keys: &[Vec<u8>]) -> Result<Vec<i64>> {
        if self == Deadlines::Exact {
            return for_each(connection, "PEXPIRETIME", keys, integer);
        }
        // In one pipeline, so that the round trip does not shorten the TTLs.
        for group in keys.chunks(KEYS_PER_TIME) {
            connection.client.queue(&["TIME"]);
            for key in group {
                connection.client.queue(&[b"PTTL", &key[..]]);
            }
        }
        let mut deadlines = Vec::new();
        for group in keys.chunks(KEYS_PER_TIME) {
            let time = connection.client.read_reply().on_server("TIME", &connection.address)?;
            let now_ms =
                i64::from(integer::<u32>(time.element(0))?) * 1000 + integer::<i64>(time.element(1))? / 1000;
            for _ in group {
                let left: i64 =
                    integer(&connection.client.read_reply().on_server("PTTL", &connection.address)?)?;
                deadlines.push(if left < 0 { left } else { now_ms.saturating_add(left) });
            }
        }
        Ok(deadlines)
    }
}
