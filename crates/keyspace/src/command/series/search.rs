//! The commands that find series by their labels.
//!
//! In a cluster, the server of the client asks every shard for its [part](ask_shard), and makes the reply of all parts. A part names the slots
//! that it covers, so that a slot on its way between two shards is neither missed nor counted twice.

use super::filter::{self, Candidates, Filter};
use super::reply::{self, Room};
use super::request::Request;
use super::{PART, WRONG_PARAMETERS, named, next, read, unknown_word, unsigned, until, wrong_arity};
use crate::argv::{put_text, put_varint, take_text, take_varint};
use crate::command::work::SHORT;
use crate::value::series::aggregate::{Aggregator, Edges, Summary};
use crate::value::series::query::Rows;
use crate::value::series::{Dialect, MAX_LABELS, Sample, Series};
use crate::{Args, Command, Error, Feature, FeatureLevel, Outcome, Readable, Reader, SLOTS, Sink, Slot};
use std::collections::{BTreeMap, BTreeSet};

/// A part begins with a bit for each slot.
const SLOT_BYTES: usize = SLOTS as usize / 8;
/// Memory of a series that was found, and of each of its labels, beside texts and rows.
const FOUND_BYTES: usize = 64;

/// The words that end SELECTED_LABELS and FILTER.
const OPTIONS: &str = "filter groupby latest withlabels selected_labels count align aggregation filter_by_ts filter_by_value excludeempty";

const IN_ONE_SHARD: Error =
    Error::new("ERR TSDB: in a cluster, a query by labels cannot run in a transaction or a script");

/// A query by labels.
pub struct Search<'a> {
    kind: Kind<'a>,
    options: Options<'a>,
    dialect: Dialect,
}

enum Kind<'a> {
    Keys,
    /// The names of labels, or the values of this one.
    Labels(Option<&'a [u8]>),
    Newest(Request),
    Range(Request),
}

#[derive(Default)]
struct Options<'a> {
    filter: Option<Filter<'a>>,
    with_labels: bool,
    selected: Args<'a>,
    excludes_empty: bool,
    /// A label and a reducer.
    group: Option<(&'a [u8], Aggregator)>,
}

/// A series in a result; for TS.QUERYLABELS, a text.
#[derive(Default)]
struct Found<'a> {
    name: &'a [u8],
    /// Those of the reply; with GROUPBY, only its label.
    labels: Vec<[&'a [u8]; 2]>,
    rows: Rows,
}

pub(super) fn run(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    // A query that an endpoint sent in standalone mode may run just after the conversion.
    let has_all_series = |owns: &dyn Fn(Slot) -> bool| {
        reader.keyspace().rules.level.supports(Feature::Conversion)
            && (0..SLOTS).filter_map(Slot::new).all(owns)
    };
    if !reader.context().owns.is_none_or(has_all_series) {
        return Err(IN_ONE_SHARD);
    }
    let search = Search::parse(args, reader.keyspace().rules.level)?;
    search.write(search.find(reader, Room::of(reader), out.readable(reader.db(), args))?, out);
    Ok(())
}

/// The command and the arguments that ask a shard for its part of a search. The reply is a bulk string, or an error if the result
/// exceeds `most_bytes`.
pub fn ask_shard(args: &[Vec<u8>], most_bytes: u64) -> (&'static Command, Vec<Vec<u8>>) {
    (&PART, [&[PART.name.into(), most_bytes.to_string().into_bytes()], args].concat())
}

/// Whether this is the command of [`ask_shard`].
pub fn is_search_part(command: &Command) -> bool {
    std::ptr::eq(command, &raw const PART)
}

pub(super) fn part(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let room = Room::of(reader).at_most(unsigned(args[1]).ok_or(Error::SYNTAX)?);
    let (mut bytes, owns) = (vec![0; SLOT_BYTES], reader.context().owns);
    for slot in (0..SLOTS).filter_map(Slot::new).filter(|slot| owns.is_none_or(|owns| owns(*slot))) {
        bytes[slot.index() / 8] |= 1 << (slot.index() % 8);
    }
    let request = &args[2..];
    for found in Search::parse(request, reader.keyspace().rules.level)?.find(
        reader,
        room,
        out.readable(reader.db(), request),
    )? {
        found.pack(&mut bytes);
    }
    out.bulk(&bytes);
    Ok(())
}

pub(super) fn work(reader: &Reader<'_>, args: Args<'_>) -> usize {
    let Ok(search) = Search::parse(args, reader.keyspace().rules.level) else { return 0 };
    let (mut work, mut candidates) = (search.filter().work(reader), search.candidates(reader, None));
    while work <= SHORT
        && let Some((key, series)) = candidates.next()
    {
        let of_rows = search.request().map_or(0, |request| request.work(reader, key, series));
        work = of_rows.saturating_add(work + 4 + series.labels().len());
    }
    work
}

impl<'a> Options<'a> {
    /// Takes the arguments of an option of the command `args`.
    fn take(&mut self, word: &[u8], rest: &mut Args<'a>, args: Args<'_>, dialect: Dialect) -> Outcome {
        let is_option =
            |word: &[u8]| OPTIONS.split(' ').any(|option| option.as_bytes().eq_ignore_ascii_case(word));
        match word {
            b"filter" if rest.is_empty() && dialect == Dialect::Module => {
                return Err(Error::new("ERR TSDB: missing labels for filter argument"));
            }
            b"filter" => self.filter = Some(Filter::parse(until(rest, is_option), dialect)?),
            b"withlabels" => self.with_labels = true,
            b"excludeempty" => self.excludes_empty = true,
            b"selected_labels" => match until(rest, is_option) {
                [] => return Err(Error::new("ERR TSDB: SELECT_LABELS should have at least 1 parameter")),
                names if names.len() > MAX_LABELS => {
                    return Err(Error::new("ERR TSDB: reached max size for SELECT_LABELS"));
                }
                names => self.selected = names,
            },
            b"groupby" => {
                let words = rest
                    .split_off(..3)
                    .filter(|words| words[1].eq_ignore_ascii_case(b"reduce"))
                    .ok_or_else(|| dialect.choose(WRONG_PARAMETERS, wrong_arity(args)))?;
                let reducer = named(&Aggregator::ALL, words[2])
                    .filter(|it| !matches!(it, Aggregator::First | Aggregator::Last | Aggregator::Twa));
                self.group = Some((words[0], reducer.ok_or(Error::new("ERR TSDB: Invalid reducer type"))?));
            }
            // To ignore a misplaced expression would widen the result.
            _ if self.filter.is_some() => return Err(WRONG_PARAMETERS),
            _ => unknown_word(dialect)?,
        }
        Ok(())
    }

    fn check(&self, kind: &Kind<'_>) -> Outcome {
        let text = match (kind, self.group) {
            _ if self.filter.is_none() => "ERR TSDB: missing FILTER argument",
            _ if self.with_labels && !self.selected.is_empty() => {
                "ERR TSDB: cannot accept WITHLABELS and SELECT_LABELS together"
            }
            (Kind::Range(request), Some(_)) if request.width(0) > 1 => {
                "ERR TSDB: GROUPBY is not allowed when multiple aggregators are specified"
            }
            (Kind::Range(_), Some(_)) if self.excludes_empty => {
                "ERR TSDB: EXCLUDEEMPTY is not allowed with GROUPBY"
            }
            (Kind::Newest(_), Some(_)) => return Err(WRONG_PARAMETERS),
            _ => return Ok(()),
        };
        Err(Error::new(text))
    }

    /// The labels of a series in a result; `None` if it belongs to no group.
    fn labels(&self, series: &'a Series) -> Option<Vec<[&'a [u8]; 2]>> {
        Some(match self.group {
            Some((name, _)) => vec![[name, series.label(name)?]],
            None if self.with_labels => {
                series.labels().iter().map(|[name, value]| [&**name, &**value]).collect()
            }
            None => self.selected.iter().map(|name| [name, series.label(name).unwrap_or_default()]).collect(),
        })
    }
}

impl<'a> Search<'a> {
    /// Parses a command that has the flag [`SEARCHES`](crate::Flags::SEARCHES), at a feature level.
    pub fn parse(args: Args<'a>, level: u16) -> Result<Search<'a>, Error> {
        let dialect = Dialect::at(level);
        let malformed = |error: Error| dialect.choose(WRONG_PARAMETERS, error);
        let (mut options, rest) = (Options::default(), &mut &args[1..]);
        let lower = |rest: &mut Args<'_>| next(rest).map(<[u8]>::to_ascii_lowercase);
        let kind = match args[0].to_ascii_lowercase().as_slice() {
            b"ts.queryindex" => {
                options.filter = Some(Filter::parse(rest, dialect)?);
                Kind::Keys
            }
            b"ts.querylabels" => {
                let label = match lower(rest).as_deref() {
                    Some(b"labels") => None,
                    Some(b"values") => Some(next(rest).ok_or_else(|| malformed(wrong_arity(args)))?),
                    _ => {
                        return Err(malformed(Error::new(
                            "ERR TSDB: unknown subtype, must be one of LABELS|VALUES",
                        )));
                    }
                };
                options.filter = Some(match lower(rest).as_deref() {
                    None => Filter::default(),
                    Some(b"filter") if rest.is_empty() && dialect == Dialect::Module => {
                        return Err(Error::new("ERR TSDB: FILTER given with no filter expressions"));
                    }
                    Some(b"filter") => Filter::parse(rest, dialect)?,
                    Some(_) => return Err(WRONG_PARAMETERS),
                });
                Kind::Labels(label)
            }
            b"ts.mget" => {
                let mut with_latest = false;
                while let Some(word) = lower(rest) {
                    match word.as_slice() {
                        b"latest" => with_latest = true,
                        word => options.take(word, rest, args, dialect)?,
                    }
                }
                if options.filter.is_none() && dialect == Dialect::Module {
                    return Err(wrong_arity(args));
                }
                Kind::Newest(read::newest(with_latest))
            }
            name => Kind::Range(Request::parse_with(
                rest,
                1,
                name == b"ts.mrevrange",
                dialect,
                &mut |word, rest| options.take(word, rest, args, dialect),
            )?),
        };
        options.check(&kind)?;
        Ok(Search { kind, options, dialect })
    }

    /// Whether each slot is in exactly one of these parts.
    pub fn is_complete(parts: &[impl AsRef<[u8]>]) -> bool {
        (0..SLOT_BYTES).all(|at| {
            let add = |all: u8, own: Option<&u8>| own.filter(|own| all & **own == 0).map(|own| all | own);
            parts.iter().map(|part| part.as_ref().get(at)).try_fold(0, add) == Some(u8::MAX)
        })
    }

    /// Writes the reply from the parts of all shards.
    pub fn answer(&self, parts: &[impl AsRef<[u8]>], out: &mut dyn Sink) -> Outcome {
        let (mut all, width) = (Vec::new(), self.request().map_or(1, |request| request.width(0)));
        for mut rest in parts.iter().filter_map(|part| part.as_ref().get(SLOT_BYTES..)) {
            while !rest.is_empty() {
                all.push(
                    Found::unpack(&mut rest, width)
                        .ok_or(Error::new("ERR TSDB: the answer of a shard is malformed"))?,
                );
            }
        }
        self.write(all, out);
        Ok(())
    }

    fn filter(&self) -> &Filter<'a> {
        self.options.filter.as_ref().expect("the options were checked")
    }

    /// The series that may contribute to the result.
    fn candidates<'r>(&self, reader: &'r Reader<'_>, readable: Option<Readable>) -> Candidates<'r> {
        match self.kind {
            Kind::Labels(label) if self.filter().is_empty() => {
                filter::representatives(reader, label, readable)
            }
            _ => self.filter().candidates(reader),
        }
    }

    fn request(&self) -> Option<&Request> {
        if let Kind::Newest(request) | Kind::Range(request) = &self.kind { Some(request) } else { None }
    }

    /// Refuses a query with too many EMPTY buckets before any row is built.
    fn admit_gaps(&self, reader: &'a Reader<'_>, mut room: Room, readable: Option<&Readable>) -> Outcome {
        let Some(request) = self.request().filter(|request| request.fills_gaps()) else { return Ok(()) };
        for (name, series) in self.filter().candidates(reader) {
            if self.filter().matches(series)
                && readable.is_none_or(|is_readable| is_readable(name))
                && self.options.labels(series).is_some()
            {
                request.reserve(reader, (name, series), 0, &mut room)?;
            }
        }
        Ok(())
    }

    /// The result in one shard, of the series that the client may read.
    fn find(
        &self,
        reader: &'a Reader<'_>,
        mut room: Room,
        readable: Option<Readable>,
    ) -> Result<Vec<Found<'a>>, Error> {
        self.admit_gaps(reader, room.clone(), readable.as_ref())?;
        let mut all = Vec::new();
        let mut texts = BTreeSet::new();
        for (name, series) in self.candidates(reader, readable.clone()) {
            if !self.filter().matches(series)
                || readable.as_ref().is_some_and(|is_readable| !is_readable(name))
            {
                continue;
            }
            if let Kind::Labels(wanted) = self.kind {
                let labels =
                    series.labels().iter().filter(|[name, _]| wanted.is_none_or(|wanted| *wanted == **name));
                for name in labels
                    .map(|label| &*label[usize::from(wanted.is_some())])
                    .filter(|text| texts.insert(*text))
                {
                    room.take(FOUND_BYTES + name.len())?;
                    all.push(Found { name, ..Found::default() });
                }
            } else if let Some(labels) = self.options.labels(series) {
                let rows = self.request().map(|request| request.run(reader, (name, series), 0, &mut room));
                let rows = rows.transpose()?.unwrap_or_default();
                if !(self.options.excludes_empty && rows.times.is_empty()) {
                    room.take(
                        labels
                            .iter()
                            .chain([&[name, b""]])
                            .map(|[a, b]| FOUND_BYTES + a.len() + b.len())
                            .sum(),
                    )?;
                    all.push(Found { name, labels, rows });
                }
            }
        }
        Ok(all)
    }

    fn write(&self, mut all: Vec<Found<'_>>, out: &mut dyn Sink) {
        all.sort_unstable_by_key(|found| found.name);
        all.dedup_by_key(|found| found.name);
        let Some(request) = self.request() else {
            out.set(all.len());
            return all.iter().for_each(|found| out.bulk(found.name));
        };
        if let Some((_, reducer)) = self.options.group {
            return self.write_groups(&all, request, reducer, out);
        }
        let is_range = matches!(self.kind, Kind::Range(_));
        let has_notes = is_range && out.is_resp3();
        out.entries(all.len());
        for Found { name, labels, rows } in all {
            reply::item(name, 2 + usize::from(has_notes), out);
            reply::labels(&labels, out);
            if has_notes {
                note("aggregators", request.aggregators[0].iter().map(|it| it.name().as_bytes()), out);
            }
            if is_range { reply::rows(&rows, out) } else { reply::row(&rows, 0, out) }
        }
    }

    fn write_groups(&self, all: &[Found<'_>], request: &Request, reducer: Aggregator, out: &mut dyn Sink) {
        let mut groups = BTreeMap::<[&[u8]; 2], Vec<&Found<'_>>>::new();
        for found in all {
            found.labels.iter().for_each(|label| groups.entry(*label).or_default().push(found));
        }
        out.entries(groups.len());
        for (label, members) in groups {
            let (sources, rows): (Vec<&[u8]>, Vec<&Rows>) =
                members.iter().map(|it| (it.name, &it.rows)).unzip();
            let (joined, reducer_name) = (sources.join(&b','), reducer.name().as_bytes());
            let own = [label, [b"__reducer__", reducer_name], [b"__source__", &joined]];
            let own = &own[..if out.is_resp3() { 1 } else { own.len() }];
            let selected = self
                .options
                .selected
                .iter()
                .map(|name| own.iter().find(|it| it[0] == *name).copied().unwrap_or([name, b""]));
            reply::item(&label.join(&b'='), if out.is_resp3() { 4 } else { 2 }, out);
            reply::labels(&if self.options.with_labels { own.to_vec() } else { selected.collect() }, out);
            if out.is_resp3() {
                note("reducers", [reducer_name].into_iter(), out);
                note("sources", sources.into_iter(), out);
            }
            let reduced = reply::merge(&rows, request.query.is_reverse).take(request.query.count).map(
                |(time, found)| {
                    let mut summary = Summary::default();
                    found.iter().for_each(|(_, values)| summary.add(Sample { time, value: values[0] }));
                    let has_no_sum =
                        reducer == Aggregator::Sum && found.iter().all(|(_, values)| values[0].is_nan());
                    (
                        time,
                        if has_no_sum {
                            f64::NAN
                        } else {
                            summary.value(reducer, &Edges::default(), self.dialect)
                        },
                    )
                },
            );
            let (times, values) = reduced.unzip();
            reply::rows(&Rows { times, values }, out);
        }
    }
}

/// A map with one list, which RESP3 has before the rows.
fn note<'a>(name: &str, texts: impl ExactSizeIterator<Item = &'a [u8]>, out: &mut dyn Sink) {
    out.map(1);
    out.bulk(name.as_bytes());
    out.array(texts.len());
    texts.for_each(|text| out.bulk(text));
}

impl<'a> Found<'a> {
    fn pack(self, out: &mut Vec<u8>) {
        put_text(out, self.name);
        put_varint(out, self.labels.len() as u64);
        self.labels.iter().flatten().for_each(|text| put_text(out, text));
        put_varint(out, self.rows.times.len() as u64);
        out.extend(self.rows.times.iter().flat_map(|time| time.to_le_bytes()));
        out.extend(self.rows.values.iter().flat_map(|value| value.to_le_bytes()));
    }

    fn unpack(rest: &mut &'a [u8], width: usize) -> Option<Found<'a>> {
        let name = take_text(rest)?;
        let labels = (0..take_varint(rest).ok()?)
            .map(|_| Some([take_text(rest)?, take_text(rest)?]))
            .collect::<Option<_>>()?;
        let len = usize::try_from(take_varint(rest).ok()?).ok()?;
        let mut words =
            |width: usize| Some(rest.split_off(..len.checked_mul(8 * width)?)?.as_chunks().0.iter().copied());
        let rows = Rows {
            times: words(1)?.map(u64::from_le_bytes).collect(),
            values: words(width)?.map(f64::from_le_bytes).collect(),
        };
        Some(Found { name, labels, rows })
    }
}
