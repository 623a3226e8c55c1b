//! The rolling checksum: one number over all changes ever made to a keyspace.
//!
//! Contract: replicas that applied the same changes in the same order have the same checksum. Other replicas have
//! different checksums, except with a chance of 2^-64. Every method of [`Writer`](crate::Writer) that changes something,
//! and every expiry, adds its whole effect to the checksum exactly once. The content of a change and its hash are
//! persisted and frozen: `crates/keyspace/FORMATS.md`, "Checksum". A new command needs only a new name for its event.
//!
//! Left out: changes of the state without a command, such as a flipped bit in memory. The checksum shows them when a
//! later change depends on them.

use crate::value::Encoding;
use twox_hash::XxHash3_64;

/// The checksum after the changes so far.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Checksum(u64);

/// One change: everything that it depends on, and the value that the key has afterwards.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Change<'a> {
    /// The name of the event: Redis's name, if Redis notifies clients of such a change. At most 12 bytes count.
    pub(crate) event: &'static str,
    /// Empty when the change concerns a whole database.
    pub(crate) key: &'a [u8],
    /// A deadline in milliseconds since the epoch, or the number of another database.
    pub(crate) number: Option<u64>,
    /// The arguments that the change depends on.
    pub(crate) detail: &'a [&'a [u8]],
    /// Form and length of the value afterwards, if the value changed.
    pub(crate) after: Option<(Encoding, usize)>,
}

impl<'a> Change<'a> {
    /// A change that depends on nothing else.
    pub(crate) fn of(event: &'static str, key: &'a [u8]) -> Change<'a> {
        Change { event, key, number: None, detail: &[], after: None }
    }
}

/// A change that was made, for those who want to know of it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Effect {
    /// Number of the database.
    pub db: u16,
    /// The name of the event: Redis's, if Redis has one.
    pub event: &'static str,
    /// The key; empty when the change concerns a whole database.
    pub key: Vec<u8>,
    /// The client that made it ([`Sink::author`](crate::Sink::author)); 0 when unknown.
    pub author: u64,
}

/// The event of a change for which Redis sends no notification.
pub(crate) const UNANNOUNCED: &str = "changed";

impl Effect {
    /// Whether it only adds a detail to another effect on the same key.
    pub fn is_detail(&self) -> bool {
        matches!(self.event, "new" | "overwritten" | "type_changed")
    }

    /// Whether the change concerns a whole database.
    pub fn is_of_database(&self) -> bool {
        matches!(self.event, "flushdb" | "flushall" | "unflushdb" | "swapdb" | "moved-out")
    }

    /// The database that the change concerns, unless it may concern several.
    pub fn only_database(&self) -> Option<u16> {
        (self.event == "flushdb" || !self.is_of_database()).then_some(self.db)
    }
}

const EVENT_BYTES: usize = 12;

impl Checksum {
    pub(crate) fn restored(value: u64) -> Checksum {
        Checksum(value)
    }

    pub(crate) fn value(self) -> u64 {
        self.0
    }

    /// The checksum and these numbers, hashed into one number.
    pub(crate) fn with(mut self, numbers: &[u64]) -> u64 {
        let bytes: Vec<u8> = numbers.iter().flat_map(|number| number.to_le_bytes()).collect();
        self.take(&bytes);
        self.0
    }

    /// Adds a change of a database, made at this change sequence.
    #[inline]
    pub(crate) fn note(&mut self, db: u16, sequence: u64, change: &Change<'_>) {
        let (has_number, number) = change.number.map_or((0, 0), |number| (1, number));
        let (form, len) = change.after.map_or((0, 0), |(form, len)| (1 + form as u64, len as u64));
        let event = change.event.bytes().take(EVENT_BYTES).rfold(0, |all, byte| all << 8 | u128::from(byte));
        // The head is written in words, as the hash reads it. A read of several recent writes would stall the processor.
        let head = [
            u64::from(db) | sequence << 16,
            sequence >> 48 | has_number << 16 | number << 24,
            number >> 40 | form << 24 | len << 32,
            len >> 32 | (event as u64) << 32,
            (event >> 32) as u64,
        ];
        self.take(head.map(u64::to_le_bytes).as_flattened());
        self.take(change.key);
        change.detail.iter().for_each(|part| self.take(part));
    }

    /// Adds some bytes.
    pub(crate) fn take(&mut self, bytes: &[u8]) {
        self.0 = XxHash3_64::oneshot_with_seed(self.0, bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The numbers are frozen: if one changed, replicas of two versions would report each other as diverged.
    #[test]
    fn known_checksums() {
        let long = [7; 300];
        let mut checksum = Checksum::default();
        let mut seen = Vec::new();
        for change in [
            Change { detail: &[b"value"], after: Some((Encoding::Whole, 5)), ..Change::of("set", b"key") },
            Change {
                number: Some(1_700_000_000_000),
                detail: &[&long],
                after: Some((Encoding::Whole, 300)),
                ..Change::of("set", b"key")
            },
            Change::of("del", b"key"),
            Change::of("flushdb", b""),
            Change {
                detail: &[b"field", b"value"],
                after: Some((Encoding::SmallHash, 12)),
                ..Change::of("hincrbyfloat", b"key")
            },
        ] {
            checksum.note(3, 77, &change);
            seen.push(checksum.value());
        }
        assert_eq!(
            seen,
            [
                17492396027867010935,
                453856322846087280,
                11593852780088654171,
                6412324614712847853,
                5006329290151177464,
            ]
        );
        assert_eq!(checksum.with(&[1, 2, 3]), 14954801111592756944);
    }

    #[test]
    fn each_part_of_a_change_counts() {
        let note = |db, sequence, change: Change<'_>| {
            let mut checksum = Checksum::default();
            checksum.note(db, sequence, &change);
            checksum.value()
        };
        let change =
            Change { detail: &[b"ab"], after: Some((Encoding::Whole, 2)), ..Change::of("set", b"key") };
        let others = [
            note(1, 7, change),
            note(0, 8, change),
            note(0, 7, Change { event: "append", ..change }),
            note(0, 7, Change { key: b"kez", ..change }),
            note(0, 7, Change { number: Some(0), ..change }),
            note(0, 7, Change { detail: &[b"a", b"b"], ..change }),
            note(0, 7, Change { after: Some((Encoding::Text, 2)), ..change }),
            note(0, 7, Change { after: Some((Encoding::Whole, 3)), ..change }),
            note(0, 7, Change { after: None, ..change }),
        ];
        let mut all = others.to_vec();
        all.push(note(0, 7, change));
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), others.len() + 1);
    }
}
