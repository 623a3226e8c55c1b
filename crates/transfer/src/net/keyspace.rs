//! Questions about the keys of one server.

use std::collections::BTreeMap;

use anyhow::{Context, Result};

use super::connection::Connection;
use super::failure::is_refusal;

/// Keys that one step of SCAN asks for, and that one pipeline reads.
pub(crate) const PAGE_KEYS: usize = 256;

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
        Some((db.parse().ok()?, keys)).filter(|_| keys > 0)
    };
    Ok(connection.ask(&["INFO", "keyspace"])?.text().lines().filter_map(size).collect())
}

/// A walk over the keys of a database.
pub(crate) struct Scan {
    db: u32,
    /// `None` behind the last page.
    cursor: Option<Vec<u8>>,
}

impl Scan {
    pub(crate) fn new(db: u32) -> Scan {
        Scan { db, cursor: Some(b"0".to_vec()) }
    }

    /// The next keys. After an error, the same page can be asked for on another connection.
    pub(crate) fn page(&mut self, connection: &mut Connection) -> Result<Option<Vec<Vec<u8>>>> {
        let Some(cursor) = &self.cursor else { return Ok(None) };
        connection.select(self.db)?;
        let reply = connection.ask(&[b"SCAN", &cursor[..], b"COUNT", PAGE_KEYS.to_string().as_bytes()])?;
        self.cursor =
            Some(reply.part(0).bytes().to_vec()).filter(|cursor| cursor != b"0" && !cursor.is_empty());
        Ok(Some(reply.part(1).parts().map(|key| key.bytes().to_vec()).collect()))
    }
}

/// Sends a command for each key, and reads the replies.
pub(crate) fn for_each<T>(
    connection: &mut Connection,
    name: &str,
    keys: &[Vec<u8>],
    mut read: impl FnMut(&mut Connection) -> Result<T>,
) -> Result<Vec<T>> {
    keys.iter().try_for_each(|key| connection.queue(&[name.as_bytes(), key]))?;
    let replies: Result<_> = keys.iter().map(|_| read(connection)).collect();
    replies.with_context(|| format!("{name} at {}", connection.address))
}

pub(crate) fn types(connection: &mut Connection, keys: &[Vec<u8>]) -> Result<Vec<String>> {
    for_each(connection, "TYPE", keys, |connection| Ok(connection.reply()?.text()))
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
        match connection.ask(&["PEXPIRETIME", "key"]) {
            Err(error) if is_refusal(&error) => Ok(Deadlines::Computed),
            Err(error) if !error.is::<super::failure::Refusal>() => Err(error),
            _ => Ok(Deadlines::Exact),
        }
    }

    /// The deadline of each key in milliseconds since 1970; -1 for a key without one, and -2 for a missing key.
    pub(crate) fn read(self, connection: &mut Connection, keys: &[Vec<u8>]) -> Result<Vec<i64>> {
        if self == Deadlines::Exact {
            return for_each(connection, "PEXPIRETIME", keys, Connection::integer);
        }
        let time = connection.ask(&["TIME"])?;
        let now_ms = i64::from(time.part(0).number::<u32>()?) * 1000 + time.part(1).number::<i64>()? / 1000;
        let deadline = |left: i64| if left < 0 { left } else { now_ms.saturating_add(left) };
        for_each(connection, "PTTL", keys, |connection| connection.integer().map(deadline))
    }
}
