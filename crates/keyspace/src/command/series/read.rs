//! The commands that read series by their keys.

use super::reply::{self, Room};
use super::request::Request;
use super::{MISSING, WRONG_PARAMETERS, dialect_of, rules, unsigned, wrong_arity, wrong_type};
use crate::value::series::query::{Query, Rows};
use crate::value::series::{Dialect, Duplicate, MAX_TIME, Series};
use crate::value::{ValueRef, double};
use crate::{Args, Error, Outcome, Reader, Sink};

fn series<'r>(reader: &'r Reader<'_>, key: &[u8]) -> Result<&'r Series, Error> {
    reader.get(key).ok_or(MISSING)?.value.series().map_err(|_| wrong_type(dialect_of(reader.keyspace())))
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
    let series = series(reader, args[1])?;
    let request = Request::parse(&args[2..], 1, REVERSE, dialect_of(reader.keyspace()))?;
    if request.fills_gaps() {
        request.reserve(reader, (args[1], series), 0, &mut Room::of(reader))?;
    }
    reply::rows(&request.run(reader, (args[1], series), 0, &mut Room::of(reader))?, out);
    Ok(())
}

/// The keys of TS.NRANGE, and the arguments behind them.
fn joined(args: Args<'_>, dialect: Dialect) -> Result<(Args<'_>, Args<'_>), Error> {
    let count = unsigned(args[1])
        .filter(|count| *count > 0)
        .ok_or(Error::new("ERR TSDB: numkeys must be a positive integer"))?;
    let parts = args[2..].split_at_checked(count as usize).filter(|(_, rest)| rest.len() >= 2);
    parts.ok_or_else(|| dialect.choose(WRONG_PARAMETERS, wrong_arity(args)))
}

/// Refuses a join with too many EMPTY buckets before any row is built.
fn admit_gaps(reader: &Reader<'_>, keys: Args<'_>, request: &Request) -> Outcome {
    let mut room = Room::of(reader);
    let mut spans = Vec::new();
    for (list, key) in keys.iter().enumerate() {
        // The join itself reports a key that is no series.
        let Ok(series) = rules::existing(reader, key) else { return Ok(()) };
        spans.push(request.reserve(reader, (key, series), list, &mut room)?);
    }
    spans.sort_unstable_by_key(|span| span.start);
    let mut rows = 0;
    let mut end = 0;
    for span in spans {
        rows += span.end.saturating_sub(span.start.max(end));
        end = end.max(span.end);
    }
    let width = (0..keys.len()).map(|list| request.width(list)).sum();
    Room::of(reader).take_rows(request.query.count.min(rows as usize), width)
}

pub(super) fn join<const REVERSE: bool>(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let dialect = dialect_of(reader.keyspace());
    let (keys, rest) = joined(args, dialect)?;
    let request = Request::parse(rest, keys.len(), REVERSE, dialect)?;
    if request.fills_gaps() {
        admit_gaps(reader, keys, &request)?;
    }
    let mut room = Room::of(reader);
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
    work(reader, &args[1..2], Request::parse(&args[2..], 1, false, dialect_of(reader.keyspace())))
}

pub(super) fn work_of_join(reader: &Reader<'_>, args: Args<'_>) -> usize {
    let dialect = dialect_of(reader.keyspace());
    joined(args, dialect)
        .map_or(0, |(keys, rest)| work(reader, keys, Request::parse(rest, keys.len(), false, dialect)))
}

pub(super) fn work_of_info(value: ValueRef<'_>, args: Args<'_>) -> Option<usize> {
    value.series().ok().filter(|_| args.len() == 2).map(|series| series.samples.work(0, series.floor()))
}

pub(super) fn info(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = args[1];
    let series = series(reader, key)?;
    let level = reader.keyspace().rules.level;
    if reader.keyspace().rules.follows_8_6()
        && let [_, _, option] = args
        && (option.eq_ignore_ascii_case(b"rules") || option.eq_ignore_ascii_case(b"state"))
    {
        out.bulk(&crate::rdb::series::dump_rules(key, series, option.eq_ignore_ascii_case(b"state")));
        return Ok(());
    }
    let is_debug = has_option(args, b"debug")?;
    out.map(if is_debug { 16 } else { 14 });
    let figures = [
        ("totalSamples", series.len() as u64),
        ("memoryUsage", series.size_at(level) as u64),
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
    double::reply(level, series.ignore.1, out);
    if is_debug {
        out.simple("keySelfName");
        out.bulk(key);
        out.simple("Chunks");
        describe_chunks(series, level, out);
    }
    Ok(())
}

/// The newest sample counts as a part of the last chunk, and an empty series has one chunk.
fn describe_chunks(series: &Series, level: u16, out: &mut dyn Sink) {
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
        double::reply(level, bytes as f64 / count.max(1) as f64, out);
    }
}

fn numbers(fields: &[(&str, u64)], out: &mut dyn Sink) {
    for (name, number) in fields {
        out.simple(name);
        out.int(number.cast_signed());
    }
}
