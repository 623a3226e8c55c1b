//! The CF commands.

use super::filter::{
    self, BAD_CAPACITY, HEADER_CURSOR, InsertArgs, NOT_FOUND, UNKNOWN_OPTION, after_option, existing,
};
use super::{reads, writes, wrong_arity};
use crate::access::module::{Edit, ModuleEvent};
use crate::command::{Command, WriteFn, key, modules::CUCKOO, number, work::Work};
use crate::{Args, Error, FilterSettings, Outcome, Reader, Sink, Writer};
use kvorum_probabilistic::{CuckooFilter, CuckooOptions, Duplicates, Filter, Insertion};
use std::ops::RangeInclusive;

pub(in crate::command) static COMMANDS: &[Command] = &[
    writes(CUCKOO, "cf.reserve", -3, reserve, "Creates an empty Cuckoo filter")
        .flags("denyoom")
        .categories("fast cuckoo")
        .work(Work::Constant)
        .usage(
            "key capacity:integer [BUCKETSIZE bucketsize:integer] [MAXITERATIONS maxiterations:integer] \
             [EXPANSION expansion:integer]",
        ),
    adds("cf.add", 3, add::<false>, "Records one item in a Cuckoo filter").usage("key item"),
    adds("cf.addnx", 3, add::<true>, "Records one item in a Cuckoo filter if it is absent").usage("key item"),
    adds("cf.insert", -4, insert::<false>, "Adds items to a Cuckoo filter").usage(INSERT),
    adds("cf.insertnx", -4, insert::<true>, "Adds absent items to a Cuckoo filter").usage(INSERT),
    writes(CUCKOO, "cf.del", 3, delete, "Removes one copy of an item from a Cuckoo filter")
        .flags("fast")
        .work(Work::Other(|reader, args| filter::work(reader, args, CuckooFilter::removal_probes)))
        .usage("key item"),
    // The module declares this command read-only, although it changes the filter.
    writes(CUCKOO, "cf.compact", 2, compact, "Frees the sub-filters that a Cuckoo filter no longer needs")
        .work(Work::Other(|reader, args| filter::work(reader, args, CuckooFilter::compaction_probes)))
        .usage("key"),
    reads(CUCKOO, "cf.exists", 3, filter::exists::<CuckooFilter>, "Tests an item against a Cuckoo filter")
        .flags("fast")
        .usage("key item"),
    reads(
        CUCKOO,
        "cf.mexists",
        -3,
        filter::exists_all::<CuckooFilter>,
        "Tests items against a Cuckoo filter",
    )
    .flags("fast")
    .work(Work::Other(|reader, args| filter::work(reader, args, CuckooFilter::lookup_probes)))
    .usage("key item [item ...]"),
    reads(CUCKOO, "cf.count", 3, count, "Estimates the copies of an item in a Cuckoo filter")
        .flags("fast")
        .usage("key item"),
    reads(CUCKOO, "cf.info", 2, info, "Describes a Cuckoo filter")
        .flags("fast")
        .categories("fast cuckoo")
        .usage("key"),
    filter::debug_row(CUCKOO, "cf.debug", debug, "Describes a Cuckoo filter in one line"),
    reads(CUCKOO, "cf.scandump", 3, scan_dump, "Returns the next chunk of a Cuckoo filter")
        .flags("fast")
        .keys(&[key(1, "RW access")])
        .work(filter::CHUNK_WORK)
        .usage("key iterator:integer"),
    writes(CUCKOO, "cf.loadchunk", 4, load_chunk, "Loads a chunk from CF.SCANDUMP")
        .flags("denyoom")
        .work(filter::CHUNK_WORK)
        .usage("key iterator:integer data"),
];

const INSERT: &str = "key [CAPACITY capacity:integer] [NOCREATE] ITEMS item [item ...]";

const BAD_CURSOR: Error = Error::new("Invalid position");
const BAD_CHUNK: Error = Error::new("Couldn't load chunk!");

/// What the module adds to the slots for the size in CF.INFO.
const INFO_FILTER_BYTES: usize = 40;
const INFO_LAYER_BYTES: usize = 16;

const fn adds(name: &'static str, arity: i8, run: WriteFn, summary: &'static str) -> Command {
    writes(CUCKOO, name, arity, run, summary)
        .flags("denyoom")
        .work(Work::Other(|reader, args| filter::work(reader, args, CuckooFilter::insertion_probes)))
}

fn reserve(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let words = &args[3..];
    if !words.len().is_multiple_of(2) {
        return Err(wrong_arity(args));
    }
    let capacity = number::parse(args[2]).ok_or(BAD_CAPACITY)?;
    let defaults = defaults(writer);
    let options = CuckooOptions {
        max_iterations: option(words, "MAXITERATIONS", 1..=u16::MAX.into(), defaults.max_iterations)?,
        bucket_size: option(words, "BUCKETSIZE", 1..=u8::MAX.into(), defaults.bucket_size)?,
        expansion: option(words, "EXPANSION", 0..=FilterSettings::MAX_EXPANSION, defaults.expansion)?,
    };
    let capacity = valid_capacity(capacity, options)
        .ok_or(Error::new("Capacity must be in the range [2 * BUCKETSIZE, 1073741824]"))?;
    let event = ModuleEvent::silent("cf.reserve", &args[2..]);
    filter::create(writer, args[1], event, &|max_bytes| {
        Ok(CuckooFilter::new(capacity, options, max_bytes)?)
    })?;
    out.ok();
    Ok(())
}

fn option<T: TryFrom<i64>>(
    words: Args<'_>,
    name: &str,
    range: RangeInclusive<i64>,
    default: T,
) -> Result<T, Error> {
    let Some(rest) = after_option(words, name) else { return Ok(default) };
    let number = rest.first().and_then(|text| number::parse(text));
    let number = number.ok_or_else(|| Error::owned(format!("Couldn't parse {name}")))?;
    T::try_from(number).ok().filter(|_| range.contains(&number)).ok_or_else(|| {
        Error::owned(format!("{name}: value must be in the range [{}, {}]", range.start(), range.end()))
    })
}

fn add<const NX: bool>(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let duplicates = if NX { Duplicates::Skip } else { Duplicates::Add };
    upsert(writer, args, Some(default_capacity(writer)), &mut |filter, max_growth| {
        let result = filter.insert(args[2], duplicates, max_growth)?;
        if result == Insertion::Full {
            return Err(Error::new("Filter is full"));
        }
        out.boolean(result == Insertion::Added);
        Ok(Edit::from(result == Insertion::Added))
    })
}

fn insert<const NX: bool>(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let mut capacity = default_capacity(writer);
    let mut may_create = true;
    let mut parser = InsertArgs::new(args);
    while let Some(option) = parser.option()? {
        match option.as_slice() {
            b"capacity" => {
                let number = number::parse(parser.value()?).ok_or(BAD_CAPACITY)?;
                capacity = valid_capacity(number, defaults(writer))
                    .ok_or(Error::new("Capacity must be in the range [cf-bucket-size * 2, 1073741824]"))?;
            }
            b"nocreate" => may_create = false,
            _ => return Err(UNKNOWN_OPTION),
        }
    }
    let items = parser.items()?;
    let duplicates = if NX { Duplicates::Skip } else { Duplicates::Add };
    upsert(writer, args, may_create.then_some(capacity), &mut |filter, max_growth| {
        let results = filter.insert_all(items, duplicates, max_growth)?;
        out.array(results.len());
        for result in &results {
            match result {
                _ if !NX && out.is_resp3() => out.boolean(*result == Insertion::Added),
                Insertion::Added => out.int(1),
                Insertion::Present => out.int(0),
                Insertion::Full => out.int(-1),
            }
        }
        Ok(Edit::from(results.contains(&Insertion::Added)))
    })
}

/// Adds to a filter. Without a capacity, it must exist.
fn upsert(
    writer: &mut Writer<'_>,
    args: Args<'_>,
    capacity: Option<u64>,
    add: &mut dyn FnMut(&mut CuckooFilter, usize) -> Result<Edit, Error>,
) -> Outcome {
    let options = defaults(writer);
    let max_layers = writer.rules().limits.filters.cuckoo_max_layers as usize;
    let create = |max_bytes| Ok(CuckooFilter::new(capacity.ok_or(NOT_FOUND)?, options, max_bytes)?);
    let event = ModuleEvent::silent("cf.add", &args[2..]);
    filter::upsert(writer, args[1], event, &create, &mut |filter, max_growth| {
        // The module checks this once per command, so one with many items can go beyond it.
        if filter.layers().count() >= max_layers {
            return Err(Error::new("Maximum expansions reached"));
        }
        add(filter, max_growth)
    })
}

fn delete(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let event = ModuleEvent::silent("cf.del", &args[2..]);
    let found = writer.edit_module::<CuckooFilter>(args[1], event, |filter, _| {
        let was_present = filter.remove(args[2]);
        out.boolean(was_present);
        Ok(Edit::from(was_present))
    });
    if found == Ok(true) { Ok(()) } else { Err(Error::new("Not found")) }
}

fn compact(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let event = ModuleEvent::silent("cf.compact", &[]);
    let found = writer.edit_module::<CuckooFilter>(args[1], event, |filter, _| {
        filter.compact();
        out.ok();
        Ok(Edit::Changed)
    });
    if found == Ok(true) { Ok(()) } else { Err(Error::new("Cuckoo filter was not found")) }
}

fn count(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let copies = filter::queried::<CuckooFilter>(reader, args[1]).map_or(0, |filter| filter.count(args[2]));
    super::count(out, copies as u64);
    Ok(())
}

fn info(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let filter = existing::<CuckooFilter>(reader, args[1])?;
    let layers = filter.layers();
    let options = filter.options();
    let fields = [
        ("Size", (INFO_FILTER_BYTES + layers.count() * INFO_LAYER_BYTES + layers.bytes()) as u64),
        ("Number of buckets", filter.buckets()),
        ("Number of filters", layers.count() as u64),
        ("Number of items inserted", filter.items()),
        ("Number of items deleted", filter.deletions()),
        ("Bucket size", options.bucket_size.into()),
        ("Expansion rate", options.expansion.into()),
        ("Max iterations", options.max_iterations.into()),
    ];
    super::info(out, &fields);
    Ok(())
}

fn debug(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let [_, key] = args else { return Err(wrong_arity(args)) };
    let filter = existing::<CuckooFilter>(reader, key)?;
    let CuckooOptions { bucket_size, max_iterations, expansion } = filter.options();
    let line = format!(
        "bktsize:{bucket_size} buckets:{} items:{} deletes:{} filters:{} max_iterations:{max_iterations} \
         expansion:{expansion}",
        filter.buckets(),
        filter.items(),
        filter.deletions(),
        filter.layers().count(),
    );
    out.bulk(line.as_bytes());
    Ok(())
}

fn scan_dump(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let cursor = number::parse(args[2]).filter(|cursor| *cursor >= 0).ok_or(BAD_CURSOR)?;
    let filter = existing::<CuckooFilter>(reader, args[1])?;
    // The dump of an empty filter ends before its header.
    let cursor = if filter.items() == 0 { i64::MAX } else { cursor };
    filter::dump_chunk(&*filter, cursor, |out| out.null(), out);
    Ok(())
}

fn load_chunk(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let cursor = number::parse(args[2]).filter(|cursor| *cursor > 0).ok_or(BAD_CURSOR)?;
    let chunk = args[3];
    let event = ModuleEvent::silent("cf.loadchunk", &args[2..]);
    if cursor == HEADER_CURSOR {
        let create = |max_bytes| filter::from_header(chunk, max_bytes, Error::new("Invalid header"));
        filter::create::<CuckooFilter>(writer, args[1], event, &create)?;
    } else {
        filter::upsert::<CuckooFilter>(writer, args[1], event, &|_| Err(NOT_FOUND), &mut |filter, _| {
            let offset = filter::chunk_start(cursor, chunk).filter(|_| !chunk.is_empty()).ok_or(BAD_CHUNK)?;
            filter.layers_mut().write(offset, chunk).map_err(|_| BAD_CHUNK)?;
            Ok(Edit::Changed)
        })?;
    }
    out.ok();
    Ok(())
}

fn defaults(writer: &Writer<'_>) -> CuckooOptions {
    let settings = &writer.rules().limits.filters;
    CuckooOptions {
        bucket_size: settings.cuckoo_bucket_size,
        max_iterations: settings.cuckoo_max_iterations,
        expansion: settings.cuckoo_expansion,
    }
}

fn default_capacity(writer: &Writer<'_>) -> u64 {
    let settings = &writer.rules().limits.filters;
    u64::from(settings.cuckoo_capacity).max(2 * u64::from(settings.cuckoo_bucket_size))
}

fn valid_capacity(capacity: i64, options: CuckooOptions) -> Option<u64> {
    let range = 2 * i64::from(options.bucket_size)..=FilterSettings::MAX_CAPACITY;
    range.contains(&capacity).then_some(capacity.unsigned_abs())
}
