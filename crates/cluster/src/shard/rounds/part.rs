//! The parts of a log entry that belong to prepared rounds. `crates/cluster/FORMATS.md` describes their bytes.

use super::Footprint;
use crate::shard::epochs::{put_list, take_list};
use crate::shard::sessions::take_number;
use crate::{BatchTag, ShardId};
use kvorum_keyspace::argv::{put_text, put_varint, take_text};
use serde::{Deserialize, Serialize};

const PREPARE: u8 = 28;
const DROP: u8 = 29;
const DECIDE: u8 = 30;
const FENCE: u8 = 31;
const FORGET: u8 = 32;

/// Identifies a prepared part within its shard. Within one group, a later part has a higher ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct PartId {
    /// The Raft group that has prepared it. Indexes can repeat after a recovery.
    pub group: u64,
    /// The index of its `Prepare`.
    pub index: u64,
    /// Counts the parts that this entry has prepared.
    pub position: u32,
    /// A random number, so that only the endpoint that has prepared the part can have it decided.
    pub salt: u32,
}

/// Identifies a prepared part within the cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct PartName {
    /// Its shard.
    pub shard: ShardId,
    /// Its ID there.
    pub id: PartId,
}

/// Makes a batch the `Run` of a prepared part. The batch is skipped unless the part is still prepared.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RunOrder {
    /// The part.
    pub id: PartId,
    /// The part before it in the coordinator's queue. The batch is also skipped while that is still prepared.
    pub after: Option<PartId>,
}

/// A step of a prepared round, other than its [`Run`](RunOrder).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RoundPart<'a> {
    /// Stores a batch without running it, if its session is open.
    Prepare {
        /// The batch.
        tag: BatchTag,
        /// The only shard that may decide it.
        coordinator: ShardId,
        /// The version of a topology that has that shard.
        version: u64,
        /// What it uses.
        footprint: Footprint,
        /// Its commands and its client, opaque to this crate.
        payload: &'a [u8],
    },
    /// Removes a part that will never be decided.
    Drop(PartId),
    /// In the coordinator's log: appends each part to its shard's queue, unless one of them is fenced.
    Decide {
        /// The version of a topology that has their shards.
        version: u64,
        /// At least one part.
        parts: Vec<PartName>,
    },
    /// In the coordinator's log: neither this part nor an earlier one of its group can be decided any more.
    Fence(PartName),
    /// In the coordinator's log: removes this part and the earlier ones from their queue, because they have run.
    Forget(PartName),
}

impl PartId {
    /// Appends its encoded form.
    pub fn put(self, out: &mut Vec<u8>) {
        for number in [self.group, self.index, self.position.into(), self.salt.into()] {
            put_varint(out, number);
        }
    }

    /// Takes that form off the front.
    pub fn take(rest: &mut &[u8]) -> Option<PartId> {
        Some(PartId {
            group: take_number(rest)?,
            index: take_number(rest)?,
            position: take_number(rest)?,
            salt: take_number(rest)?,
        })
    }
}

impl PartName {
    /// Appends its encoded form.
    pub fn put(self, out: &mut Vec<u8>) {
        put_varint(out, self.shard.0.into());
        self.id.put(out);
    }

    /// Takes that form off the front.
    pub fn take(rest: &mut &[u8]) -> Option<PartName> {
        Some(PartName { shard: ShardId(take_number(rest)?), id: PartId::take(rest)? })
    }
}

impl RunOrder {
    pub(in crate::shard) fn put(self, out: &mut Vec<u8>) {
        self.id.put(out);
        put_list(out, self.after.as_slice(), |after, out| after.put(out));
    }

    pub(in crate::shard) fn take(rest: &mut &[u8]) -> Option<RunOrder> {
        let id = PartId::take(rest)?;
        let after = take_list(rest, PartId::take).filter(|after| after.len() <= 1)?;
        Some(RunOrder { id, after: after.first().copied() })
    }
}

impl<'a> RoundPart<'a> {
    /// Whether a part with this first byte is one of these.
    pub(in crate::shard) fn has_kind(kind: u8) -> bool {
        (PREPARE..=FORGET).contains(&kind)
    }

    /// Appends the part to those of an entry.
    pub fn put(&self, out: &mut Vec<u8>) {
        match self {
            RoundPart::Prepare { tag, coordinator, version, footprint, payload } => {
                out.push(PREPARE);
                tag.put(out);
                put_varint(out, coordinator.0.into());
                put_varint(out, *version);
                footprint.put(out);
                put_text(out, payload);
            }
            RoundPart::Drop(id) => {
                out.push(DROP);
                id.put(out);
            }
            RoundPart::Decide { version, parts } => {
                out.push(DECIDE);
                put_varint(out, *version);
                put_list(out, parts, |name, out| name.put(out));
            }
            RoundPart::Fence(name) => {
                out.push(FENCE);
                name.put(out);
            }
            RoundPart::Forget(name) => {
                out.push(FORGET);
                name.put(out);
            }
        }
    }

    /// Takes one part off the front. After a failure, `bytes` is unchanged.
    pub fn take(bytes: &mut &'a [u8]) -> Option<RoundPart<'a>> {
        let rest = &mut { *bytes };
        let part = match *rest.split_off_first()? {
            PREPARE => RoundPart::Prepare {
                tag: BatchTag::take(rest)?,
                coordinator: ShardId(take_number(rest)?),
                version: take_number(rest)?,
                footprint: Footprint::take(rest)?,
                payload: take_text(rest)?,
            },
            DROP => RoundPart::Drop(PartId::take(rest)?),
            DECIDE => RoundPart::Decide {
                version: take_number(rest)?,
                parts: take_list(rest, PartName::take).filter(|parts| !parts.is_empty())?,
            },
            FENCE => RoundPart::Fence(PartName::take(rest)?),
            FORGET => RoundPart::Forget(PartName::take(rest)?),
            _ => return None,
        };
        *bytes = rest;
        Some(part)
    }
}
