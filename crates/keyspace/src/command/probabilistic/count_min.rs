//! The `CMS.` commands, with RedisBloom's replies and error texts.

use super::sketch::{admit_steps, estimate};
use super::{reads, writes};
use crate::access::module::{Edit, ModuleEvent};
use crate::command::Across;
use crate::command::{Command, counted, key, modules::COUNT_MIN, number, work::Work};
use crate::value::double;
use crate::{Args, Error, Outcome, Reader, Sink, Writer};
use kvorum_probabilistic::{CountMinSketch, SketchError};
use kvorum_value::ModuleType;
use smallvec::SmallVec;

const MISSING: Error = Error::new("CMS: key does not exist");

pub(in crate::command) static COMMANDS: &[Command] = &[
    writes(COUNT_MIN, "cms.initbydim", 4, init_by_dimensions, "Creates a Count-Min sketch of a given size")
        .flags("denyoom")
        .categories("fast cms")
        .work(Work::Constant)
        .usage("key width:integer depth:integer"),
    writes(
        COUNT_MIN,
        "cms.initbyprob",
        4,
        init_by_probability,
        "Creates a Count-Min sketch of a given accuracy",
    )
    .flags("denyoom")
    .categories("fast cms")
    .work(Work::Constant)
    .usage("key error:double probability:double"),
    writes(COUNT_MIN, "cms.incrby", -4, increment, "Increases the counts of items")
        .flags("denyoom")
        .keys(&[key(1, "RW access update")])
        .work(Work::Other(|reader, args| estimate(reader, args[1], &|sketch| item_steps(sketch, args, 2))))
        .usage("key item increment:integer [item increment:integer ...]"),
    writes(COUNT_MIN, "cms.merge", -4, merge, "Replaces a Count-Min sketch with the weighted sum of others")
        .flags("denyoom movablekeys")
        .across(Across::Values)
        .keys(&[key(1, "RW update"), counted(2, "RO access")])
        .usage("destination numkeys source [source ...] [WEIGHTS weight:integer [weight:integer ...]]"),
    reads(COUNT_MIN, "cms.query", -3, query, "Estimates the counts of items")
        .work(Work::Other(|reader, args| estimate(reader, args[1], &|sketch| item_steps(sketch, args, 1))))
        .usage("key item [item ...]"),
    reads(COUNT_MIN, "cms.info", 2, info, "Describes a Count-Min sketch")
        .categories("fast cms")
        .work(Work::Constant)
        .usage("key"),
];

fn init_by_dimensions(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    check_absent(writer, args[1])?;
    let width = number::least(args[2], 1, "CMS: invalid width")?;
    let depth = number::least(args[3], 1, "CMS: invalid depth")?;
    let sketch = CountMinSketch::new(width as u64, depth as u64, writer.allowance().bytes())?;
    writer.put_module(args[1], ModuleEvent::silent("cms.initbydim", &args[2..]), sketch)?;
    out.ok();
    Ok(())
}

fn init_by_probability(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    check_absent(writer, args[1])?;
    let fraction = |text| double::parse(text).filter(|value| *value > 0.0 && *value < 1.0);
    let error = fraction(args[2]).ok_or(Error::new("CMS: invalid overestimation value"))?;
    let probability = fraction(args[3]).ok_or(Error::new("CMS: invalid prob value"))?;
    let (width, depth) = CountMinSketch::dimensions(error, probability);
    let sketch = CountMinSketch::new(width, depth, writer.allowance().bytes())?;
    writer.put_module(args[1], ModuleEvent::silent("cms.initbyprob", &args[2..]), sketch)?;
    out.ok();
    Ok(())
}

fn check_absent(writer: &mut Writer<'_>, key: &[u8]) -> Outcome {
    if writer.contains(writer.key(key)) { Err(Error::new("CMS: key already exists")) } else { Ok(()) }
}

fn increment(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (pairs, []) = args[2..].as_chunks() else { return Err(Error::wrong_arity("cms.incrby")) };
    let event = ModuleEvent::silent("cms.incrby", &args[2..]);
    let exists = writer.edit_module::<CountMinSketch>(args[1], event, |sketch, _| {
        admit_steps(item_steps(sketch, args, 2))?;
        let mut increments = SmallVec::<u64, 8>::new();
        for [_, text] in pairs {
            let increment = number::parse(text).ok_or(Error::new("CMS: Cannot parse number"))?;
            increments.push(increment.try_into().map_err(|_| Error::new("CMS: Number cannot be negative"))?);
        }
        out.array(pairs.len());
        for ([item, _], increment) in pairs.iter().zip(increments) {
            match sketch.add(item, increment) {
                u32::MAX => out.error(b"CMS: INCRBY overflow"),
                count => out.int(count.into()),
            }
        }
        Ok(Edit::Changed)
    })?;
    if exists { Ok(()) } else { Err(MISSING) }
}

fn merge(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let destination = writer.module::<CountMinSketch>(args[1])?.ok_or(MISSING)?.into_owned();
    let (keys, weights) = merge_arguments(args)?;
    admit_steps(destination.merge_steps(keys.len()))?;
    writer
        .keyspace()
        .admit_scratch(1, destination.allocated() + keys.len() * (CountMinSketch::INLINE_BYTES + 8))?;
    let mut sources = Vec::with_capacity(keys.len());
    for (index, key) in keys.iter().enumerate() {
        let weight = weights.get(index).map_or(Some(1), |text| number::parse(text));
        let weight = weight.ok_or(Error::new("CMS: invalid weight value"))?;
        sources.push((writer.module::<CountMinSketch>(key)?.ok_or(MISSING)?.into_owned(), weight));
    }
    let merged = destination.merged_from(&sources).map_err(|error| match error {
        SketchError::DimensionMismatch => Error::new("CMS: width/depth is not equal"),
        SketchError::Overflow => Error::new("CMS: MERGE overflow"),
        error => error.into(),
    })?;
    // The keyspace frees the old value, in the background if it is large.
    drop((destination, sources));
    writer.put_module(args[1], ModuleEvent::silent("cms.merge", &args[2..]), merged)?;
    out.ok();
    Ok(())
}

/// The source keys, and either one weight for each or none.
fn merge_arguments(args: Args<'_>) -> Result<(Args<'_>, Args<'_>), Error> {
    number::parse(args[2]).ok_or(Error::new("CMS: invalid numkeys"))?;
    let count = number::least(args[2], 1, "CMS: Number of keys must be positive")?;
    let is_keyword = |word: &&[u8]| word.eq_ignore_ascii_case(b"weights");
    match args[3..].split_at_checked(count) {
        Some((keys, [])) => Ok((keys, &[])),
        Some((keys, [word, weights @ ..])) if is_keyword(word) && weights.len() == count => {
            Ok((keys, weights))
        }
        _ if args[3..].iter().any(is_keyword) => Err(Error::new("CMS: wrong number of keys/weights")),
        _ => Err(Error::new("CMS: wrong number of keys")),
    }
}

fn query(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let sketch = reader.module::<CountMinSketch>(args[1])?.ok_or(MISSING)?;
    admit_steps(item_steps(&sketch, args, 1))?;
    out.array(args.len() - 2);
    for item in &args[2..] {
        out.int(sketch.count(item).into());
    }
    Ok(())
}

fn info(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let sketch = reader.module::<CountMinSketch>(args[1])?.ok_or(MISSING)?;
    super::info(out, &[("width", sketch.width()), ("depth", sketch.depth()), ("count", sketch.total())]);
    Ok(())
}

/// The work of a command that has `stride` arguments for each item.
fn item_steps(sketch: &CountMinSketch, args: Args<'_>, stride: usize) -> u64 {
    args[2..].iter().step_by(stride).map(|item| sketch.item_steps(item)).fold(0, u64::saturating_add)
}
