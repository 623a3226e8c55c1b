//! The calls that have changed something on one shard, in the form that its log will have.

use bytes::Bytes;
use kvorum_cluster::CHUNKED_BYTES_MAX;
use kvorum_keyspace::cross_slot::refusals::WRITES_TOO_LARGE;
use kvorum_keyspace::cross_slot::{Account, Call, Held};
use kvorum_keyspace::{Outcome, RECORD_HEAD_BYTES, Slot, put_record};

pub(super) struct EffectLog {
    records: Vec<u8>,
    index: Vec<Effect>,
    pub(super) flushes: bool,
    held_records: Held,
    held_index: Held,
}

/// What a call has beside its record.
struct Effect {
    request: u32,
    slot: Slot,
    last_slot: Slot,
    /// The end of its record.
    end: u32,
}

impl EffectLog {
    pub(super) fn new(memory: &Account) -> EffectLog {
        EffectLog {
            records: Vec::new(),
            index: Vec::new(),
            flushes: false,
            held_records: memory.empty(),
            held_index: memory.empty(),
        }
    }

    /// Adds the effect of a call, which is the command `packed`.
    pub(super) fn push(&mut self, call: &Call, packed: &[u8]) -> Outcome {
        let bytes = RECORD_HEAD_BYTES + packed.len();
        if (self.records.len() + bytes) as u64 > CHUNKED_BYTES_MAX {
            return Err(WRITES_TOO_LARGE);
        }
        self.held_records.reserve_in(&mut self.records, bytes)?;
        self.held_index.reserve_in(&mut self.index, 1)?;
        put_record(&mut self.records, call.seed, packed);
        let end = self.records.len() as u32;
        self.index.push(Effect { request: call.request, slot: call.slot, last_slot: call.last_slot, end });
        self.flushes |= call.is_flush();
        Ok(())
    }

    pub(super) fn bytes(&self) -> usize {
        self.records.len()
    }

    /// The records of the first `requests`.
    pub(super) fn records_of(&self, requests: usize) -> &[u8] {
        let count = self.index.partition_point(|effect| (effect.request as usize) < requests);
        let end = count.checked_sub(1).map_or(0, |last| self.index[last].end);
        &self.records[..end as usize]
    }

    /// Calls that make the same changes on another replica.
    pub(super) fn calls(&self) -> impl ExactSizeIterator<Item = Call> {
        let mut start = 0;
        self.index.iter().map(move |&Effect { request, slot, last_slot, end }| {
            let record = &self.records[std::mem::replace(&mut start, end as usize)..end as usize];
            let (head, packed) = record.split_at(RECORD_HEAD_BYTES);
            let seed = u64::from_le_bytes(*head.last_chunk().expect("the head ends with the seed"));
            let packed = Bytes::copy_from_slice(packed);
            Call { request, slot, last_slot, seed, options: Call::REPLAY_OPTIONS, packed }
        })
    }
}
