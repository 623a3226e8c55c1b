//! Streams as sequences of texts, for snapshots and for the checksum. `crates/keyspace/FORMATS.md` describes them; they are persisted and frozen.
//!
//! The first text has the counters of the entries. Each other one begins with its kind. A consumer belongs to the group before it, and a pending
//! entry to the consumer before it.

use super::claim_order::ClaimRank;
use super::{Blocks, Group, Id, IdempotencyWindow, Order, Pending, Stream};

const BLOCK: u8 = 0;
/// A group with a legacy counter.
const LEGACY_GROUP: u8 = 1;
const CONSUMER: u8 = 2;
const PENDING: u8 = 3;
/// From level 2 on: a consumer whose two times differ.
const IDLE_CONSUMER: u8 = 4;
/// This kind and the following ones exist from level 3 on.
const GROUP: u8 = 5;
/// A pending entry whose claim rank is not the default.
const RANKED_PENDING: u8 = 6;
const IDEMPOTENCY: u8 = 7;
const PRODUCER: u8 = 8;
const IID: u8 = 9;

/// Stands for a counter that is not known.
const UNKNOWN: u64 = u64::MAX;

impl Stream {
    /// Number of texts.
    pub(in crate::value) fn texts(&self) -> usize {
        let of_group = |(_, group): (&[u8], &Group)| 1 + group.consumers().len() + group.len();
        let idempotency =
            self.idempotency.as_ref().map_or(0, |state| 1 + state.producers().len() + state.len());
        1 + idempotency + self.entries.blocks() + self.groups().map(of_group).sum::<usize>()
    }

    /// Calls `visit` with each text.
    pub(in crate::value) fn visit(&self, visit: &mut dyn FnMut(&[u8])) {
        let entries = &self.entries;
        visit(&[&entries.last.bytes()[..], &entries.deleted.bytes(), &entries.added.to_le_bytes()].concat());
        for (id, block) in entries.iter_blocks() {
            visit(&[&[BLOCK], &id.bytes()[..], &block].concat());
        }
        for (name, group) in self.groups() {
            let read = group.read.unwrap_or(UNKNOWN).to_le_bytes();
            let kind = if group.has_legacy_counter { LEGACY_GROUP } else { GROUP };
            visit(&[&[kind], &group.last.bytes()[..], &read, name].concat());
            for (name, consumer) in group.consumers() {
                let [seen, active] =
                    [group.seen_ms(consumer), group.active_ms(consumer)].map(i64::to_le_bytes);
                match seen == active {
                    true => visit(&[&[CONSUMER], &seen[..], name].concat()),
                    false => visit(&[&[IDLE_CONSUMER], &seen[..], &active, name].concat()),
                }
                for pending in group.owned(consumer, Id::MIN).filter_map(|id| group.get(id)) {
                    let numbers = [pending.delivered_ms.to_le_bytes(), pending.deliveries.to_le_bytes()];
                    let mut text = [&[PENDING], &pending.id.bytes()[..], numbers.as_flattened()].concat();
                    if pending.rank != ClaimRank::default() {
                        text[0] = RANKED_PENDING;
                        text.extend(pending.rank.bytes());
                    }
                    visit(&text);
                }
            }
        }
        let Some(state) = &self.idempotency else { return };
        let IdempotencyWindow { duration_s, size } = state.window();
        let numbers = [duration_s.into(), size.into(), state.added, state.duplicates, state.grace_until_ms]
            .map(u64::to_le_bytes);
        visit(&[&[IDEMPOTENCY], numbers.as_flattened()].concat());
        for (name, producer) in state.producers() {
            visit(&[&[PRODUCER], name].concat());
            for (iid, id) in producer.iter() {
                visit(&[&[IID], &id.bytes()[..], iid].concat());
            }
        }
    }
}

/// Builds a stream from its texts.
#[derive(Default, Debug)]
pub(in crate::value) struct Builder {
    stream: Stream,
    /// The last id that the first text names.
    last: Option<Id>,
    group: Option<(Vec<u8>, Group)>,
    consumer: Option<(Vec<u8>, u32)>,
    pending: Id,
    producer: Option<Vec<u8>>,
    /// Number of producers so far.
    producers: usize,
}

/// Takes a fixed number of bytes off the front.
fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (taken, more) = rest.split_first_chunk()?;
    *rest = more;
    Some(*taken)
}

impl Builder {
    /// Adds the next text. Returns false when no stream has it there.
    pub(in crate::value) fn push(&mut self, text: &[u8]) -> bool {
        self.add(text).is_some()
    }

    fn add(&mut self, mut text: &[u8]) -> Option<()> {
        let text = &mut text;
        if self.last.is_none() {
            self.last = Some(Id::of_bytes(take(text)?));
            self.stream.entries.deleted = Id::of_bytes(take(text)?);
            self.stream.entries.added = u64::from_le_bytes(take(text)?);
            return text.is_empty().then_some(());
        }
        if self.stream.idempotency.is_some() {
            return self.add_to_idempotency(text);
        }
        match take(text)? {
            [BLOCK] if self.group.is_none() => {
                let id = Id::of_bytes(take(text)?);
                self.stream.entries.push_block(id, text.to_vec(), Order::Living).then_some(())
            }
            [kind @ (LEGACY_GROUP | GROUP)] => {
                let (last, read) = (Id::of_bytes(take(text)?), u64::from_le_bytes(take(text)?));
                let is_next = self.group.as_ref().is_none_or(|(before, _)| before.as_slice() < *text);
                self.end_group();
                let mut group = Group::new(last, (read != UNKNOWN).then_some(read), crate::FEATURE_LEVEL);
                group.has_legacy_counter = kind == LEGACY_GROUP;
                self.group = Some((text.to_vec(), group));
                is_next.then_some(())
            }
            [kind @ (CONSUMER | IDLE_CONSUMER)] => {
                let seen_ms = i64::from_le_bytes(take(text)?);
                let active_ms = match kind {
                    CONSUMER => seen_ms,
                    _ => Some(i64::from_le_bytes(take(text)?)).filter(|active_ms| *active_ms != seen_ms)?,
                };
                let is_next = self.consumer.as_ref().is_none_or(|(before, _)| before.as_slice() < *text);
                let (_, group) = self.group.as_mut()?;
                let number = group.see(text, seen_ms);
                group.set_active_ms(number, active_ms);
                (self.consumer, self.pending) = (Some((text.to_vec(), number)), Id::MIN);
                is_next.then_some(())
            }
            [kind @ (PENDING | RANKED_PENDING)] => {
                let id = Id::of_bytes(take(text)?);
                let (delivered_ms, deliveries) =
                    (i64::from_le_bytes(take(text)?), u64::from_le_bytes(take(text)?));
                let rank = match kind {
                    PENDING => ClaimRank::default(),
                    _ => ClaimRank::of_bytes(take(text)?).filter(|rank| *rank != ClaimRank::default())?,
                };
                let ((_, group), (_, consumer)) = (self.group.as_mut()?, self.consumer.as_ref()?);
                let is_next = id > self.pending || id == Id::MIN && group.len_of(*consumer) == 0;
                let is_new = group.get(id).is_none();
                group.put(Pending { id, consumer: *consumer, delivered_ms, deliveries, rank });
                self.pending = id;
                (is_next && is_new && text.is_empty()).then_some(())
            }
            [IDEMPOTENCY] => {
                let mut number = || take(text).map(u64::from_le_bytes);
                let state = self.stream.idempotency.insert(Box::default());
                state.reset(IdempotencyWindow::new(number()?, number()?)?);
                state.added = number()?;
                state.duplicates = number()?;
                state.grace_until_ms = number()?;
                text.is_empty().then_some(())
            }
            _ => None,
        }
    }

    fn add_to_idempotency(&mut self, text: &mut &[u8]) -> Option<()> {
        match take(text)? {
            [PRODUCER] => {
                self.producers += 1;
                let before = self.producer.replace(text.to_vec());
                before.is_none_or(|before| before.as_slice() < *text).then_some(())
            }
            [IID] => {
                let id = Id::of_bytes(take(text)?);
                let state = self.stream.idempotency.as_mut()?;
                let len = state.len();
                state.insert(self.producer.as_ref()?, text, id);
                (state.len() > len).then_some(())
            }
            _ => None,
        }
    }

    /// Whether no text of a group or a producer was pushed.
    pub(in crate::value) fn has_only_entries(&self) -> bool {
        self.group.is_none() && self.stream.idempotency.is_none()
    }

    pub(in crate::value) fn so_far(&self) -> &Stream {
        &self.stream
    }

    /// Drops the entries so far. Later texts are checked as before.
    pub(in crate::value) fn forget_entries(&mut self) {
        self.stream.entries.blocks = Blocks::default();
    }

    fn end_group(&mut self) {
        self.consumer = None;
        if let Some((name, group)) = self.group.take() {
            self.stream.add_group(&name, group);
        }
    }

    /// The stream; `None` when texts are missing.
    pub(in crate::value) fn finish(mut self) -> Option<Stream> {
        self.end_group();
        if let Some(state) = &self.stream.idempotency
            && (state.is_unused() || state.producers().len() != self.producers)
        {
            return None;
        }
        let last = self.last.filter(|last| *last >= self.stream.entries.last)?;
        self.stream.entries.last = last;
        Some(self.stream)
    }
}
