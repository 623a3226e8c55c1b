//! The parts of a log entry that belong to epochs. `crates/cluster/FORMATS.md` describes their bytes.

use crate::shard::sessions::take_number;
use crate::{BatchTag, ShardId, SlotSet};
use kvorum_keyspace::Slot;
use kvorum_keyspace::argv::{put_text, put_varint, take_text};
use std::borrow::Cow;

const LOCK: u8 = 20;
const FINISH: u8 = 21;
const COMMIT: u8 = 22;
const FORGET: u8 = 23;

/// Identifies an epoch: the cross-slot requests that commit together.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EpochId {
    /// The coordinator's shard.
    pub shard: ShardId,
    /// That shard's Raft group.
    pub group: u64,
    /// The coordinator's term.
    pub term: u64,
    /// Counts the epochs of that term.
    pub number: u64,
    /// The version of a topology that has all shards of the epoch. A later one lacks only those that were removed.
    pub version: u64,
}

/// What a shard has to apply for an epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Delivery<'a> {
    /// The shard.
    pub shard: ShardId,
    /// The epoch.
    pub epoch: EpochId,
    /// The ID of its lock there. With 0, which is only for aborts, any lock of the epoch ends.
    pub lock: u64,
    /// [Records](kvorum_keyspace::records) that each use one slot. Without any, the lock just ends.
    pub effects: Cow<'a, [u8]>,
}

/// A batch of a session whose writes an epoch commits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CommittedBatch<'a> {
    /// The batch.
    pub tag: BatchTag,
    /// See [`BatchOptions::user`](crate::BatchOptions::user).
    pub user: u32,
    /// Its replies and messages, opaque to this crate; empty if they are too large.
    pub record: &'a [u8],
}

/// A step of an epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum EpochPart<'a> {
    /// Locks slots, unless another epoch has the lock or the shard lacks one of them.
    Lock {
        /// The epoch.
        epoch: EpochId,
        /// The ID of the lock that gets these slots; 0 for a new one.
        extends: u64,
        /// The slots.
        slots: SlotSet,
    },
    /// Applies effects and ends the lock, if that is the one named.
    Finish(Delivery<'a>),
    /// In the coordinator's log: commits an epoch of the current term, if the sessions of all batches are open.
    Commit {
        /// The epoch.
        epoch: EpochId,
        /// At least one batch.
        batches: Vec<CommittedBatch<'a>>,
        /// The shard's own delivery is applied at once, and the others go into the outbox.
        deliveries: Vec<Delivery<'a>>,
    },
    /// Removes a delivery from the outbox, because its shard has applied it.
    Forget {
        /// That shard.
        shard: ShardId,
        /// The epoch.
        epoch: EpochId,
    },
}

impl EpochId {
    /// Appends its encoded form.
    pub fn put(self, out: &mut Vec<u8>) {
        for number in [self.shard.0.into(), self.group, self.term, self.number, self.version] {
            put_varint(out, number);
        }
    }

    /// Takes that form off the front.
    pub fn take(rest: &mut &[u8]) -> Option<EpochId> {
        Some(EpochId {
            shard: ShardId(take_number(rest)?),
            group: take_number(rest)?,
            term: take_number(rest)?,
            number: take_number(rest)?,
            version: take_number(rest)?,
        })
    }
}

impl<'a> Delivery<'a> {
    /// Ends a lock without effects.
    pub fn abort(shard: ShardId, epoch: EpochId, lock: u64) -> Delivery<'static> {
        Delivery { shard, epoch, lock, effects: Cow::Borrowed(&[]) }
    }

    /// A copy that borrows nothing.
    pub fn into_owned(self) -> Delivery<'static> {
        Delivery { effects: Cow::Owned(self.effects.into_owned()), ..self }
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        put_varint(out, self.shard.0.into());
        self.epoch.put(out);
        put_varint(out, self.lock);
        put_text(out, &self.effects);
    }

    pub(super) fn take(rest: &mut &'a [u8]) -> Option<Delivery<'a>> {
        let delivery = Delivery {
            shard: ShardId(take_number(rest)?),
            epoch: EpochId::take(rest)?,
            lock: take_number(rest)?,
            effects: Cow::Borrowed(take_text(rest)?),
        };
        (delivery.lock > 0 || delivery.effects.is_empty()).then_some(delivery)
    }
}

impl<'a> EpochPart<'a> {
    /// Appends the part to those of an entry.
    pub fn put(&self, out: &mut Vec<u8>) {
        match self {
            EpochPart::Lock { epoch, extends, slots } => {
                out.push(LOCK);
                epoch.put(out);
                put_varint(out, *extends);
                put_slots(out, slots);
            }
            EpochPart::Finish(delivery) => {
                out.push(FINISH);
                delivery.put(out);
            }
            EpochPart::Commit { epoch, batches, deliveries } => {
                out.push(COMMIT);
                epoch.put(out);
                put_list(out, batches, |batch, out| {
                    batch.tag.put(out);
                    put_varint(out, batch.user.into());
                    put_text(out, batch.record);
                });
                put_list(out, deliveries, Delivery::put);
            }
            EpochPart::Forget { shard, epoch } => {
                out.push(FORGET);
                put_varint(out, shard.0.into());
                epoch.put(out);
            }
        }
    }

    /// Whether a part of this kind belongs to an epoch.
    pub(crate) fn has_kind(kind: u8) -> bool {
        (LOCK..=FORGET).contains(&kind)
    }

    /// Takes one part off the front. After a failure, `bytes` is unchanged.
    pub fn take(bytes: &mut &'a [u8]) -> Option<EpochPart<'a>> {
        let rest = &mut { *bytes };
        let take_batch = |rest: &mut &'a [u8]| {
            Some(CommittedBatch {
                tag: BatchTag::take(rest)?,
                user: take_number(rest)?,
                record: take_text(rest)?,
            })
        };
        let part = match *rest.split_off_first()? {
            LOCK => EpochPart::Lock {
                epoch: EpochId::take(rest)?,
                extends: take_number(rest)?,
                slots: take_slots(rest)?,
            },
            FINISH => EpochPart::Finish(Delivery::take(rest)?),
            COMMIT => EpochPart::Commit {
                epoch: EpochId::take(rest)?,
                batches: take_list(rest, take_batch).filter(|batches| !batches.is_empty())?,
                deliveries: take_list(rest, Delivery::take)?,
            },
            FORGET => EpochPart::Forget { shard: ShardId(take_number(rest)?), epoch: EpochId::take(rest)? },
            _ => return None,
        };
        *bytes = rest;
        Some(part)
    }
}

pub(super) fn put_list<T>(out: &mut Vec<u8>, items: &[T], put: impl Fn(&T, &mut Vec<u8>)) {
    put_varint(out, items.len() as u64);
    for item in items {
        put(item, out);
    }
}

pub(super) fn take_list<'a, T>(
    rest: &mut &'a [u8],
    take: impl Fn(&mut &'a [u8]) -> Option<T>,
) -> Option<Vec<T>> {
    (0..take_number::<usize>(rest)?).map(|_| take(rest)).collect()
}

pub(super) fn put_slots(out: &mut Vec<u8>, slots: &SlotSet) {
    put_list(out, &Vec::from_iter(slots.ranges()), |range, out| {
        put_varint(out, range.start().number().into());
        put_varint(out, range.end().number().into());
    });
}

pub(super) fn take_slots(rest: &mut &[u8]) -> Option<SlotSet> {
    let ranges =
        take_list(rest, |rest| Some(Slot::new(take_number(rest)?)?..=Slot::new(take_number(rest)?)?))?;
    let mut slots = SlotSet::EMPTY;
    for range in &ranges {
        slots.insert(range.clone());
    }
    slots.ranges().eq(ranges).then_some(slots)
}
