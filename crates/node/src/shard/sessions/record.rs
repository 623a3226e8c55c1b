//! The packed form of replies, in the reply cache and in the log. `crates/cluster/FORMATS.md` describes it.

use bytes::Bytes;
use kvorum_keyspace::Watched;
use kvorum_keyspace::argv::{put_text, put_varint, take_text, take_varint};
use kvorum_replica::{Publication, SinkContents};
use kvorum_resp::reply_ends;

const MESSAGE: u8 = 0;
const SHARD_MESSAGE: u8 = 1;
const WATCHED: u8 = 2;
/// Only in the cache: the [`reply_offset`](Publication::reply_offset) of each message.
const OFFSETS: u8 = 3;

/// At least the bytes that frame an item.
pub(super) const ITEM_BYTES: usize = 20;

/// Stands for the reply of a command that has run, if no replica has kept it.
pub(super) const LOST_REPLY: &[u8] =
    b"-UNKNOWN the command has run, but its reply was too large to survive a failover\r\n";

/// The replies of a batch up to its last write. The remaining commands must be sent again.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct RecoveredReplies {
    /// The replies, in RESP.
    pub encoded: Vec<u8>,
    /// The versions of watched keys.
    pub watched: Vec<Watched>,
    /// The messages to publish.
    pub publications: Vec<Publication>,
}

/// A place in [`SinkContents`] between two commands.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Extent {
    pub(super) encoded: usize,
    pub(super) watched: usize,
    pub(super) publications: usize,
}

/// Follows the commands of a running batch. The cache keeps their replies up to the last write.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct CachedPart {
    /// Where the reply of the last write begins.
    pub(super) last_write: Option<Extent>,
    /// Where it ends, if reads have followed.
    pub(super) end: Option<Extent>,
}

impl CachedPart {
    pub(crate) fn write_begins(&mut self, so_far: Option<SinkContents<'_>>) {
        *self = CachedPart { last_write: so_far.map(|contents| contents.extent()), end: None };
    }

    pub(crate) fn read_begins<'a>(&mut self, so_far: impl FnOnce() -> Option<SinkContents<'a>>) {
        if self.last_write.is_some() && self.end.is_none() {
            self.end = so_far().map(|contents| contents.extent());
        }
    }

    /// All of a batch that has one command.
    pub(crate) fn whole() -> CachedPart {
        CachedPart { last_write: Some(Extent::default()), end: None }
    }
}

/// Measures and packs the contents of a sink.
pub(crate) trait Packable<'a> {
    fn extent(&self) -> Extent;

    /// The contents up to an earlier [extent](Self::extent).
    fn before(&self, end: Extent) -> Option<SinkContents<'a>>;

    /// An upper bound for the size of the packed form.
    fn packed_bytes(&self) -> usize;

    fn pack(&self, out: &mut Vec<u8>);

    fn pack_for_cache(&self, out: &mut Vec<u8>);
}

impl<'a> Packable<'a> for SinkContents<'a> {
    fn extent(&self) -> Extent {
        Extent {
            encoded: self.encoded.len(),
            watched: self.watched.len(),
            publications: self.publications.len(),
        }
    }

    fn before(&self, end: Extent) -> Option<SinkContents<'a>> {
        Some(SinkContents {
            encoded: self.encoded.get(..end.encoded)?,
            watched: self.watched.get(..end.watched)?,
            publications: self.publications.get(..end.publications)?,
        })
    }

    fn packed_bytes(&self) -> usize {
        let watched = self.watched.iter().map(|watched| watched.key.len());
        let messages = self.publications.iter().map(|it| it.channel.len() + it.message.len());
        watched.chain(messages).chain([self.encoded.len()]).map(|bytes| bytes + ITEM_BYTES).sum()
    }

    fn pack(&self, out: &mut Vec<u8>) {
        put_text(out, self.encoded);
        for Publication { channel, message, sharded, .. } in self.publications {
            out.push(if *sharded { SHARD_MESSAGE } else { MESSAGE });
            put_text(out, channel);
            put_text(out, message);
        }
        for watched in self.watched {
            out.push(WATCHED);
            watched.pack(out);
        }
    }

    fn pack_for_cache(&self, out: &mut Vec<u8>) {
        self.pack(out);
        if !self.publications.is_empty() {
            out.push(OFFSETS);
            for publication in self.publications {
                put_varint(out, publication.reply_offset as u64);
            }
        }
    }
}

/// Returns the encoded replies of a record, and appends its other items.
pub(super) fn unpack<'a>(
    mut record: &'a [u8],
    watched: &mut Vec<Watched>,
    publications: &mut Vec<Publication>,
) -> Option<&'a [u8]> {
    let encoded = take_text(&mut record)?;
    while let Some(&kind) = record.split_off_first() {
        match kind {
            MESSAGE | SHARD_MESSAGE => publications.push(Publication {
                channel: Bytes::copy_from_slice(take_text(&mut record)?),
                message: Bytes::copy_from_slice(take_text(&mut record)?),
                sharded: kind == SHARD_MESSAGE,
                ..Publication::default()
            }),
            OFFSETS => {
                for publication in &mut *publications {
                    publication.reply_offset = take_varint(&mut record).ok()? as usize;
                }
            }
            WATCHED => watched.push(Watched::unpack(&mut record).ok()?),
            _ => return None,
        }
    }
    Some(encoded)
}

impl RecoveredReplies {
    /// Returns `None` unless the record holds one or more complete replies.
    pub(super) fn of(record: &[u8]) -> Option<RecoveredReplies> {
        let mut replies = RecoveredReplies::default();
        replies.encoded = unpack(record, &mut replies.watched, &mut replies.publications)?.to_vec();
        (reply_ends(&replies.encoded).last() == Some(replies.encoded.len())).then_some(replies)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_keeps_the_command_of_each_message() {
        let publications = [4, 8].map(|reply_offset| Publication { reply_offset, ..Publication::default() });
        let contents =
            SinkContents { encoded: b":0\r\n:1\r\n:2\r\n", watched: &[], publications: &publications };
        let mut record = Vec::new();
        contents.pack_for_cache(&mut record);
        assert!(record.len() <= contents.packed_bytes());
        assert_eq!(RecoveredReplies::of(&record).unwrap().publications, publications);
    }
}
