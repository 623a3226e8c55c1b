//! The commands that read series by their keys.

use super::reply::{self, Room};
use super::request::Request;
use super::{MISSING, WRONG_PARAMETERS, next, rules, unsigned};
use crate::value::ValueRef;
use crate::value::series::query::{Query, Rows};
use crate::value::series::{Duplicate, MAX_TIME, Series};
use crate::{Args, Error, Outcome, Reader, Sink, Writer};

/// Most samples that TS.READ with BLOCK waits for or returns, because every replica runs it in the log.
const MAX_AWAITED: usize = 10_000;

fn series<'r>(reader: &'r Reader<'_>, key: &[u8]) -> Result<&'r Series, Error> {
    reader.get(key).ok_or(MISSING)?.value.series()
}

/// Whether the only option behind the key is given.
fn has_option(args: Args<'_>, option: &[u8]) -> Result<bool, Error> {
    match &args[2..] {
        [] => Ok(false),
        [word] if word.eq_ignore_ascii_case(option) => Ok(true),
        _ => Err(Error::new("ERR TSDB: wrong 3rd argument")),
    }
}

/// The request for the newest sample.
pub(super) fn newest(with_latest: bool) -> Request {
    Request { with_latest, ..Request::of(Query { is_reverse: true, count: 1, ..Query::new(0, MAX_TIME) }) }
}

pub(super) fn get(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (series, request) = (series(reader, args[1])?, newest(has_option(args, b"latest")?));
    reply::row(&request.run(reader, (args[1], series), 0, &mut Room::of(reader))?, 0, out);
    Ok(())
}

pub(super) fn range<const REVERSE: bool>(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (series, request) = (series(reader, args[1])?, Request::parse(&args[2..], 1, REVERSE)?);
    reply::rows(&request.run(reader, (args[1], series), 0, &mut Room::of(reader))?, out);
    Ok(())
}

/// The keys of TS.NRANGE, and the arguments behind them.
fn joined(args: Args<'_>) -> Result<(Args<'_>, Args<'_>), Error> {
    let count = unsigned(args[1])
        .filter(|count| *count > 0)
        .ok_or(Error::new("ERR TSDB: numkeys must be a positive integer"))?;
    args[2..].split_at_checked(count as usize).ok_or(WRONG_PARAMETERS)
}

pub(super) fn join<const REVERSE: bool>(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (keys, rest) = joined(args)?;
    let (request, mut room) = (Request::parse(rest, keys.len(), REVERSE)?, Room::of(reader));
    let run =
        |(list, key): (usize, &&[u8])| request.run(reader, (key, series(reader, key)?), list, &mut room);
    let all = keys.iter().enumerate().map(run).collect::<Result<Vec<Rows>, Error>>()?;
    let all: Vec<&Rows> = all.iter().collect();
    let merged = || reply::merge(&all, REVERSE).take(request.query.count);
    let (len, width) = (merged().count(), (0..keys.len()).map(|list| request.width(list)).sum());
    Room::of(reader).take_rows(len, width)?;
    out.array(len);
    for (time, found) in merged() {
        out.array(2);
        out.int(time.cast_signed());
        out.array(width);
        for list in 0..keys.len() {
            let values = found.binary_search_by_key(&list, |(of, _)| *of).map(|at| found[at].1);
            (0..request.width(list))
                .for_each(|at| reply::value(values.map_or(f64::NAN, |values| values[at]), out));
        }
    }
    Ok(())
}

fn work(reader: &Reader<'_>, keys: Args<'_>, request: Result<Request, Error>) -> usize {
    let of_key =
        |key: &&[u8]| Some(request.as_ref().ok()?.work(reader, key, rules::existing(reader, key).ok()?));
    keys.iter().filter_map(of_key).fold(0, usize::saturating_add).saturating_mul(keys.len())
}

pub(super) fn work_of_get(reader: &Reader<'_>, args: Args<'_>) -> usize {
    if args.len() > 2 { work(reader, &args[1..2], Ok(newest(true))) } else { 0 }
}

pub(super) fn work_of_range(reader: &Reader<'_>, args: Args<'_>) -> usize {
    work(reader, &args[1..2], Request::parse(&args[2..], 1, false))
}

pub(super) fn work_of_join(reader: &Reader<'_>, args: Args<'_>) -> usize {
    joined(args).map_or(0, |(keys, rest)| work(reader, keys, Request::parse(rest, keys.len(), false)))
}

/// The arguments of TS.READ.
struct Cursor {
    query: Query,
    /// With BLOCK: the number of samples to wait for.
    awaited: Option<usize>,
}

impl Cursor {
    fn parse(args: Args<'_>, series: Option<&Series>) -> Result<Cursor, Error> {
        let newest = series.and_then(|series| series.samples.newest());
        let from = match args[2] {
            b"-" => 0,
            b"+" => newest.map_or(0, |newest| newest.time),
            b"$" => newest.map_or(0, |newest| newest.time + 1),
            time => unsigned(time).ok_or(Error::new("ERR TSDB: invalid timestamp"))?,
        };
        let (mut cursor, rest) =
            (Cursor { query: Query::new(from, MAX_TIME), awaited: None }, &mut &args[3..]);
        let count = |rest: &mut Args<'_>| {
            let count = next(rest).and_then(unsigned).filter(|count| *count > 0);
            count
                .map(|count| count as usize)
                .ok_or(Error::new("ERR TSDB: min_count and max_count must be positive integers"))
        };
        while let Some(word) = next(rest) {
            match word.to_ascii_lowercase().as_slice() {
                b"max_count" => cursor.query.count = cursor.query.count.min(count(rest)?),
                b"block" if cursor.awaited.is_none() => {
                    next(rest)
                        .and_then(unsigned)
                        .ok_or(Error::new("ERR TSDB: BLOCK milliseconds must be a non-negative integer"))?;
                    (cursor.awaited, cursor.query.count) =
                        (Some(count(rest)?), cursor.query.count.min(MAX_AWAITED));
                }
                _ => return Err(WRONG_PARAMETERS),
            }
        }
        if cursor.awaited.is_some_and(|awaited| awaited > cursor.query.count) {
            return Err(Error::owned(format!(
                "ERR TSDB: min_count must be at most max_count, and at most {MAX_AWAITED}"
            )));
        }
        Ok(cursor)
    }
}

/// Answers TS.READ. If it may wait and has too few samples, returns its first timestamp instead.
fn try_read(
    reader: &Reader<'_>,
    args: Args<'_>,
    may_wait: bool,
    out: &mut dyn Sink,
) -> Result<Option<u64>, Error> {
    let series = reader.get(args[1]).map(|record| record.value.series()).transpose()?;
    let Cursor { query, awaited } = Cursor::parse(args, series)?;
    let from = query.from;
    let rows =
        series.map(|series| Request::of(query).run(reader, (args[1], series), 0, &mut Room::of(reader)));
    let rows = rows.transpose()?.unwrap_or_default();
    if may_wait && from <= MAX_TIME && awaited.is_some_and(|awaited| rows.times.len() < awaited) {
        return Ok(Some(from));
    }
    reply::rows(&rows, out);
    Ok(None)
}

pub(super) fn read(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    try_read(reader, args, false, out).map(drop)
}

pub(super) fn wait(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if let Some(from) = try_read(&writer.reader(), args, writer.context().may_wait, out)? {
        let mut args: Vec<Vec<u8>> = args.iter().map(|arg| arg.to_vec()).collect();
        args[2] = from.to_string().into_bytes();
        writer.wait(Some(args), out);
    }
    Ok(())
}

/// Replaces the start of TS.READ by the timestamp that it stands for now.
pub(in crate::command) fn resolve_start(
    reader: &Reader<'_>,
    args: Args<'_>,
    resolved: &mut [Vec<u8>],
) -> Outcome {
    let series = reader.peek(args[1]).map(|record| record.value.series()).transpose()?;
    let from = Cursor::parse(args, series)?.query.from;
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

pub(super) fn work_of_read(value: ValueRef<'_>, args: Args<'_>) -> Option<usize> {
    let series = value.series().ok()?;
    Some(Cursor::parse(args, Some(series)).ok()?.query.work(series))
}

pub(super) fn work_of_info(value: ValueRef<'_>, args: Args<'_>) -> Option<usize> {
    value.series().ok().filter(|_| args.len() == 2).map(|series| series.samples.work(0, series.floor()))
}

pub(super) fn info(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (key, series, is_debug) = (args[1], series(reader, args[1])?, has_option(args, b"debug")?);
    out.map(if is_debug { 16 } else { 14 });
    let figures = [
        ("totalSamples", series.len() as u64),
        ("memoryUsage", series.size_at(reader.keyspace().rules.level) as u64),
        ("firstTimestamp", series.samples.range(series.floor(), MAX_TIME).next().unwrap_or_default().time),
        ("lastTimestamp", series.samples.newest().unwrap_or_default().time),
        ("retentionTime", series.retention_ms),
        ("chunkCount", series.samples.chunk_count().max(1) as u64),
        ("chunkSize", series.packing.chunk_bytes as u64),
    ];
    numbers(&figures, out);
    out.simple("chunkType");
    out.simple(if series.packing.is_plain { "uncompressed" } else { "compressed" });
    out.simple("duplicatePolicy");
    out.simple(Duplicate::ALL[series.on_duplicate as usize].0);
    out.simple("labels");
    reply::labels(series.labels(), out);
    out.simple("sourceKey");
    out.bulk_or_null(rules::source_of(reader, key, series).and(series.source.as_deref()));
    out.simple("rules");
    out.entries(rules::rules_of(reader, key, series).count());
    for rule in rules::rules_of(reader, key, series) {
        reply::item(&rule.destination, 3, out);
        out.int(rule.grid.duration.cast_signed());
        out.simple(&rule.aggregator.name().to_ascii_uppercase());
        out.int(rule.grid.align.cast_signed());
    }
    numbers(&[("ignoreMaxTimeDiff", series.ignore.0)], out);
    out.simple("ignoreMaxValDiff");
    out.double(series.ignore.1);
    if is_debug {
        out.simple("keySelfName");
        out.bulk(key);
        out.simple("Chunks");
        describe_chunks(series, out);
    }
    Ok(())
}

/// The newest sample counts as a part of the last chunk, and an empty series has one chunk.
fn describe_chunks(series: &Series, out: &mut dyn Sink) {
    let mut chunks: Vec<(u64, usize)> =
        series.samples.chunks().map(|(first, bytes)| (first, bytes.len())).collect();
    if chunks.is_empty() {
        chunks.push((series.samples.newest().unwrap_or_default().time, 0));
    }
    out.array(chunks.len());
    for (at, &(first, bytes)) in chunks.iter().enumerate() {
        let samples = series.samples.range(first, chunks.get(at + 1).map_or(MAX_TIME, |next| next.0 - 1));
        let (count, last) = samples.fold((0, 0), |(count, _), sample| (count + 1, sample.time));
        out.map(5);
        numbers(
            &[("startTimestamp", first), ("endTimestamp", last), ("samples", count), ("size", bytes as u64)],
            out,
        );
        out.simple("bytesPerSample");
        out.double(bytes as f64 / count.max(1) as f64);
    }
}

fn numbers(fields: &[(&str, u64)], out: &mut dyn Sink) {
    for (name, number) in fields {
        out.simple(name);
        out.int(number.cast_signed());
    }
}
