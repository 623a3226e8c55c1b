//! The `TOPK.` commands, with RedisBloom's replies and error texts.

use super::sketch::{admit_steps, estimate};
use super::{reads, writes};
use crate::access::module::{Edit, ModuleEvent};
use crate::command::work::{self, Work};
use crate::command::{Command, key, modules::TOP_K, number};
use crate::value::double;
use crate::{Args, Error, Outcome, Reader, Sink, Writer};
use kvorum_probabilistic::TopK;

const DEFAULT_WIDTH: u64 = 8;
const DEFAULT_DEPTH: u64 = 7;
const DEFAULT_DECAY: f64 = 0.9;
const MAX_INCREMENT: u32 = 100_000;

const MISSING: Error = Error::new("TopK: key does not exist");
const INVALID_DECAY: Error = Error::new("TopK: invalid decay value. must be '<= 1' & '> 0'");
/// The run of spaces is in the module's reply too.
const INVALID_INCREMENT: &[u8] =
    b"TopK: increment must be an integer greater or equal to 0                            and smaller or equal to 100,000";

const LOOKUP_WORK: Work =
    Work::Other(|reader, args| estimate(reader, args[1], &|top| lookup_steps(top, args)));

pub(in crate::command) static COMMANDS: &[Command] = &[
    writes(TOP_K, "topk.reserve", -3, reserve, "Creates a Top-K sketch")
        .flags("denyoom")
        .categories("fast topk")
        .work(Work::Other(|_, args| work::magnitude(args[2]).unwrap_or(0) / 8))
        .usage("key topk:integer [width:integer depth:integer decay:double]"),
    writes(TOP_K, "topk.add", -3, add, "Counts items, and returns those that leave the top k")
        .flags("denyoom")
        .keys(&[key(1, "RW access update")])
        .work(Work::Other(|reader, args| estimate(reader, args[1], &|top| update_steps(top, args, 1))))
        .usage("key item [item ...]"),
    writes(
        TOP_K,
        "topk.incrby",
        -4,
        increment,
        "Increases counts, and returns the items that leave the top k",
    )
    .flags("denyoom")
    .keys(&[key(1, "RW access update")])
    .work(Work::Other(|reader, args| estimate(reader, args[1], &|top| update_steps(top, args, 2))))
    .usage("key item increment:integer [item increment:integer ...]"),
    reads(TOP_K, "topk.query", -3, query, "Tests whether items are in the top k")
        .work(LOOKUP_WORK)
        .usage("key item [item ...]"),
    reads(TOP_K, "topk.count", -3, count, "Estimates the counts of items")
        .work(LOOKUP_WORK)
        .usage("key item [item ...]"),
    reads(TOP_K, "topk.list", -2, list, "Returns the top k items")
        .work(Work::Other(|reader, args| estimate(reader, args[1], &TopK::list_steps)))
        .usage("key [WITHCOUNT]"),
    reads(TOP_K, "topk.info", 2, info, "Describes a Top-K sketch")
        .categories("fast topk")
        .work(Work::Constant)
        .usage("key"),
];

fn reserve(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if !matches!(args.len(), 3 | 6) {
        return Err(Error::wrong_arity("topk.reserve"));
    }
    if writer.contains(writer.key(args[1])) {
        return Err(Error::new("TopK: key already exists"));
    }
    let dimension = |text, error| {
        super::unsigned(text).filter(|number| (1..=u32::MAX.into()).contains(number)).ok_or(Error::new(error))
    };
    let k = dimension(args[2], "TopK: invalid k")?;
    let (width, depth, decay) = match args[3..] {
        [width, depth, decay] => (
            dimension(width, "TopK: invalid width")?,
            dimension(depth, "TopK: invalid depth")?,
            double::parse(decay).filter(|decay| *decay > 0.0 && *decay <= 1.0).ok_or(INVALID_DECAY)?,
        ),
        _ => (DEFAULT_WIDTH, DEFAULT_DEPTH, DEFAULT_DECAY),
    };
    let top = TopK::new(k, width, depth, decay, writer.allowance().bytes())?;
    writer.put_module(args[1], ModuleEvent::silent("topk.reserve", &args[2..]), top)?;
    out.ok();
    Ok(())
}

fn add(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    update(writer, "topk.add", args, 1, out)
}

fn increment(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if !args.len().is_multiple_of(2) {
        return Err(Error::wrong_arity("topk.incrby"));
    }
    update(writer, "topk.incrby", args, 2, out)
}

/// Counts the items up to the first invalid increment, whose error ends the reply.
fn update(
    writer: &mut Writer<'_>,
    name: &'static str,
    args: Args<'_>,
    stride: usize,
    out: &mut dyn Sink,
) -> Outcome {
    let valid = updates(args, stride).count();
    let has_invalid = 2 + valid * stride < args.len();
    let reply_bytes = writer.keyspace().reply_bytes();
    let mut random = writer.random();
    let exists =
        writer.edit_module::<TopK>(args[1], ModuleEvent::silent(name, &args[2..]), |top, allowance| {
            let growth = top.check_items(updates(args, stride).map(|(item, _)| item.len()))?;
            admit_steps(update_steps(top, args, stride))?;
            allowance.admit(growth)?;
            if !top.items_fit(valid, reply_bytes) {
                return Err(Error::REPLY_TOO_LARGE);
            }
            out.array(valid + usize::from(has_invalid));
            for (item, increment) in updates(args, stride) {
                out.bulk_or_null(top.add(item, increment, &mut || random.draw()).as_deref());
            }
            if has_invalid {
                out.error(INVALID_INCREMENT);
            }
            Ok(Edit::from(valid > 0))
        })?;
    if exists { Ok(()) } else { Err(MISSING) }
}

/// The items and their increments, while those are valid. Each takes `stride` arguments; without an increment it counts once.
fn updates(args: Args<'_>, stride: usize) -> impl Iterator<Item = (&[u8], u32)> {
    args[2..].chunks(stride).map_while(|update| {
        let increment = update.get(1).map_or(Some(1), |text| number::parse(text)?.try_into().ok())?;
        (increment <= MAX_INCREMENT).then_some((update[0], increment))
    })
}

fn update_steps(top: &TopK, args: Args<'_>, stride: usize) -> u64 {
    updates(args, stride)
        .map(|(item, increment)| top.item_steps(item, increment))
        .fold(0, u64::saturating_add)
}

fn query(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    look_up(reader, args, out, |top, item, out| out.boolean(top.contains(item)))
}

fn count(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    look_up(reader, args, out, |top, item, out| out.int(top.count(item).into()))
}

fn look_up(
    reader: &Reader<'_>,
    args: Args<'_>,
    out: &mut dyn Sink,
    reply: fn(&TopK, &[u8], &mut dyn Sink),
) -> Outcome {
    let top = reader.module::<TopK>(args[1])?.ok_or(MISSING)?;
    admit_steps(lookup_steps(&top, args))?;
    out.array(args.len() - 2);
    for item in &args[2..] {
        reply(&top, item, out);
    }
    Ok(())
}

fn lookup_steps(top: &TopK, args: Args<'_>) -> u64 {
    args[2..].iter().map(|item| top.item_steps(item, 0)).fold(0, u64::saturating_add)
}

fn list(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let with_counts = match args[2..] {
        [] => false,
        [word] if word.eq_ignore_ascii_case(b"withcount") => true,
        [_] => return Err(Error::new("WITHCOUNT keyword expected")),
        _ => return Err(Error::wrong_arity("topk.list")),
    };
    let top = reader.module::<TopK>(args[1])?.ok_or(MISSING)?;
    if !top.items_fit(usize::MAX, reader.keyspace().reply_bytes()) {
        return Err(Error::REPLY_TOO_LARGE);
    }
    let items = top.list();
    out.array(items.len() * (1 + usize::from(with_counts)));
    for (item, count) in items {
        out.bulk(item);
        if with_counts {
            out.int(count.into());
        }
    }
    Ok(())
}

fn info(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let top = reader.module::<TopK>(args[1])?.ok_or(MISSING)?;
    out.map(4);
    for (name, value) in [("k", top.k()), ("width", top.width()), ("depth", top.depth())] {
        out.simple(name);
        super::count(out, value);
    }
    out.simple("decay");
    out.double(top.decay());
    Ok(())
}
