//! The bytes of a segment's records, in chunks.
//!
//! A record keeps its place until all records of the segment are copied to a new layout. Adding a record moves nothing but
//! the last chunk, which doubles from [`LEAST`] bytes to its limit. So nearly all allocations of all segments have one
//! size, and another segment can use a freed one. (A single buffer per segment would grow through all size classes of the
//! allocator and leave behind pages that a few live blocks keep in use.)
//!
//! A record lies in one chunk. The limit of a chunk is [`USUAL`] bytes. It is higher for long records, because the unused
//! ends of chunks would waste too much.

use smallvec::SmallVec;

/// The place of a record: number of the chunk, and offset in it.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Place(pub(super) [u8; 3]);

/// Number of bits of a place that hold the offset.
const OFFSET_BITS: u32 = 11;
/// Longest chunk, bytes.
const MOST: usize = 1 << OFFSET_BITS;
/// Limit of chunks with short records, bytes.
const USUAL: usize = 512;
/// Shortest chunk, bytes.
const LEAST: usize = 64;
/// Number of chunks that a segment can list without another allocation.
const INLINE: usize = 6;
/// Holes with fewer bytes in all are not worth a new layout.
const WORTHWHILE: usize = 256;

impl Place {
    fn new(chunk: usize, offset: usize) -> Place {
        let place = (chunk << OFFSET_BITS | offset) as u32;
        let [a, b, c, 0] = place.to_le_bytes() else {
            panic!("a segment has 256 records, but for those of equal hashes");
        };
        Place([a, b, c])
    }

    fn parts(self) -> (usize, usize) {
        let [a, b, c] = self.0;
        let place = u32::from_le_bytes([a, b, c, 0]) as usize;
        (place >> OFFSET_BITS, place & (MOST - 1))
    }
}

#[derive(Clone, Default, Debug)]
pub(super) struct Chunks {
    chunks: SmallVec<[Box<[u8]>; INLINE]>,
    /// Used bytes of the last chunk.
    end: u16,
    /// Bytes that belonged to removed records. A new layout is due long before they reach the end of this type.
    holes: u16,
    /// The last hole of a short record and its size; 0 for none. In a cache, the next record often has that size.
    spare: (Place, u8),
}

impl Chunks {
    /// Reserves `size` bytes for a record; their content is arbitrary. `coming` is the number of bytes known to be needed
    /// in all, including these.
    pub(super) fn allocate(&mut self, size: usize, coming: usize) -> Place {
        if size == usize::from(self.spare.1) {
            self.holes -= size as u16;
            return std::mem::take(&mut self.spare).0;
        }
        let limit = (4 * size).next_power_of_two().clamp(USUAL, MOST);
        let end = usize::from(self.end);
        let wanted = |end: usize| (end + coming.max(size)).next_power_of_two().clamp(LEAST, limit);
        match self.chunks.last_mut() {
            Some(last) if end + size <= last.len() => {}
            Some(last) if end + size <= limit => resize(last, wanted(end)),
            _ => {
                // Grows by 4 instead of doubling: a segment has few chunks, and their number soon stays the same.
                if self.chunks.len() >= INLINE && self.chunks.len() == self.chunks.capacity() {
                    self.chunks.reserve_exact(4);
                }
                self.chunks.push(vec![0; wanted(0)].into_boxed_slice());
                self.end = 0;
            }
        }
        let at = usize::from(self.end);
        self.end = (at + size) as u16;
        Place::new(self.chunks.len() - 1, at)
    }

    /// Gives back the bytes of a record.
    pub(super) fn release(&mut self, place: Place, size: usize) {
        let (chunk, offset) = place.parts();
        if chunk + 1 == self.chunks.len() && offset + size == usize::from(self.end) {
            self.end = offset as u16;
        } else {
            self.holes = self.holes.saturating_add(size as u16);
            self.spare = u8::try_from(size).map_or(self.spare, |size| (place, size));
        }
    }

    /// Whether the holes are at least a fifth of all bytes. With this limit a new layout moves each byte a bounded number
    /// of times.
    pub(super) fn is_wasteful(&self) -> bool {
        let holes = self.holes as usize;
        holes >= WORTHWHILE && holes * 5 >= self.bytes()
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
        const CACHE_LINE: usize = 64;
        let bytes = self.chunks.iter().flat_map(|chunk| chunk.iter().step_by(CACHE_LINE));
        std::hint::black_box(bytes.fold(0, |all, byte| all ^ byte));
    }

    /// Checks that each byte up to the last chunk's end belongs to exactly one of these records or is counted as a hole.
    /// Ends of chunks that were too short for the next record are exempt.
    #[cfg(test)]
    pub(super) fn invariant_every_byte_is_used_once(&self, records: impl Iterator<Item = (Place, usize)>) {
        let mut taken: Vec<Vec<bool>> = self.chunks.iter().map(|chunk| vec![false; chunk.len()]).collect();
        for (place, size) in records {
            let (chunk, offset) = place.parts();
            for byte in &mut taken[chunk][offset..offset + size] {
                assert!(!std::mem::replace(byte, true), "two records overlap in chunk {chunk}");
            }
        }
        let end = usize::from(self.end);
        let free = taken.iter().flatten().filter(|taken| !**taken).count();
        let behind = taken.last().map_or(0, |last| last.len() - end);
        assert!(free >= self.holes as usize + behind, "{free} free, {} holes", self.holes);
        assert!(taken.last().is_none_or(|last| !last[end..].contains(&true)), "a record behind the end");
        assert!(!self.is_wasteful(), "due to be laid out anew");
    }

    /// Approximate number of bytes in records and holes.
    fn bytes(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.len()).sum()
    }
}

fn resize(chunk: &mut Box<[u8]>, len: usize) {
    let mut bytes = std::mem::take(chunk).into_vec();
    bytes.reserve_exact(len - bytes.len());
    bytes.resize(len, 0);
    *chunk = bytes.into_boxed_slice();
}
