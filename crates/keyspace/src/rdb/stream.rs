//! Streams in dumps.
//!
//! A dump has the blocks, each after its id, then counters, then each group with its pending entries and its consumers. Older versions of Redis
//! have fewer counters. Redis 8.6 appends the idempotent IDs of each producer.

use super::{Input, add_bytes, array, read, read_len, write, write_len};
use crate::ClockOffset;
use crate::value::Rules;
use crate::value::stream::{
    Entries, Group, Id, Idempotency, IdempotencyWindow, MAX_PRODUCER_BYTES, Order, Pending, Stream,
};
use crate::{Feature, FeatureLevel};

/// The type of Redis 5 and 6.
pub(super) const OLDEST: u8 = 15;
/// The type of Redis 7.0.
pub(super) const KIND: u8 = 19;
/// The type of Redis 7.2, whose consumers have another time.
pub(super) const WITH_ACTIVE_TIME: u8 = 21;
/// The type of Redis 8.6.
pub(super) const IDEMPOTENT: u8 = 26;
/// The RDB version that introduced it.
pub(super) const IDEMPOTENT_VERSION: u16 = 13;

/// A group's counter that is not known.
const UNKNOWN: u64 = u64::MAX;

/// The type that is written. Redis 7.0 can load all streams that do not use idempotency.
pub(super) fn kind(stream: &Stream) -> u8 {
    if stream.idempotency().is_unused() { KIND } else { IDEMPOTENT }
}

pub(super) fn encode(
    stream: &Stream,
    offset: ClockOffset,
    out: &mut Vec<u8>,
    drain: &mut dyn FnMut(&mut Vec<u8>),
) {
    let kind = kind(stream);
    let entries = &stream.entries;
    write_len(entries.blocks(), out);
    for (id, block) in entries.iter_blocks() {
        write(&id.bytes(), out);
        write(&block, out);
        drain(out);
    }
    write_len(entries.len(), out);
    [entries.last, entries.first(), entries.deleted].into_iter().for_each(|id| write_id(id, out));
    write_len(entries.added as usize, out);
    write_len(stream.groups().len(), out);
    for (name, group) in stream.groups() {
        write(name, out);
        write_id(group.last, out);
        write_len(group.read.unwrap_or(UNKNOWN) as usize, out);
        write_len(group.len(), out);
        for pending in group.pending(Id::MIN) {
            out.extend_from_slice(&pending.id.bytes());
            out.extend_from_slice(&offset.to_wall_signed(pending.delivered_ms).to_le_bytes());
            write_len(pending.deliveries as usize, out);
            drain(out);
        }
        write_len(group.consumers().len(), out);
        for (name, consumer) in group.consumers() {
            write(name, out);
            out.extend_from_slice(&offset.to_wall_signed(group.seen_ms(consumer)).to_le_bytes());
            if kind >= WITH_ACTIVE_TIME {
                out.extend_from_slice(&offset.to_wall_signed(group.active_ms(consumer)).to_le_bytes());
            }
            write_len(group.len_of(consumer), out);
            group.owned(consumer, Id::MIN).for_each(|id| out.extend_from_slice(&id.bytes()));
        }
    }
    if kind == IDEMPOTENT {
        encode_idempotency(stream.idempotency(), out, drain);
    }
}

fn encode_idempotency(state: &Idempotency, out: &mut Vec<u8>, drain: &mut dyn FnMut(&mut Vec<u8>)) {
    write_len(state.window().duration_s as usize, out);
    write_len(state.window().size as usize, out);
    write_len(state.producers().len(), out);
    for (name, producer) in state.producers() {
        write(name, out);
        write_len(producer.len(), out);
        for (iid, id) in producer.iter() {
            write(iid, out);
            write_id(id, out);
            drain(out);
        }
    }
    write_len(state.added as usize, out);
    write_len(state.duplicates as usize, out);
}

fn write_id(id: Id, out: &mut Vec<u8>) {
    write_len(id.ms as usize, out);
    write_len(id.seq as usize, out);
}

fn read_id(rest: &mut &[u8]) -> Option<Id> {
    Some(Id { ms: read_len(rest)?.number(), seq: read_len(rest)?.number() })
}

pub(super) fn decode(kind: u8, rules: &Rules, rest: &mut Input<'_>) -> Option<Stream> {
    let level = rules.level;
    if kind == IDEMPOTENT && !level.supports(Feature::Redis86) {
        return None;
    }
    let mut stream = Stream::default();
    let (entries, mut bytes) = (&mut stream.entries, 0);
    for _ in 0..read_len(rest)?.number() {
        let (id, block) = (Id::of_bytes((*read(rest)?).try_into().ok()?), read(rest)?.into_owned());
        bytes = add_bytes(bytes, block.len())?;
        if !entries.push_block(id, block, Order::All) {
            return None;
        }
    }
    let (len, last) = (read_len(rest)?.number(), read_id(rest)?);
    if len != entries.len() as u64 || last < entries.last {
        return None;
    }
    if !level.supports(Feature::Redis86) && entries.has_empty_block() {
        return None;
    }
    entries.last = last;
    entries.added = len;
    if kind != OLDEST {
        // The first id follows from the entries.
        read_id(rest)?;
        entries.deleted = read_id(rest)?;
        entries.added = read_len(rest)?.number();
    }
    for _ in 0..read_len(rest)?.number() {
        let name = read(rest)?;
        let group = decode_group(kind, rules, rest, &stream.entries)?;
        if !stream.add_group(&name, group) {
            return None;
        }
    }
    if kind == IDEMPOTENT {
        stream.edit_idempotency(|state| decode_idempotency(state, rest))?;
    } else {
        stream.edit_idempotency(|state| state.reset(rules.limits.stream_idempotency));
    }
    Some(stream)
}

fn decode_idempotency(state: &mut Idempotency, rest: &mut Input<'_>) -> Option<()> {
    /// About the memory of a producer, beside its name and its IIDs.
    const PRODUCER_BYTES: u64 = 256;
    state.reset(IdempotencyWindow::new(read_len(rest)?.number(), read_len(rest)?.number())?);
    for _ in 0..read_len(rest)?.number() {
        let producer = read(rest).filter(|name| name.len() <= MAX_PRODUCER_BYTES)?;
        rest.spend(PRODUCER_BYTES + producer.len() as u64)?;
        for _ in 0..read_len(rest)?.number() {
            let iid = read(rest)?;
            rest.spend(iid.len() as u64)?;
            if state.get(&producer, &iid).is_some() {
                return None;
            }
            state.insert(&producer, &iid, read_id(rest)?);
        }
    }
    state.added = read_len(rest)?.number();
    state.duplicates = read_len(rest)?.number();
    Some(())
}

fn decode_group(kind: u8, rules: &Rules, rest: &mut Input<'_>, entries: &Entries) -> Option<Group> {
    let level = rules.level;
    let time = |bytes| rules.limits.clock_offset.to_shard_signed(i64::from_le_bytes(bytes));
    let last = read_id(rest)?;
    let read_entries = match kind {
        OLDEST => entries.count_up_to(last, level),
        _ => Some(read_len(rest)?.number()).filter(|read| *read != UNKNOWN),
    };
    let mut group = Group::new(last, read_entries, level);
    let mut pending = Vec::new();
    for _ in 0..read_len(rest)?.number() {
        let (id, delivered_ms) = (Id::of_bytes(array(rest)?), time(array(rest)?));
        let deliveries = read_len(rest)?.number();
        pending.push(Pending { id, delivered_ms, deliveries, ..Pending::default() });
    }
    if !pending.is_sorted_by(|a, b| a.id < b.id) {
        return None;
    }
    for _ in 0..read_len(rest)?.number() {
        let name = read(rest)?;
        let seen_ms = time(array(rest)?);
        let active_ms = if kind >= WITH_ACTIVE_TIME { time(array(rest)?) } else { seen_ms };
        if group.consumer(&name).is_some() {
            return None;
        }
        let consumer = group.see(&name, seen_ms);
        if level.supports(Feature::ConsumerActivity) {
            group.set_active_ms(consumer, active_ms);
        }
        for _ in 0..read_len(rest)?.number() {
            let id = Id::of_bytes(array(rest)?);
            let index = pending.binary_search_by_key(&id, |pending| pending.id).ok()?;
            if group.get(id).is_some() {
                return None;
            }
            group.put(Pending { consumer, ..pending[index] });
        }
    }
    // Each pending entry belongs to a consumer.
    (group.len() == pending.len()).then_some(group)
}
