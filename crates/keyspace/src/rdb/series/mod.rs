//! Time series as module values: in the format of RedisTimeSeries, and in Kvorum's native one, which DUMP returns at level 2.
//!
//! The module's format is a [head](SeriesHead) and a counted list of chunks. As in the module, DUMP omits compaction rules, RDB files have
//! them, and RESTORE keeps those that a payload has.

mod chunk;
mod gorilla;
pub(crate) mod head;
mod recovery;
pub(crate) mod rule;

use super::module::{self, ModuleId, ModuleWriter};
use super::{Input, VERSION, signed};
use crate::value::series::{Builder, MAX_TIME, Series};
use crate::value::{MAX_STRING_BYTES, Rules};
use crate::{Feature, FeatureLevel};
use head::SeriesHead;
use kvorum_value::{ModuleField, ModuleSink, ModuleSource};

/// Most samples of a payload. A sample can take two bits, which LZF compresses further.
const MAX_SAMPLES: usize = 1 << 28;

pub(super) fn encode_native(series: &Series, out: &mut Vec<u8>, drain: &mut dyn FnMut(&mut Vec<u8>)) {
    let mut out = ModuleWriter(out);
    out.id(ModuleId::NATIVE_SERIES);
    series.visit(&mut |text| {
        out.text(text);
        drain(out.0);
    });
    out.end();
}

/// Writes the module's format, with the samples within the retention.
pub(super) fn encode(
    mut head: SeriesHead,
    series: &Series,
    out: &mut Vec<u8>,
    drain: &mut dyn FnMut(&mut Vec<u8>),
) {
    let samples = || series.samples.range(series.floor(), MAX_TIME);
    let mut chunks = 0;
    let mut has_nan = false;
    chunk::split(samples().inspect(|sample| has_nan |= sample.value.is_nan()), series.packing, |_| {
        chunks += 1
    });
    if has_nan {
        head.version = head::WITH_NAN;
    }
    head.write(out);
    let mut out = ModuleWriter(out);
    out.unsigned(&[chunks]);
    chunk::split(samples(), series.packing, |chunk| {
        chunk.write(&mut out);
        drain(out.0);
    });
    out.end();
}

/// A payload with the rules of a series and their open buckets, but without samples.
/// `with_states` adds what the module's format cannot hold, so that only Kvorum reads it.
pub(crate) fn dump_rules(key: &[u8], series: &Series, with_states: bool) -> Vec<u8> {
    let mut head = SeriesHead::with_rules(key, series);
    if with_states {
        for (dumped, rule) in head.rules.iter_mut().zip(&series.rules) {
            dumped.state = series.rule_state(rule);
        }
    }
    let mut body = vec![module::KIND];
    head.write(&mut body);
    let mut out = ModuleWriter(&mut body);
    out.unsigned(&[1]);
    chunk::split(std::iter::empty(), series.packing, |chunk| chunk.write(&mut out));
    out.end();
    signed(body, VERSION)
}

pub(super) fn decode(id: ModuleId, rest: &mut Input<'_>, rules: &Rules) -> Option<Series> {
    let is_current = rules.level.supports(Feature::Redis86);
    if id == ModuleId::NATIVE_SERIES {
        decode_native(rest).filter(|series| is_current || !series.has_running_rules())
    } else if is_current {
        decode_module(&SeriesHead::read(id, rest)?, rest, rules)
    } else {
        None
    }
}

fn decode_native(rest: &mut Input<'_>) -> Option<Series> {
    let mut builder = Builder::default();
    loop {
        match rest.field()? {
            ModuleField::Text(text) => builder.push(&text)?,
            ModuleField::End => return builder.finish(),
            _ => return None,
        }
    }
}

fn decode_module(head: &SeriesHead, rest: &mut Input<'_>, rules: &Rules) -> Option<Series> {
    let mut series = head.empty_series(rules);
    for _ in 0..rest.unsigned()? {
        let size = series.size();
        chunk::read(rest, head.packing.is_plain, &mut |sample| {
            let is_in_order = series.samples.newest().is_none_or(|newest| newest.time < sample.time);
            is_in_order.then(|| series.put(sample))
        })?;
        rest.spend(series.size().saturating_sub(size) as u64)?;
        if series.samples.len() > MAX_SAMPLES || series.size() > MAX_STRING_BYTES {
            return None;
        }
    }
    for rule in &head.rules {
        rule.resume_in(&mut series)?;
    }
    series.trim();
    (rest.field()? == ModuleField::End).then_some(series)
}
