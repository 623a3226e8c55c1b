//! The arguments of the commands that read ranges.

use super::reply::Room;
use super::{WRONG_PARAMETERS, named, next, number, rules, unknown_word, unsigned, until};
use crate::argv::lowercase;
use crate::value::double;
use crate::value::series::aggregate::{Aggregator, Grid};
use crate::value::series::query::{Buckets, Query, Rows};
use crate::value::series::{Dialect, MAX_TIME, Series};
use crate::{Args, Error, Outcome, Reader};
use std::ops::Range;

/// Most aggregators for one series.
const MAX_AGGREGATORS: usize = 16;
/// Most timestamps of FILTER_BY_TS.
const MAX_TIMESTAMPS: usize = 128;

const BAD_AGGREGATION: Error = Error::new("ERR TSDB: Couldn't parse AGGREGATION");

/// A query for one or more series.
pub(super) struct Request {
    pub(super) query: Query,
    pub(super) with_latest: bool,
    /// A list for each key of the command, or one for all series; empty lists without AGGREGATION.
    pub(super) aggregators: Vec<Vec<Aggregator>>,
}

impl Request {
    pub(super) fn of(query: Query) -> Request {
        Request { query, with_latest: false, aggregators: vec![Vec::new()] }
    }

    /// Parses the two ends of a range and its options. AGGREGATION has `lists` lists.
    pub(super) fn parse(
        args: Args<'_>,
        lists: usize,
        is_reverse: bool,
        dialect: Dialect,
    ) -> Result<Request, Error> {
        Request::parse_with(args, lists, is_reverse, dialect, &mut |_, _| unknown_word(dialect))
    }

    /// Like [`parse`](Self::parse). `other` gets each other word in lower case, and takes its arguments.
    pub(super) fn parse_with<'a>(
        args: Args<'a>,
        lists: usize,
        is_reverse: bool,
        dialect: Dialect,
        other: &mut dyn FnMut(&[u8], &mut Args<'a>) -> Outcome,
    ) -> Result<Request, Error> {
        let (&[start, end], mut rest) = args.split_first_chunk().ok_or(WRONG_PARAMETERS)?;
        let ((from, to), rest) = (ends(start, end)?, &mut rest);
        let (mut query, mut aggregators) =
            (Query { is_reverse, ..Query::new(from, to) }, vec![Vec::new(); lists]);
        let (mut bucket_ms, mut align, mut place, mut with_empty, mut with_latest) =
            (None, None, None, false, false);
        while let Some(word) = next(rest) {
            match lowercase(word).as_slice() {
                b"latest" => with_latest = true,
                b"empty" => with_empty = true,
                b"count" => query.count = count(rest)?,
                b"filter_by_ts" => query.times = Some(timestamps(rest)?),
                b"filter_by_value" => query.values = Some(values(rest)?),
                b"align" => align = Some(next(rest).unwrap_or_default()),
                b"buckettimestamp" => place = Some(next(rest).unwrap_or_default()),
                b"aggregation" => {
                    let given = rest.iter().position(|word| number::parse(word).is_some());
                    if dialect == Dialect::Module && lists > 1 && given.is_some_and(|given| given != lists) {
                        return Err(Error::new(
                            "ERR TSDB: the number of AGGREGATION arguments must be equal to numkeys",
                        ));
                    }
                    let names = rest.split_off(..lists).ok_or(BAD_AGGREGATION)?;
                    bucket_ms = Some(duration(next(rest).ok_or(BAD_AGGREGATION)?)?);
                    aggregators = names.iter().map(|names| list(names)).collect::<Result<_, _>>()?;
                }
                word => other(word, rest)?,
            }
        }
        if let Some(duration) = bucket_ms {
            let grid = Grid { duration, align: align.map_or(Ok(0), |word| alignment(word, start, end))? };
            query.buckets =
                Some(Buckets { grid, before_end: before_end(place.unwrap_or(b"-"), duration)?, with_empty });
        } else if align.is_some() {
            return Err(Error::new("ERR TSDB: ALIGN parameter can only be used with AGGREGATION"));
        } else if with_empty && dialect == Dialect::Level2 {
            return Err(Error::new(
                "ERR TSDB: EMPTY flag should be the 3rd or 5th flag after AGGREGATION flag",
            ));
        } else if place.is_some() && dialect == Dialect::Level2 {
            return Err(Error::new(
                "ERR TSDB: BUCKETTIMESTAMP flag should be the 3rd or 4th flag after AGGREGATION flag",
            ));
        }
        Ok(Request { query, with_latest, aggregators })
    }

    /// Number of values in a row for a list of aggregators.
    pub(super) fn width(&self, list: usize) -> usize {
        self.aggregators[list].len().max(1)
    }

    /// Whether the request has EMPTY, so that a few samples can give any number of rows.
    pub(super) fn fills_gaps(&self) -> bool {
        self.query.buckets.is_some_and(|buckets| buckets.with_empty)
    }

    /// Takes the room for the rows that EMPTY gives a series, without building them. Returns the numbers of their buckets.
    pub(super) fn reserve(
        &self,
        reader: &Reader<'_>,
        (key, series): (&[u8], &Series),
        list: usize,
        room: &mut Room,
    ) -> Result<Range<u64>, Error> {
        let view = rules::view(reader, key, series, self.with_latest);
        let buckets = self.query.filled_buckets(&view).unwrap_or_default();
        room.take_rows(self.query.count.min((buckets.end - buckets.start) as usize), self.width(list))?;
        Ok(buckets)
    }

    /// The rows of a series.
    pub(super) fn run(
        &self,
        reader: &Reader<'_>,
        (key, series): (&[u8], &Series),
        list: usize,
        room: &mut Room,
    ) -> Result<Rows, Error> {
        let view = rules::view(reader, key, series, self.with_latest);
        room.expect_rows(self.query.max_rows(view.series), self.width(list))?;
        let rows = self.query.run(&view, &self.aggregators[list], room.rows(self.width(list)) + 1);
        room.take_rows(rows.times.len(), self.width(list))?;
        Ok(rows)
    }

    pub(super) fn work(&self, reader: &Reader<'_>, key: &[u8], series: &Series) -> usize {
        self.query.work(series).saturating_add(if self.with_latest {
            rules::work_of_latest(reader, key, series)
        } else {
            0
        })
    }
}

pub(super) fn ends(from: &[u8], to: &[u8]) -> Result<(u64, u64), Error> {
    let from =
        if from == b"-" { 0 } else { unsigned(from).ok_or(Error::new("ERR TSDB: wrong fromTimestamp"))? };
    Ok((
        from,
        if to == b"+" { MAX_TIME } else { unsigned(to).ok_or(Error::new("ERR TSDB: wrong toTimestamp"))? },
    ))
}

pub(super) fn duration(text: &[u8]) -> Result<u64, Error> {
    match number::parse(text).ok_or(BAD_AGGREGATION)? {
        ms @ 1.. => Ok(ms.cast_unsigned()),
        _ => Err(Error::new("ERR TSDB: bucketDuration must be greater than zero")),
    }
}

pub(super) fn aggregator(name: &[u8]) -> Result<Aggregator, Error> {
    named(&Aggregator::ALL, name).ok_or(Error::new("ERR TSDB: Unknown aggregation type"))
}

pub(super) fn list(names: &[u8]) -> Result<Vec<Aggregator>, Error> {
    let parse = |(at, name): (usize, &[u8])| match name {
        _ if at >= MAX_AGGREGATORS => Err(Error::new("ERR TSDB: Too many aggregation types")),
        [] => Err(Error::new("ERR TSDB: Empty aggregation type in list")),
        name => aggregator(name),
    };
    names.split(|byte| *byte == b',').enumerate().map(parse).collect()
}

fn count(rest: &mut Args<'_>) -> Result<usize, Error> {
    match number::parse(next(rest).ok_or(Error::new("ERR TSDB: COUNT argument is missing"))?) {
        Some(count @ 1..) => Ok(count as usize),
        Some(_) => Err(Error::new("ERR TSDB: Invalid COUNT value")),
        None => Err(Error::new("ERR TSDB: Couldn't parse COUNT")),
    }
}

fn timestamps(rest: &mut Args<'_>) -> Result<Vec<u64>, Error> {
    let mut times: Vec<u64> =
        until(rest, |word| unsigned(word).is_none()).iter().filter_map(|word| unsigned(word)).collect();
    times.sort_unstable();
    match times.len() {
        0 => Err(Error::new("ERR TSDB: FILTER_BY_TS one or more arguments are missing")),
        1..=MAX_TIMESTAMPS => Ok(times),
        _ => Err(Error::owned(format!("ERR TSDB: FILTER_BY_TS takes at most {MAX_TIMESTAMPS} timestamps"))),
    }
}

fn values(rest: &mut Args<'_>) -> Result<std::ops::RangeInclusive<f64>, Error> {
    let ends = rest
        .split_off(..2)
        .ok_or(Error::new("ERR TSDB: FILTER_BY_VALUE one or more arguments are missing"))?;
    let min = double::parse(ends[0]).ok_or(Error::new("ERR TSDB: Couldn't parse MIN"))?;
    Ok(min..=double::parse(ends[1]).ok_or(Error::new("ERR TSDB: Couldn't parse MAX"))?)
}

fn alignment(word: &[u8], start: &[u8], end: &[u8]) -> Result<u64, Error> {
    let (time, error) = match lowercase(word).as_slice() {
        b"-" | b"start" => {
            (start, "ERR TSDB: start alignment can only be used with explicit start timestamp")
        }
        b"+" | b"end" => (end, "ERR TSDB: end alignment can only be used with explicit end timestamp"),
        _ => (word, "ERR TSDB: unknown ALIGN parameter"),
    };
    unsigned(time).ok_or(Error::new(error))
}

fn before_end(place: &[u8], duration: u64) -> Result<u64, Error> {
    match lowercase(place).as_slice() {
        b"-" | b"start" | b"low" => Ok(duration),
        b"~" | b"mid" => Ok(duration.div_ceil(2)),
        b"+" | b"end" | b"high" => Ok(0),
        _ => Err(Error::new("ERR TSDB: unknown BUCKETTIMESTAMP parameter")),
    }
}
