//! A Top-K sketch in snapshots and RDB files.

use super::{TopK, heap::Entry};
use crate::header::{Header, ensure};
use crate::sketch::check_memory;
use kvorum_value::DecodeError::{self, Malformed};
use kvorum_value::{ChunkBuilder, ModuleSink, ModuleSource, ModuleType};

/// In a snapshot, the heap is a stream of entries that is cut into chunks of this length.
const CHUNK_BYTES: usize = 32 << 10;
/// The fingerprint, count and length that precede an item in that stream.
const PREFIX_BYTES: usize = 12;
/// The module stores its C struct: fingerprint, length, a stale pointer, count and padding.
const RDB_ENTRY_BYTES: usize = 24;

impl ModuleType for TopK {
    const NAME: &'static str = "TopK-TYPE";
    const RDB_VERSION: u16 = 0;
    const INLINE_BYTES: usize = 104;
    type Builder = TopKBuilder;

    fn allocated(&self) -> usize {
        self.cells.allocated() + self.heap.allocated()
    }

    fn chunk_count(&self) -> usize {
        1 + self.cells.chunk_count()
            + (self.heap.len() * PREFIX_BYTES + self.heap.item_bytes()).div_ceil(CHUNK_BYTES)
    }

    fn visit_chunks(&self, visit: &mut dyn FnMut(&[u8])) {
        visit(
            [self.k(), self.width(), self.depth(), self.decay().to_bits()]
                .map(u64::to_le_bytes)
                .as_flattened(),
        );
        self.cells.visit_chunks(visit);
        let mut pending = Vec::new();
        for entry in self.heap.entries() {
            let prefix = [entry.fingerprint, entry.count, entry.item().len() as u32];
            pending.extend_from_slice(prefix.map(u32::to_le_bytes).as_flattened());
            pending.extend_from_slice(entry.item());
            for chunk in pending.as_chunks::<CHUNK_BYTES>().0 {
                visit(chunk);
            }
            pending.drain(..pending.len() / CHUNK_BYTES * CHUNK_BYTES);
        }
        if !pending.is_empty() {
            visit(&pending);
        }
    }

    fn write_rdb(&self, sink: &mut dyn ModuleSink) {
        sink.unsigned(&[self.k(), self.width(), self.depth()]);
        sink.double(self.decay());
        self.cells.write_rdb(sink);
        let words = self
            .heap
            .entries()
            .flat_map(|entry| [entry.fingerprint, entry.item().len() as u32, 0, 0, entry.count, 0]);
        sink.text(&words.flat_map(u32::to_le_bytes).collect::<Vec<u8>>());
        for entry in self.heap.entries() {
            sink.text(&[entry.item(), b"\0"].concat());
        }
    }

    fn read_rdb(version: u16, source: &mut dyn ModuleSource, max_bytes: usize) -> Result<Self, DecodeError> {
        if version != Self::RDB_VERSION {
            return Err(DecodeError::Version(version));
        }
        let k = source.unsigned().ok_or(Malformed)?;
        let width = source.unsigned().ok_or(Malformed)?;
        let depth = source.unsigned().ok_or(Malformed)?;
        let decay = source.double().ok_or(Malformed)?;
        let mut top = TopK::without_entries(k, width, depth, decay, max_bytes)?;

        let cells = source.text().ok_or(Malformed)?;
        ensure(cells.len() == top.cells.len())?;
        top.cells.write(0, &cells);

        let entries = source.text().ok_or(Malformed)?;
        ensure(entries.len() == top.heap.len() * RDB_ENTRY_BYTES)?;
        for entry in entries.as_chunks::<RDB_ENTRY_BYTES>().0 {
            let mut fields = Header(entry);
            let fingerprint = fields.u32()?;
            let len = fields.u32()? as usize;
            let _pointer = fields.u64()?;
            let count = fields.u32()?;
            let mut item = source.text().ok_or(Malformed)?;
            // The module saves an item only up to its first zero byte.
            ensure(item.pop() == Some(0) && item.len() <= len)?;
            top.check_items([item.len()])?;
            top.heap.push(Entry::new(&item, fingerprint, count));
            check_memory(top.allocated(), max_bytes)?;
        }
        Ok(top)
    }
}

/// Rebuilds a [`TopK`] from snapshot chunks.
#[derive(Default, Debug)]
pub struct TopKBuilder {
    top: Option<TopK>,
    loaded_cell_bytes: usize,
    only_verifies: bool,
    /// The start of an entry that continues in the next chunk.
    pending: Vec<u8>,
}

impl ChunkBuilder for TopKBuilder {
    type Value = TopK;

    fn verifier() -> TopKBuilder {
        TopKBuilder { only_verifies: true, ..TopKBuilder::default() }
    }

    fn push(&mut self, chunk: &[u8]) -> Result<(), DecodeError> {
        let Some(top) = &mut self.top else {
            let mut header = Header(chunk);
            self.top = Some(TopK::without_entries(
                header.u64()?,
                header.u64()?,
                header.u64()?,
                header.f64()?,
                usize::MAX,
            )?);
            return header.finish();
        };
        if self.loaded_cell_bytes < top.cells.len() {
            if self.only_verifies {
                return top.cells.skip_chunk(&mut self.loaded_cell_bytes, chunk);
            }
            return top.cells.load_chunk(&mut self.loaded_cell_bytes, chunk);
        }
        ensure((1..=CHUNK_BYTES).contains(&chunk.len()))?;
        self.pending.extend_from_slice(chunk);
        let mut used = 0;
        while !top.heap.is_complete() && self.pending.len() >= used + PREFIX_BYTES {
            let mut fields = Header(&self.pending[used..]);
            let fingerprint = fields.u32()?;
            let count = fields.u32()?;
            let len = fields.u32()? as usize;
            top.check_items([len])?;
            let Some(item) = fields.0.get(..len) else { break };
            top.heap.push(Entry::new(item, fingerprint, count));
            used += PREFIX_BYTES + len;
        }
        self.pending.drain(..used);
        ensure(if top.heap.is_complete() { self.pending.is_empty() } else { chunk.len() == CHUNK_BYTES })
    }

    fn finish(self) -> Result<TopK, DecodeError> {
        self.top.filter(|top| top.heap.is_complete()).ok_or(Malformed)
    }
}
