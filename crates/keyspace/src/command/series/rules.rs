//! Rules that downsample one series into another.
//!
//! Contract: a destination changes in the same command as its source. A rule counts while both series name each other, and in a cluster have
//! one slot. So a series can expire, or be removed or copied, without a change of the other.

use super::write::change;
use super::{MISSING, UNANNOUNCED, dialect_of, request, unsigned, wrong_type};
use crate::value::series::aggregate::Grid;
use crate::value::series::query::View;
use crate::value::series::{Dialect, MAX_RULES, MAX_TIME, Rule, Series, level_2};
use crate::{Args, Error, Outcome, Reader, SLOTS, Sink, Slot, Writer, slot_of};

pub(super) fn create(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if args.len() > 7 || !args[3].eq_ignore_ascii_case(b"aggregation") {
        return Err(Error::wrong_arity("ts.createrule"));
    }
    let dialect = dialect_of(writer.keyspace());
    let duration = request::duration(args[5])?;
    if dialect == Dialect::Module && request::list(args[4])?.len() > 1 {
        return Err(Error::new("ERR TSDB: CREATERULE requires exactly one aggregation type"));
    }
    let aggregator = request::aggregator(args[4])?;
    let align = args.get(6).map_or(Some(0), |text| unsigned(text));
    let grid = Grid { duration, align: align.ok_or(Error::new("ERR TSDB: Couldn't parse alignTimestamp"))? };
    let rules = admit(&writer.reader(), args[1], args[2])?;
    change(writer, args[1], "ts.createrule:src", &args[2..], |source| {
        source.rules = rules;
        source.source = None;
        let mut rule = Rule::new(args[2].to_vec(), aggregator, grid);
        rule.since = source.samples.newest().map_or(0, |newest| newest.time + 1);
        match dialect {
            Dialect::Level2 => source.rules.push(rule),
            Dialect::Module => source.resume_rule(rule, None),
        }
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
    remove_rule(writer, args[1], "ts.deleterule:src", args[2])?;
    set_source(writer, args[2], "ts.deleterule:dest", None)?;
    out.ok();
    Ok(())
}

pub(super) fn remove_rule(
    writer: &mut Writer<'_>,
    key: &[u8],
    event: &'static str,
    destination: &[u8],
) -> Outcome {
    change(writer, key, event, &[destination], |source| {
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
    let event = dialect_of(reader.keyspace()).choose("ts.alter", UNANNOUNCED);
    let destinations: Vec<Vec<u8>> =
        rules_of(&reader, old, series).map(|rule| rule.destination.clone()).collect();
    if let Some(source) = source_of(&reader, old, series).and(series.source.clone()) {
        change(writer, &source, event, &[old, new], |source| {
            source.rules.retain(|rule| rule.destination != new);
            source
                .rules
                .iter_mut()
                .filter(|rule| rule.destination == old)
                .for_each(|rule| rule.destination = new.to_vec());
            true
        })?;
    }
    destinations.iter().try_for_each(|key| set_source(writer, key, event, Some(new)))
}

/// A series, without counting a use of its key.
pub(super) fn existing<'r>(reader: &'r Reader<'_>, key: &[u8]) -> Result<&'r Series, Error> {
    reader.peek(key).ok_or(MISSING)?.value.series().map_err(|_| wrong_type(dialect_of(reader.keyspace())))
}

/// The series `other`, if a rule may link it with `key`.
fn partner<'r>(reader: &'r Reader<'_>, key: &[u8], other: &[u8]) -> Option<&'r Series> {
    let may_link = key != other && (reader.context().owns.is_none() || slot_of(key) == slot_of(other));
    may_link.then(|| existing(reader, other).ok())?
}

pub(super) fn counts(reader: &Reader<'_>, key: &[u8], rule: &Rule) -> bool {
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

/// A place in the order of a database's keys: a slot number and a hash.
pub type KeyPosition = (u16, u64);

/// Calls `found` with the source and the destination of each rule that cluster mode would stop. It looks at `keys`
/// keys, and returns where to continue. The reader must be that of standalone mode.
pub fn find_cross_slot_rules(
    reader: &Reader<'_>,
    (first, mut from): KeyPosition,
    mut keys: usize,
    found: &mut dyn FnMut(&[u8], &[u8]),
) -> Option<KeyPosition> {
    let mut next = None;
    for slot in (first..SLOTS).filter_map(Slot::new) {
        reader.visit_slot(slot, std::mem::take(&mut from), &mut |hash, key, record| {
            let Some(left) = keys.checked_sub(1) else {
                next = Some((slot.number(), hash));
                return false;
            };
            keys = left;
            let series = record.and_then(|record| record.value.series().ok());
            let rules = series.into_iter().flat_map(|series| rules_of(reader, key, series));
            for rule in rules.filter(|rule| slot_of(&rule.destination) != slot) {
                found(key, &rule.destination);
            }
            true
        });
        if next.is_some() {
            break;
        }
    }
    next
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
    let dialect = dialect_of(reader.keyspace());
    let latest = source.and_then(|(source, rule)| match dialect {
        Dialect::Level2 => level_2::sample(source, rule, source.samples.newest()?.time),
        Dialect::Module => rule.latest(&source.samples),
    });
    let latest =
        latest.filter(|latest| series.samples.newest().is_none_or(|newest| newest.time < latest.time));
    View { series, floor: series.floor(), latest, dialect }
}

/// The work of adding the open bucket.
pub(super) fn work_of_latest(reader: &Reader<'_>, key: &[u8], series: &Series) -> usize {
    /// About the samples that the chunk index leaves to decode.
    const INDEXED: usize = 2048;
    let Some((source, rule)) = source_of(reader, key, series) else { return 0 };
    let samples = source.samples.work(level_2::open_bucket(source, rule), MAX_TIME);
    dialect_of(reader.keyspace()).choose(samples, samples.min(INDEXED))
}
