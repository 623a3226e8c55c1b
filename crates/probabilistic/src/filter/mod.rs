//! What Bloom and Cuckoo filters have in common: a header, a list of layers that grows on demand, and limits.

mod layers;

use crate::header::ensure;
use crate::pages::MAX_VALUE_BYTES;
use kvorum_value::{ChunkBuilder, DecodeError, ModuleType};
pub(crate) use layers::Footprint;
pub use layers::{ChunkError, Layers};

/// The limit on the layers of a filter. A header with this many fits in a snapshot chunk.
pub(crate) const MAX_LAYERS: usize = 1024;

/// The limit on the work of one command. A probe accesses one bit of a Bloom filter, or up to 8 slots of a Cuckoo bucket.
pub(crate) const MAX_PROBES: usize = 1 << 28;

/// An approximate set without false negatives.
pub trait Filter: ModuleType {
    /// Whether the item may have been added.
    fn contains(&self, item: &[u8]) -> bool;

    /// The probes of a lookup in the worst case.
    fn lookup_probes(&self) -> usize;

    /// All state but the content of the layers, in the format of SCANDUMP.
    fn header(&self) -> Vec<u8>;

    /// A filter with zeroed layers for an untrusted [header](Self::header).
    ///
    /// # Errors
    /// When the header is invalid, or the filter would exceed a limit or `max_bytes`.
    fn from_header(header: &[u8], max_bytes: usize) -> Result<Self, DecodeError>;

    /// The content of the layers.
    fn layers(&self) -> &Layers;

    /// The same for loading. Any content is valid.
    fn layers_mut(&mut self) -> &mut Layers;

    /// Checks that one command may look up this many items.
    ///
    /// # Errors
    /// When that could exceed the work limit.
    fn admit_lookups(&self, items: usize) -> Result<(), FilterError> {
        admit_probes(items, self.lookup_probes())
    }
}

/// The result of adding an item.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Insertion {
    /// The filter has changed.
    Added,
    /// The filter seems to contain the item already.
    Present,
    /// The item does not fit, and the filter is non-scaling.
    Full,
}

/// The limit that an operation would exceed. The filter has not changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FilterError {
    /// The total size of the layers.
    #[error("filter would exceed the size limit of {} MiB", MAX_VALUE_BYTES >> 20)]
    Size,
    /// The number of layers.
    #[error("filter would exceed the limit of {MAX_LAYERS} sub-filters")]
    Layers,
    /// The error rate of a new layer would underflow to zero.
    #[error("error rate is too small for another sub-filter")]
    ErrorRate,
    /// The work of one command.
    #[error("command would exceed the limit of {MAX_PROBES} filter probes; send fewer items")]
    Work,
    /// The memory that the caller allows.
    #[error("not enough memory for the filter")]
    OutOfMemory,
}

impl From<FilterError> for DecodeError {
    fn from(error: FilterError) -> DecodeError {
        match error {
            FilterError::Size => DecodeError::Limit("filter size"),
            FilterError::Layers => DecodeError::Limit("sub-filters"),
            FilterError::OutOfMemory => DecodeError::OutOfMemory,
            FilterError::ErrorRate | FilterError::Work => DecodeError::Malformed,
        }
    }
}

pub(crate) fn admit_probes(items: usize, probes_each: usize) -> Result<(), FilterError> {
    if items.saturating_mul(probes_each) <= MAX_PROBES { Ok(()) } else { Err(FilterError::Work) }
}

/// Rebuilds a filter from its snapshot chunks: the header, then the content of each layer.
#[derive(Debug)]
pub struct FilterBuilder<F> {
    filter: Option<F>,
    /// The first incomplete layer.
    layer: usize,
    loaded_bytes: usize,
    only_verifies: bool,
}

impl<F> Default for FilterBuilder<F> {
    fn default() -> Self {
        FilterBuilder { filter: None, layer: 0, loaded_bytes: 0, only_verifies: false }
    }
}

impl<F: Filter> ChunkBuilder for FilterBuilder<F> {
    type Value = F;

    fn verifier() -> Self {
        FilterBuilder { only_verifies: true, ..FilterBuilder::default() }
    }

    fn push(&mut self, chunk: &[u8]) -> Result<(), DecodeError> {
        let Some(filter) = &mut self.filter else {
            self.filter = Some(F::from_header(chunk, usize::MAX)?);
            return Ok(());
        };
        let layer = filter.layers_mut().all_mut().get_mut(self.layer).ok_or(DecodeError::Malformed)?;
        if self.only_verifies {
            layer.skip_chunk(&mut self.loaded_bytes, chunk)?;
        } else {
            layer.load_chunk(&mut self.loaded_bytes, chunk)?;
        }
        if self.loaded_bytes == layer.len() {
            self.layer += 1;
            self.loaded_bytes = 0;
        }
        Ok(())
    }

    fn finish(self) -> Result<F, DecodeError> {
        let filter = self.filter.ok_or(DecodeError::Malformed)?;
        ensure(self.layer == filter.layers().count())?;
        Ok(filter)
    }
}
