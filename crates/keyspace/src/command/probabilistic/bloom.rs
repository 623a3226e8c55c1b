//! The BF commands.

use super::filter::{
    self, BAD_CAPACITY, HEADER_CURSOR, InsertArgs, NOT_FOUND, UNKNOWN_OPTION, after_option, existing,
};
use super::{count, reads, writes, wrong_arity};
use crate::access::module::{Edit, ModuleEvent};
use crate::command::{Command, key, modules::BLOOM, number, work::Work};
use crate::value::double;
use crate::{Args, Error, ErrorRate, FilterSettings, Outcome, Reader, Sink, Writer};
use kvorum_probabilistic::{BloomFilter, BloomLayer, BloomOptions, ChunkError, Filter, Insertion};

pub(in crate::command) static COMMANDS: &[Command] = &[
    writes(BLOOM, "bf.reserve", -4, reserve, "Creates an empty Bloom filter")
        .flags("denyoom")
        .categories("fast bloom")
        .work(Work::Constant)
        .usage("key error_rate:double capacity:integer [EXPANSION expansion:integer] [NONSCALING]"),
    writes(BLOOM, "bf.add", 3, add, "Records one item in a Bloom filter")
        .flags("denyoom")
        .work(Work::Constant)
        .usage("key item"),
    writes(BLOOM, "bf.madd", -3, add_all, "Adds items to a Bloom filter")
        .flags("denyoom")
        .work(PER_ITEM)
        .usage("key item [item ...]"),
    writes(BLOOM, "bf.insert", -4, insert, "Adds items to a Bloom filter, with options for creating it")
        .flags("denyoom")
        .work(PER_ITEM)
        .usage(
            "key [CAPACITY capacity:integer] [ERROR error:double] [EXPANSION expansion:integer] [NOCREATE] \
             [NONSCALING] ITEMS item [item ...]",
        ),
    reads(BLOOM, "bf.exists", 3, filter::exists::<BloomFilter>, "Tests an item against a Bloom filter")
        .flags("fast")
        .usage("key item"),
    reads(BLOOM, "bf.mexists", -3, filter::exists_all::<BloomFilter>, "Tests items against a Bloom filter")
        .flags("fast")
        .work(PER_ITEM)
        .usage("key item [item ...]"),
    reads(BLOOM, "bf.card", 2, cardinality, "Returns the number of items in a Bloom filter")
        .flags("fast")
        .categories("fast bloom")
        .usage("key"),
    reads(BLOOM, "bf.info", -2, info, "Describes a Bloom filter")
        .flags("fast")
        .categories("fast bloom")
        .usage("key [CAPACITY | SIZE | FILTERS | ITEMS | EXPANSION]"),
    filter::debug_row(BLOOM, "bf.debug", debug, "Describes the sub-filters of a Bloom filter"),
    reads(BLOOM, "bf.scandump", 3, scan_dump, "Returns the next chunk of a Bloom filter")
        .flags("fast")
        .keys(&[key(1, "RW access")])
        .work(filter::CHUNK_WORK)
        .usage("key iterator:integer"),
    writes(BLOOM, "bf.loadchunk", 4, load_chunk, "Loads a chunk from BF.SCANDUMP")
        .flags("denyoom")
        .work(filter::CHUNK_WORK)
        .usage("key iterator:integer data"),
];

const PER_ITEM: Work = Work::Other(|reader, args| filter::work(reader, args, BloomFilter::lookup_probes));

const FULL: Error = Error::new("ERR non scaling filter is full");
const BAD_DATA: Error = Error::new("ERR received bad data");

/// What the module adds to the bitmaps for the size in BF.INFO.
const INFO_FILTER_BYTES: usize = 32;
const INFO_LAYER_BYTES: usize = 64;

fn reserve(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if args.len() > 7 {
        return Err(wrong_arity(args));
    }
    let mut options = defaults(writer);
    double::parse(args[2]).ok_or(Error::new("ERR bad error rate"))?;
    options.error_rate = ErrorRate::parse(args[2])
        .ok_or(Error::new("ERR error rate must be in the range (0.000000, 1.000000)"))?
        .get();
    let capacity = number::parse(args[3]).ok_or(Error::new("ERR bad capacity"))?;
    options.capacity =
        valid_capacity(capacity).ok_or(Error::new("ERR capacity must be in the range [1, 1073741824]"))?;
    options.non_scaling = after_option(&args[4..], "nonscaling").is_some();
    if let Some(rest) = after_option(&args[4..], "expansion") {
        let text = rest.first().ok_or(Error::new("ERR no expansion"))?;
        let expansion = number::parse(text).ok_or(Error::new("ERR bad expansion"))?;
        if options.non_scaling && expansion != 0 {
            return Err(Error::new("Nonscaling filters cannot expand"));
        }
        options.expansion =
            valid_expansion(expansion).ok_or(Error::new("ERR expansion must be in the range [0, 32768]"))?;
    }
    let event = ModuleEvent::silent("bf.reserve", &args[2..]);
    filter::create(writer, args[1], event, &|max_bytes| Ok(BloomFilter::new(options, max_bytes)?))?;
    out.ok();
    Ok(())
}

fn add(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    upsert(writer, args, Some(defaults(writer)), &mut |filter, max_growth| {
        let result = filter.insert(args[2], max_growth)?;
        if result == Insertion::Full {
            return Err(FULL);
        }
        out.boolean(result == Insertion::Added);
        Ok(Edit::from(result == Insertion::Added))
    })
}

fn add_all(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    upsert(writer, args, Some(defaults(writer)), &mut |filter, max_growth| {
        add_items(filter, &args[2..], max_growth, out)
    })
}

fn insert(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let mut options = defaults(writer);
    let mut may_create = true;
    let mut parser = InsertArgs::new(args);
    while let Some(option) = parser.option()? {
        match option.as_slice() {
            b"capacity" => {
                options.capacity =
                    number::parse(parser.value()?).and_then(valid_capacity).ok_or(BAD_CAPACITY)?;
            }
            b"error" => {
                options.error_rate =
                    ErrorRate::parse(parser.value()?).ok_or(Error::new("Bad error rate"))?.get();
            }
            b"expansion" => {
                let expansion = number::parse(parser.value()?).and_then(valid_expansion);
                options.expansion = expansion.ok_or(Error::new("Bad expansion"))?;
            }
            b"nocreate" => may_create = false,
            b"nonscaling" => options.non_scaling = true,
            _ => return Err(UNKNOWN_OPTION),
        }
    }
    let items = parser.items()?;
    upsert(writer, args, may_create.then_some(options), &mut |filter, max_growth| {
        add_items(filter, items, max_growth, out)
    })
}

/// Adds to a filter. Without options, it must exist.
fn upsert(
    writer: &mut Writer<'_>,
    args: Args<'_>,
    options: Option<BloomOptions>,
    add: &mut dyn FnMut(&mut BloomFilter, usize) -> Result<Edit, Error>,
) -> Outcome {
    let create = |max_bytes| Ok(BloomFilter::new(options.ok_or(NOT_FOUND)?, max_bytes)?);
    filter::upsert(writer, args[1], ModuleEvent::silent("bf.add", &args[2..]), &create, add)
}

fn add_items(
    filter: &mut BloomFilter,
    items: Args<'_>,
    max_growth: usize,
    out: &mut dyn Sink,
) -> Result<Edit, Error> {
    let results = filter.insert_all(items, max_growth)?;
    out.array(results.len());
    for result in &results {
        match result {
            Insertion::Added => out.boolean(true),
            Insertion::Present => out.boolean(false),
            Insertion::Full => out.error(FULL.text()),
        }
    }
    Ok(Edit::from(results.contains(&Insertion::Added)))
}

fn cardinality(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    count(out, reader.module::<BloomFilter>(args[1])?.map_or(0, |filter| filter.items()));
    Ok(())
}

fn info(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    if args.len() > 3 {
        return Err(wrong_arity(args));
    }
    let filter = existing::<BloomFilter>(reader, args[1])?;
    let layers = filter.layers();
    let size = INFO_FILTER_BYTES + layers.count() * INFO_LAYER_BYTES + layers.bytes();
    let mut fields = vec![
        ("capacity", "Capacity", Some(filter.capacity())),
        ("size", "Size", Some(size as u64)),
        ("filters", "Number of filters", Some(layers.count() as u64)),
        ("items", "Number of items inserted", Some(filter.items())),
        ("expansion", "Expansion rate", filter.expansion().map(u64::from)),
    ];
    if let Some(selected) = args.get(2) {
        fields.retain(|(option, ..)| selected.eq_ignore_ascii_case(option.as_bytes()));
    }
    let has_labels = fields.len() > 1 || out.is_resp3();
    match fields.len() {
        0 => return Err(Error::new("Invalid information value")),
        len if has_labels => out.map(len),
        len => out.array(len),
    }
    for (_, label, value) in fields {
        if has_labels {
            out.simple(label);
        }
        match value {
            Some(value) => count(out, value),
            None => out.null(),
        }
    }
    Ok(())
}

fn debug(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let [_, key] = args else { return Err(wrong_arity(args)) };
    let filter = existing::<BloomFilter>(reader, key)?;
    out.array(1 + filter.shapes().len());
    out.bulk(format!("size:{}", filter.items()).as_bytes());
    let width = filter.hash_bits();
    for BloomLayer { bytes, bits, hashes, capacity, items, error_rate, .. } in filter.shapes() {
        let ratio = double::format_digits(*error_rate, 6);
        let line = format!(
            "bytes:{bytes} bits:{bits} hashes:{hashes} hashwidth:{width} capacity:{capacity} size:{items} \
             ratio:{ratio}"
        );
        out.bulk(line.as_bytes());
    }
    Ok(())
}

fn scan_dump(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let filter = existing::<BloomFilter>(reader, args[1])?;
    let cursor = number::parse(args[2]).ok_or(Error::new("Second argument must be numeric"))?;
    filter::dump_chunk(&*filter, cursor, |out| out.bulk(b""), out);
    Ok(())
}

fn load_chunk(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let cursor = number::parse(args[2]).ok_or(Error::new("ERR Second argument must be numeric"))?;
    let chunk = args[3];
    let event = ModuleEvent::silent("bf.loadchunk", &args[2..]);
    let exists = writer.edit_module::<BloomFilter>(args[1], event, |filter, _| {
        let offset = filter::chunk_start(cursor, chunk).ok_or(BAD_DATA)?;
        match filter.layers_mut().write(offset, chunk) {
            Ok(()) => Ok(Edit::Changed),
            Err(ChunkError::Offset) => Err(Error::new("ERR invalid offset - no link found")),
            Err(ChunkError::Length) => Err(Error::new("ERR invalid chunk - Too big for current filter")),
        }
    })?;
    if !exists {
        if cursor != HEADER_CURSOR {
            return Err(NOT_FOUND);
        }
        let filter: BloomFilter = filter::from_header(chunk, writer.allowance().bytes(), BAD_DATA)?;
        writer.put_module(args[1], event, filter)?;
    }
    out.ok();
    Ok(())
}

fn defaults(writer: &Writer<'_>) -> BloomOptions {
    let settings = &writer.rules().limits.filters;
    BloomOptions {
        error_rate: settings.bloom_error_rate.get(),
        capacity: settings.bloom_capacity.into(),
        expansion: settings.bloom_expansion,
        non_scaling: false,
    }
}

fn valid_capacity(capacity: i64) -> Option<u64> {
    (1..=FilterSettings::MAX_CAPACITY).contains(&capacity).then_some(capacity.unsigned_abs())
}

fn valid_expansion(expansion: i64) -> Option<u16> {
    u16::try_from(expansion).ok().filter(|_| expansion <= FilterSettings::MAX_EXPANSION)
}
