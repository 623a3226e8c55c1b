//! The queries over all keys of a call's slots. From level 5.

use crate::command::generic::SlotScan;
use crate::cross_slot::call::{Call, Fault};
use crate::{Args, Keyspace, Reader, Sink, Slot, SplitMix64, command::integer};
use std::ops::ControlFlow;

/// `slots-count`: replies with the number of keys.
pub(in crate::cross_slot) const COUNT: &[u8] = b"slots-count";
/// `slots-keys pattern`: replies with one bulk string for each matching key.
pub(in crate::cross_slot) const KEYS: &[u8] = b"slots-keys";
/// `slots-random`: replies with the number of keys to choose from, and with a random one or null.
pub(in crate::cross_slot) const RANDOM: &[u8] = b"slots-random";
/// `slots-scan count SCAN cursor …`: examines about *count* keys. Replies with one bulk string for each match, then with
/// what is left of *count*, and with the next cursor.
pub(in crate::cross_slot) const SCAN: &[u8] = b"slots-scan";

#[derive(Clone, Copy)]
pub(super) enum SlotQuery {
    Count,
    Keys,
    Random,
    Scan,
}

/// A query between two slots.
pub(super) enum Visit<'a> {
    Count(usize),
    Keys(&'a [u8]),
    Random(RandomKey),
    Scan(SlotScan<'a>),
}

/// Chooses among the keys of several groups, so that each key has about the same chance.
pub(in crate::cross_slot) struct RandomKey {
    random: SplitMix64,
    keys: usize,
    pub(in crate::cross_slot) chosen: Option<Vec<u8>>,
}

impl RandomKey {
    pub(in crate::cross_slot) fn new(seed: u64) -> RandomKey {
        RandomKey { random: SplitMix64::new(seed), keys: 0, chosen: None }
    }

    /// Adds a group of `count` keys. `pick` returns the one with a random rank, or `None` if all have expired.
    pub(in crate::cross_slot) fn add(&mut self, count: usize, pick: impl FnOnce(usize) -> Option<Vec<u8>>) {
        let Some(rank) = (self.random.draw() as usize).checked_rem(self.keys + count) else { return };
        if rank < count {
            let Some(key) = pick(rank) else { return };
            self.chosen = Some(key);
        }
        self.keys += count;
    }
}

impl SlotQuery {
    pub(super) fn parse(args: Args<'_>) -> Option<SlotQuery> {
        match *args {
            [COUNT] => Some(SlotQuery::Count),
            [KEYS, _] => Some(SlotQuery::Keys),
            [RANDOM] => Some(SlotQuery::Random),
            [SCAN, _, _, _, ..] => Some(SlotQuery::Scan),
            _ => None,
        }
    }

    pub(super) fn estimate(self, call: &Call, keyspace: &Keyspace) -> usize {
        let keys = || call.slots().map(|slot| keyspace.count_in_slot(0, slot)).sum::<usize>();
        match self {
            SlotQuery::Count | SlotQuery::Random => 1,
            SlotQuery::Keys => keys(),
            SlotQuery::Scan => {
                let count = crate::argv::argument(&call.packed, 1).and_then(|count| integer(count).ok());
                keys().min(count.unwrap_or(0) as usize)
            }
        }
    }

    pub(super) fn begin<'a>(self, call: &Call, args: Args<'a>) -> Result<Visit<'a>, Fault> {
        Ok(match self {
            SlotQuery::Count => Visit::Count(0),
            SlotQuery::Keys => Visit::Keys(args[1]),
            SlotQuery::Random => Visit::Random(RandomKey::new(call.seed)),
            SlotQuery::Scan => {
                let mut scan = SlotScan::parse(&args[2..])?;
                scan.set_count(integer(args[1])? as usize);
                Visit::Scan(scan)
            }
        })
    }
}

impl Visit<'_> {
    /// Visits the next slot that has keys.
    pub(super) fn slot(&mut self, reader: &Reader<'_>, slot: Slot, out: &mut dyn Sink) -> ControlFlow<()> {
        let count = reader.keyspace().count_in_slot(0, slot);
        match self {
            Visit::Count(total) => *total += count,
            Visit::Keys(pattern) => reader.visit_matches(slot, pattern, &mut |key| out.bulk(key)),
            Visit::Random(choice) => choice.add(count, |rank| key_near(reader, slot, rank, count)),
            Visit::Scan(scan) => return scan.visit(reader, slot, &mut |key| out.bulk(key)),
        }
        ControlFlow::Continue(())
    }

    pub(super) fn end(self, out: &mut dyn Sink) {
        match self {
            Visit::Count(total) => out.count(total),
            Visit::Keys(_) => {}
            Visit::Random(choice) => {
                out.count(choice.keys);
                out.bulk_or_null(choice.chosen.as_deref());
            }
            Visit::Scan(scan) => {
                out.count(scan.count());
                out.int(scan.next_cursor().cast_signed());
            }
        }
    }
}

/// A key that has not expired, at about this rank among the `count` keys of a slot.
fn key_near(reader: &Reader<'_>, slot: Slot, rank: usize, count: usize) -> Option<Vec<u8>> {
    /// A larger slot is entered at the hash that the rank should have.
    const WALKED_KEYS: usize = 256;
    let key_behind = |from_hash: u64, mut skipped: usize| {
        let mut found = None;
        reader.visit_slot(slot, from_hash, &mut |_, key, record| {
            match skipped.checked_sub(1) {
                Some(left) => skipped = left,
                None => found = record.map(|_| key.to_vec()),
            }
            found.is_none()
        });
        found
    };
    let near = if count <= WALKED_KEYS {
        key_behind(0, rank)
    } else {
        key_behind(u64::MAX / count as u64 * rank as u64, 0)
    };
    near.or_else(|| key_behind(0, 0))
}
