//! The reads that only the coordinator sends. They have no rows, so nothing but an overlay can run them.

use super::call::{DATA_TOO_LARGE, Fault, MALFORMED, MAX_DATA_BYTES};
use crate::keyspace::tombstones::Tombstones;
use crate::value::portable;
use crate::{Args, Reader, Seen, Sink, Watched};

/// `watch-check watched`: replies with 1 if the [packed](Watched::pack) key is unchanged, and otherwise with 0.
pub(super) const CHECK_WATCH: &[u8] = b"watch-check";
/// `value-fetch key`: replies with the [portable] value, or with null.
pub(super) const FETCH: &[u8] = b"value-fetch";
/// `value-probe key`: replies with 1 if the key exists, and otherwise with 0.
pub(super) const PROBE: &[u8] = b"value-probe";

pub(super) enum Query<'a> {
    CheckWatch(Watched),
    Fetch(&'a [u8]),
    Probe(&'a [u8]),
}

impl<'a> Query<'a> {
    pub(super) fn parse(args: Args<'a>) -> Option<Query<'a>> {
        match *args {
            [CHECK_WATCH, mut packed] => Watched::unpack(&mut packed).ok().map(Query::CheckWatch),
            [FETCH, key] => Some(Query::Fetch(key)),
            [PROBE, key] => Some(Query::Probe(key)),
            _ => None,
        }
    }

    /// `tombstones` are those of the shard. The reader's keyspace has only those of the epoch.
    pub(super) fn answer(
        self,
        reader: &Reader<'_>,
        tombstones: &Tombstones,
        out: &mut dyn Sink,
    ) -> Result<(), Fault> {
        let keyspace = reader.keyspace();
        match self {
            Query::CheckWatch(Watched { key, seen, .. }) => {
                let at = keyspace.locate(&key);
                let has_existed = matches!(seen, Seen::Absent(then)
                    if keyspace.tables(0).slot_deleted(at.slot) > then && tombstones.may_have(at.hash, then));
                out.int((!has_existed && reader.is_unchanged(&key, seen)).into());
            }
            Query::Probe(key) => out.int(reader.peek(key).is_some().into()),
            Query::Fetch(key) => out.bulk_or_null(fetch(reader, key)?.as_deref()),
        }
        Ok(())
    }
}

fn fetch(reader: &Reader<'_>, key: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
    /// The value is encoded, perhaps rebuilt with other times, and recorded.
    const COPIES: usize = 4;
    /// A value of this size takes less than a millisecond.
    const SHORT_BYTES: usize = 64 << 10;
    let keyspace = reader.keyspace();
    let stored = reader.get(key).and_then(|_| keyspace.tables(0).get(key, keyspace.locate(key)));
    let Some(record) = stored else { return Ok(None) };
    let size = record.content.size();
    if size > MAX_DATA_BYTES {
        return Err(Fault::Request(DATA_TOO_LARGE));
    }
    keyspace.hold(COPIES * size)?;
    let export =
        || portable::export(&record, &keyspace.rules, keyspace.rules.expiry_ms(0, key, reader.now_ms()));
    reader.context().run(size > SHORT_BYTES, export).map(Some).ok_or(Fault::Request(MALFORMED))
}
