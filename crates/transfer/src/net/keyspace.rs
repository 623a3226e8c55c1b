//! Questions about the keys of one server.

use std::collections::BTreeMap;

use kvorum_resp::client::Reply;

use super::connection::{Connection, integer};
use crate::error::{Context, Result};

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
    Ok(connection.call(&["INFO", "keyspace"])?.text().lines().filter_map(size).collect())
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
        let reply = connection.call(&[b"SCAN", &cursor[..], b"COUNT", PAGE_KEYS.to_string().as_bytes()])?;
        self.cursor =
            Some(reply.element(0).bytes().to_vec()).filter(|cursor| cursor != b"0" && !cursor.is_empty());
        Ok(Some(reply.element(1).elements().iter().map(|key| key.bytes().to_vec()).collect()))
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
        let time = connection.call(&["TIME"])?;
        let now_ms =
            i64::from(integer::<u32>(time.element(0))?) * 1000 + integer::<i64>(time.element(1))? / 1000;
        let deadline = |left: i64| if left < 0 { left } else { now_ms.saturating_add(left) };
        for_each(connection, "PTTL", keys, |reply| integer(reply).map(deadline))
    }
}
