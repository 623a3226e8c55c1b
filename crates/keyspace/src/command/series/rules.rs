//! Rules that downsample one series into another.
//!
//! Contract: a destination changes in the same command as its source. A rule counts while both series name each other, and in a cluster have
//! one slot. So a series can expire, or be removed or copied, without a change of the other.

use super::write::change;
use super::{MISSING, request, unsigned};
use crate::command::work;
use crate::value::series::aggregate::{Aggregator, Grid};
use crate::value::series::query::View;
use crate::value::series::{MAX_RULES, MAX_TIME, Rule, Sample, Series};
use crate::{Args, Error, Outcome, Reader, Sink, Writer, slot_of};
use std::collections::BTreeSet;

pub(super) fn create(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if args.len() > 7 || !args[3].eq_ignore_ascii_case(b"aggregation") {
        return Err(Error::wrong_arity("ts.createrule"));
    }
    let (duration, aggregator) = (request::duration(args[5])?, request::aggregator(args[4])?);
    let align = args.get(6).map_or(Some(0), |text| unsigned(text));
    let grid = Grid { duration, align: align.ok_or(Error::new("ERR TSDB: Couldn't parse alignTimestamp"))? };
    let mut rules = admit(&writer.reader(), args[1], args[2])?;
    change(writer, args[1], "ts.createrule:src", &args[2..], |source| {
        let since = source.samples.newest().map_or(0, |newest| newest.time + 1);
        rules.push(Rule { destination: args[2].to_vec(), aggregator, grid, since });
        (source.rules, source.source) = (rules, None);
        true
    })?;
    set_source(writer, args[2], "ts.createrule:dest", Some(args[1]))?;
    out.ok();
    Ok(())
}

/// Checks that two series may get a rule. Returns the other rules of the source.
fn admit(reader: &Reader<'_>, from: &[u8], to: &[u8]) -> Result<Vec<Rule>, Error> {
    if from == to {
        return Err(Error::new("ERR TSDB: the source key and destination key should be different"));
    }
    let (source, destination) = (existing(reader, from)?, existing(reader, to)?);
    let rules: Vec<Rule> = rules_of(reader, from, source).cloned().collect();
    if source_of(reader, from, source).is_some() {
        Err(Error::new("ERR TSDB: the source key already has a source rule"))
    } else if rules_of(reader, to, destination).next().is_some() {
        Err(Error::new("ERR TSDB: the destination key already has a dst rule"))
    } else if source_of(reader, to, destination).is_some() {
        Err(Error::new("ERR TSDB: the destination key already has a src rule"))
    } else if rules.len() >= MAX_RULES {
        Err(Error::owned(format!("ERR TSDB: a series has at most {MAX_RULES} rules")))
    } else {
        Ok(rules)
    }
}

pub(super) fn delete(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let reader = writer.reader();
    if !rules_of(&reader, args[1], existing(&reader, args[1])?).any(|rule| rule.destination == args[2]) {
        return Err(Error::new("ERR TSDB: compaction rule does not exist"));
    }
    remove_rule(writer, args[1], args[2])?;
    set_source(writer, args[2], "ts.deleterule:dest", None)?;
    out.ok();
    Ok(())
}

fn remove_rule(writer: &mut Writer<'_>, key: &[u8], destination: &[u8]) -> Outcome {
    change(writer, key, "ts.deleterule:src", &[destination], |source| {
        source.rules.retain(|rule| rule.destination != destination);
        true
    })
}

fn set_source(writer: &mut Writer<'_>, key: &[u8], event: &'static str, source: Option<&[u8]>) -> Outcome {
    change(writer, key, event, source.as_slice(), |destination| {
        (destination.rules, destination.source) = (Vec::new(), source.map(<[u8]>::to_vec));
        true
    })
}

/// Keeps the rules of a key that has got another name, if it is a series.
pub(crate) fn renamed(writer: &mut Writer<'_>, old: &[u8], new: &[u8]) -> Outcome {
    let reader = writer.reader();
    let Ok(series) = existing(&reader, new) else { return Ok(()) };
    let destinations: Vec<Vec<u8>> =
        rules_of(&reader, old, series).map(|rule| rule.destination.clone()).collect();
    if let Some(source) = source_of(&reader, old, series).and(series.source.clone()) {
        change(writer, &source, "ts.alter", &[old, new], |source| {
            source.rules.retain(|rule| rule.destination != new);
            source
                .rules
                .iter_mut()
                .filter(|rule| rule.destination == old)
                .for_each(|rule| rule.destination = new.to_vec());
            true
        })?;
    }
    destinations.iter().try_for_each(|key| set_source(writer, key, "ts.alter", Some(new)))
}

/// A series, without counting a use of its key.
pub(super) fn existing<'r>(reader: &'r Reader<'_>, key: &[u8]) -> Result<&'r Series, Error> {
    reader.peek(key).ok_or(MISSING)?.value.series()
}

/// The series `other`, if a rule may link it with `key`.
fn partner<'r>(reader: &'r Reader<'_>, key: &[u8], other: &[u8]) -> Option<&'r Series> {
    let may_link = key != other && (reader.context().owns.is_none() || slot_of(key) == slot_of(other));
    may_link.then(|| existing(reader, other).ok())?
}

fn counts(reader: &Reader<'_>, key: &[u8], rule: &Rule) -> bool {
    partner(reader, key, &rule.destination).is_some_and(|it| it.source.as_deref() == Some(key))
}

/// The rules of a source that count.
pub(super) fn rules_of<'a>(
    reader: &Reader<'_>,
    key: &[u8],
    source: &'a Series,
) -> impl Iterator<Item = &'a Rule> {
    source.rules.iter().filter(move |rule| counts(reader, key, rule))
}

/// The source of a destination, and its rule.
pub(super) fn source_of<'r>(
    reader: &'r Reader<'_>,
    key: &[u8],
    destination: &Series,
) -> Option<(&'r Series, &'r Rule)> {
    let source = partner(reader, key, destination.source.as_ref()?)?;
    Some((source, source.rules.iter().find(|rule| rule.destination == key)?))
}

/// A series as queries see it. `with_latest` adds the open bucket to a destination.
pub(super) fn view<'a>(reader: &Reader<'_>, key: &[u8], series: &'a Series, with_latest: bool) -> View<'a> {
    let source = with_latest.then(|| source_of(reader, key, series)).flatten();
    let latest = source.and_then(|(source, rule)| rule.sample(source, source.samples.newest()?.time));
    let latest =
        latest.filter(|latest| series.samples.newest().is_none_or(|newest| newest.time < latest.time));
    View { series, floor: series.floor(), latest }
}

/// The work of adding the open bucket.
pub(super) fn work_of_latest(reader: &Reader<'_>, key: &[u8], series: &Series) -> usize {
    let source = source_of(reader, key, series);
    source.map_or(0, |(source, rule)| source.samples.work(open_bucket(source, rule), MAX_TIME))
}

/// The start of the bucket that a later sample will close.
fn open_bucket(source: &Series, rule: &Rule) -> u64 {
    source.samples.newest().map_or(0, |newest| rule.grid.bucket(newest.time).start)
}

/// The runs of buckets that the destinations of one source have to get again: the index of a rule, the start of the first bucket, and that of the
/// last. Only these two can have samples.
#[derive(Default)]
pub(super) struct Stale(BTreeSet<(usize, u64, u64)>);

impl Stale {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Notes a sample. `newest` was the newest one before it came.
    pub(super) fn added(&mut self, source: &mut Series, time: u64, newest: Option<Sample>) {
        for index in 0..source.rules.len() {
            match newest {
                Some(newest) if newest.time < time => {
                    self.mark_closed(source, index, newest.time);
                    // The line of a weighted average passes over NaN.
                    if newest.value.is_nan() && source.samples.newest().is_some_and(|it| !it.value.is_nan()) {
                        self.changed(source, index, time, time);
                    }
                }
                _ => {
                    self.changed(source, index, time, time);
                    self.mark_closed(source, index, time);
                }
            }
        }
    }

    /// Notes that the samples from `first` to `last` are gone. The bucket of the newest one that is left is open again.
    pub(super) fn removed(&mut self, source: &mut Series, first: u64, last: u64) {
        let from = source.samples.newest().map_or(first, |newest| newest.time.min(first));
        for index in 0..source.rules.len() {
            self.changed(source, index, from, last);
            let grid = source.rules[index].grid;
            self.0.insert((index, grid.bucket(from).start, grid.bucket(last).start));
        }
    }

    /// The effects of a change of earlier samples, beside that on their own buckets.
    fn changed(&mut self, source: &mut Series, index: usize, from: u64, to: u64) {
        let rule = &mut source.rules[index];
        if from < rule.since {
            rule.since = 0;
        }
        if rule.aggregator == Aggregator::Twa {
            let is_number = |sample: &Sample| !sample.value.is_nan();
            let before =
                from.checked_sub(1).and_then(|to| source.samples.range(source.floor(), to).rfind(is_number));
            let after = source.samples.range(to + 1, MAX_TIME).find(is_number);
            before
                .into_iter()
                .chain(after)
                .for_each(|neighbour| self.mark_closed(source, index, neighbour.time));
        }
    }

    fn mark_closed(&mut self, source: &Series, index: usize, time: u64) {
        let rule = &source.rules[index];
        if (rule.since..open_bucket(source, rule)).contains(&time) {
            let start = rule.grid.bucket(time).start;
            self.0.insert((index, start, start));
        }
    }
}

/// Writes the stale buckets of a source to its destinations, and forgets the rules whose destinations are gone.
pub(super) fn downsample(writer: &mut Writer<'_>, key: &[u8], stale: &Stale) {
    let mut gone = BTreeSet::new();
    for &(index, first, last) in &stale.0 {
        let reader = writer.reader();
        let source = existing(&reader, key).expect("the command has changed it");
        let rule = source.rules[index].clone();
        if !counts(&reader, key, &rule) {
            gone.insert(rule.destination);
            continue;
        }
        let starts = [first].into_iter().chain((last > first).then_some(last));
        let closed = starts.filter(|start| *start < open_bucket(source, &rule));
        let is_long = source.samples.work(first, rule.grid.bucket(last).end) > work::SHORT;
        let samples: Vec<Sample> =
            reader.context().run(is_long, || closed.filter_map(|start| rule.sample(source, start)).collect());
        let numbers = [first, last]
            .into_iter()
            .chain(samples.iter().filter(|it| !it.value.is_nan()).map(|it| it.value.to_bits()));
        let detail: Vec<u8> = numbers.flat_map(u64::to_le_bytes).collect();
        let write = |destination: &mut Series| {
            let floor = destination.floor();
            let mut has_changed = (last > first || samples.is_empty()) && destination.remove(first, last) > 0;
            for sample in samples.iter().filter(|sample| sample.time >= floor) {
                destination.trim();
                destination.put(*sample);
                has_changed = true;
            }
            has_changed
        };
        change(writer, &rule.destination, "ts.add:dest", &[&detail], write).expect("the rule counts");
    }
    gone.iter()
        .for_each(|destination| remove_rule(writer, key, destination).expect("the command has changed it"));
}
