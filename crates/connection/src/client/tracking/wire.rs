//! The tracking payloads of a link: the prefixes that an endpoint wants, and the records that a leader pushes.
//!
//! A subscription is a version byte, followed by prefixes. A push is a sequence of records: a kind byte, a
//! client tag and a key. Numbers, and the lengths that precede prefixes and keys, are 32-bit big-endian. With
//! [`HAS_DATABASE`] in its kind, a record has a 16-bit database before its tag.

use super::check_prefixes;
use bytes::{Buf, BufMut};
use kvorum_keyspace::Error;

const VERSION: u8 = 1;
const MALFORMED: Error = Error::new("ERR malformed tracking subscription");

/// The largest size of a record without its key.
pub(super) const RECORD_BYTES: usize = 11;

/// Only the links of servers at level 5 have such records.
const HAS_DATABASE: u8 = 0x80;

/// Tells a flush from a loss of changes.
pub(super) const BY_COMMAND: &[u8] = b"command";

/// The numbers are part of the link protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Changed = 1,
    /// A change that NOLOOP does not hide.
    Expired = 2,
    /// Any key may have changed. The record's key is [`BY_COMMAND`] or empty.
    Flushed = 3,
    /// A script of the client has read the key.
    Read = 4,
    /// The same, but the key may have changed since.
    StaleRead = 5,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Record<'a> {
    pub(super) kind: Kind,
    /// `None` if the change may concern any database.
    pub(super) db: Option<u16>,
    /// The [`tag`] of the client that caused it; 0 unless that client uses this link.
    pub(super) client: u32,
    pub(super) key: &'a [u8],
}

/// The part of a client ID that distinguishes the clients of one link.
pub(super) fn tag(client: u64) -> u32 {
    crate::client::ids::shortened(client)
}

impl<'a> Record<'a> {
    pub(super) const LOST: Record<'static> = Record { kind: Kind::Flushed, db: None, client: 0, key: b"" };

    pub(super) fn encode(self, out: &mut Vec<u8>) {
        match self.db {
            None => out.put_u8(self.kind as u8),
            Some(db) => {
                out.put_u8(self.kind as u8 | HAS_DATABASE);
                out.put_u16(db);
            }
        }
        out.put_u32(self.client);
        put_key(out, self.key);
    }

    /// The records of a push. A malformed one ends them, and invalidates all keys.
    pub(super) fn decode_all(mut bytes: &'a [u8]) -> impl Iterator<Item = Record<'a>> {
        std::iter::from_fn(move || {
            let kind = bytes.try_get_u8().ok()?;
            Some(Record::decode(kind, &mut bytes).unwrap_or_else(|| {
                bytes = &[];
                Record::LOST
            }))
        })
    }

    fn decode(number: u8, bytes: &mut &'a [u8]) -> Option<Record<'a>> {
        let kinds = [Kind::Changed, Kind::Expired, Kind::Flushed, Kind::Read, Kind::StaleRead];
        let kind = kinds.into_iter().find(|kind| *kind as u8 == number & !HAS_DATABASE)?;
        let db = if number & HAS_DATABASE == 0 { None } else { Some(bytes.try_get_u16().ok()?) };
        Some(Record { kind, db, client: bytes.try_get_u32().ok()?, key: take_key(bytes)? })
    }
}

/// Sorted prefixes, none of which starts with another.
#[derive(Debug, Default)]
pub(super) struct Prefixes(Vec<Vec<u8>>);

impl Prefixes {
    /// Covers the same keys as `prefixes`, or all keys if they exceed the limits of one connection.
    fn new(mut prefixes: Vec<Vec<u8>>) -> Prefixes {
        prefixes.sort();
        prefixes.dedup_by(|later, earlier| later.starts_with(earlier));
        Prefixes(if check_prefixes(prefixes.iter()).is_ok() { prefixes } else { vec![Vec::new()] })
    }

    /// The prefixes of several clients. Merging them one at a time keeps the memory within the limits.
    pub(super) fn union(lists: impl Iterator<Item = Vec<Vec<u8>>>) -> Prefixes {
        lists.filter(|list| !list.is_empty()).fold(Prefixes::default(), |Prefixes(mut all), list| {
            all.extend(list);
            Prefixes::new(all)
        })
    }

    pub(super) fn matches(&self, key: &[u8]) -> bool {
        let end = self.0.partition_point(|prefix| prefix.as_slice() <= key);
        self.0[..end].last().is_some_and(|prefix| key.starts_with(prefix))
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.0.iter().map(|prefix| size_of::<Vec<u8>>() + prefix.len()).sum()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        for prefix in &self.0 {
            put_key(&mut out, prefix);
        }
        out
    }

    pub(super) fn decode(request: &[u8]) -> Result<Prefixes, Error> {
        let mut bytes = request.strip_prefix(&[VERSION]).ok_or(MALFORMED)?;
        let mut prefixes = Vec::new();
        while !bytes.is_empty() && prefixes.len() <= super::PREFIXES {
            prefixes.push(take_key(&mut bytes).ok_or(MALFORMED)?.to_vec());
        }
        check_prefixes(prefixes.iter())?;
        Ok(Prefixes::new(prefixes))
    }
}

fn put_key(out: &mut Vec<u8>, key: &[u8]) {
    out.put_u32(key.len() as u32);
    out.extend_from_slice(key);
}

fn take_key<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = bytes.try_get_u32().ok()?;
    bytes.split_off(..len as usize)
}
