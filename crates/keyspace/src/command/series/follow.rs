//! TS.READ: returns the samples since a timestamp, or blocks until there are enough of them.

use super::reply::{self, Room};
use super::request::Request;
use super::{next, unsigned};
use crate::keyspace::waiters::Condition;
use crate::value::ValueRef;
use crate::value::series::query::Query;
use crate::value::series::{MAX_TIME, Series};
use crate::{Args, Error, Feature, FeatureLevel, Outcome, Reader, Sink, Writer};

/// Most samples that TS.READ with BLOCK waits for or returns, because every replica runs it in the log.
pub(crate) const MAX_AWAITED: usize = 10_000;

const CANNOT_BLOCK: Error = Error::new(
    "TSDB: blocking TS.READ (with BLOCK) is not allowed inside MULTI, EVAL, or a deny-blocking context",
);

/// The arguments of TS.READ.
struct Cursor {
    query: Query,
    /// With BLOCK: the number of samples to wait for.
    awaited: Option<usize>,
}

/// What is wrong with the arguments.
#[derive(Clone, Copy)]
enum Invalid {
    Timestamp,
    Timeout,
    MinCount,
    MaxCount,
    MissingTimeout,
    MissingCount,
    UnknownOption,
    AboveMaxCount,
    AboveLimit,
}

impl Invalid {
    fn error(self, reader: &Reader<'_>) -> Error {
        if !reader.keyspace().rules.level.supports(Feature::Redis86) {
            return self.error_at_level_2();
        }
        match self {
            Invalid::Timestamp => Error::new("TSDB: invalid timestamp"),
            Invalid::Timeout => Error::new("TSDB: BLOCK milliseconds must be a non-negative integer"),
            Invalid::MinCount => Error::new("TSDB: BLOCK min_count must be a positive integer"),
            Invalid::MaxCount => Error::new("TSDB: MAX_COUNT must be a positive integer"),
            Invalid::MissingTimeout | Invalid::MissingCount | Invalid::UnknownOption => {
                Error::wrong_arity("ts.read")
            }
            Invalid::AboveMaxCount => Error::new("TSDB: BLOCK min_count must be <= MAX_COUNT"),
            Invalid::AboveLimit => Error::owned(format!("TSDB: BLOCK min_count must be <= {MAX_AWAITED}")),
        }
    }

    fn error_at_level_2(self) -> Error {
        Error::new(match self {
            Invalid::Timestamp => "ERR TSDB: invalid timestamp",
            Invalid::Timeout | Invalid::MissingTimeout => {
                "ERR TSDB: BLOCK milliseconds must be a non-negative integer"
            }
            Invalid::MinCount | Invalid::MaxCount | Invalid::MissingCount => {
                "ERR TSDB: min_count and max_count must be positive integers"
            }
            Invalid::UnknownOption => "ERR TSDB: wrong parameters",
            Invalid::AboveMaxCount | Invalid::AboveLimit => {
                "ERR TSDB: min_count must be at most max_count, and at most 10000"
            }
        })
    }
}

impl Cursor {
    fn parse(args: Args<'_>, series: Option<&Series>) -> Result<Cursor, Invalid> {
        let [_, _, start, options @ ..] = args else { return Err(Invalid::Timestamp) };
        let newest = series.and_then(|series| series.samples.newest());
        let from = match *start {
            b"-" => 0,
            b"+" => newest.map_or(0, |newest| newest.time),
            b"$" => newest.map_or(0, |newest| newest.time + 1),
            time => unsigned(time).ok_or(Invalid::Timestamp)?,
        };
        let count = |rest: &mut Args<'_>, invalid: Invalid| {
            let count = unsigned(next(rest).ok_or(Invalid::MissingCount)?);
            count.filter(|count| *count > 0).map(|count| count as usize).ok_or(invalid)
        };
        let mut query = Query::new(from, MAX_TIME);
        let mut awaited = None;
        let mut rest = options;
        while let Some(word) = next(&mut rest) {
            match word.to_ascii_lowercase().as_slice() {
                b"max_count" => query.count = query.count.min(count(&mut rest, Invalid::MaxCount)?),
                b"block" if awaited.is_none() => {
                    unsigned(next(&mut rest).ok_or(Invalid::MissingTimeout)?).ok_or(Invalid::Timeout)?;
                    awaited = Some(count(&mut rest, Invalid::MinCount)?);
                }
                _ => return Err(Invalid::UnknownOption),
            }
        }
        match awaited {
            Some(count) if count > query.count => return Err(Invalid::AboveMaxCount),
            Some(count) if count > MAX_AWAITED => return Err(Invalid::AboveLimit),
            Some(_) => query.count = query.count.min(MAX_AWAITED),
            None => {}
        }
        Ok(Cursor { query, awaited })
    }
}

/// Answers TS.READ. With `needs_count` and too few samples, returns its first timestamp instead.
fn try_read(
    reader: &Reader<'_>,
    args: Args<'_>,
    needs_count: bool,
    out: &mut dyn Sink,
) -> Result<Option<u64>, Error> {
    let series = reader.get(args[1]).map(|record| record.value.series()).transpose()?;
    let Cursor { query, awaited } = Cursor::parse(args, series).map_err(|invalid| invalid.error(reader))?;
    let from = query.from;
    let rows =
        series.map(|series| Request::of(query).run(reader, (args[1], series), 0, &mut Room::of(reader)));
    let rows = rows.transpose()?.unwrap_or_default();
    if needs_count && from <= MAX_TIME && awaited.is_some_and(|awaited| rows.times.len() < awaited) {
        return Ok(Some(from));
    }
    reply::rows(&rows, out);
    Ok(None)
}

pub(super) fn read(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    try_read(reader, args, false, out).map(drop)
}

pub(super) fn wait(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let may_wait = writer.context().may_wait;
    // From level 3 on, a blocked command runs again only to reply: see `condition`.
    let needs_count =
        if writer.rules().level.supports(Feature::Redis86) { !writer.has_waited() } else { may_wait };
    let Some(from) = try_read(&writer.reader(), args, needs_count, out)? else { return Ok(()) };
    if !may_wait {
        return Err(CANNOT_BLOCK);
    }
    let mut waiting: Vec<Vec<u8>> = args.iter().map(|arg| arg.to_vec()).collect();
    waiting[2] = from.to_string().into_bytes();
    writer.wait(args, Some(waiting), out)
}

/// What a blocked TS.READ waits for.
pub(crate) fn condition(args: Args<'_>) -> Option<Condition> {
    let Cursor { query, awaited } = Cursor::parse(args, None).ok()?;
    Some(Condition::Samples { count: awaited?, from: query.from })
}

/// Replaces the start of TS.READ by the timestamp that it stands for now.
pub(in crate::command) fn resolve_start(
    reader: &Reader<'_>,
    args: Args<'_>,
    resolved: &mut [Vec<u8>],
) -> Outcome {
    let series = reader.peek(args[1]).map(|record| record.value.series()).transpose()?;
    let from = Cursor::parse(args, series).map_err(|invalid| invalid.error(reader))?.query.from;
    if from <= MAX_TIME {
        resolved[2] = from.to_string().into_bytes();
    }
    Ok(())
}

pub(super) fn may_wait(args: Args<'_>) -> bool {
    args[3..].iter().any(|word| word.eq_ignore_ascii_case(b"block"))
}

/// The arguments by which a waiting TS.READ returns the samples that it has. They are fewer than any MAX_COUNT.
pub(crate) fn without_wait(args: &[Vec<u8>]) -> Vec<Vec<u8>> {
    args.iter().take(3).cloned().collect()
}

pub(super) fn work(value: ValueRef<'_>, args: Args<'_>) -> Option<usize> {
    let series = value.series().ok()?;
    Some(Cursor::parse(args, Some(series)).ok()?.query.work(series))
}
