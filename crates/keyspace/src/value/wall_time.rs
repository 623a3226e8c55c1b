//! Converts between a shard's clock, by which all times are stored, and the wall time that clients use.
//!
//! A shard's clock never goes back. After the servers' clocks were ahead, it therefore keeps a fixed lead.

use super::stream::{self, Group, Id, Pending};
use super::{Data, Encoding, Large, Rules, ValueRef, hash};

/// How far a shard's clock is ahead of the wall clocks, in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct ClockOffset(pub u64);

impl ClockOffset {
    /// The wall time of a stored time.
    pub fn to_wall(self, shard_ms: u64) -> u64 {
        // Formats use 0 for "no time".
        shard_ms.saturating_sub(self.0).max(shard_ms.min(1))
    }

    /// The stored time of a wall time.
    #[must_use]
    pub fn to_shard(self, wall_ms: u64) -> u64 {
        wall_ms.saturating_add(self.0).min(i64::MAX.cast_unsigned()).max(wall_ms)
    }

    /// Like [`to_wall`](Self::to_wall). A negative number means "never", and stays.
    pub(crate) fn to_wall_signed(self, shard_ms: i64) -> i64 {
        signed(shard_ms, |ms| self.to_wall(ms))
    }

    /// Like [`to_shard`](Self::to_shard). A negative number stays.
    pub(crate) fn to_shard_signed(self, wall_ms: i64) -> i64 {
        signed(wall_ms, |ms| self.to_shard(ms))
    }
}

fn signed(ms: i64, convert: impl Fn(u64) -> u64) -> i64 {
    u64::try_from(ms).map_or(ms, |ms| convert(ms).cast_signed())
}

/// Whether a value holds times of the shard's clock: field TTLs, or the idle times of consumer groups.
pub(crate) fn has_times(value: ValueRef<'_>) -> bool {
    match value {
        ValueRef::Hash(fields) => fields.with_deadlines().is_some(),
        ValueRef::Stream(stream) => stream.groups().len() > 0,
        _ => false,
    }
}

/// Converts all [those times](has_times), and returns the value's new form.
pub(crate) fn convert_times(
    form: Encoding,
    data: &mut Data,
    rules: &Rules,
    convert: &dyn Fn(u64) -> u64,
) -> Encoding {
    if let Data::Large(Large::Hash(hash)) = data
        && !hash.is_ordered()
    {
        hash.convert_deadlines(convert);
        return form;
    }
    match ValueRef::of(form, data.content()) {
        // A small hash is rebuilt, which keeps its order.
        ValueRef::Hash(fields) => {
            let Some(fields) = fields.with_deadlines() else { return form };
            let fields = fields.map(|(name, field)| (name, field.value, field.deadline_ms.map(convert)));
            let (form, converted) =
                hash::build_expiring(fields.collect(), rules).expect("a hash has distinct fields");
            *data = converted;
            form
        }
        ValueRef::Stream(old) => {
            for name in Vec::from_iter(old.groups().map(|(name, _)| name.to_vec())) {
                stream::edit(data).edit_group(&name, |group, _| convert_group(group, rules.level, convert));
            }
            form
        }
        _ => form,
    }
}

fn convert_group(group: &mut Group, level: u16, convert: &dyn Fn(u64) -> u64) {
    let mut from = Some(Id::MIN);
    while let Some(pending) = from.and_then(|from| group.pending(from).next()) {
        group.deliver(Pending { delivered_ms: signed(pending.delivered_ms, convert), ..pending }, level);
        from = pending.id.next();
    }
    let old = group.clone();
    for (name, consumer) in old.consumers() {
        group.see(name, signed(old.seen_ms(consumer), convert));
        group.set_active_ms(consumer, signed(old.active_ms(consumer), convert));
    }
}
