//! Converts payloads between the formats of feature levels 2 and 3, for a peer that has only one of them.

use super::input::Input;
use super::module::ModuleId;
use super::{
    DumpFormat, HASH_DEADLINES_LISTPACK, HASH_DEADLINES_REDIS, SeriesHead, dump, read_len, restore, series,
};
use crate::FEATURE_LEVEL;
use crate::value::{MAX_STRING_BYTES, Rules, ValueRef};

fn newest_rules(hash_seed: [u8; 16]) -> Rules {
    Rules { level: FEATURE_LEVEL, ..Rules::new(hash_seed) }
}

/// A hash with field TTLs in the format of Valkey 9. `None` for any other payload.
pub fn fallback_payload(payload: &[u8], hash_seed: [u8; 16]) -> Option<Vec<u8>> {
    if !matches!(*payload.first()?, HASH_DEADLINES_REDIS | HASH_DEADLINES_LISTPACK) {
        return None;
    }
    let rules = newest_rules(hash_seed);
    let (form, data) = restore(payload, &rules, u64::MAX).ok()?;
    Some(dump(ValueRef::of(form, data.content()), form, DumpFormat::native(&rules), payload.len()))
}

/// Converts a `kvorum-ts` value, from its module ID on, to a `TSDB-TYPE` value, with its rules and an
/// empty key. `None` if it is malformed.
pub fn native_series_to_module(value: &[u8]) -> Option<Vec<u8>> {
    let mut input = Input::new(value, MAX_STRING_BYTES as u64);
    let id = ModuleId(read_len(&mut input)?.number());
    let series = series::decode(id, &mut input, &newest_rules([0; 16]))?;
    let mut converted = Vec::new();
    series::encode(SeriesHead::with_rules(b"", &series), &series, &mut converted, &mut |_| {});
    Some(converted)
}
