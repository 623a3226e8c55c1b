//! The `TDIGEST.` commands, with RedisBloom's replies and error texts.

use super::sketch::{admit_steps, elements, estimate, peek};
use super::{reads, writes};
use crate::access::module::{Edit, ModuleEvent};
use crate::command::Across;
use crate::command::{Command, ReadFn, counted, key, modules::T_DIGEST, number, work::Work};
use crate::value::double;
use crate::{Args, Error, Outcome, Reader, Sink, Writer};
use kvorum_probabilistic::{Distribution, SketchError, TDigest};
use kvorum_value::ModuleType;
use smallvec::SmallVec;
use std::borrow::Cow;

const DEFAULT_COMPRESSION: u64 = 100;
/// The ranks of a value that precedes all observations, and of any value in an empty digest.
const RANK_BEFORE_FIRST: i64 = -1;
const RANK_IN_EMPTY: i64 = -2;
/// The most bytes of one estimate in a reply, and the work of finding and formatting it.
const ESTIMATE_BYTES: usize = 32;
const ESTIMATE_STEPS: u64 = 256;

const MISSING: Error = Error::new("ERR T-Digest: key does not exist");
const WRONG_KEYWORD: Error = Error::new("ERR T-Digest: wrong keyword");

const VALUES: &str = "key value:double [value:double ...]";
const RANKS: &str = "key rank:integer [rank:integer ...]";

pub(in crate::command) static COMMANDS: &[Command] = &[
    writes(T_DIGEST, "tdigest.create", -2, create, "Creates a t-digest")
        .flags("denyoom")
        .categories("fast tdigest")
        .work(Work::Constant)
        .usage("key [COMPRESSION compression:integer]"),
    writes(T_DIGEST, "tdigest.reset", 2, reset, "Empties a t-digest")
        .flags("denyoom")
        .categories("fast tdigest")
        .work(Work::Constant)
        .usage("key"),
    writes(T_DIGEST, "tdigest.add", -3, add, "Adds observations to a t-digest")
        .flags("denyoom")
        .work(Work::Other(|reader, args| {
            estimate::<TDigest>(reader, args[1], &|digest| digest.add_steps(args.len() - 2))
        }))
        .usage(VALUES),
    writes(T_DIGEST, "tdigest.merge", -4, merge, "Merges t-digests")
        .flags("denyoom movablekeys")
        .across(Across::Values)
        .keys(&[key(1, "RW update"), counted(2, "RO access")])
        .work(Work::Other(work_of_merge))
        .usage("destination numkeys source [source ...] [COMPRESSION compression:integer] [OVERRIDE]"),
    reads(T_DIGEST, "tdigest.info", 2, info, "Describes a t-digest")
        .categories("fast tdigest")
        .work(Work::Constant)
        .usage("key"),
    reads(T_DIGEST, "tdigest.min", 2, min, "Returns the smallest observation")
        .categories("fast tdigest")
        .work(Work::Constant)
        .usage("key"),
    reads(T_DIGEST, "tdigest.max", 2, max, "Returns the largest observation")
        .categories("fast tdigest")
        .work(Work::Constant)
        .usage("key"),
    query("tdigest.quantile", -3, quantile, "Estimates the values at quantiles")
        .categories("fast tdigest")
        .usage("key quantile:double [quantile:double ...]"),
    query("tdigest.cdf", -3, cdf, "Estimates the fractions of observations below values")
        .categories("fast tdigest")
        .usage(VALUES),
    query("tdigest.rank", -3, rank::<false>, "Estimates the ranks of values")
        .categories("fast tdigest")
        .usage(VALUES),
    query("tdigest.revrank", -3, rank::<true>, "Estimates the ranks of values, from the largest")
        .categories("fast tdigest")
        .usage(VALUES),
    query("tdigest.byrank", -3, by_rank::<false>, "Estimates the values at ranks")
        .categories("fast tdigest")
        .usage(RANKS),
    query("tdigest.byrevrank", -3, by_rank::<true>, "Estimates the values at ranks, from the largest")
        .categories("fast tdigest")
        .usage(RANKS),
    query("tdigest.trimmed_mean", 4, trimmed_mean, "Estimates the mean between two quantiles")
        .usage("key low:double high:double"),
];

/// A row for a read that compresses a copy of the digest.
const fn query(name: &'static str, arity: i8, run: ReadFn, summary: &'static str) -> Command {
    reads(T_DIGEST, name, arity, run, summary)
        .work(Work::Other(|reader, args| estimate(reader, args[1], &TDigest::query_steps)))
}

fn create(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if !matches!(args.len(), 2 | 4) {
        return Err(Error::wrong_arity("tdigest.create"));
    }
    if writer.module::<TDigest>(args[1])?.is_some() {
        return Err(Error::new("ERR T-Digest: key already exists"));
    }
    let compression = match args[2..] {
        [] => DEFAULT_COMPRESSION,
        [word, text] if word.eq_ignore_ascii_case(b"compression") => parse_compression(text)?,
        _ => return Err(WRONG_KEYWORD),
    };
    let digest = TDigest::new(compression, writer.allowance().bytes())?;
    writer.put_module(args[1], ModuleEvent::silent("tdigest.create", &args[2..]), digest)?;
    out.ok();
    Ok(())
}

fn parse_compression(text: &[u8]) -> Result<u64, Error> {
    number::parse(text).ok_or(Error::new("ERR T-Digest: error parsing compression parameter"))?;
    Ok(number::least(text, 1, "ERR T-Digest: compression parameter needs to be a positive integer")? as u64)
}

fn reset(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let old = writer.module::<TDigest>(args[1])?.ok_or(MISSING)?;
    let empty = TDigest::new(old.compression(), old.allocated())?;
    drop(old);
    writer.put_module(args[1], ModuleEvent::silent("tdigest.reset", &[]), empty)?;
    out.ok();
    Ok(())
}

fn add(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let texts = &args[2..];
    let scratch_bytes = writer.keyspace().scratch_bytes();
    let exists =
        writer.edit_module::<TDigest>(args[1], ModuleEvent::silent("tdigest.add", texts), |digest, _| {
            admit_steps(digest.add_steps(texts.len()))?;
            if digest.scratch_bytes(texts.len()) as u64 > scratch_bytes {
                return Err(Error::OVER_SERVER_MEMORY);
            }
            digest
                .add(&doubles(texts, "ERR T-Digest: error parsing val parameter")?)
                .map_err(insertion_error)?;
            out.ok();
            Ok(Edit::Changed)
        })?;
    if exists { Ok(()) } else { Err(MISSING) }
}

fn insertion_error(error: SketchError) -> Error {
    match error {
        SketchError::InvalidParameter => {
            Error::new("ERR T-Digest: val parameter needs to be a finite number")
        }
        SketchError::Overflow => Error::new("ERR T-Digest: overflow detected"),
        error => error.into(),
    }
}

/// The arguments of TDIGEST.MERGE.
struct MergeRequest<'a> {
    keys: Args<'a>,
    compression: Option<u64>,
    overrides: bool,
}

impl<'a> MergeRequest<'a> {
    fn parse(args: Args<'a>) -> Result<MergeRequest<'a>, Error> {
        let wrong_arity = || Error::wrong_arity("tdigest.merge");
        number::parse(args[2]).ok_or(Error::new("ERR T-Digest: error parsing numkeys"))?;
        let count = number::least(args[2], 1, "ERR T-Digest: numkeys needs to be a positive integer")?;
        let (keys, options) = args[3..].split_at_checked(count).ok_or_else(wrong_arity)?;
        let mut request = MergeRequest { keys, compression: None, overrides: false };
        let mut options = options.iter();
        while let Some(word) = options.next() {
            if word.eq_ignore_ascii_case(b"compression") {
                request.compression = Some(parse_compression(options.next().ok_or_else(wrong_arity)?)?);
            } else if word.eq_ignore_ascii_case(b"override") {
                request.overrides = true;
            } else {
                return Err(WRONG_KEYWORD);
            }
        }
        Ok(request)
    }

    /// Adds the destination to the sources, unless it is overridden. Returns the compression of the result.
    fn plan(&self, destination: Option<TDigest>, sources: &mut Vec<TDigest>) -> u64 {
        let mut inherited = sources.iter().map(TDigest::compression).fold(0, u64::max);
        if let Some(destination) = destination.filter(|_| !self.overrides) {
            inherited = destination.compression();
            sources.insert(0, destination);
        }
        self.compression.unwrap_or(inherited)
    }
}

fn merge(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let destination = writer.module::<TDigest>(args[1])?.map(Cow::into_owned);
    let old_bytes = destination.as_ref().map_or(0, TDigest::allocated);
    let request = MergeRequest::parse(args)?;
    writer.keyspace().admit_scratch(request.keys.len(), TDigest::INLINE_BYTES)?;
    let mut sources = Vec::with_capacity(request.keys.len() + 1);
    for key in request.keys {
        sources.push(writer.module::<TDigest>(key)?.ok_or(MISSING)?.into_owned());
    }
    let compression = request.plan(destination, &mut sources);
    admit_steps(TDigest::merge_steps(compression, &sources))?;
    let mut merged = TDigest::new(compression, writer.allowance().bytes().saturating_add(old_bytes))?;
    for source in sources {
        writer.keyspace().admit_scratch(1, source.scratch_bytes(0) + merged.scratch_bytes(0))?;
        merged.merge(&source).map_err(insertion_error)?;
    }
    writer.put_module(args[1], ModuleEvent::silent("tdigest.merge", &args[2..]), merged)?;
    out.ok();
    Ok(())
}

fn work_of_merge(reader: &Reader<'_>, args: Args<'_>) -> usize {
    let Ok(request) = MergeRequest::parse(args) else { return 0 };
    let find = |key: &&[u8]| peek::<TDigest>(reader, key).map(Cow::into_owned);
    let mut sources = request.keys.iter().filter_map(find).collect();
    let compression = request.plan(find(&args[1]), &mut sources);
    elements(TDigest::merge_steps(compression, &sources))
}

fn info(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let digest = reader.module::<TDigest>(args[1])?.ok_or(MISSING)?;
    let fields = [
        ("Compression", digest.compression()),
        ("Capacity", digest.capacity() as u64),
        ("Merged nodes", digest.merged().len as u64),
        ("Unmerged nodes", digest.unmerged().len as u64),
        ("Merged weight", digest.merged().weight),
        ("Unmerged weight", digest.unmerged().weight),
        ("Observations", digest.observations()),
        ("Total compressions", digest.compressions()),
        ("Memory usage", (TDigest::INLINE_BYTES + digest.allocated()) as u64),
    ];
    super::info(out, &fields);
    Ok(())
}

fn min(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let digest = reader.module::<TDigest>(args[1])?.ok_or(MISSING)?;
    reply(out, digest.range().map(|(min, _)| min));
    Ok(())
}

fn max(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let digest = reader.module::<TDigest>(args[1])?.ok_or(MISSING)?;
    reply(out, digest.range().map(|(_, max)| max));
    Ok(())
}

fn quantile(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let digest = admit_query(reader, args)?;
    let fractions = doubles(&args[2..], "ERR T-Digest: error parsing quantile")?;
    if !fractions.iter().all(is_fraction) {
        return Err(Error::new("ERR T-Digest: quantile should be in [0,1]"));
    }
    reply_each(out, &digest, &fractions, Distribution::quantile);
    Ok(())
}

fn cdf(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let digest = admit_query(reader, args)?;
    reply_each(out, &digest, &doubles(&args[2..], "ERR T-Digest: error parsing cdf")?, Distribution::cdf);
    Ok(())
}

fn rank<const REVERSE: bool>(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let digest = admit_query(reader, args)?;
    let values = doubles(&args[2..], "ERR T-Digest: error parsing value")?;
    let total = digest.observations() as f64;
    let distribution = estimates(&digest);
    out.array(values.len());
    for value in values {
        out.int(match (digest.range(), &distribution) {
            (None, _) => RANK_IN_EMPTY,
            (Some((min, max)), _) if value < min || value > max => {
                if (value > max) == REVERSE {
                    RANK_BEFORE_FIRST
                } else {
                    total as i64
                }
            }
            // The module's NaN, as an integer.
            (_, None) => i64::MIN,
            (_, Some(distribution)) => {
                let below = distribution.rank_of(value);
                let preceding = if REVERSE { total - below } else { below };
                // Halves round down: a value does not precede itself.
                preceding as i64 + i64::from(preceding.fract() > 0.5)
            }
        });
    }
    Ok(())
}

fn by_rank<const REVERSE: bool>(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let digest = admit_query(reader, args)?;
    let mut ranks = Vec::with_capacity(args.len() - 2);
    for text in &args[2..] {
        let rank = number::parse(text).ok_or(Error::new("ERR T-Digest: error parsing rank"))?;
        ranks.push(
            u64::try_from(rank).map_err(|_| Error::new("ERR T-Digest: rank needs to be non negative"))?,
        );
    }
    let distribution = digest.distribution();
    out.array(ranks.len());
    for rank in ranks {
        let value =
            distribution.as_ref().map(|distribution| match digest.observations().checked_sub(rank + 1) {
                Some(mirrored) => distribution.value_at(if REVERSE { mirrored } else { rank } as f64),
                None if REVERSE => f64::NEG_INFINITY,
                None => f64::INFINITY,
            });
        reply(out, value);
    }
    Ok(())
}

fn trimmed_mean(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let digest = admit_query(reader, args)?;
    let low = double::parse(args[2]).ok_or(Error::new("ERR T-Digest: error parsing low_cut_percentile"))?;
    let high = double::parse(args[3]).ok_or(Error::new("ERR T-Digest: error parsing high_cut_percentile"))?;
    if !is_fraction(&low) || !is_fraction(&high) {
        return Err(Error::new(
            "ERR T-Digest: low_cut_percentile and high_cut_percentile should be in [0,1]",
        ));
    }
    if low >= high {
        return Err(Error::new("ERR T-Digest: low_cut_percentile should be lower than high_cut_percentile"));
    }
    reply(out, estimates(&digest).map(|distribution| distribution.trimmed_mean(low, high)));
    Ok(())
}

/// Looks up the digest of a query, and checks the query's limits.
fn admit_query<'a>(reader: &'a Reader<'_>, args: Args<'_>) -> Result<Cow<'a, TDigest>, Error> {
    let digest = reader.module::<TDigest>(args[1])?.ok_or(MISSING)?;
    admit_steps(digest.query_steps() + args.len() as u64 * ESTIMATE_STEPS)?;
    reader.keyspace().admit_scratch(1, digest.scratch_bytes(0))?;
    if args.len() * ESTIMATE_BYTES > reader.keyspace().reply_bytes() {
        return Err(Error::REPLY_TOO_LARGE);
    }
    Ok(digest)
}

/// Like the module, has no estimates from a single observation.
fn estimates(digest: &TDigest) -> Option<Distribution> {
    digest.distribution().filter(|_| digest.observations() > 1)
}

fn reply_each(out: &mut dyn Sink, digest: &TDigest, inputs: &[f64], estimate: fn(&Distribution, f64) -> f64) {
    let distribution = estimates(digest);
    out.array(inputs.len());
    for input in inputs {
        reply(out, distribution.as_ref().map(|distribution| estimate(distribution, *input)));
    }
}

/// A missing estimate is NaN. Its bits are fixed, because scripts can store them.
fn reply(out: &mut dyn Sink, estimate: Option<f64>) {
    out.double(estimate.unwrap_or(f64::from_bits(0x7ff8 << 48)));
}

fn doubles(texts: Args<'_>, error: &'static str) -> Result<SmallVec<f64, 8>, Error> {
    texts.iter().map(|text| double::parse(text).ok_or(Error::new(error))).collect()
}

fn is_fraction(value: &f64) -> bool {
    (0.0..=1.0).contains(value)
}
