//! Values: the data that a key can hold. The data structures do not know commands, arguments or replies.

pub(crate) mod bits;
pub(crate) mod double;
mod field_order;
pub(crate) mod flat;
mod flat_value;
pub(crate) mod geo;
mod grisu;
pub(crate) mod hash;
pub(crate) mod hyperloglog;
mod large_hash;
pub(crate) mod lcs;
pub(crate) mod list;
pub(crate) mod list_encoding;
mod long_double;
mod map;
pub(crate) mod module;
pub(crate) mod portable;
pub(crate) mod series;
pub(crate) mod set;
pub(crate) mod sorted_set;
pub(crate) mod stream;
mod texts;
pub(crate) mod tree;
pub(crate) mod wall_time;

use crate::{BASE_LEVEL, Error, Feature, FeatureLevel};
pub(crate) use flat::is_same;
use flat_value::FlatValue;
pub use hash::Fields;
pub(crate) use kvorum_value::allocation::reserve;
use kvorum_value::allocation::{block, charge, fit};
use kvorum_value::{DefragStep, Defragment};
use large_hash::LargeHash;
pub(crate) use large_hash::Moment;
pub use list::Elements;
pub(crate) use long_double::LongDouble;
pub(crate) use map::{LeafMap, Map, ScanStep};
use module::ModuleValue;
pub use module::{ModuleKind, ModuleRef};
pub use series::Series;
pub use set::{Member, Members};
pub use sorted_set::Scored;
use std::ops::ControlFlow;
use std::time::Duration;
pub use stream::{IdempotencyWindow, Stream};
pub(crate) use texts::Builder;
pub(crate) use tree::Prefetch;
use tree::Tree;
use triomphe::Arc;
pub use wall_time::ClockOffset;

/// Parses a signed 64-bit integer in its canonical form: no blanks, no plus, no leading zero, no `-0`.
pub(crate) fn integer(bytes: &[u8]) -> Option<i64> {
    let (negative, digits) = match bytes {
        [b'-', digits @ ..] => (true, digits),
        digits => (false, digits),
    };
    match digits {
        [b'0'] if !negative => return Some(0),
        [b'1'..=b'9', ..] if digits.len() <= 19 => {}
        _ => return None,
    }
    let mut value = 0u64;
    for digit in digits {
        if !digit.is_ascii_digit() {
            return None;
        }
        // At most 19 digits: cannot overflow 64 bits.
        value = value * 10 + u64::from(digit - b'0');
    }
    if negative { 0i64.checked_sub_unsigned(value) } else { i64::try_from(value).ok() }
}

/// The first eight bytes as a number, the highest first. Missing ones are zeros.
#[inline]
pub(crate) fn big_endian(bytes: &[u8]) -> u64 {
    // Faster than a copy of a length that varies.
    bytes.iter().zip((0..8).rev()).fold(0, |number, (byte, at)| number | u64::from(*byte) << (8 * at))
}

/// Limits that are the same on every replica: the largest small collections, because a small one takes less memory and a large one less time, and
/// what a script may use.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EncodingLimits {
    /// Most fields of a small hash.
    pub hash_entries: usize,
    /// Most bytes of each of its fields and values.
    pub hash_value: usize,
    /// Most integers of a small set.
    pub set_entries: usize,
    /// Most members of a small set of other members.
    pub set_texts: usize,
    /// Most bytes of each of them.
    pub set_value: usize,
    /// Most members of a small sorted set.
    pub sorted_set_entries: usize,
    /// Most bytes of each of its members.
    pub sorted_set_value: usize,
    /// The size of a `listpack` list, and of the nodes of a dumped list: a number of elements, or -1 to -5 for 4 to 64 KiB.
    pub list_node: i64,
    /// Most entries of a block of a stream; 0 for any number.
    pub stream_entries: usize,
    /// Most bytes of such a block; 0 for the highest limit.
    pub stream_bytes: usize,
    /// The deduplication limits of new streams.
    pub stream_idempotency: IdempotencyWindow,
    /// Most bytes of a sparse HyperLogLog.
    pub sparse_bytes: usize,
    /// Most work of a script in a log of level 1: simple instructions, or as much of other work.
    pub script_work: u64,
    /// Most bytes of its memory.
    pub script_memory: u64,
    /// Most processor time of a script under a [supervisor](crate::Supervisor).
    pub supervised_time: Duration,
    /// Most bytes of its memory.
    pub supervised_memory: u64,
    /// How keys make room when the data have reached a limit, unless their database has its own policy.
    pub eviction: crate::Policy,
    /// The policy of each database by its number; empty while all inherit.
    pub policies: std::sync::Arc<[crate::Policy]>,
    /// The databases that have a quota.
    pub quotas: std::sync::Arc<[crate::Quota]>,
    /// The keys of a running import. They and their fields stay when their deadlines pass.
    pub import: Option<crate::ImportScope>,
    /// Whether clients may not write, because the cluster is demoted.
    pub is_demoted: bool,
    /// Set by `kvorum cluster correct-clock`.
    pub clock_offset: ClockOffset,
    /// The defaults of new time series.
    pub series: crate::SeriesSettings,
    /// The defaults of new Bloom and Cuckoo filters.
    pub filters: crate::FilterSettings,
}

impl Default for EncodingLimits {
    /// The defaults of Redis 7.0, and those of 7.2 for small sets of texts.
    fn default() -> EncodingLimits {
        EncodingLimits {
            hash_entries: 512,
            hash_value: 64,
            set_entries: 512,
            set_texts: 128,
            set_value: 64,
            sorted_set_entries: 128,
            sorted_set_value: 64,
            list_node: -2,
            stream_entries: 100,
            stream_bytes: 4096,
            stream_idempotency: IdempotencyWindow::DEFAULT,
            sparse_bytes: 3000,
            script_work: 300_000_000,
            script_memory: 64 << 20,
            supervised_time: Duration::from_secs(30),
            supervised_memory: 1 << 30,
            eviction: crate::Policy::default(),
            policies: std::sync::Arc::default(),
            quotas: std::sync::Arc::default(),
            import: None,
            is_demoted: false,
            clock_offset: ClockOffset(0),
            series: crate::SeriesSettings::default(),
            filters: crate::FilterSettings::DEFAULT,
        }
    }
}

/// The rules by which a collection is stored; the same on every replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Rules {
    /// Key of the hash that orders the names in large collections.
    pub(crate) seed: [u8; 16],
    pub(crate) limits: EncodingLimits,
    /// The shard's feature level. Commands behave as the version that brought this level.
    pub(crate) level: u16,
}

impl Rules {
    /// The time with which the deadlines of a key are compared when the clock shows `now_ms`.
    #[inline]
    pub(crate) fn expiry_ms(&self, db: u16, key: &[u8], now_ms: u64) -> u64 {
        if self.keeps_expired(db, key) { 0 } else { now_ms }
    }

    #[inline]
    pub(crate) fn keeps_expired(&self, db: u16, key: &[u8]) -> bool {
        self.limits.import.as_ref().is_some_and(|scope| scope.contains(db, key))
    }

    /// Whether commands behave as in Redis 8.6, and not as in release 0.2.
    #[inline]
    pub(crate) fn follows_8_6(&self) -> bool {
        self.level.supports(Feature::Redis86)
    }

    pub(crate) fn new(seed: [u8; 16]) -> Rules {
        Rules { seed, limits: EncodingLimits::default(), level: BASE_LEVEL }
    }

    /// The hash that orders the names in large collections.
    pub(crate) fn hash(&self, name: &[u8]) -> u32 {
        map::hash(&self.seed, name)
    }
}

/// A collection that is too large for one run of bytes.
#[derive(Clone, Debug)]
pub(crate) enum Large {
    Hash(LargeHash),
    Set(Map),
    SortedSet(sorted_set::Ranking),
    List(list::Row),
    /// Boxed, because it is much larger than the others.
    Stream(Box<Stream>),
    Series(Box<Series>),
    Module(ModuleValue),
}

/// Charged for a [`Member`] that a command holds while it runs.
pub(crate) const HELD_MEMBER_BYTES: usize = charge::<Option<Member<'_>>>(40);

/// Nominal bytes of an element of a large collection, beside its content.
const ELEMENT_CHARGE: usize = 12;

/// The size of a collection that is about to be built.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CollectionSize {
    form: Encoding,
    len: usize,
    bytes: usize,
}

impl CollectionSize {
    /// For a collection whose elements have these lengths.
    pub(crate) fn of(form: Encoding, lens: impl Iterator<Item = usize>) -> CollectionSize {
        let (len, bytes) = lens.fold((0, 0), |(count, bytes), len| (count + 1, bytes + len));
        CollectionSize { form, len, bytes }
    }

    /// About its accounted bytes.
    pub(crate) fn accounted_bytes(self, level: u16) -> usize {
        let CollectionSize { form, len, bytes } = self;
        let scored = bytes + len * size_of::<f64>();
        match (form, level.supports(Feature::AllocatedSizes)) {
            (Encoding::List, true) => Tree::<0>::allocated(len, bytes),
            (Encoding::SortedSet, true) => {
                Tree::<4>::allocated(len, scored + len) + Tree::<8>::allocated(len, scored)
            }
            (_, true) => Tree::<4>::allocated(len, bytes + len),
            (Encoding::SortedSet, false) => scored + 2 * len * ELEMENT_CHARGE,
            (_, false) => bytes + len * ELEMENT_CHARGE,
        }
    }

    /// The most memory that building it takes. Members first go into buckets, which may be half empty.
    pub(crate) fn peak_bytes(self) -> usize {
        const BUCKET_ITEM_BYTES: usize = 18;
        const ENTRY_BYTES: usize = charge::<(&[u8], f64)>(24);
        let result = self.accounted_bytes(Feature::AllocatedSizes.level());
        let buckets = |value_bytes: usize| 2 * (self.bytes + self.len * (BUCKET_ITEM_BYTES + value_bytes));
        match self.form {
            Encoding::List => result,
            Encoding::SortedSet => self.len * ENTRY_BYTES + result.max(buckets(size_of::<f64>())),
            _ => result.max(buckets(0)),
        }
    }
}

/// Collects up to `capacity` items. A vector that grew instead would briefly take three times their size.
pub(crate) fn collect_within<T>(capacity: usize, items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut all = Vec::with_capacity(capacity);
    all.extend(items);
    all
}

/// Fills a string up to `end` bytes with zeros, if it is shorter.
pub(crate) fn extend_to(string: &mut Vec<u8>, end: usize) {
    reserve(string, end);
    string.resize(string.len().max(end), 0);
}

/// Allocated bytes of the shared part of a [`Big`].
const FLAT_BYTES: usize = 32;
const LARGE_BYTES: usize = 80;

/// Nominal bytes of a field's deadline.
const DEADLINE_CHARGE: usize = 24;

/// Allocated bytes of a hash without field TTLs, whether this replica stores it as a [`LeafMap`] or not.
fn plain_hash_allocated(len: usize, bytes: usize) -> usize {
    const LEAF_BYTES: usize = 4096;
    let tree = Tree::<4>::allocated(len, bytes + len);
    if len <= LeafMap::MOST_NAMES && tree <= LEAF_BYTES { tree } else { LARGE_BYTES + tree }
}

impl Large {
    /// Number of elements.
    pub(crate) fn len(&self) -> usize {
        match self {
            Large::Set(map) => map.len(),
            Large::Hash(hash) => hash.len(),
            Large::SortedSet(ranking) => ranking.len(),
            Large::List(row) => row.len(),
            Large::Stream(stream) => stream.entries.len(),
            Large::Series(series) => series.samples.len(),
            Large::Module(value) => value.equivalent_len(),
        }
    }

    /// Its elements by name, and whether a command names them in its last argument or right behind the key.
    pub(crate) fn names(&self) -> Option<(&Map, bool)> {
        match self {
            Large::Set(map) => Some((map, false)),
            Large::Hash(hash) => Some((hash.names(), false)),
            Large::SortedSet(ranking) => Some((ranking.names(), true)),
            Large::List(_) | Large::Stream(_) | Large::Series(_) | Large::Module(_) => None,
        }
    }

    /// Allocated bytes. They depend on the elements only.
    fn allocated(&self) -> usize {
        LARGE_BYTES
            + match self {
                Large::Set(map) => map.allocated(),
                Large::Hash(hash) => hash.allocated(),
                Large::SortedSet(ranking) => ranking.allocated(),
                Large::List(row) => row.allocated(),
                Large::Stream(stream) => stream.allocated(),
                Large::Series(series) => series.allocated(),
                Large::Module(value) => value.allocated(),
            }
    }

    /// Nominal bytes. They depend on the elements only.
    fn size(&self) -> usize {
        match self {
            Large::Set(map) => map.bytes() + map.len() * ELEMENT_CHARGE,
            Large::Hash(hash) => {
                hash.bytes() + hash.len() * ELEMENT_CHARGE + hash.expiring() * DEADLINE_CHARGE
            }
            Large::SortedSet(ranking) => ranking.bytes() + 2 * ranking.len() * ELEMENT_CHARGE,
            Large::List(row) => row.bytes(),
            Large::Stream(stream) => stream.size(),
            Large::Series(series) => series.size(),
            Large::Module(value) => value.allocated(),
        }
    }
}

/// A value while a command changes it.
#[derive(Clone, Debug)]
pub(crate) enum Data {
    /// A string, a small collection or a packed module value.
    Flat(FlatValue),
    Large(Large),
}

impl Default for Data {
    fn default() -> Data {
        Data::Flat(FlatValue::default())
    }
}

impl Data {
    pub(crate) fn content(&self) -> Content<'_> {
        match self {
            Data::Flat(bytes) => Content::Flat(bytes),
            Data::Large(large) => Content::Large(large),
        }
    }

    /// Frees the spare capacity that a change has left. Trees do that themselves.
    #[inline]
    fn fit(&mut self) {
        match self {
            Data::Flat(bytes) => fit(bytes.growing_by(0)),
            Data::Large(Large::Hash(hash)) => hash.fit(),
            Data::Large(Large::Stream(stream)) => stream.fit(),
            Data::Large(Large::Series(series)) => fit(&mut series.rules),
            Data::Large(_) => {}
        }
    }

    #[inline]
    fn take_leaf(&mut self) -> Option<LeafMap> {
        if let Data::Large(Large::Hash(hash)) = self { hash.take_leaf() } else { None }
    }

    fn flat(&self) -> &[u8] {
        self.content().flat()
    }

    /// The bytes of a string or of a small collection.
    pub(crate) fn flat_mut(&mut self) -> &mut Vec<u8> {
        self.flat_value()
    }

    fn flat_value(&mut self) -> &mut FlatValue {
        match self {
            Data::Flat(bytes) => bytes,
            Data::Large(_) => unreachable!("the caller has checked the type"),
        }
    }

    /// Whether the value has no element. A stream without entries still has its last id, and a series or a filter its options,
    /// so they are never empty.
    pub(crate) fn is_empty(&self) -> bool {
        match self {
            Data::Flat(bytes) => bytes.is_empty(),
            Data::Large(Large::Stream(_) | Large::Series(_) | Large::Module(_)) => false,
            Data::Large(large) => large.len() == 0,
        }
    }
}

/// The data of a stored value.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Content<'a> {
    Flat(&'a [u8]),
    Large(&'a Large),
    LeafHash(&'a LeafMap),
}

impl<'a> Content<'a> {
    /// The bytes of a string or of a small collection; none for a large one.
    pub(crate) fn flat(self) -> &'a [u8] {
        match self {
            Content::Flat(bytes) => bytes,
            Content::Large(_) | Content::LeafHash(_) => &[],
        }
    }

    /// The earliest deadline of a part of the value.
    #[inline]
    pub(crate) fn next_deadline(self) -> Option<u64> {
        match self {
            Content::Large(Large::Hash(hash)) if hash.expiring() > 0 => hash.next_deadline(),
            Content::Large(Large::Stream(stream)) => stream.idempotency().next_deadline(),
            _ => None,
        }
    }

    /// Whether a part of the value has a TTL.
    #[inline]
    pub(crate) fn has_expiring_part(self) -> bool {
        matches!(self, Content::Large(Large::Hash(hash)) if hash.expiring() > 0)
    }

    /// The bytes of a value that fits into the record of its key.
    #[inline]
    pub(crate) fn packed(self) -> Option<&'a [u8]> {
        match self {
            Content::Flat(bytes) if bytes.len() <= MAX_PACKED => Some(bytes),
            _ => None,
        }
    }

    /// Allocated bytes of the value as a [`Big`].
    #[inline]
    pub(crate) fn allocated(self) -> usize {
        match self {
            Content::Flat(bytes) => FLAT_BYTES + block(bytes.len()),
            Content::LeafHash(leaf) => plain_hash_allocated(leaf.len(), leaf.bytes()),
            Content::Large(Large::Hash(hash)) if hash.is_plain() => {
                plain_hash_allocated(hash.len(), hash.bytes())
            }
            Content::Large(large) => large.allocated(),
        }
    }

    /// Accounted bytes at a feature level.
    pub(crate) fn size_at(self, level: u16) -> usize {
        if level.supports(Feature::AllocatedSizes) { self.allocated() } else { self.size() }
    }

    /// Nominal bytes.
    pub(crate) fn size(self) -> usize {
        match self {
            Content::Flat(bytes) => bytes.len(),
            Content::LeafHash(leaf) => leaf.bytes() + leaf.len() * ELEMENT_CHARGE,
            Content::Large(large) => large.size(),
        }
    }
}

/// A value that does not fit into the record of its key. Clones share it; a change of one of two clones copies it first, which is cheap for a
/// large collection.
#[derive(Clone, Debug)]
pub(crate) enum Big {
    /// The parts of a [`FlatValue`]. The count fits beside the tag, so it takes no memory.
    Flat(Arc<Vec<u8>>, Option<u16>),
    /// Always [`Data::Large`]: in the form in which commands change it, so that a change does not move it.
    Large(Arc<Data>),
    /// A large hash with a few fields, such as a session, in one allocation.
    LeafHash(LeafMap),
}

impl Big {
    pub(crate) fn content(&self) -> Content<'_> {
        match self {
            Big::Flat(bytes, _) => Content::Flat(bytes),
            Big::LeafHash(leaf) => Content::LeafHash(leaf),
            Big::Large(data) => data.content(),
        }
    }

    /// Changes the value. `seed` is that of the [`Rules`].
    pub(crate) fn edit<T>(&mut self, seed: [u8; 16], edit: impl FnOnce(&mut Data) -> T) -> T {
        match self {
            Big::Flat(bytes, count) => {
                let mut data =
                    Data::Flat(FlatValue { bytes: std::mem::take(Arc::make_mut(bytes)), count: *count });
                let result = edit(&mut data);
                data.fit();
                match data {
                    Data::Flat(changed) => {
                        *Arc::make_mut(bytes) = changed.bytes;
                        *count = changed.count;
                    }
                    large @ Data::Large(_) => *self = Big::from(large),
                }
                result
            }
            Big::LeafHash(leaf) => {
                let mut data = Data::Large(Large::Hash(LargeHash::of_leaf(std::mem::take(leaf), seed)));
                let result = edit(&mut data);
                *self = Big::from(data);
                result
            }
            Big::Large(place) => {
                let data = Arc::make_mut(place);
                let result = edit(data);
                data.fit();
                if let Data::Flat(_) = data {
                    *self = Big::from(std::mem::take(data));
                } else if let Some(leaf) = data.take_leaf() {
                    *self = Big::LeafHash(leaf);
                }
                result
            }
        }
    }
}

/// Asks the processor for the memory at the beginning and at the end of a value.
#[inline]
pub(crate) fn prefetch<T>(value: &T) {
    prefetch_index::prefetch_index(std::slice::from_ref(value), 0);
    prefetch_index::prefetch_index(std::slice::from_ref(value), 1);
}

impl From<Data> for Big {
    fn from(mut data: Data) -> Big {
        data.fit();
        match data {
            Data::Flat(FlatValue { bytes, count }) => Big::Flat(Arc::new(bytes), count),
            Data::Large(_) => data.take_leaf().map_or_else(|| Big::Large(Arc::new(data)), Big::LeafHash),
        }
    }
}

/// A value that is to be stored in a table.
#[derive(Debug)]
pub(crate) enum NewValue<'a> {
    /// To be copied.
    Bytes(&'a [u8]),
    /// To be shared.
    Big(Big),
}

impl<'a> NewValue<'a> {
    /// A value that does not fit into a record is moved, not copied.
    pub(crate) fn of(data: &'a mut Data) -> NewValue<'a> {
        let is_packed = matches!(data, Data::Flat(bytes) if bytes.len() <= MAX_PACKED);
        if is_packed { NewValue::Bytes(data.flat()) } else { NewValue::Big(std::mem::take(data).into()) }
    }

    pub(crate) fn content(&self) -> Content<'_> {
        match self {
            NewValue::Bytes(bytes) => Content::Flat(bytes),
            NewValue::Big(big) => big.content(),
        }
    }
}

/// Longest string: Redis's default `proto-max-bulk-len`. The effect of a command must not depend on a setting of one
/// server.
pub const MAX_STRING_BYTES: usize = 512 << 20;

/// Most bytes of a value that is packed with its key.
pub(crate) const MAX_PACKED: usize = u8::MAX as usize;

/// The type of a value, and how it came about, because OBJECT ENCODING depends on that. The numbers are persisted and frozen.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[repr(u8)]
pub enum Encoding {
    /// The string was stored as a whole: its bytes decide.
    #[default]
    Whole = 0,
    /// The string was changed in place (APPEND, SETRANGE): Redis then always keeps it `raw`.
    Edited = 1,
    /// The string is the result of float arithmetic: text, though it may look like an integer.
    Text = 2,
    /// The string was stored as a whole under another key and copied: an integer that Redis does not share.
    Copied = 3,
    /// A hash that has always had few and short fields, all without a deadline: a `listpack` in Redis.
    SmallHash = 4,
    /// Any other hash: a `hashtable`.
    Hash = 5,
    /// A list that outgrew a listpack, and any list below level 3: a `quicklist`.
    List = 6,
    /// A set that has always had few members, all of them integers: an `intset`.
    IntegerSet = 7,
    /// A set that became too large or has a long member: a `hashtable`.
    Set = 8,
    /// A sorted set that has always had few and short members: a `listpack`.
    SmallSortedSet = 9,
    /// Any other sorted set: a `skiplist`.
    SortedSet = 10,
    /// A set that has always had few and short members, not all of them integers: a `listpack`.
    SmallSet = 11,
    /// A stream.
    Stream = 12,
    /// A time series.
    Series = 13,
    /// A short list: a `listpack`. It is stored like a [`List`](Self::List).
    SmallList = 14,
    /// A hash that has always had few and short fields, and may have field TTLs: a `listpackex`. It is stored like a [`Hash`](Self::Hash),
    /// with the order of its fields.
    SmallExpiringHash = 15,
    /// A JSON document.
    Json = 16,
    /// A Bloom filter.
    Bloom = 17,
    /// A cuckoo filter.
    Cuckoo = 18,
    /// A Count-Min sketch.
    CountMin = 19,
    /// A Top-K sketch.
    TopK = 20,
    /// A t-digest.
    TDigest = 21,
}

impl Encoding {
    /// The form that a copy of the value has.
    pub(crate) fn copied(self, value: ValueRef<'_>) -> Encoding {
        match self {
            Encoding::Whole if value.is_shared() => Encoding::Copied,
            other => other,
        }
    }

    /// Whether the value is removed when it becomes empty.
    pub(crate) fn is_collection(self) -> bool {
        !matches!(self, Encoding::Whole | Encoding::Edited | Encoding::Text | Encoding::Copied)
    }

    /// Whether it belongs to a [`ModuleKind`].
    #[inline]
    pub(crate) fn is_module(self) -> bool {
        self as u8 >= Encoding::Json as u8
    }

    /// The encoding with this number, unless it is a module type that the level lacks.
    pub(crate) fn at_level(number: u8, level: u16) -> Option<Encoding> {
        Encoding::from_number(number).filter(|form| !form.is_module() || level.supports(Feature::ModuleTypes))
    }

    /// The encoding with this number.
    pub fn from_number(number: u8) -> Option<Encoding> {
        const ALL: [Encoding; 22] = [
            Encoding::Whole,
            Encoding::Edited,
            Encoding::Text,
            Encoding::Copied,
            Encoding::SmallHash,
            Encoding::Hash,
            Encoding::List,
            Encoding::IntegerSet,
            Encoding::Set,
            Encoding::SmallSortedSet,
            Encoding::SortedSet,
            Encoding::SmallSet,
            Encoding::Stream,
            Encoding::Series,
            Encoding::SmallList,
            Encoding::SmallExpiringHash,
            Encoding::Json,
            Encoding::Bloom,
            Encoding::Cuckoo,
            Encoding::CountMin,
            Encoding::TopK,
            Encoding::TDigest,
        ];
        ALL.get(usize::from(number)).copied()
    }
}

/// A value as a reader sees it.
#[derive(Clone, Copy, Debug)]
pub enum ValueRef<'a> {
    /// A string of any bytes.
    String(&'a [u8]),
    /// A hash.
    Hash(Fields<'a>),
    /// A list.
    List(Elements<'a>),
    /// A set.
    Set(Members<'a>),
    /// A sorted set.
    SortedSet(Scored<'a>),
    /// A stream.
    Stream(&'a Stream),
    /// A time series.
    Series(&'a Series),
    /// A JSON document, or a value of a probabilistic type.
    Module(ModuleRef<'a>),
}

impl<'a> ValueRef<'a> {
    /// The value of this form that has this content.
    pub(crate) fn of(form: Encoding, content: Content<'a>) -> ValueRef<'a> {
        match form {
            Encoding::Whole | Encoding::Edited | Encoding::Text | Encoding::Copied => {
                ValueRef::String(content.flat())
            }
            Encoding::SmallHash | Encoding::SmallExpiringHash | Encoding::Hash => {
                ValueRef::Hash(Fields::of(content))
            }
            Encoding::SmallList | Encoding::List => ValueRef::List(Elements::of(content)),
            Encoding::IntegerSet | Encoding::SmallSet | Encoding::Set => {
                ValueRef::Set(Members::of(form, content))
            }
            Encoding::SmallSortedSet | Encoding::SortedSet => ValueRef::SortedSet(Scored::of(content)),
            Encoding::Stream => ValueRef::Stream(Stream::of(content)),
            Encoding::Series => {
                ValueRef::Series(Series::of(content).expect("the form is that of the content"))
            }
            Encoding::Json => ValueRef::Module(ModuleRef::new(ModuleKind::Json, content)),
            Encoding::Bloom => ValueRef::Module(ModuleRef::new(ModuleKind::Bloom, content)),
            Encoding::Cuckoo => ValueRef::Module(ModuleRef::new(ModuleKind::Cuckoo, content)),
            Encoding::CountMin => ValueRef::Module(ModuleRef::new(ModuleKind::CountMin, content)),
            Encoding::TopK => ValueRef::Module(ModuleRef::new(ModuleKind::TopK, content)),
            Encoding::TDigest => ValueRef::Module(ModuleRef::new(ModuleKind::TDigest, content)),
        }
    }

    /// A value that a command changes, which had this form; `None` for an absent key.
    pub(crate) fn of_data(form: Option<Encoding>, data: &'a Data) -> Option<ValueRef<'a>> {
        Some(ValueRef::of(form?, data.content()))
    }

    /// The value at this time: without the fields whose deadline has passed.
    pub(crate) fn as_of<'b>(self, at: Moment<'b>) -> ValueRef<'b>
    where
        'a: 'b,
    {
        if let ValueRef::Hash(fields) = self { ValueRef::Hash(fields.as_of(at)) } else { self }
    }

    /// Whether all parts of the value have expired.
    pub(crate) fn is_gone(&self) -> bool {
        matches!(self, ValueRef::Hash(fields) if fields.is_gone())
    }

    /// The bytes of a string; an error for other types.
    pub fn string(&self) -> Result<&'a [u8], Error> {
        if let ValueRef::String(bytes) = self { Ok(*bytes) } else { Err(Error::WRONG_TYPE) }
    }

    /// The fields of a hash; an error for other types.
    pub fn hash(&self) -> Result<Fields<'a>, Error> {
        if let ValueRef::Hash(fields) = self { Ok(*fields) } else { Err(Error::WRONG_TYPE) }
    }

    /// The elements of a list; an error for other types.
    pub fn list(&self) -> Result<Elements<'a>, Error> {
        if let ValueRef::List(elements) = self { Ok(*elements) } else { Err(Error::WRONG_TYPE) }
    }

    /// The members of a set; an error for other types.
    pub fn set(&self) -> Result<Members<'a>, Error> {
        if let ValueRef::Set(members) = self { Ok(*members) } else { Err(Error::WRONG_TYPE) }
    }

    /// The members of a sorted set; an error for other types.
    pub fn sorted_set(&self) -> Result<Scored<'a>, Error> {
        if let ValueRef::SortedSet(scored) = self { Ok(*scored) } else { Err(Error::WRONG_TYPE) }
    }

    /// A stream; an error for other types.
    pub fn stream(&self) -> Result<&'a Stream, Error> {
        if let ValueRef::Stream(stream) = self { Ok(stream) } else { Err(Error::WRONG_TYPE) }
    }

    /// A time series; an error for other types.
    pub fn series(&self) -> Result<&'a Series, Error> {
        if let ValueRef::Series(series) = self { Ok(series) } else { Err(Error::WRONG_TYPE) }
    }

    /// Whether Redis has one shared object for all such values: true for small integers.
    pub(crate) fn is_shared(&self) -> bool {
        let shared = |bytes| integer(bytes).is_some_and(|number| (0..10_000).contains(&number));
        self.string().is_ok_and(shared)
    }

    /// The name of the value's encoding, whatever its key and the level. See [`Record::shown_encoding`](crate::Record::shown_encoding).
    pub(crate) fn encoding(&self, form: Encoding) -> &'static str {
        const EMBEDDED: usize = 44;
        let bytes = self.string().unwrap_or_default();
        match form {
            Encoding::SmallHash | Encoding::SmallSortedSet | Encoding::SmallList => "listpack",
            Encoding::SmallExpiringHash => "listpackex",
            Encoding::Hash | Encoding::SmallSet | Encoding::Set => "hashtable",
            Encoding::List => "quicklist",
            Encoding::IntegerSet => "intset",
            Encoding::SortedSet => "skiplist",
            Encoding::Stream => "stream",
            Encoding::Whole | Encoding::Copied if integer(bytes).is_some() => "int",
            Encoding::Whole | Encoding::Copied | Encoding::Text if bytes.len() <= EMBEDDED => "embstr",
            _ => "raw",
        }
    }

    /// Redis's name of the type, as TYPE answers it.
    pub fn type_name(&self) -> &'static str {
        match self {
            ValueRef::String(_) => "string",
            ValueRef::Hash(_) => "hash",
            ValueRef::List(_) => "list",
            ValueRef::Set(_) => "set",
            ValueRef::SortedSet(_) => "zset",
            ValueRef::Stream(_) => "stream",
            ValueRef::Series(_) => "TSDB-TYPE",
            ValueRef::Module(value) => value.kind().name(),
        }
    }
}

/// Every result of [`ValueRef::type_name`].
pub const TYPE_NAMES: &[&str] = &[
    "string",
    "hash",
    "list",
    "set",
    "zset",
    "stream",
    "TSDB-TYPE",
    ModuleKind::Json.name(),
    ModuleKind::Bloom.name(),
    ModuleKind::Cuckoo.name(),
    ModuleKind::CountMin.name(),
    ModuleKind::TopK.name(),
    ModuleKind::TDigest.name(),
];

impl Defragment for Big {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        match self {
            Big::Flat(bytes, _) => bytes.defragment(step),
            Big::Large(data) => data.defragment(step),
            Big::LeafHash(leaf) => leaf.defragment(step),
        }
    }
}

impl Defragment for Data {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        match self {
            Data::Flat(bytes) => bytes.defragment(step),
            Data::Large(large) => large.defragment(step),
        }
    }
}

impl Defragment for Large {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        match self {
            Large::Hash(hash) => hash.defragment(step),
            Large::Set(set) => set.defragment(step),
            Large::SortedSet(ranking) => ranking.defragment(step),
            Large::List(list) => list.defragment(step),
            Large::Stream(stream) => stream.defragment(step),
            Large::Series(series) => series.defragment(step),
            Large::Module(value) => value.defragment(step),
        }
    }
}
