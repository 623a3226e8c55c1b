//! Values in the format of Redis's RDB files, as DUMP returns and RESTORE accepts them.
//!
//! A dump is the type (one byte), the value, the RDB version (two bytes, little-endian) and a CRC-64 of all that (eight
//! bytes, little-endian). Contract: a dump has Redis 7.0's format if that can hold the value. Any bytes give a value or an error, and the memory used
//! is proportional to the data that the bytes can give.

pub(crate) mod convert;
pub(crate) mod decoded;
pub(crate) mod file;
mod input;
pub(crate) mod length;
pub(crate) mod listpack;
pub(crate) mod lzf;
pub(crate) mod module;
pub(crate) mod series;
mod stream;
mod ziplist;

use self::listpack::{Item, array, take_bytes};
use crate::ClockOffset;
use crate::value::{
    Data, Elements, Encoding, Fields, Large, MAX_STRING_BYTES, Member, Members, Rules, ValueRef, double,
    hash, integer, list, list_encoding, set, sorted_set,
};
use crate::{Feature, FeatureLevel};
use crc::{CRC_64_REDIS, Crc, Table};
use input::Input;
use length::{ENCODED, RdbLength};
use module::ModuleId;
use series::head::SeriesHead;
use std::borrow::Cow;

/// The RDB version of Redis 7.0.
const VERSION: u16 = 10;
/// The RDB version of Redis 7.4, the first one with field TTLs.
const VERSION_FIELD_DEADLINES: u16 = 12;
/// The RDB version of Valkey 9, for what older ones do not have.
const VERSION_DEADLINES: u16 = 80;
/// The RDB version of Redis 8.8, the last one whose dumps are read.
const VERSION_READ: u16 = 14;
const FOOTER_BYTES: usize = 10;

const STRING: u8 = 0;
const LIST: u8 = 1;
const SET: u8 = 2;
/// Scores as texts.
const SORTED_SET_TEXT: u8 = 3;
const HASH: u8 = 4;
const SORTED_SET: u8 = 5;
const HASH_ZIPMAP: u8 = 9;
const LIST_ZIPLIST: u8 = 10;
const SET_INTEGERS: u8 = 11;
const SORTED_SET_ZIPLIST: u8 = 12;
const HASH_ZIPLIST: u8 = 13;
/// Several ziplists.
const LIST_ZIPLISTS: u8 = 14;
const HASH_LISTPACK: u8 = 16;
const SORTED_SET_LISTPACK: u8 = 17;
/// Several listpacks, or elements by themselves.
const LIST_LISTPACKS: u8 = 18;

/// Fields with deadlines: a form of Valkey 9.
const HASH_DEADLINES: u8 = 22;
/// Sets and hashes of Redis 7.2 to 8.
const SET_LISTPACK: u8 = 20;
const HASH_DEADLINES_REDIS: u8 = 24;
const HASH_DEADLINES_LISTPACK: u8 = 25;

/// Redis rejects a payload with a later field expiration time. It is in the year 10889.
const MAX_FIELD_DEADLINE: u64 = (1 << 48) - 1;

/// The two kinds of nodes of a [`LIST_LISTPACKS`].
const PLAIN_NODE: u64 = 1;
const PACKED_NODE: u64 = 2;

/// Redis begins another node when an element would make the last one longer than this, unless its setting names a size.
const NODE_BYTES: usize = 8192;
/// Redis's estimate of what an element takes beside its bytes.
const ELEMENT_BYTES: usize = 8;

/// Most elements in a dump. Each takes at least a byte, so this is no limit for dumps that fit into a command.
const MOST: usize = MAX_STRING_BYTES;

/// An RDB file has longer strings uncompressed, because compression would duplicate them in memory.
const COMPRESSED_BYTES: usize = 1 << 20;

/// A library of functions.
const FUNCTION2: u8 = 245;

/// The checksum algorithm of RDB files and DUMP payloads.
pub static RDB_CRC: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

/// An incremental computation of [`RDB_CRC`].
pub type RdbChecksum = crc::Digest<'static, u64, Table<16>>;

// String encodings.
const INT_8: u64 = 0;
const INT_16: u64 = 1;
const INT_32: u64 = 2;
const LZF: u64 = 3;

/// The reason why bytes are not a dump of a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DumpError {
    /// The dump is too short, has a newer version, or has a wrong CRC.
    Footer,
    /// The value is malformed, or has an unsupported type.
    Value,
    /// Decoding would take more memory than it may.
    TooLarge,
}

/// Decides between the formats of hashes with field TTLs, and between those of module values.
#[derive(Clone, Copy)]
pub(crate) struct DumpFormat<'a> {
    rules: &'a Rules,
    audience: Audience<'a>,
}

#[derive(Clone, Copy)]
enum Audience<'a> {
    /// Valkey's hashes and native module values, which lose nothing.
    Kvorum,
    /// Redis's RESTORE. A series holds its key, but no rules.
    Restore(&'a [u8]),
    /// Redis's loader. A series holds its key and its rules.
    File(&'a [u8]),
}

impl<'a> DumpFormat<'a> {
    /// For payloads that only Kvorum reads.
    pub(crate) fn native(rules: &'a Rules) -> DumpFormat<'a> {
        DumpFormat { rules, audience: Audience::Kvorum }
    }

    /// What DUMP returns for a key.
    pub(crate) fn of_key(rules: &'a Rules, key: &'a [u8]) -> DumpFormat<'a> {
        let is_current = rules.level.supports(Feature::Redis86);
        DumpFormat { rules, audience: if is_current { Audience::Restore(key) } else { Audience::Kvorum } }
    }

    /// Dumps hold wall times.
    fn offset(self) -> ClockOffset {
        self.rules.limits.clock_offset
    }

    fn is_native(self) -> bool {
        matches!(self.audience, Audience::Kvorum)
    }
}

/// The dump of a value. Its buffer starts with room for a [`dumped_len`] of `expected_len`.
pub(crate) fn dump(
    value: ValueRef<'_>,
    form: Encoding,
    format: DumpFormat<'_>,
    expected_len: usize,
) -> Vec<u8> {
    /// More than type, string length and footer take.
    const FRAME_BYTES: usize = 32;
    let kind = kind_of(value, form, format);
    let mut body = Vec::with_capacity(expected_len + FRAME_BYTES);
    body.push(kind);
    encode_into(value, form, format, &mut body, &mut |_| {});
    let version = match kind {
        stream::IDEMPOTENT => stream::IDEMPOTENT_VERSION,
        HASH_DEADLINES => VERSION_DEADLINES,
        HASH_DEADLINES_REDIS | HASH_DEADLINES_LISTPACK => VERSION_FIELD_DEADLINES,
        _ => VERSION,
    };
    signed(body, version)
}

/// Adds the footer of a dump.
fn signed(mut body: Vec<u8>, version: u16) -> Vec<u8> {
    body.extend_from_slice(&version.to_le_bytes());
    let crc = RDB_CRC.checksum(&body);
    body.extend_from_slice(&crc.to_le_bytes());
    body
}

/// The dump of these libraries of functions.
pub(crate) fn dump_libraries<'a>(sources: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut body = Vec::new();
    for source in sources {
        body.push(FUNCTION2);
        write(source, &mut body);
    }
    signed(body, VERSION)
}

/// The sources in a dump of libraries.
pub(crate) fn restore_libraries(dump: &[u8], most_bytes: u64) -> Result<Vec<Vec<u8>>, DumpError> {
    let mut rest = Input::new(body(dump)?, most_bytes);
    let mut sources = Vec::new();
    while let Some([kind]) = array(&mut rest) {
        let source = (kind == FUNCTION2).then(|| read(&mut rest)).flatten();
        sources.push(source.ok_or_else(|| rest.error())?.into_owned());
    }
    Ok(sources)
}

/// Length of the value in a dump, without type, version and CRC.
pub(crate) fn dumped_len(value: ValueRef<'_>, form: Encoding, format: DumpFormat<'_>) -> usize {
    let mut len = 0;
    let mut rest = Vec::new();
    encode_into(value, form, format, &mut rest, &mut |part| len += part.drain(..).len());
    len + rest.len()
}

/// The RDB type of a value.
fn kind_of(value: ValueRef<'_>, form: Encoding, format: DumpFormat<'_>) -> u8 {
    match value {
        ValueRef::String(_) => STRING,
        ValueRef::Hash(_) if form == Encoding::SmallHash => HASH_LISTPACK,
        ValueRef::Hash(fields) if format.is_native() && fields.with_deadlines().is_some() => HASH_DEADLINES,
        ValueRef::Hash(fields) if earliest_deadline(fields, format.offset()).is_some() => {
            if form == Encoding::SmallExpiringHash { HASH_DEADLINES_LISTPACK } else { HASH_DEADLINES_REDIS }
        }
        ValueRef::Hash(_) => HASH,
        ValueRef::List(_) => LIST_LISTPACKS,
        ValueRef::Set(_) if form == Encoding::IntegerSet => SET_INTEGERS,
        ValueRef::Set(_) => SET,
        ValueRef::SortedSet(_) if form == Encoding::SmallSortedSet => SORTED_SET_LISTPACK,
        ValueRef::SortedSet(_) => SORTED_SET,
        ValueRef::Series(_) | ValueRef::Module(_) => module::KIND,
        ValueRef::Stream(value) => stream::kind(value),
    }
}

/// Appends the bytes of a value. `drain` is called between the elements of a large one, and may empty `out`.
fn encode_into(
    value: ValueRef<'_>,
    form: Encoding,
    format: DumpFormat<'_>,
    out: &mut Vec<u8>,
    drain: &mut dyn FnMut(&mut Vec<u8>),
) {
    match value {
        ValueRef::String(text) => {
            write(text, out);
        }
        ValueRef::Hash(fields) if form == Encoding::SmallHash => {
            let texts = fields.iter().flat_map(|(field, value)| [field, value]);
            write(&listpack::encode(texts), out);
        }
        ValueRef::Hash(fields)
            if format.is_native()
                && let Some(with_deadlines) = fields.with_deadlines() =>
        {
            write_len(fields.len(), out);
            for (name, field) in with_deadlines {
                write(name, out);
                write(field.value, out);
                let deadline = field.deadline_ms.map_or(-1, |at| format.offset().to_wall(at).cast_signed());
                out.extend_from_slice(&deadline.to_le_bytes());
                drain(out);
            }
        }
        ValueRef::Hash(fields) if let Some(earliest) = earliest_deadline(fields, format.offset()) => {
            out.extend_from_slice(&earliest.to_le_bytes());
            if form == Encoding::SmallExpiringHash {
                return write(&expiring_listpack(fields, format.offset()), out);
            }
            write_len(fields.len(), out);
            for (name, field) in fields.with_deadlines().into_iter().flatten() {
                RdbLength::write(
                    field
                        .deadline_ms
                        .map_or(0, |at| format.offset().to_wall(at).min(MAX_FIELD_DEADLINE) - earliest + 1),
                    out,
                );
                write(name, out);
                write(field.value, out);
                drain(out);
            }
        }
        ValueRef::Hash(fields) => {
            write_len(fields.len(), out);
            for (field, value) in fields.iter() {
                write(field, out);
                write(value, out);
                drain(out);
            }
        }
        ValueRef::List(elements) => {
            let mut nodes = 0;
            list_nodes(elements, format.rules.limits.list_node, |_| nodes += 1);
            write_len(nodes, out);
            list_nodes(elements, format.rules.limits.list_node, |node| {
                write_len(PACKED_NODE as usize, out);
                write(node, out);
                drain(out);
            });
        }
        ValueRef::Set(members) if form == Encoding::IntegerSet => {
            write(&set::integers::dump(members), out);
        }
        ValueRef::Set(members) => {
            write_len(members.len(), out);
            for member in members.iter() {
                write(&member, out);
                drain(out);
            }
        }
        ValueRef::SortedSet(scored) if form == Encoding::SmallSortedSet => {
            let texts: Vec<Vec<u8>> = scored
                .iter(0)
                .flat_map(|(member, score)| [member.to_vec(), double::packed(format.rules.level, score)])
                .collect();
            write(&listpack::encode(texts.iter().map(Vec::as_slice)), out);
        }
        ValueRef::SortedSet(scored) => {
            write_len(scored.len(), out);
            for (member, score) in scored.iter_back(scored.len()) {
                write(member, out);
                out.extend_from_slice(&score.to_le_bytes());
                drain(out);
            }
        }
        ValueRef::Series(value) => match format.audience {
            Audience::Kvorum => series::encode_native(value, out, drain),
            Audience::Restore(key) => {
                series::encode(SeriesHead::without_rules(key, value), value, out, drain)
            }
            Audience::File(key) => series::encode(SeriesHead::with_rules(key, value), value, out, drain),
        },
        ValueRef::Module(value) => module::value::encode(value, format.audience, out, drain),
        ValueRef::Stream(value) => {
            stream::encode(value, format.offset(), out, drain);
        }
    }
}

/// Each field with its value and its expiration time, or 0.
fn expiring_listpack(fields: Fields<'_>, offset: ClockOffset) -> Vec<u8> {
    let mut packed = listpack::encode(std::iter::empty());
    listpack::append(&mut packed, |end| {
        for (name, field) in fields.with_deadlines().into_iter().flatten() {
            end.text(name);
            end.text(field.value);
            end.number(offset.to_wall(field.deadline_ms.unwrap_or(0)).min(MAX_FIELD_DEADLINE).cast_signed());
        }
    });
    packed
}

fn earliest_deadline(fields: Fields<'_>, offset: ClockOffset) -> Option<u64> {
    fields
        .with_deadlines()?
        .filter_map(|(_, field)| Some(offset.to_wall(field.deadline_ms?).min(MAX_FIELD_DEADLINE)))
        .min()
}

/// Visits the listpacks in which Redis would have a list that was appended to. `setting` is `list-max-listpack-size`.
fn list_nodes(elements: Elements<'_>, setting: i64, mut visit: impl FnMut(&[u8])) {
    let (most_bytes, most_elements) = match setting {
        ..0 => (2048 << setting.unsigned_abs().min(5), i64::MAX),
        _ => (NODE_BYTES, setting),
    };
    let empty = || (listpack::encode(std::iter::empty()), 0);
    let (mut node, mut len) = empty();
    for element in elements.iter(0) {
        if len > 0 && (len >= most_elements || node.len() + element.len() + ELEMENT_BYTES > most_bytes) {
            visit(&node);
            (node, len) = empty();
        }
        listpack::append(&mut node, |end| end.text(&element));
        len += 1;
    }
    visit(&node);
}

fn write(text: &[u8], out: &mut Vec<u8>) {
    const LONGEST_INT: usize = 11;
    const SHORTEST_COMPRESSED: usize = 21;
    let small = (text.len() <= LONGEST_INT).then(|| integer(text)).flatten();
    if let Some(number) = small.and_then(|number| i32::try_from(number).ok()) {
        if let Ok(number) = i8::try_from(number) {
            out.push(ENCODED | INT_8 as u8);
            out.extend_from_slice(&number.to_le_bytes());
        } else if let Ok(number) = i16::try_from(number) {
            out.push(ENCODED | INT_16 as u8);
            out.extend_from_slice(&number.to_le_bytes());
        } else {
            out.push(ENCODED | INT_32 as u8);
            out.extend_from_slice(&number.to_le_bytes());
        }
        return;
    }
    if text.len() >= SHORTEST_COMPRESSED
        && let Some(compressed) = lzf::compress(text, text.len() - 4)
    {
        out.push(ENCODED | LZF as u8);
        write_len(compressed.len(), out);
        write_len(text.len(), out);
        out.extend_from_slice(&compressed);
        return;
    }
    write_len(text.len(), out);
    out.extend_from_slice(text);
}

fn write_len(len: usize, out: &mut Vec<u8>) {
    RdbLength::write(len as u64, out);
}

/// The bytes of a dump before its footer, which must be right.
fn body(dump: &[u8]) -> Result<&[u8], DumpError> {
    let (body, footer) = dump.split_last_chunk::<FOOTER_BYTES>().ok_or(DumpError::Footer)?;
    let (version, crc) = footer.split_first_chunk::<2>().ok_or(DumpError::Footer)?;
    let crc = u64::from_le_bytes(crc.try_into().map_err(|_| DumpError::Footer)?);
    let version = u16::from_le_bytes(*version);
    if version > VERSION_READ && version != VERSION_DEADLINES
        || RDB_CRC.checksum(&dump[..body.len() + 2]) != crc
    {
        return Err(DumpError::Footer);
    }
    Ok(body)
}

/// The value in a dump, with its form. Decoding takes about `most_bytes` of memory at most.
pub(crate) fn restore(dump: &[u8], rules: &Rules, most_bytes: u64) -> Result<(Encoding, Data), DumpError> {
    body(dump)?;
    // As in Redis, the value may extend into the footer, and bytes after the value are ignored.
    let mut input = Input::new(dump, most_bytes);
    decode(&mut input, rules).ok_or_else(|| input.error())
}

fn decode(rest: &mut Input<'_>, rules: &Rules) -> Option<(Encoding, Data)> {
    let [kind] = array(rest)?;
    match kind {
        STRING => Some((Encoding::Whole, Data::Flat(read(rest)?.into_owned().into()))),
        LIST => {
            let len = read_count(rest)?;
            of_list(len, read_texts(rest, len), rules)
        }
        LIST_ZIPLIST => {
            let texts = ziplist::decode(&read_packed(rest)?, MOST)?;
            // Redis does not convert this type to a listpack.
            of_list(texts.len(), texts.iter(), rules).map(|(_, list)| (Encoding::List, list))
        }
        LIST_ZIPLISTS | LIST_LISTPACKS => {
            let nodes = read_len(rest)?.number();
            let (mut list, mut bytes) = (list::Builder::default(), 0);
            for _ in 0..nodes {
                let is_plain = match kind {
                    LIST_ZIPLISTS => false,
                    _ => match read_len(rest)?.number() {
                        PLAIN_NODE => true,
                        PACKED_NODE => false,
                        _ => return None,
                    },
                };
                let node = read(rest)?;
                bytes = add_bytes(bytes, node.len())?;
                match kind {
                    _ if is_plain => list.push(&node),
                    LIST_ZIPLISTS => {
                        rest.may_unpack(node.len())?;
                        ziplist::decode(&node, MOST)?.iter().for_each(|text| list.push(text));
                    }
                    _ => listpack::visit(&node, |item| {
                        match item {
                            Item::Text(text) => list.push(text),
                            Item::Number(number) => list.push_integer(number),
                        }
                        Some(())
                    })?,
                }
            }
            let mut list = Some(list.finish()).filter(|list| !list.is_empty())?;
            // Redis keeps the nodes, and converts only a single one to a listpack.
            Some((if nodes == 1 { list_encoding::built(&mut list, rules) } else { Encoding::List }, list))
        }
        SET => {
            let len = read_count(rest)?;
            of_set(Encoding::IntegerSet, len, read_texts(rest, len), rules)
        }
        SET_INTEGERS | SET_LISTPACK => {
            let texts = match kind {
                SET_INTEGERS => set::integers::restore(&read_packed(rest)?)?,
                _ => listpack::decode(&read_packed(rest)?, MOST)?,
            };
            let stays_listpack = kind == SET_LISTPACK && rules.follows_8_6();
            of_set(
                if stays_listpack { Encoding::SmallSet } else { Encoding::IntegerSet },
                texts.len(),
                texts.iter(),
                rules,
            )
        }
        SORTED_SET | SORTED_SET_TEXT => {
            rest.hold_twice(rules.level);
            let count = read_len(rest)?.number();
            let (mut entries, mut bytes) = (Vec::new(), 0);
            for _ in 0..count {
                let member = read(rest)?;
                bytes = add_bytes(bytes, member.len())?;
                let score =
                    if kind == SORTED_SET { f64::from_le_bytes(array(rest)?) } else { read_score(rest)? };
                entries.push((member, score));
            }
            of_sorted_set(&entries, rules)
        }
        SORTED_SET_ZIPLIST | SORTED_SET_LISTPACK => {
            let texts = match kind {
                SORTED_SET_ZIPLIST => ziplist::decode(&read_packed(rest)?, MOST)?,
                _ => listpack::decode(&read_packed(rest)?, MOST)?,
            };
            let (pairs, []) = texts.as_chunks::<2>() else { return None };
            let entry = |[member, score]: &[Vec<u8>; 2]| Some((member.clone(), double::parse(score)?));
            of_sorted_set(&pairs.iter().map(entry).collect::<Option<Vec<_>>>()?, rules)
        }
        HASH_DEADLINES | HASH_DEADLINES_REDIS => {
            rest.hold_twice(rules.level);
            let first = if kind == HASH_DEADLINES { 0 } else { u64::from_le_bytes(array(rest)?) };
            let count = read_len(rest)?.number();
            let (mut fields, mut bytes) = (Vec::new(), 0);
            for _ in 0..count {
                // Redis has the distance to the earliest deadline in front, and 0 for none.
                let distance = if kind == HASH_DEADLINES { 0 } else { read_len(rest)?.number() };
                let (name, value) = (read(rest)?, read(rest)?);
                bytes = add_bytes(bytes, name.len() + value.len())?;
                let deadline = match kind {
                    HASH_DEADLINES => i64::from_le_bytes(array(rest)?),
                    _ if distance == 0 => -1,
                    _ => i64::try_from(first.checked_add(distance - 1)?).ok()?,
                };
                fields.push((name, value, read_deadline(deadline, -1, rules)?));
            }
            if kind == HASH_DEADLINES_REDIS && fields.len() <= rules.limits.hash_entries {
                // Redis sets the TTLs one by one, which reverses fields that expire together.
                fields.sort_by_key(|(.., deadline)| deadline.is_none());
                let expiring = fields.partition_point(|(.., deadline)| deadline.is_some());
                fields[..expiring].reverse();
            }
            hash::build_expiring(fields, rules)
        }
        HASH_DEADLINES_LISTPACK => {
            array::<8>(rest)?;
            let texts = listpack::decode(&read_packed(rest)?, MOST)?;
            let (triples, []) = texts.as_chunks::<3>() else { return None };
            let field = |[name, value, deadline]: &[Vec<u8>; 3]| {
                Some((name.clone(), value.clone(), read_deadline(integer(deadline)?, 0, rules)?))
            };
            hash::build_expiring(triples.iter().map(field).collect::<Option<Vec<_>>>()?, rules)
        }
        module::KIND if rules.level.supports(Feature::TimeSeries) => {
            let id = ModuleId(read_len(rest)?.number());
            if id.is_series() {
                return Some((Encoding::Series, series::decode(id, rest, rules)?.into()));
            }
            rules.level.supports(Feature::ModuleTypes).then(|| module::value::decode(id, rest))?
        }
        stream::OLDEST | stream::KIND | stream::WITH_ACTIVE_TIME | stream::IDEMPOTENT => {
            let value = stream::decode(kind, rules, rest)?;
            Some((Encoding::Stream, Data::Large(Large::Stream(Box::new(value)))))
        }
        HASH => {
            let len = read_count(rest)?;
            hash::build(len, read_texts(rest, 2 * len), rules)
        }
        HASH_ZIPMAP | HASH_ZIPLIST | HASH_LISTPACK => {
            let texts = match kind {
                HASH_ZIPMAP => ziplist::decode_map(&read_packed(rest)?, MOST)?,
                HASH_ZIPLIST => ziplist::decode(&read_packed(rest)?, MOST)?,
                _ => listpack::decode(&read_packed(rest)?, MOST)?,
            };
            hash::build(texts.len().div_ceil(2), texts.iter(), rules)
        }
        _ => None,
    }
}

/// A deadline, or the number that stands for none.
fn read_deadline(deadline: i64, none: i64, rules: &Rules) -> Option<Option<u64>> {
    if deadline == none {
        return Some(None);
    }
    u64::try_from(deadline).ok().filter(|at| *at > 0).map(|at| Some(rules.limits.clock_offset.to_shard(at)))
}

/// Whether a dump is that of a hash with field TTLs.
pub(crate) fn has_field_deadlines(dump: &[u8]) -> bool {
    matches!(dump, [HASH_DEADLINES | HASH_DEADLINES_REDIS | HASH_DEADLINES_LISTPACK, ..])
}

/// A few compressed megabytes could give more texts than a collection may have.
fn add_bytes(bytes: usize, more: usize) -> Option<usize> {
    Some(bytes + more).filter(|bytes| *bytes <= MAX_STRING_BYTES)
}

/// A number of elements, each of which takes at least a byte.
fn read_count(rest: &mut &[u8]) -> Option<usize> {
    usize::try_from(read_len(rest)?.number()).ok().filter(|count| *count <= rest.len())
}

/// `count` texts; fewer when one is malformed.
fn read_texts<'a>(rest: &mut Input<'a>, count: usize) -> impl Iterator<Item = Cow<'a, [u8]>> {
    let mut bytes = 0;
    let next = move |_| {
        let text = read(rest)?;
        bytes = add_bytes(bytes, text.len())?;
        Some(text)
    };
    (0..count).map_while(next).fuse()
}

/// A score as a text after its length; some lengths stand for special numbers.
fn read_score(rest: &mut &[u8]) -> Option<f64> {
    match array(rest)? {
        [255] => Some(f64::NEG_INFINITY),
        [254] => Some(f64::INFINITY),
        [253] => None,
        [len] => double::parse(take_bytes(rest, len.into())?),
    }
}

fn of_list(
    len: usize,
    texts: impl Iterator<Item = impl AsRef<[u8]>>,
    rules: &Rules,
) -> Option<(Encoding, Data)> {
    let mut list = list::build(texts);
    (len > 0 && Elements::of(list.content()).len() == len)
        .then(|| (list_encoding::built(&mut list, rules), list))
}

fn of_set(
    smallest: Encoding,
    len: usize,
    texts: impl Iterator<Item = impl AsRef<[u8]>>,
    rules: &Rules,
) -> Option<(Encoding, Data)> {
    let (form, data) = set::build_from(smallest, len, texts, rules);
    (len > 0 && Members::of(form, data.content()).len() == len).then_some((form, data))
}

fn of_sorted_set(entries: &[(impl AsRef<[u8]>, f64)], rules: &Rules) -> Option<(Encoding, Data)> {
    if entries.iter().any(|(_, score)| score.is_nan()) {
        return None;
    }
    let (form, data) =
        sorted_set::build(entries.iter().map(|(member, score)| (member.as_ref(), *score)), rules);
    let len = ValueRef::of(form, data.content()).sorted_set().ok()?.len();
    (len > 0 && len == entries.len()).then_some((form, data))
}

/// Takes a text with packed elements off the front, which the caller unpacks.
fn read_packed<'a>(rest: &mut Input<'a>) -> Option<Cow<'a, [u8]>> {
    let text = read(rest)?;
    rest.may_unpack(text.len())?;
    Some(text)
}

/// Takes a text off the front.
fn read<'a>(rest: &mut Input<'a>) -> Option<Cow<'a, [u8]>> {
    let decimal = |number: i64| Some(Member::of(number).to_vec().into());
    rest.spend(input::TEXT_BYTES)?;
    match read_len(rest)? {
        RdbLength::Plain(len) => {
            let text = take_bytes(rest, len)?;
            rest.spend(len).map(|()| Cow::Borrowed(text))
        }
        RdbLength::Encoded(INT_8) => decimal(i8::from_le_bytes(array(rest)?).into()),
        RdbLength::Encoded(INT_16) => decimal(i16::from_le_bytes(array(rest)?).into()),
        RdbLength::Encoded(INT_32) => decimal(i32::from_le_bytes(array(rest)?).into()),
        RdbLength::Encoded(LZF) => {
            // Redis does not check whether these two are plain lengths.
            let compressed = read_len(rest)?.number();
            let len = read_len(rest)?.number();
            let compressed = take_bytes(rest, compressed)?;
            match len {
                // Redis treats a failed decompression as an empty result, which matches an announced length of 0.
                0 => Some(Cow::default()),
                // Without this limit, a few megabytes could give a string longer than any other command can make.
                _ if len > MAX_STRING_BYTES as u64 => None,
                _ => rest.spend(len).and_then(|()| lzf::decompress(compressed, len)).map(Cow::Owned),
            }
        }
        RdbLength::Encoded(_) => None,
    }
}

fn read_len(rest: &mut &[u8]) -> Option<RdbLength> {
    RdbLength::read(|| rest.split_off_first().copied().ok_or(())).ok()?
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection::vec, prelude::*};

    #[test]
    fn the_crc_is_that_of_redis() {
        assert_eq!(RDB_CRC.checksum(b"123456789"), 0xe9c6_d914_c4b8_d9ca);
        let long: Vec<u8> = (0..=255).collect();
        for cut in 0..long.len() {
            let mut checksum = RDB_CRC.digest();
            checksum.update(&long[..cut]);
            checksum.update(&long[cut..]);
            assert_eq!(checksum.finalize(), RDB_CRC.checksum(&long));
        }
    }

    fn dumped(text: &[u8]) -> Vec<u8> {
        dump(ValueRef::String(text), Encoding::Whole, DumpFormat::native(&Rules::new([9; 16])), 0)
    }

    /// The form and the texts of a restored value.
    fn restored(dump: &[u8]) -> Result<(Encoding, Vec<Vec<u8>>), DumpError> {
        let (form, data) = restore(dump, &Rules::new([9; 16]), u64::MAX)?;
        let mut texts = Vec::new();
        ValueRef::of(form, data.content()).visit(&mut |text| texts.push(text.to_vec()));
        Ok((form, texts))
    }

    fn signed(body: &[u8]) -> Vec<u8> {
        let mut dump = body.to_vec();
        dump.extend_from_slice(&VERSION.to_le_bytes());
        let crc = RDB_CRC.checksum(&dump);
        dump.extend_from_slice(&crc.to_le_bytes());
        dump
    }

    #[test]
    fn integers_and_lengths_of_all_sizes() {
        for number in
            [0i64, -1, 127, 128, -128, -129, 32767, 32768, -32769, 2147483647, 2147483648, -2147483649]
        {
            let text = number.to_string().into_bytes();
            assert_eq!(restored(&dumped(&text)), Ok((Encoding::Whole, vec![text])));
        }
        for len in [0, 63, 64, 16383, 16384, 100_000] {
            let text: Vec<u8> = (0..len).map(|n: u64| (n * n % 251) as u8).collect();
            assert_eq!(restored(&dumped(&text)), Ok((Encoding::Whole, vec![text])));
        }
        assert_eq!(restored(&signed(b"\0\x80\0\0\0\x02ab")).unwrap().1, [b"ab"]);
        assert_eq!(restored(&signed(b"\0\x81\0\0\0\0\0\0\0\x02ab")).unwrap().1, [b"ab"]);
    }

    /// `a`, then references that repeat it 264 times each: 88 bytes of output for each byte of input.
    fn bomb(references: usize) -> Vec<u8> {
        let mut compressed = vec![0, b'a'];
        (0..references).for_each(|_| compressed.extend([0xe0, 0xff, 0]));
        let mut body = vec![STRING, ENCODED | LZF as u8];
        write_len(compressed.len(), &mut body);
        write_len(1 + 264 * references, &mut body);
        body.extend(compressed);
        signed(&body)
    }

    #[test]
    fn no_string_is_longer_than_others_may_be() {
        assert_eq!(restored(&bomb(1000)).unwrap().1, [vec![b'a'; 264_001]]);
        assert_eq!(restored(&bomb(MAX_STRING_BYTES / 264 + 1)), Err(DumpError::Value));
    }

    #[test]
    fn malformed_dumps_are_refused() {
        assert_eq!(restored(b""), Err(DumpError::Footer));
        assert_eq!(restored(&[0; 9]), Err(DumpError::Footer));
        let mut newer = dumped(b"a");
        newer[3] = 11;
        assert_eq!(restored(&newer), Err(DumpError::Footer));
        for body in [
            &b""[..],
            b"\x01\x01a",
            b"\0\xc4",
            b"\0\x82",
            b"\0\x7f\xffa",
            b"\0\x81\xff\xff\xff\xff\xff\xff\xff\xff",
            b"\0\xc3\x01\x81\xff\xff\xff\xff\xff\xff\xff\xffa",
        ] {
            assert_eq!(restored(&signed(body)), Err(DumpError::Value), "{body:?}");
        }
    }

    #[test]
    fn collections_come_back_in_their_forms() {
        let (long, rules) = ([b'x'; 65], Rules::new([9; 16]));
        let list: Vec<Vec<u8>> = (0..3_000u32).map(|n| n.to_string().into_bytes()).collect();
        let list: Vec<&[u8]> = list.iter().map(Vec::as_slice).collect();
        for ((form, data), expected, kind) in [
            (
                hash::build(2, ["field", "1000", "", "text"].iter(), &rules).unwrap(),
                Encoding::SmallHash,
                HASH_LISTPACK,
            ),
            (hash::build(1, [&b"field"[..], &long].iter(), &rules).unwrap(), Encoding::Hash, HASH),
            ((Encoding::List, list::build(list.iter().copied())), Encoding::List, LIST_LISTPACKS),
            (set::build(3, ["70000", "-3", "5"].iter(), &rules), Encoding::IntegerSet, SET_INTEGERS),
            (set::build(2, ["a", "1"].iter(), &rules), Encoding::SmallSet, SET),
            (
                sorted_set::build([(&b"a"[..], 1.5), (b"b", -0.0)], &rules),
                Encoding::SmallSortedSet,
                SORTED_SET_LISTPACK,
            ),
            (
                sorted_set::build([(&long[..], 1.5), (b"b", -0.0), (b"c", f64::INFINITY)], &rules),
                Encoding::SortedSet,
                SORTED_SET,
            ),
        ] {
            let value = ValueRef::of(form, data.content());
            let mut texts = Vec::new();
            value.visit(&mut |text| texts.push(text.to_vec()));
            let dumped = dump(value, form, DumpFormat::native(&rules), 0);
            assert_eq!((form, dumped[0]), (expected, kind));
            assert_eq!(restored(&dumped), Ok((form, texts)));
        }
    }

    /// Payloads that older versions of Redis wrote.
    #[test]
    fn old_forms_are_read() {
        let texts = |texts: &[&[u8]]| texts.iter().map(|text| text.to_vec()).collect::<Vec<_>>();
        assert_eq!(restored(&signed(b"\x01\x02\x01a\x01b")), Ok((Encoding::List, texts(&[b"a", b"b"]))));
        let ziplist: &[u8] = b"\x10\0\0\0\x0d\0\0\0\x02\0\0\x01a\x03\xf2\xff";
        let blob = |kind: u8| [&[kind, ziplist.len() as u8], ziplist].concat();
        assert_eq!(restored(&signed(&blob(LIST_ZIPLIST))), Ok((Encoding::List, texts(&[b"a", b"1"]))));
        assert_eq!(restored(&signed(&blob(HASH_ZIPLIST))), Ok((Encoding::SmallHash, texts(&[b"a", b"1"]))));
        assert_eq!(restored(&signed(&blob(SORTED_SET_ZIPLIST))).unwrap().0, Encoding::SmallSortedSet);
        let zipmap = b"\x09\x07\x01\x01a\x01\x00b\xff";
        assert_eq!(restored(&signed(zipmap)), Ok((Encoding::SmallHash, texts(&[b"a", b"b"]))));
        assert_eq!(restored(&signed(b"\x03\x01\x01a\x031.5")).unwrap().0, Encoding::SmallSortedSet);
    }

    /// A stream with two entries, a group and a consumer with one of them, in the forms of Redis 5, 7.0 and 7.2.
    #[test]
    fn streams_of_all_versions_are_read() {
        let id = b"\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x01";
        let block =
            b"\x27\x27\0\0\0\x0f\0\x02\x01\0\x01\x01\x01\x81a\x02\0\x01\x02\x01\0\x01\0\x01\x01\x01\x04\x01\
                      \x02\x01\x01\x01\xdf\xff\x02\x02\x01\x04\x01\xff";
        let entries = [b"\x01\x10", &id[..], block, b"\x02\x02\0"].concat();
        let time = b"\x40\xbf\xe0\xa3\xa2\x01\0\0";
        let pending = [b"\x01", &id[..], time, b"\x01\x01\x01c", time].concat();
        let owned = [b"\x01", &id[..]].concat();
        let forms = [
            [&[stream::OLDEST], &entries[..], b"\x01\x01g\x01\x01", &pending, b"", &owned].concat(),
            [&[stream::KIND], &entries[..], b"\x01\x01\0\0\x02\x01\x01g\x01\x01\x01", &pending, b"", &owned]
                .concat(),
            [
                &[stream::WITH_ACTIVE_TIME],
                &entries[..],
                b"\x01\x01\0\0\x02\x01\x01g\x01\x01\x01",
                &pending,
                time,
                &owned,
            ]
            .concat(),
        ];
        let all = forms.map(|form| restored(&signed(&form)).unwrap());
        assert_eq!(all[0].0, Encoding::Stream);
        // The counters, a block, the group, its consumer, and the pending entry.
        assert_eq!(all[0].1.len(), 5);
        assert!(all[1] == all[0] && all[2] == all[0]);
    }

    #[test]
    fn impossible_collections_are_refused() {
        for body in [
            &b"\x04\0"[..],
            b"\x04\x01\x01a",
            b"\x04\x02\x01a\x01b\x01a\x01c",
            b"\x10\x07\x07\0\0\0\0\0\xff",
            b"\x01\0",
            b"\x02\0",
            b"\x02\x02\x01a\x01a",
            b"\x03\x01\x01a\xfd",
            b"\x05\x01\x01a\0\0\0\0\0\0\xf8\x7f",
            b"\x0b\x0a\x02\0\0\0\x02\0\0\0\x01\0",
            b"\x12\x01\x03\x01a",
        ] {
            assert_eq!(restored(&signed(body)), Err(DumpError::Value), "{body:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(kvorum_testkit::by_stage(64, 256)))]

        #[test]
        fn dumps_come_back(text in vec(any::<u8>(), 0..300)) {
            prop_assert_eq!(restored(&dumped(&text)), Ok((Encoding::Whole, vec![text])));
        }

        #[test]
        fn any_signed_bytes_are_a_value_or_not(body in vec(any::<u8>(), 0..40), kind in prop::sample::select(vec![0u8, 0x3f, 0x40, 0x80, 0x81, 0xc0, 0xc1, 0xc2, 0xc3])) {
            for of in 0..20 {
                let _ = restored(&signed(&[&[of, kind], body.as_slice()].concat()));
            }
            let _ = restored(&body);
        }
    }

    /// Dumps of a hash whose field `a` expires at 33177117420000, `b` a second later, and `c` never.
    #[test]
    fn deadlines_come_from_other_servers() {
        let rules = Rules::new([1; 16]);
        let expected =
            [(&b"a"[..], Some(33_177_117_420_000)), (b"b", Some(33_177_117_421_000)), (b"c", None)];
        let valkey = b"\x16\x03\x01a\xc0\x01\xe0iL\xa6,\x1e\x00\x00\x01b\xc0\x16\xc8mL\xa6,\x1e\x00\x00\x01c\xc0\x03\xff\xff\xff\xff\xff\xff\xff\xffP\x00\x95\x8f\xbe\x8dO\xb9\x7f\x1f";
        let redis = b"\x18\xe0iL\xa6,\x1e\x00\x00\x03\x01\x01a\xc0\x01\x00\x01c\xc0\x03C\xe9\x01b\xc0\x16\x0c\x00\xe9\xb6&X\xca\xb5Z7";
        for dump in [&valkey[..], redis] {
            let (form, data) = restore(dump, &rules, u64::MAX).unwrap();
            let value = ValueRef::of(form, data.content());
            let fields = value.hash().unwrap();
            assert_eq!(fields.len(), 3);
            for (name, deadline) in expected {
                assert_eq!(fields.deadline_of(name), Some(deadline));
            }
            let again = super::dump(value, form, DumpFormat::native(&rules), 0);
            assert_eq!((again[0], again.len()), (HASH_DEADLINES, valkey.len()));
        }
        // A small hash of Redis 8.2, with a deadline for `a` alone.
        let small = b"\x19\xe0iL\xa6,\x1e\x00\x00\x1d\x1d\x00\x00\x00\x06\x00\x81a\x02\x01\x01\xf4\xe0iL\xa6,\x1e\x00\x00\t\x81b\x02\x16\x01\x00\x01\xff\x0c\x00\x84\x08\xaf\xcbL\x02a\x8c";
        let (form, data) = restore(small, &rules, u64::MAX).unwrap();
        let fields = ValueRef::of(form, data.content()).hash().unwrap();
        assert_eq!(fields.deadline_of(b"a"), Some(expected[0].1));
        assert_eq!((fields.get(b"b"), fields.deadline_of(b"b")), (Some(&b"22"[..]), Some(None)));
    }

    /// Changed bytes with a right checksum give a value that can be read, or an error.
    #[test]
    fn damaged_dumps_are_not_believed() {
        let rules = Rules::new([1; 16]);
        let long = [b'l'; 100];
        let texts: Vec<&[u8]> = vec![b"a", b"1", b"field", b"-70000", b"x", &long];
        let entries = || texts.iter().copied().zip([1.0, 2.5, f64::INFINITY, -3.0, 0.1, 7.0]);
        let mut hash = hash::build(3, texts.iter(), &rules).unwrap();
        hash::set_deadline(&mut hash.1, &[b"a"], Some(1 << 45), &rules);
        hash.0 = Encoding::Hash;
        let values = [
            hash,
            hash::build(2, texts[..4].iter(), &rules).unwrap(),
            (Encoding::List, list::build(texts.iter().copied())),
            set::build(3, ["70000", "-3", "5"].iter(), &rules),
            set::build(6, texts.iter(), &rules),
            sorted_set::build(entries(), &rules),
            sorted_set::build(entries().take(4), &rules),
        ];
        let mut random = crate::SplitMix64::new(7);
        let mut draw = |below: usize| (random.draw() % below as u64) as usize;
        let mut accepted = 0;
        for n in 0..70_000 {
            let (form, data) = &values[n % values.len()];
            let mut dump = dump(ValueRef::of(*form, data.content()), *form, DumpFormat::native(&rules), 0);
            dump.truncate(dump.len() - 8);
            for _ in 0..1 + draw(3) {
                let at = draw(dump.len() - 2);
                dump[at] = if draw(2) == 0 { draw(256) as u8 } else { dump[at] ^ 1 << draw(8) };
            }
            let crc = RDB_CRC.checksum(&dump);
            dump.extend_from_slice(&crc.to_le_bytes());
            if let Ok((form, data)) = restore(&dump, &rules, u64::MAX) {
                let (value, mut texts) = (ValueRef::of(form, data.content()), 0);
                value.visit(&mut |_| texts += 1);
                assert_eq!(texts, value.texts());
                super::dump(value, form, DumpFormat::native(&rules), 0);
                accepted += 1;
            }
        }
        assert!((1_000..60_000).contains(&accepted), "{accepted}");
    }
}
