//! What the keyspace needs from a value type that Redis provides as a module.

use crate::{Defragment, ModuleSink, ModuleSource};
use std::fmt::Debug;

/// A value type that lives outside the keyspace crate.
///
/// Contract: a clone shares large parts with the original, and a later write copies only the parts that it changes, because snapshots
/// and scripts clone values. It [reports](crate::sharing) those copies.
/// Every result is the same on all platforms, and the same for a value and its copy from a snapshot.
pub trait ModuleType: Clone + Debug + Defragment + Send + Sync {
    /// The reply of TYPE, and the name in the module ID of an RDB value: nine characters.
    const NAME: &'static str;

    /// The format version that [`write_rdb`](Self::write_rdb) writes.
    const RDB_VERSION: u16;

    /// The accounted size of `Self`: at least its real size, but independent of the compiler.
    const INLINE_BYTES: usize = 64;

    /// Rebuilds a value from its snapshot chunks.
    type Builder: ChunkBuilder<Value = Self>;

    /// The accounted bytes of the value's heap blocks, in constant time. They depend on its content, never on its history.
    fn allocated(&self) -> usize;

    /// Prefetches the heap blocks that commands read first. The keyspace calls it for a group of values with `hops` 0, 1 and 2: the
    /// number of blocks to go through, which the earlier calls have prefetched.
    fn prefetch_heap(&self, _hops: usize) {}

    /// The only snapshot chunk of a small value, which the keyspace may store in place of the value. It is not empty, and the content
    /// alone decides whether there is one.
    fn packed(&self) -> Option<&[u8]> {
        None
    }

    /// The inverse of [`packed`](Self::packed), for trusted bytes. `None` if the type never packs values.
    fn from_packed(_bytes: &[u8]) -> Option<Self> {
        None
    }

    /// The number of snapshot chunks; at least 1.
    fn chunk_count(&self) -> usize;

    /// Visits the snapshot chunks, which hold the exact state. Equal values have equal chunks. None exceeds [`MAX_CHUNK_BYTES`].
    fn visit_chunks(&self, visit: &mut dyn FnMut(&[u8]));

    /// About the size of the fields that [`write_rdb`](Self::write_rdb) writes. It may read the whole value, but does not copy it.
    fn rdb_bytes(&self) -> usize {
        self.allocated()
    }

    /// Writes the fields of the module's RDB format, without the module ID and the end tag.
    fn write_rdb(&self, sink: &mut dyn ModuleSink);

    /// Reads the fields of the module's RDB format, without the module ID and the end tag.
    ///
    /// # Errors
    /// When the fields are malformed, or the value would take more than `max_bytes`.
    fn read_rdb(version: u16, source: &mut dyn ModuleSource, max_bytes: usize) -> Result<Self, DecodeError>;
}

/// The size limit of a snapshot chunk.
pub const MAX_CHUNK_BYTES: usize = 64 << 10;

/// Rebuilds a value from the output of [`ModuleType::visit_chunks`]. The chunks are untrusted, and memory grows only as they arrive.
pub trait ChunkBuilder: Default + Debug + Send + Sync {
    /// The type that it builds.
    type Value;

    /// A builder that accepts the same chunks, but need not keep their content. The caller only drops its value.
    fn verifier() -> Self {
        Self::default()
    }

    /// Adds the next chunk.
    ///
    /// # Errors
    /// When no value has this chunk at this position.
    fn push(&mut self, chunk: &[u8]) -> Result<(), DecodeError>;

    /// Returns the value.
    ///
    /// # Errors
    /// When a chunk is missing, or the chunks contradict each other.
    fn finish(self) -> Result<Self::Value, DecodeError>;
}

/// Why a stored value cannot be loaded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DecodeError {
    /// The data are truncated or inconsistent.
    #[error("malformed value")]
    Malformed,
    /// The format version is unknown.
    #[error("unsupported format version {0}")]
    Version(u16),
    /// The value exceeds this limit of its type, such as "nesting depth".
    #[error("the value exceeds the limit on {0}")]
    Limit(&'static str),
    /// The value needs more memory than the caller allows.
    #[error("not enough memory for the value")]
    OutOfMemory,
}
