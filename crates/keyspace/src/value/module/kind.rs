//! The table of module types.

use super::{ModuleBuilder, ModuleRef};
use crate::value::{Data, Encoding};
use kvorum_json::Document;
use kvorum_probabilistic::{BloomFilter, CountMinSketch, CuckooFilter, TDigest, TopK};
use kvorum_value::{ChunkBuilder, DecodeError, ModuleSink, ModuleSource, ModuleType};

/// A value type that implements [`ModuleType`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ModuleKind {
    /// A JSON document.
    Json,
    /// A Bloom filter.
    Bloom,
    /// A cuckoo filter.
    Cuckoo,
    /// A Count-Min sketch.
    CountMin,
    /// A Top-K sketch.
    TopK,
    /// A t-digest.
    TDigest,
}

impl ModuleKind {
    /// All kinds.
    pub const ALL: [ModuleKind; 6] = [
        ModuleKind::Json,
        ModuleKind::Bloom,
        ModuleKind::Cuckoo,
        ModuleKind::CountMin,
        ModuleKind::TopK,
        ModuleKind::TDigest,
    ];

    pub(super) const fn row(self) -> &'static Row {
        match self {
            ModuleKind::Json => &const { Row::of::<Document>(Encoding::Json) },
            ModuleKind::Bloom => &const { Row::of::<BloomFilter>(Encoding::Bloom) },
            ModuleKind::Cuckoo => &const { Row::of::<CuckooFilter>(Encoding::Cuckoo) },
            ModuleKind::CountMin => &const { Row::of::<CountMinSketch>(Encoding::CountMin) },
            ModuleKind::TopK => &const { Row::of::<TopK>(Encoding::TopK) },
            ModuleKind::TDigest => &const { Row::of::<TDigest>(Encoding::TDigest) },
        }
    }

    /// The kind with this [name](Self::name).
    pub(crate) fn named(name: &[u8]) -> Option<ModuleKind> {
        ModuleKind::ALL.into_iter().find(|kind| kind.name().as_bytes() == name)
    }

    pub(crate) fn of_encoding(encoding: Encoding) -> Option<ModuleKind> {
        ModuleKind::ALL.into_iter().find(|kind| kind.encoding() == encoding)
    }

    /// The reply of TYPE, and the name in the module ID.
    pub const fn name(self) -> &'static str {
        self.row().name
    }

    /// The version of the module's format that DUMP and RDB files use.
    pub fn rdb_version(self) -> u16 {
        self.row().rdb_version
    }

    pub(crate) fn encoding(self) -> Encoding {
        self.row().encoding
    }

    pub(crate) fn builder(self) -> Box<dyn ModuleBuilder> {
        (self.row().builder)()
    }

    /// See [`ChunkBuilder::verifier`].
    pub(crate) fn verifier(self) -> Box<dyn ModuleBuilder> {
        (self.row().verifier)()
    }

    /// See [`ModuleType::read_rdb`].
    pub(crate) fn read_rdb(
        self,
        version: u16,
        source: &mut dyn ModuleSource,
        max_bytes: usize,
    ) -> Result<Data, DecodeError> {
        (self.row().read_rdb)(version, source, max_bytes)
    }

    /// Checks that RESTORE accepts these fields. It does not read the end tag.
    ///
    /// # Errors
    /// Those of [`ModuleType::read_rdb`].
    pub fn verify_rdb(
        self,
        version: u16,
        source: &mut dyn ModuleSource,
        max_bytes: usize,
    ) -> Result<(), DecodeError> {
        self.read_rdb(version, source, max_bytes).map(drop)
    }

    /// Converts fields to those that DUMP returns for the same value. It neither reads nor writes the end tag.
    ///
    /// # Errors
    /// Those of [`ModuleType::read_rdb`].
    pub fn rewrite_rdb(
        self,
        version: u16,
        source: &mut dyn ModuleSource,
        max_bytes: usize,
        sink: &mut dyn ModuleSink,
    ) -> Result<(), DecodeError> {
        let data = self.read_rdb(version, source, max_bytes)?;
        ModuleRef::new(self, data.content()).write_rdb(sink);
        Ok(())
    }
}

/// The constants and functions of one [`ModuleType`].
pub(super) struct Row {
    name: &'static str,
    rdb_version: u16,
    encoding: Encoding,
    builder: fn() -> Box<dyn ModuleBuilder>,
    verifier: fn() -> Box<dyn ModuleBuilder>,
    read_rdb: fn(u16, &mut dyn ModuleSource, usize) -> Result<Data, DecodeError>,
    pub(super) write_rdb: fn(ModuleRef<'_>, &mut dyn ModuleSink),
}

impl Row {
    const fn of<T: StoredModule>(encoding: Encoding) -> Row {
        Row {
            name: T::NAME,
            rdb_version: T::RDB_VERSION,
            encoding,
            builder: || Box::new(T::Builder::default()),
            verifier: || Box::new(T::Builder::verifier()),
            read_rdb: |version, source, max_bytes| {
                T::read_rdb(version, source, max_bytes).map(Data::of_module)
            },
            write_rdb: |value, sink| value.get::<T>().write_rdb(sink),
        }
    }
}

/// A module type that keys can hold.
pub(crate) trait StoredModule: ModuleType + 'static {
    const KIND: ModuleKind;
}

impl StoredModule for Document {
    const KIND: ModuleKind = ModuleKind::Json;
}

impl StoredModule for BloomFilter {
    const KIND: ModuleKind = ModuleKind::Bloom;
}

impl StoredModule for CuckooFilter {
    const KIND: ModuleKind = ModuleKind::Cuckoo;
}

impl StoredModule for CountMinSketch {
    const KIND: ModuleKind = ModuleKind::CountMin;
}

impl StoredModule for TopK {
    const KIND: ModuleKind = ModuleKind::TopK;
}

impl StoredModule for TDigest {
    const KIND: ModuleKind = ModuleKind::TDigest;
}
