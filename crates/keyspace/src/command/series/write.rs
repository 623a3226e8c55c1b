//! The commands that create series and change their samples.

use super::downsample::{Downsampling, order_events, verify_rules};
use super::options::Options;
use super::rules::existing;
use super::{MISSING, dialect_of, number, policy, request, wrong_type};
use crate::value::series::{Dialect, Duplicate, MAX_TIME, Sample, SampleChange, Series};
use crate::value::{Encoding, double};
use crate::{Args, Error, Outcome, Sink, Writer};
use std::collections::BTreeMap;

const NO_SERIES: Error = Error::new("ERR TSDB: the key is not a TSDB key");
const BAD_VALUE: Error = Error::new("ERR TSDB: invalid value");
const TOO_OLD: Error = Error::new("ERR TSDB: Timestamp is older than retention");
const BLOCKED: Error = Error::new(
    "ERR TSDB: Error at upsert, update is not supported when DUPLICATE_POLICY is set to BLOCK mode, \
     or either current or new value is NaN and DUPLICATE_POLICY is MAX/MIN/SUM",
);
const BACKWARDS: Error =
    Error::new("TSDB: timestamp must be equal to or higher than the maximum existing timestamp");

pub(super) fn create(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let options = Options::parse(args, 2, dialect_of(writer.keyspace()))?;
    let key = writer.key(args[1]);
    if writer.contains(key) {
        return Err(Error::new("ERR TSDB: key already exists"));
    }
    let series = options.series(&writer.rules().limits.series);
    writer.named("ts.create").put_as(key, Encoding::Series, series.into(), None);
    out.ok();
    Ok(())
}

pub(super) fn alter(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let dialect = dialect_of(writer.keyspace());
    let options = Options::parse(args, 2, dialect)?;
    verify_rules(writer, args[1], None);
    change(writer, args[1], "ts.alter", &args[2..], |series| {
        series.trim_exactly();
        options.apply(series);
        series.trim();
        true
    })?;
    out.ok();
    Ok(())
}

/// Changes an existing series. `edit` returns whether it has.
pub(super) fn change(
    writer: &mut Writer<'_>,
    key: &[u8],
    event: &'static str,
    detail: Args<'_>,
    edit: impl FnOnce(&mut Series) -> bool,
) -> Outcome {
    writer.try_change(writer.key(key), event, detail, |form, data, rules| {
        form.ok_or(MISSING)?;
        let series = Series::of_mut(data).ok_or_else(|| wrong_type(Dialect::at(rules.level)))?;
        let has_changed = edit(series);
        series.update_index();
        Ok(has_changed.then_some(Encoding::Series))
    })?;
    Ok(())
}

pub(super) fn add(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let sample = sample(writer, args[2], args[3])?;
    let options = Options::parse(args, 4, dialect_of(writer.keyspace()))?;
    Addition { args: &args[1..], event: "ts.add", sample, options: Some(&options), is_increment: false }
        .answer(writer, out)
}

pub(super) fn increment<const SIGN: i8>(
    writer: &mut Writer<'_>,
    args: Args<'_>,
    out: &mut dyn Sink,
) -> Outcome {
    let dialect = dialect_of(writer.keyspace());
    let value = finite(args[2], dialect).ok_or(Error::new("ERR TSDB: invalid increase/decrease value"))?;
    let options = Options::parse(args, 3, dialect)?;
    let sample = Sample {
        time: timestamp(writer, options.timestamp.unwrap_or(b"*"))?,
        value: f64::from(SIGN) * value,
    };
    let event = if SIGN > 0 { "ts.incrby" } else { "ts.decrby" };
    Addition { args: &args[1..], event, sample, options: Some(&options), is_increment: true }
        .answer(writer, out)
}

pub(super) fn madd(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (triples, []) = args[1..].as_chunks::<3>() else { return Err(Error::wrong_arity("ts.madd")) };
    // A bucket is computed once, however many of its samples are late.
    let mut pending = BTreeMap::<&[u8], Downsampling>::new();
    let effects = writer.keyspace().effects();
    out.array(triples.len());
    for args @ [key, time, value] in triples {
        let addition =
            |sample: Sample| Addition { args, event: "ts.add", sample, options: None, is_increment: false };
        let downsampling = pending.entry(key).or_insert_with(|| Downsampling::new(writer));
        match sample(writer, time, value).and_then(|it| addition(it).run(writer, downsampling)) {
            Ok(time) => out.int(time.cast_signed()),
            Err(error) => out.error(error.text()),
        }
        if downsampling.is_ready() {
            downsampling.flush(writer, key);
        }
    }
    for (key, mut downsampling) in pending {
        downsampling.flush(writer, key);
    }
    order_events(writer, effects);
    Ok(())
}

pub(super) fn delete(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (from, to) = request::ends(args[2], args[3])?;
    let ends = |series: &Series| series.rules.first().and_then(|_| series.visible_ends(from, to));
    if dialect_of(writer.keyspace()) == Dialect::Module
        && let Some((first, last)) = existing(&writer.reader(), args[1]).ok().and_then(ends)
    {
        verify_rules(writer, args[1], Some(SampleChange::Remove(first, last)));
    }
    let mut removed = 0;
    let mut downsampling = Downsampling::new(writer);
    change(writer, args[1], "ts.del", &args[2..], |series| {
        removed = downsampling.remove(series, from, to);
        removed > 0
    })?;
    downsampling.flush(writer, args[1]);
    if removed == 0 && dialect_of(writer.keyspace()) == Dialect::Module {
        writer.notify("ts.del", args[1]);
    }
    out.count(removed);
    Ok(())
}

/// A sample on its way into a series.
struct Addition<'a> {
    /// The key, and the arguments behind it.
    args: Args<'a>,
    event: &'static str,
    sample: Sample,
    /// Without them, the series must exist.
    options: Option<&'a Options<'a>>,
    is_increment: bool,
}

impl Addition<'_> {
    fn answer(&self, writer: &mut Writer<'_>, out: &mut dyn Sink) -> Outcome {
        if let Some(options) = self.options {
            policy::create_with_rules(writer, self.args[0], options)?;
        }
        let effects = writer.keyspace().effects();
        let mut downsampling = Downsampling::new(writer);
        out.int(self.run(writer, &mut downsampling)?.cast_signed());
        downsampling.flush(writer, self.args[0]);
        order_events(writer, effects);
        Ok(())
    }

    /// Returns the timestamp for the reply.
    fn run(&self, writer: &mut Writer<'_>, downsampling: &mut Downsampling) -> Result<u64, Error> {
        self.attempt(writer, downsampling, false)
    }

    fn attempt(
        &self,
        writer: &mut Writer<'_>,
        downsampling: &mut Downsampling,
        is_verified: bool,
    ) -> Result<u64, Error> {
        let mut time = self.sample.time;
        let mut needs_verifying = false;
        let dialect = dialect_of(writer.keyspace());
        writer.try_change(writer.key(self.args[0]), self.event, &self.args[1..], |form, data, rules| {
            if let (None, Some(options)) = (form, self.options) {
                *data = options.series(&rules.limits.series).into();
            }
            let series = Series::of_mut(data).ok_or_else(|| match dialect {
                Dialect::Module if self.is_increment => wrong_type(dialect),
                _ => NO_SERIES,
            })?;
            let (value, newest) = (self.value(series)?, series.samples.newest());
            if let Some(newest) = newest.filter(|newest| self.is_ignored(series, *newest, value)) {
                time = newest.time;
                return Ok(None);
            }
            if !is_verified && downsampling.needs_verifying(series, time) {
                needs_verifying = true;
                return Ok(None);
            }
            downsampling.put(series, Sample { time, value });
            Ok(Some(Encoding::Series))
        })?;
        if needs_verifying {
            downsampling.flush(writer, self.args[0]);
            verify_rules(writer, self.args[0], Some(SampleChange::Put(time)));
            return self.attempt(writer, downsampling, true);
        }
        Ok(time)
    }

    fn policy(&self, series: &Series) -> Duplicate {
        self.options.and_then(|options| options.on_duplicate).unwrap_or(series.on_duplicate)
    }

    /// The value that the timestamp gets.
    fn value(&self, series: &Series) -> Result<f64, Error> {
        let Sample { time, value } = self.sample;
        let value = match series.samples.newest().unwrap_or_default() {
            newest if self.is_increment && time < newest.time => return Err(BACKWARDS),
            newest if self.is_increment && newest.value.is_nan() => {
                return Err(Error::new("ERR TSDB: cannot increment/decrement NaN value"));
            }
            newest if self.is_increment => newest.value + value,
            newest if time > newest.time => value,
            _ if time < series.floor() => return Err(TOO_OLD),
            _ => match series.samples.range(time, time).next() {
                Some(old) => self.policy(series).merge(old.value, value).ok_or(BLOCKED)?,
                None => value,
            },
        };
        if value.is_infinite() { Err(BAD_VALUE) } else { Ok(value) }
    }

    fn is_ignored(&self, series: &Series, newest: Sample, value: f64) -> bool {
        self.policy(series) == Duplicate::Last
            && series.source.is_none()
            && self.sample.time.checked_sub(newest.time).is_some_and(|ms| ms <= series.ignore.0)
            && (value - newest.value).abs() <= series.ignore.1
    }
}

fn sample(writer: &Writer<'_>, time: &[u8], value: &[u8]) -> Result<Sample, Error> {
    let dialect = dialect_of(writer.keyspace());
    let magnitude = match value {
        [b'-' | b'+', rest @ ..] if dialect == Dialect::Module => rest,
        _ => value,
    };
    let value = finite(value, dialect).or_else(|| magnitude.eq_ignore_ascii_case(b"nan").then_some(f64::NAN));
    Ok(Sample { value: value.ok_or(BAD_VALUE)?, time: timestamp(writer, time)? })
}

fn finite(text: &[u8], dialect: Dialect) -> Option<f64> {
    let mut value = double::parse(text);
    // The module rounds a number that is too small to zero.
    if value.is_none() && dialect == Dialect::Module && matches!(text, [b'-' | b'0'..=b'9', ..]) {
        value = double::parse_any(text);
    }
    value.filter(|value| value.is_finite())
}

fn timestamp(writer: &Writer<'_>, text: &[u8]) -> Result<u64, Error> {
    match number::parse(text) {
        Some(time @ 0..) => Ok(time.cast_unsigned()),
        Some(_) => Err(Error::new("ERR TSDB: invalid timestamp, must be a nonnegative integer")),
        None if text == b"*" => Ok(writer.wall_ms().min(MAX_TIME)),
        None => Err(Error::new("ERR TSDB: invalid timestamp")),
    }
}
