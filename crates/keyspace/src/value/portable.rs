//! A value with its encoding and TTLs, in a form that does not depend on its shard. Unlike DUMP, it loses nothing.
//!
//! The log holds this form, so it is frozen: `crates/keyspace/FORMATS.md`, "Cross-slot writes".

use super::wall_time::{convert_times, has_times};
use super::{Builder, Data, Encoding, Rules, ValueRef, hash};
use crate::{Record, argv};

/// A value that is in no keyspace.
pub(crate) struct OwnedValue {
    pub(crate) form: Encoding,
    pub(crate) data: Data,
    pub(crate) deadline_ms: Option<u64>,
}

/// The portable form of a stored record, without the hash fields that have expired at `expiry_ms`.
/// `None` if nothing is left of it.
pub(crate) fn export(record: &Record<'_>, rules: &Rules, expiry_ms: u64) -> Option<Vec<u8>> {
    let offset = rules.limits.clock_offset;
    let deadline_ms = record.deadline_ms.map(|deadline| offset.to_wall(deadline));
    let bytes = encode(record.form, record.value, deadline_ms);
    // A shard whose clock is behind would bring such fields back.
    let has_expired_fields = matches!(record.value, ValueRef::Hash(_))
        && record.content.next_deadline().is_some_and(|deadline| deadline <= expiry_ms);
    if !(has_expired_fields || offset.0 > 0 && has_times(record.value)) {
        return Some(bytes);
    }
    let OwnedValue { form, mut data, .. } = decode(&bytes, rules)?;
    if has_expired_fields {
        hash::remove_due(&mut data, expiry_ms, usize::MAX);
    }
    let form =
        if offset.0 > 0 { convert_times(form, &mut data, rules, &|ms| offset.to_wall(ms)) } else { form };
    Some(encode(form, ValueRef::of(form, data.content()), deadline_ms))
}

/// The inverse of [`export`], with the times of a shard that has these rules. `None` if the bytes are malformed.
pub(crate) fn import(bytes: &[u8], rules: &Rules) -> Option<OwnedValue> {
    let offset = rules.limits.clock_offset;
    let mut value = decode(bytes, rules)?;
    value.deadline_ms = value.deadline_ms.map(|deadline| offset.to_shard(deadline));
    if offset.0 > 0 && has_times(ValueRef::of(value.form, value.data.content())) {
        value.form = convert_times(value.form, &mut value.data, rules, &|ms| offset.to_shard(ms));
    }
    Some(value)
}

/// The portable form of a value that has wall times.
pub(crate) fn encode(form: Encoding, value: ValueRef<'_>, deadline_ms: Option<u64>) -> Vec<u8> {
    let mut bytes = vec![form as u8];
    argv::put_varint(&mut bytes, deadline_ms.map_or(0, |deadline| deadline + 1));
    value.visit(&mut |text| argv::put_text(&mut bytes, text));
    bytes
}

fn decode(mut rest: &[u8], rules: &Rules) -> Option<OwnedValue> {
    let form = Encoding::at_level(*rest.split_off_first()?, rules.level)?;
    let deadline_ms = argv::take_varint(&mut rest).ok()?.checked_sub(1);
    i64::try_from(deadline_ms.unwrap_or(0)).ok()?;
    if !form.is_collection() {
        let text = argv::take_text(&mut rest).filter(|_| rest.is_empty())?;
        return Some(OwnedValue { form, data: Data::Flat(text.to_vec().into()), deadline_ms });
    }
    let mut builder = Builder::new(form, rules);
    while !rest.is_empty() {
        builder.push(argv::take_text(&mut rest)?.into()).then_some(())?;
    }
    Some(OwnedValue { form, data: builder.finish()?, deadline_ms })
}
