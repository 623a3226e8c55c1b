//! The parts of a log entry that belong to epochs. `crates/cluster/FORMATS.md` describes their bytes.

use crate::shard::sessions::take_number;
use crate::{BatchTag, CHUNKED_BYTES_MAX, Feature, ShardId, SlotSet};
use kvorum_keyspace::Slot;
use kvorum_keyspace::argv::{put_text, put_varint, take_text};
use std::borrow::Cow;

const LOCK: u8 = 20;
const FINISH: u8 = 21;
const COMMIT: u8 = 22;
const FORGET: u8 = 23;
/// These four are from level 5.
const OPEN_LOCK: u8 = 24;
const STAGE: u8 = 25;
const EXTENDED_FINISH: u8 = 26;
const EXTENDED_COMMIT: u8 = 27;

/// The flags of an extended delivery.
const IS_STAGED: u8 = 1;
const FLUSHES: u8 = 2;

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
    /// Its changes.
    pub effects: Effects<'a>,
    /// The wall time at which the epoch runs, except on slots that were locked later; 0 if it has none here.
    pub time_ms: u64,
    /// Whether one of the changes is a FLUSHDB. The log archive does not look into staged ones.
    pub flushes: bool,
}

/// The changes of an epoch on one shard, as [records](kvorum_keyspace::records) that each use one slot or flush some.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effects<'a> {
    /// The lock just ends.
    None,
    /// At least one record.
    Records(Cow<'a, [u8]>),
    /// The lock has them, and they have this length.
    Staged(u64),
}

/// A piece of the effects of a long request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StagedPiece<'a> {
    /// The epoch.
    pub epoch: EpochId,
    /// The ID of its open lock.
    pub lock: u64,
    /// The length of the earlier pieces.
    pub offset: u64,
    /// The length of all pieces. The one that reaches it closes the lock.
    pub total: u64,
    /// By how much the effects will grow the accounted size of the shard.
    pub growth: u64,
    /// The piece.
    pub bytes: &'a [u8],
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
        /// Whether a new lock begins [open](super::Lock::is_open).
        is_open: bool,
    },
    /// Adds to the staged effects of an open lock, if it is the one named and the piece continues them.
    Stage(StagedPiece<'a>),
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

impl<'a> Effects<'a> {
    /// Effects that travel with their delivery.
    pub fn of_records(records: impl Into<Cow<'a, [u8]>>) -> Effects<'a> {
        let records = records.into();
        if records.is_empty() { Effects::None } else { Effects::Records(records) }
    }

    /// The records that travel with the delivery.
    pub fn records(&self) -> &[u8] {
        match self {
            Effects::Records(records) => records,
            Effects::None | Effects::Staged(_) => &[],
        }
    }
}

impl<'a> Delivery<'a> {
    /// Ends a lock without effects.
    pub fn abort(shard: ShardId, epoch: EpochId, lock: u64) -> Delivery<'static> {
        Delivery { shard, epoch, lock, effects: Effects::None, time_ms: 0, flushes: false }
    }

    /// Whether it changes keys.
    pub fn has_effects(&self) -> bool {
        self.effects != Effects::None
    }

    /// A copy that borrows nothing.
    pub fn into_owned(self) -> Delivery<'static> {
        let effects = match self.effects {
            Effects::None => Effects::None,
            Effects::Records(records) => Effects::Records(Cow::Owned(records.into_owned())),
            Effects::Staged(len) => Effects::Staged(len),
        };
        Delivery { effects, ..self }
    }

    /// Whether it needs the encoding of level 5.
    pub(super) fn is_extended(&self) -> bool {
        self.time_ms > 0 || self.flushes || matches!(self.effects, Effects::Staged(_))
    }

    pub(super) fn put(&self, out: &mut Vec<u8>, is_extended: bool) {
        put_varint(out, self.shard.0.into());
        self.epoch.put(out);
        put_varint(out, self.lock);
        if is_extended {
            put_varint(out, self.time_ms);
            let flags = if self.flushes { FLUSHES } else { 0 };
            if let Effects::Staged(len) = self.effects {
                out.push(flags | IS_STAGED);
                return put_varint(out, len);
            }
            out.push(flags);
        }
        put_text(out, self.effects.records());
    }

    pub(super) fn take(rest: &mut &'a [u8], is_extended: bool) -> Option<Delivery<'a>> {
        let mut delivery =
            Delivery::abort(ShardId(take_number(rest)?), EpochId::take(rest)?, take_number(rest)?);
        let mut flags = 0;
        if is_extended {
            delivery.time_ms = take_number::<i64>(rest)?.cast_unsigned();
            flags = *rest.split_off_first().filter(|flags| **flags <= IS_STAGED | FLUSHES)?;
        }
        let effects = match flags & IS_STAGED {
            0 => Effects::of_records(take_text(rest)?),
            _ => Effects::Staged(take_number(rest).filter(|len| *len > 0)?),
        };
        let delivery = Delivery { effects, flushes: flags & FLUSHES != 0, ..delivery };
        (delivery.lock > 0 || !delivery.has_effects()).then_some(delivery)
    }
}

impl<'a> StagedPiece<'a> {
    fn put(&self, out: &mut Vec<u8>) {
        self.epoch.put(out);
        for number in [self.lock, self.offset, self.total, self.growth] {
            put_varint(out, number);
        }
        put_text(out, self.bytes);
    }

    fn take(rest: &mut &'a [u8]) -> Option<StagedPiece<'a>> {
        let piece = StagedPiece {
            epoch: EpochId::take(rest)?,
            lock: take_number(rest)?,
            offset: take_number(rest)?,
            total: take_number(rest).filter(|total| *total <= CHUNKED_BYTES_MAX)?,
            growth: take_number::<i64>(rest)?.cast_unsigned(),
            bytes: take_text(rest)?,
        };
        (piece.offset.checked_add(piece.bytes.len() as u64)? <= piece.total).then_some(piece)
    }
}

impl<'a> EpochPart<'a> {
    fn kind(&self) -> u8 {
        match self {
            EpochPart::Lock { is_open: false, .. } => LOCK,
            EpochPart::Lock { is_open: true, .. } => OPEN_LOCK,
            EpochPart::Stage(_) => STAGE,
            EpochPart::Finish(delivery) if delivery.is_extended() => EXTENDED_FINISH,
            EpochPart::Finish(_) => FINISH,
            EpochPart::Commit { deliveries, .. } if deliveries.iter().any(Delivery::is_extended) => {
                EXTENDED_COMMIT
            }
            EpochPart::Commit { .. } => COMMIT,
            EpochPart::Forget { .. } => FORGET,
        }
    }

    /// Appends the part to those of an entry.
    pub fn put(&self, out: &mut Vec<u8>) {
        let kind = self.kind();
        out.push(kind);
        match self {
            EpochPart::Lock { epoch, extends, slots, .. } => {
                epoch.put(out);
                put_varint(out, *extends);
                put_slots(out, slots);
            }
            EpochPart::Stage(piece) => piece.put(out),
            EpochPart::Finish(delivery) => delivery.put(out, kind == EXTENDED_FINISH),
            EpochPart::Commit { epoch, batches, deliveries } => {
                epoch.put(out);
                put_list(out, batches, |batch, out| {
                    batch.tag.put(out);
                    put_varint(out, batch.user.into());
                    put_text(out, batch.record);
                });
                put_list(out, deliveries, |delivery, out| delivery.put(out, kind == EXTENDED_COMMIT));
            }
            EpochPart::Forget { shard, epoch } => {
                put_varint(out, shard.0.into());
                epoch.put(out);
            }
        }
    }

    /// The feature that a part with this first byte needs; `None` if it is no part of an epoch.
    pub fn feature_of(kind: u8) -> Option<Feature> {
        match kind {
            LOCK..=FORGET => Some(Feature::CrossSlot),
            OPEN_LOCK..=EXTENDED_COMMIT => Some(Feature::LongRequests),
            _ => None,
        }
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
        let kind = *rest.split_off_first()?;
        let part = match kind {
            LOCK | OPEN_LOCK => EpochPart::Lock {
                epoch: EpochId::take(rest)?,
                extends: take_number(rest)?,
                slots: take_slots(rest)?,
                is_open: kind == OPEN_LOCK,
            },
            STAGE => EpochPart::Stage(StagedPiece::take(rest)?),
            FINISH | EXTENDED_FINISH => EpochPart::Finish(Delivery::take(rest, kind == EXTENDED_FINISH)?),
            COMMIT | EXTENDED_COMMIT => EpochPart::Commit {
                epoch: EpochId::take(rest)?,
                batches: take_list(rest, take_batch).filter(|batches| !batches.is_empty())?,
                deliveries: take_list(rest, |rest| Delivery::take(rest, kind == EXTENDED_COMMIT))?,
            },
            FORGET => EpochPart::Forget { shard: ShardId(take_number(rest)?), epoch: EpochId::take(rest)? },
            _ => return None,
        };
        // Each part has one encoding.
        if part.kind() != kind {
            return None;
        }
        *bytes = rest;
        Some(part)
    }
}

pub(in crate::shard) fn put_list<T>(out: &mut Vec<u8>, items: &[T], put: impl Fn(&T, &mut Vec<u8>)) {
    put_varint(out, items.len() as u64);
    for item in items {
        put(item, out);
    }
}

pub(in crate::shard) fn take_list<'a, T>(
    rest: &mut &'a [u8],
    take: impl Fn(&mut &'a [u8]) -> Option<T>,
) -> Option<Vec<T>> {
    /// A damaged count must not allocate much.
    const RESERVED: usize = 256;
    let count = take_number::<usize>(rest)?;
    let mut list = Vec::with_capacity(count.min(RESERVED));
    for _ in 0..count {
        list.push(take(rest)?);
    }
    Some(list)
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
