//! The commands that create series and change their samples.

use super::options::Options;
use super::rules::{self, Stale};
use super::{MISSING, number, request};
use crate::value::series::{Duplicate, MAX_TIME, Sample, Series};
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
    let (options, key) = (Options::parse(&args[2..])?, writer.key(args[1]));
    if writer.contains(key) {
        return Err(Error::new("ERR TSDB: key already exists"));
    }
    writer.named("ts.create").put_as(key, Encoding::Series, options.series().into(), None);
    out.ok();
    Ok(())
}

pub(super) fn alter(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let options = Options::parse(&args[2..])?;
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
    writer.try_change(writer.key(key), event, detail, |form, data, _| {
        form.ok_or(MISSING)?;
        Ok(edit(Series::of_mut(data).ok_or(Error::WRONG_TYPE)?).then_some(Encoding::Series))
    })?;
    Ok(())
}

pub(super) fn add(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (sample, options) = (sample(writer, args[2], args[3])?, Options::parse(&args[4..])?);
    Addition { args: &args[1..], event: "ts.add", sample, options: Some(&options), is_increment: false }
        .answer(writer, out)
}

pub(super) fn increment<const SIGN: i8>(
    writer: &mut Writer<'_>,
    args: Args<'_>,
    out: &mut dyn Sink,
) -> Outcome {
    let value = finite(args[2]).ok_or(Error::new("ERR TSDB: invalid increase/decrease value"))?;
    let options = Options::parse(&args[3..])?;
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
    let mut stale = BTreeMap::<&[u8], Stale>::new();
    out.array(triples.len());
    for args @ [key, time, value] in triples {
        let addition =
            |sample: Sample| Addition { args, event: "ts.add", sample, options: None, is_increment: false };
        match sample(writer, time, value)
            .and_then(|it| addition(it).run(writer, stale.entry(key).or_default()))
        {
            Ok(time) => out.int(time.cast_signed()),
            Err(error) => out.error(error.text()),
        }
    }
    stale.into_iter().for_each(|(key, stale)| rules::downsample(writer, key, &stale));
    Ok(())
}

pub(super) fn delete(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (from, to) = request::ends(args[2], args[3])?;
    let (mut removed, mut stale) = (0, Stale::default());
    change(writer, args[1], "ts.del", &args[2..], |series| {
        let mut times = series.samples.range(from.max(series.floor()), to).map(|sample| sample.time);
        let (Some(first), last) = (times.next(), times.next_back()) else { return false };
        drop(times);
        removed = series.remove(from, to);
        stale.removed(series, first, last.unwrap_or(first));
        true
    })?;
    rules::downsample(writer, args[1], &stale);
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
        let mut stale = Stale::default();
        out.int(self.run(writer, &mut stale)?.cast_signed());
        rules::downsample(writer, self.args[0], &stale);
        Ok(())
    }

    /// Returns the timestamp for the reply.
    fn run(&self, writer: &mut Writer<'_>, stale: &mut Stale) -> Result<u64, Error> {
        let mut time = self.sample.time;
        writer.try_change(writer.key(self.args[0]), self.event, &self.args[1..], |form, data, _| {
            if let (None, Some(options)) = (form, self.options) {
                *data = options.series().into();
            }
            let series = Series::of_mut(data).ok_or(NO_SERIES)?;
            let (value, newest) = (self.value(series)?, series.samples.newest());
            if let Some(newest) = newest.filter(|newest| self.is_ignored(series, *newest, value)) {
                time = newest.time;
                return Ok(None);
            }
            // Stale buckets still need their samples.
            if stale.is_empty() {
                series.trim();
            }
            series.put(Sample { time, value });
            stale.added(series, time, newest);
            Ok(Some(Encoding::Series))
        })?;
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
    let value = finite(value).or_else(|| value.eq_ignore_ascii_case(b"nan").then_some(f64::NAN));
    Ok(Sample { value: value.ok_or(BAD_VALUE)?, time: timestamp(writer, time)? })
}

fn finite(text: &[u8]) -> Option<f64> {
    double::parse(text).filter(|value| value.is_finite())
}

fn timestamp(writer: &Writer<'_>, text: &[u8]) -> Result<u64, Error> {
    match number::parse(text) {
        Some(time @ 0..) => Ok(time.cast_unsigned()),
        Some(_) => Err(Error::new("ERR TSDB: invalid timestamp, must be a nonnegative integer")),
        None if text == b"*" => Ok(writer.now_ms().min(MAX_TIME)),
        None => Err(Error::new("ERR TSDB: invalid timestamp")),
    }
}
