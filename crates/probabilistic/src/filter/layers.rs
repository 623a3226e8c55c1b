//! The byte arrays of a filter, which the module calls sub-filters.

use super::{FilterError, MAX_LAYERS};
use crate::pages::{MAX_VALUE_BYTES, Pages};
use kvorum_value::allocation::{block, charge, fit, reserve};

const LAYER_BYTES: usize = charge::<Pages>(32);

/// The layers of a filter, oldest first. Offsets count through their concatenation.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct Layers {
    pages: Vec<Pages>,
    footprint: Footprint,
}

/// The sizes of a list of layers, which need not exist yet. They are within the limits.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
pub(crate) struct Footprint {
    pub(crate) layers: usize,
    content_bytes: u32,
    page_bytes: u32,
}

/// Why a chunk cannot be written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ChunkError {
    /// It starts beyond the last layer.
    #[error("the offset is out of range")]
    Offset,
    /// It does not end in the layer in which it starts.
    #[error("the chunk is too long")]
    Length,
}

impl Footprint {
    /// The sizes after adding a layer of `len` bytes.
    pub(crate) fn with_layer(self, len: u64) -> Result<Footprint, FilterError> {
        if self.layers == MAX_LAYERS {
            return Err(FilterError::Layers);
        }
        if len > MAX_VALUE_BYTES as u64 - u64::from(self.content_bytes) {
            return Err(FilterError::Size);
        }
        Ok(Footprint {
            layers: self.layers + 1,
            content_bytes: self.content_bytes + len as u32,
            page_bytes: self.page_bytes + Pages::allocated_for(len as usize) as u32,
        })
    }

    #[inline]
    pub(crate) fn allocated(self) -> usize {
        block(self.layers * LAYER_BYTES) + self.page_bytes as usize
    }
}

impl Layers {
    /// The number of layers.
    pub fn count(&self) -> usize {
        self.pages.len()
    }

    /// Their total length.
    pub fn bytes(&self) -> usize {
        self.footprint.content_bytes as usize
    }

    /// Up to `max_len` bytes from an offset to the end of its layer; `None` beyond the last layer.
    pub fn read(&self, offset: usize, max_len: usize) -> Option<Vec<u8>> {
        let (layer, start) = self.locate(offset)?;
        let pages = &self.pages[layer];
        Some(pages.read(start..pages.len().min(start.saturating_add(max_len))))
    }

    /// Overwrites a part of one layer.
    ///
    /// # Errors
    /// When the chunk is not inside a layer.
    pub fn write(&mut self, offset: usize, chunk: &[u8]) -> Result<(), ChunkError> {
        let (layer, start) = self.locate(offset).ok_or(ChunkError::Offset)?;
        let pages = &mut self.pages[layer];
        if chunk.len() > pages.len() - start {
            return Err(ChunkError::Length);
        }
        pages.write(start, chunk);
        Ok(())
    }

    fn locate(&self, mut offset: usize) -> Option<(usize, usize)> {
        for (layer, pages) in self.pages.iter().enumerate() {
            if offset < pages.len() {
                return Some((layer, offset));
            }
            offset -= pages.len();
        }
        None
    }

    pub(crate) fn all(&self) -> &[Pages] {
        &self.pages
    }

    pub(crate) fn all_mut(&mut self) -> &mut [Pages] {
        &mut self.pages
    }

    pub(crate) fn footprint(&self) -> Footprint {
        self.footprint
    }

    /// Appends a zeroed layer, unless it exceeds a limit.
    pub(crate) fn push(&mut self, len: u64) -> Result<&mut Pages, FilterError> {
        self.footprint = self.footprint.with_layer(len)?;
        reserve(&mut self.pages, self.footprint.layers);
        self.pages.push(Pages::zeroed(len as usize));
        Ok(&mut self.pages[self.footprint.layers - 1])
    }

    /// Removes all but the oldest `count` layers.
    pub(crate) fn truncate(&mut self, count: usize) {
        for pages in self.pages.drain(count..) {
            self.footprint.layers -= 1;
            self.footprint.content_bytes -= pages.len() as u32;
            self.footprint.page_bytes -= pages.allocated() as u32;
        }
        fit(&mut self.pages);
    }

    pub(crate) fn chunk_count(&self) -> usize {
        self.pages.iter().map(Pages::chunk_count).sum()
    }

    pub(crate) fn visit_chunks(&self, visit: &mut dyn FnMut(&[u8])) {
        for pages in &self.pages {
            pages.visit_chunks(visit);
        }
    }
}

kvorum_value::defragment_fields!(Layers: pages);
