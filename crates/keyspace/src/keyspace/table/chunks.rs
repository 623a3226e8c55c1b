//! The bytes of a segment's records, in chunks without holes.
//!
//! A chunk is `[bytes in use: 2][records]`, in the smallest block that holds them. New records go into the last chunk. When a record leaves or
//! shrinks, its chunk closes the gap and takes records from the last one. So memory follows the records, not their history, and a change moves
//! about one chunk.

use super::segment::Cell;
use crate::value::tree::CACHE_LINE;
use kvorum_value::allocation::block;
use kvorum_value::defragment_fields;
use prefetch_index::prefetch_index;
use smallvec::SmallVec;

/// The place of a record: number of the chunk, and offset in it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Place(pub(super) u32);

/// Longest chunk, bytes.
const MOST: usize = 1024;
/// Bytes before the first record.
const HEAD: usize = 2;
/// Number of chunks that a segment can list without another allocation.
const INLINE: usize = 4;

impl Place {
    fn new(chunk: usize, offset: usize) -> Place {
        Place((chunk * MOST + offset) as u32)
    }

    fn parts(self) -> (usize, usize) {
        (self.0 as usize / MOST, self.0 as usize % MOST)
    }
}

/// Allocated bytes of a record among others of its size: its share of a full chunk, and of the pointer to that.
#[inline]
pub(super) fn allocated(size: usize) -> usize {
    static SHARES: [u16; MOST] = {
        let mut shares = [0; MOST];
        let mut size = 1;
        while size <= MOST - HEAD {
            let records = (MOST - HEAD) / size;
            shares[size] = ((block(HEAD + records * size) + 16) / records) as u16;
            size += 1;
        }
        shares
    };
    SHARES[size].into()
}

#[derive(Clone, Default, Debug)]
pub(super) struct Chunks {
    chunks: SmallVec<Box<[u8]>, INLINE>,
}

impl Chunks {
    /// Reserves `size` bytes for a record; their content is arbitrary.
    pub(super) fn allocate(&mut self, size: usize) -> Place {
        if let Some(last) = self.chunks.len().checked_sub(1).filter(|last| self.end(*last) + size <= MOST) {
            return self.append(last, size);
        }
        if self.chunks.len() == self.chunks.capacity() {
            self.chunks.reserve_exact(2);
        }
        let chunk = self.chunks.len();
        self.chunks.push(vec![0; block(HEAD + size)].into_boxed_slice());
        self.set_end(chunk, HEAD + size);
        Place::new(chunk, HEAD)
    }

    /// Removes a record. `cells` are those of all others, which may move.
    pub(super) fn release(&mut self, place: Place, size: usize, cells: &mut [Cell]) {
        match self.last_record(cells) {
            // Records of one size are common, and need no shift.
            Some((cell, last_size)) if last_size == size && cell.place() > place => {
                self.move_last(cell, size, place);
            }
            _ => {
                self.shift(place, size, 0, cells);
                self.refill(place.parts().0, cells);
            }
        }
        self.trim_last();
    }

    /// Changes the size of a cell's record; its content is then arbitrary. Any record may move.
    pub(super) fn resize(&mut self, cell: usize, old: usize, new: usize, cells: &mut [Cell]) {
        let place = cells[cell].place();
        let chunk = place.parts().0;
        if self.end(chunk) + new - old > MOST {
            cells[cell].set_place(self.allocate(new));
            return self.release(place, old, cells);
        }
        self.shift(place, old, new, cells);
        if new < old {
            self.refill(chunk, cells);
            self.trim_last();
        }
    }

    /// The bytes from the start of a record on.
    pub(super) fn at(&self, place: Place) -> &[u8] {
        let (chunk, offset) = place.parts();
        &self.chunks[chunk][offset..]
    }

    /// Like [`at`](Self::at), for writing.
    pub(super) fn at_mut(&mut self, place: Place) -> &mut [u8] {
        let (chunk, offset) = place.parts();
        &mut self.chunks[chunk][offset..]
    }

    /// Reads one byte of each cache line. A caller that is about to read all records then waits for memory once, not for
    /// each chunk.
    pub(super) fn fetch(&self) {
        let bytes = self.chunks.iter().flat_map(|chunk| chunk.iter().step_by(CACHE_LINE));
        std::hint::black_box(bytes.fold(0, |all, byte| all ^ byte));
    }

    /// Prefetches the pointer to the last chunk.
    pub(super) fn prefetch_list(&self) {
        prefetch_index(&self.chunks[..], self.chunks.len().saturating_sub(1));
    }

    /// Prefetches the last chunk, which is copied when it grows.
    pub(super) fn prefetch_last(&self) {
        if let Some(last) = self.chunks.last() {
            for at in (0..last.len()).step_by(CACHE_LINE) {
                prefetch_index(&last[..], at);
            }
        }
    }

    /// Allocated bytes of all chunks.
    pub(super) fn bytes(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.len()).sum()
    }

    /// Checks that these records fill the chunks without a gap or an overlap, and that no chunk is larger than it has to be.
    #[cfg(test)]
    pub(super) fn invariant_every_byte_is_used_once(&self, records: impl Iterator<Item = (Place, usize)>) {
        let mut records: Vec<_> = records.collect();
        records.sort_unstable();
        let mut ends = vec![HEAD; self.chunks.len()];
        for (place, size) in records {
            let (chunk, offset) = place.parts();
            assert_eq!(offset, ends[chunk]);
            ends[chunk] += size;
        }
        for (chunk, end) in ends.into_iter().enumerate() {
            assert!((HEAD + 1..=MOST).contains(&end));
            assert_eq!((self.end(chunk), self.chunks[chunk].len()), (end, block(end)));
        }
    }

    /// Moves the records behind one whose size changes.
    fn shift(&mut self, place: Place, old: usize, new: usize, cells: &mut [Cell]) {
        let (chunk, offset) = place.parts();
        let end = self.end(chunk);
        self.set_end(chunk, end + new - old);
        if offset + old == end {
            return;
        }
        self.chunks[chunk].copy_within(offset + old..end, offset + new);
        let behind = Place::new(chunk, offset + old)..Place::new(chunk, end);
        for cell in cells.iter_mut().filter(|cell| behind.contains(&cell.place())) {
            cell.set_place(Place(cell.place().0 + new as u32 - old as u32));
        }
    }

    /// Fills a chunk that has shrunk with records from the end.
    fn refill(&mut self, chunk: usize, cells: &mut [Cell]) {
        while chunk + 1 < self.chunks.len()
            && let Some((cell, size)) = self.last_record(cells)
        {
            if self.end(chunk) + size > MOST {
                return self.trim(chunk);
            }
            let to = self.append(chunk, size);
            self.move_last(cell, size, to);
        }
    }

    /// The cell with the highest place, and the bytes from there to the end of its chunk.
    fn last_record<'a>(&self, cells: &'a mut [Cell]) -> Option<(&'a mut Cell, usize)> {
        let cell = cells.iter_mut().max_by_key(|cell| cell.place())?;
        let (chunk, offset) = cell.place().parts();
        Some((cell, self.end(chunk) - offset))
    }

    /// Moves the last record of the last chunk to free bytes before it.
    fn move_last(&mut self, cell: &mut Cell, size: usize, to: Place) {
        let (last, from) = cell.place().parts();
        let (chunk, offset) = to.parts();
        match self.chunks.get_disjoint_mut([last, chunk]) {
            Ok([source, target]) => target[offset..][..size].copy_from_slice(&source[from..][..size]),
            Err(_) => self.chunks[last].copy_within(from..from + size, offset),
        }
        cell.set_place(to);
        self.set_end(last, from);
        self.drop_empty();
    }

    fn append(&mut self, chunk: usize, size: usize) -> Place {
        let end = self.end(chunk);
        self.set_end(chunk, end + size);
        Place::new(chunk, end)
    }

    fn end(&self, chunk: usize) -> usize {
        u16::from_le_bytes([self.chunks[chunk][0], self.chunks[chunk][1]]).into()
    }

    /// The block grows as needed, but only [`trim`](Self::trim) shrinks it.
    fn set_end(&mut self, chunk: usize, end: usize) {
        let bytes = &mut self.chunks[chunk];
        if end > bytes.len() {
            let mut larger = Vec::with_capacity(block(end));
            larger.extend_from_slice(bytes);
            larger.resize(block(end), 0);
            *bytes = larger.into_boxed_slice();
        }
        bytes[..HEAD].copy_from_slice(&(end as u16).to_le_bytes());
    }

    fn trim(&mut self, chunk: usize) {
        let len = block(self.end(chunk));
        if len < self.chunks[chunk].len() {
            self.chunks[chunk] = self.chunks[chunk][..len].into();
        }
    }

    fn trim_last(&mut self) {
        self.drop_empty();
        if let Some(last) = self.chunks.len().checked_sub(1) {
            self.trim(last);
        }
        if self.chunks.spilled() && self.chunks.capacity() > self.chunks.len() + 2 {
            let mut shorter = SmallVec::with_capacity(self.chunks.len());
            shorter.append(&mut self.chunks);
            self.chunks = shorter;
        }
    }

    fn drop_empty(&mut self) {
        if self.chunks.len().checked_sub(1).is_some_and(|last| self.end(last) == HEAD) {
            self.chunks.pop();
        }
    }
}

defragment_fields!(Chunks: chunks);
