//! A pack: the elements of one leaf, back to back in one allocation.
//!
//! Layout, numbers little-endian: `[bytes of the elements: 4][number of elements: 2][index behind the last insertion: 2][base: 2]
//! [frame: 10, only for scores][elements][room][slots]`. As in a slotted page, the slots grow downwards from the end, so a change moves only the
//! elements and slots that follow it. The slot of an element is `[start: 2][key]`. An element begins at the sum of its start and the base, so a
//! change corrects the starts of the shorter side only. The sum has 16 bits, so only the last element of a pack may be long.
//!
//! A look-up waits for memory about twice: places are computed from constants and from the caller's guess, not from bytes that were just
//! read.

use kvorum_value::allocation::block;
use kvorum_value::{DefragStep, Defragment};
use prefetch_index::prefetch_index;
use std::ops::ControlFlow;
use std::ops::Range;
use triomphe::{Arc, UniqueArc};

/// Clones share the bytes. A change of a shared pack copies it first.
#[derive(Clone, Debug)]
pub(crate) struct Pack<const W: usize>(Arc<[u8]>);

impl<const W: usize> Drop for Pack<W> {
    #[inline]
    fn drop(&mut self) {
        if !self.0.is_unique() {
            kvorum_value::sharing::count_unshared((self.0.len() + SPARE) as u64);
        }
    }
}

/// Bytes of an allocation beside the pack: the reference count.
pub(crate) const SPARE: usize = 8;

const START: usize = 2;

/// Bytes that the processor reads from memory at a time.
pub(crate) const CACHE_LINE: usize = 64;

/// How keys are stored. Scores that are neighbours in the order have most of their eight bytes in common: those bytes are stored once for the
/// pack, and for each element only the `width` bytes above the lowest `shift` bits. Shorter keys are hashes, which are stored as they are.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Frame {
    /// The bits that all keys have in common; 0 where keys differ.
    base: u64,
    shift: u8,
    width: u8,
}

impl Frame {
    /// The frame of all keys of this width.
    const fn whole(width: usize) -> Frame {
        Frame { base: 0, shift: 0, width: width as u8 }
    }

    /// The frame of one key.
    const fn of(key: u64) -> Frame {
        Frame { base: key, shift: 0, width: 0 }
    }

    /// The bits of a key that are stored for each element.
    #[inline]
    fn mask(self) -> u64 {
        u64::MAX.checked_shr(u64::BITS - 8 * u32::from(self.width)).unwrap_or(0) << self.shift
    }

    /// The smallest frame for this key too.
    fn with(self, key: u64) -> Frame {
        let differ = (key ^ self.base) & !self.mask();
        if differ == 0 {
            return self;
        }
        let differ = differ | self.mask();
        let shift = differ.trailing_zeros() / 8 * 8;
        let width = (u64::BITS - differ.leading_zeros() - shift).div_ceil(8);
        let frame = Frame { base: 0, shift: shift as u8, width: width as u8 };
        Frame { base: self.base & !frame.mask(), ..frame }
    }
}

/// The parts of a pack, found once for several reads.
#[derive(Clone, Copy)]
struct Parts<'a, const W: usize> {
    frame: Frame,
    mask: u64,
    base: u16,
    len: usize,
    all: &'a [u8],
    elements: &'a [u8],
}

impl<'a, const W: usize> Parts<'a, W> {
    /// Where the slot of an element ends.
    #[inline]
    fn slot_end(self, index: usize) -> usize {
        self.all.len() - index * Pack::<W>::slot(self.frame)
    }

    #[inline]
    fn key(self, index: usize) -> u64 {
        if W == 0 {
            return 0;
        }
        // Reading eight bytes and dropping some is faster than reading a number of them that varies.
        let bytes = self.all[..self.slot_end(index)].last_chunk().expect("the head is longer");
        let stored = u64::from_le_bytes(*bytes).wrapping_shr(u64::BITS - 8 * u32::from(self.frame.width));
        if Pack::<W>::IS_FRAMED { self.frame.base | stored << self.frame.shift & self.mask } else { stored }
    }

    /// Where an element begins; for the number of elements, where the last one ends.
    #[inline]
    fn start(self, index: usize) -> usize {
        if index == self.len {
            return self.elements.len();
        }
        let start = self.all[self.slot_end(index + 1)..].first_chunk().expect("a slot has a start");
        u16::from_le_bytes(*start).wrapping_add(self.base).into()
    }

    #[inline(always)]
    fn get(self, index: usize) -> &'a [u8] {
        &self.elements[self.start(index)..self.start(index + 1)]
    }
}

/// Elements that are collected for a pack.
#[derive(Default)]
pub(crate) struct Draft<const W: usize> {
    /// `None` without elements.
    frame: Option<Frame>,
    /// The key and the start of each element.
    slots: Vec<(u64, usize)>,
    elements: Vec<u8>,
}

impl<const W: usize> Draft<W> {
    /// Like [`Pack::load_with`].
    #[inline]
    pub(crate) fn load_with(&self, key: u64, bytes: usize) -> usize {
        let frame = Pack::<W>::widened(self.frame, key);
        Pack::<W>::load_of(frame, self.slots.len() + 1, self.elements.len() + bytes)
    }

    #[inline]
    pub(crate) fn push(&mut self, key: u64, element: &[u8]) {
        self.frame = Some(Pack::<W>::widened(self.frame, key));
        self.slots.push((key, self.elements.len()));
        self.elements.extend_from_slice(element);
    }

    pub(crate) fn last(&self) -> Option<(u64, &[u8])> {
        self.slots.last().map(|(key, start)| (*key, &self.elements[*start..]))
    }

    /// Moves the elements into a pack.
    pub(crate) fn take(&mut self) -> Pack<W> {
        let frame = self.frame.take().unwrap_or(Frame::whole(W));
        let pack = Pack::made(frame, self.slots.drain(..), [&self.elements[..]].into_iter());
        self.elements.clear();
        pack
    }
}

impl<const W: usize> Default for Pack<W> {
    fn default() -> Pack<W> {
        Pack::of(&[])
    }
}

impl<const W: usize> Pack<W> {
    const IS_FRAMED: bool = W == 8;
    const HEAD: usize = if Self::IS_FRAMED { 20 } else { 10 };

    /// Bytes of an element beside its content.
    #[inline]
    fn slot(frame: Frame) -> usize {
        START + if Self::IS_FRAMED { usize::from(frame.width) } else { W }
    }

    /// Bytes in use with this number of elements and of their bytes.
    #[inline]
    fn size_of(frame: Frame, len: usize, element_bytes: usize) -> usize {
        Self::HEAD + element_bytes + len * Self::slot(frame)
    }

    #[inline]
    fn write(frame: Frame, (key, start): (u64, u16), slot: &mut [u8]) {
        let (start_to, key_to) = slot.split_at_mut(START);
        start_to.copy_from_slice(&start.to_le_bytes());
        key_to.iter_mut().zip((key >> frame.shift).to_le_bytes()).for_each(|(to, byte)| *to = byte);
    }

    /// Number of elements.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        usize::from(u16::from_le_bytes([self.0[4], self.0[5]]))
    }

    /// The index behind the element that was inserted last; it may be outdated, and 0 means that there is none.
    pub(crate) fn after_last_insertion(&self) -> usize {
        usize::from(u16::from_le_bytes([self.0[6], self.0[7]]))
    }

    /// Bytes of all elements.
    #[inline]
    pub(crate) fn element_bytes(&self) -> usize {
        u32::from_le_bytes([self.0[0], self.0[1], self.0[2], self.0[3]]) as usize
    }

    /// Bytes in use.
    #[inline]
    pub(crate) fn size(&self) -> usize {
        Self::size_of(self.frame(), self.len(), self.element_bytes())
    }

    /// Bytes that count against the limit of a leaf. In hash order, each insertion moves half of a leaf that is not in the processor's cache.
    /// So an element counts at least as a cache line there, which keeps leaves of short elements small.
    #[inline]
    pub(crate) fn load(&self) -> usize {
        Self::load_of(self.frame(), self.len(), self.element_bytes())
    }

    #[inline]
    fn load_of(frame: Frame, len: usize, element_bytes: usize) -> usize {
        Self::size_of(frame, len, element_bytes).max(if W == 4 { len * CACHE_LINE } else { 0 })
    }

    /// The size and the load of one pack with these elements, if their bytes include those of framed keys.
    #[inline]
    pub(crate) fn estimate(len: usize, element_bytes: usize) -> (usize, usize) {
        (Self::size_of(Frame::of(0), len, element_bytes), Self::load_of(Frame::of(0), len, element_bytes))
    }

    /// The load after another element of so many bytes was added.
    pub(crate) fn load_with(&self, key: u64, bytes: usize) -> usize {
        Self::load_of(self.frame_with(key), self.len() + 1, self.element_bytes() + bytes)
    }

    #[inline]
    fn frame(&self) -> Frame {
        match *self.0 {
            [_, _, _, _, _, _, _, _, _, _, a, b, c, d, e, f, g, h, shift, width, ..] if Self::IS_FRAMED => {
                Frame { base: u64::from_le_bytes([a, b, c, d, e, f, g, h]), shift, width }
            }
            _ => Frame::whole(W),
        }
    }

    /// The frame that a further key needs.
    fn frame_with(&self, key: u64) -> Frame {
        Self::widened((self.len() > 0).then(|| self.frame()), key)
    }

    /// The frame for a key and for those of another frame.
    #[inline]
    fn widened(frame: Option<Frame>, key: u64) -> Frame {
        if Self::IS_FRAMED { frame.map_or(Frame::of(key), |frame| frame.with(key)) } else { Frame::whole(W) }
    }

    #[inline]
    fn parts(&self) -> Parts<'_, W> {
        let (frame, all) = (self.frame(), &self.0[..]);
        let elements = &all[Self::HEAD..][..self.element_bytes()];
        let mask = if Self::IS_FRAMED { frame.mask() } else { 0 };
        Parts { frame, mask, base: u16::from_le_bytes([all[8], all[9]]), len: self.len(), all, elements }
    }

    /// An element with its key.
    #[inline(always)]
    pub(crate) fn get(&self, index: usize) -> Option<(u64, &[u8])> {
        let parts = self.parts();
        (index < self.len()).then(|| (parts.key(index), parts.get(index)))
    }

    /// Some elements with their keys.
    pub(crate) fn iter(&self, range: Range<usize>) -> impl DoubleEndedIterator<Item = (u64, &[u8])> {
        let parts = self.parts();
        range.map(move |index| (parts.key(index), parts.get(index)))
    }

    /// Number of elements below (key, bytes). The search begins at a guess.
    #[inline(always)]
    pub(crate) fn search(&self, key: u64, bytes: &[u8], guess: usize) -> usize {
        let (parts, len) = (self.parts(), self.len());
        let low = if W == 4 {
            // As an array, the slots of hashes need no check of each place.
            let (slots, _) = parts.all[parts.slot_end(len)..].as_chunks::<6>();
            let is_behind = |[_, _, hash @ ..]: &[u8; 6]| u64::from(u32::from_le_bytes(*hash)) >= key;
            len - seek(slots.len(), len.saturating_sub(guess), |index| is_behind(&slots[index]))
        } else {
            seek(len, guess, |index| parts.key(index) < key)
        };
        if bytes.is_empty() || low == len || parts.key(low) != key {
            return low;
        }
        let same = run(len - low, |index| parts.key(low + index) == key);
        low + halve(same, |index| parts.get(low + index) < bytes)
    }

    /// Prefetches the head, and the slots around an index. It reads nothing, so it does not wait.
    #[inline]
    pub(crate) fn fetch_slots(&self, index: usize) {
        let at = self.0.len().saturating_sub(index * (START + W));
        for at in [0, at.saturating_sub(CACHE_LINE / 2), at + CACHE_LINE / 2] {
            prefetch_index(&self.0[..], at);
        }
    }

    /// Prefetches the whole pack, up to the size of a leaf.
    pub(crate) fn fetch_all(&self) {
        for at in (0..self.0.len().min(super::LEAF) + CACHE_LINE).step_by(CACHE_LINE) {
            prefetch_index(&self.0[..], at);
        }
    }

    /// Prefetches the beginning of the element with a key. Without one, `may_insert` prefetches what an insertion will move.
    #[inline]
    pub(crate) fn fetch_element(&self, key: u64, guess: usize, may_insert: bool) {
        let (parts, index) = (self.parts(), self.search(key, &[], guess));
        let at = Self::HEAD + parts.start(index);
        if index < parts.len && parts.key(index) == key {
            prefetch_index(parts.all, at);
            prefetch_index(parts.all, at + CACHE_LINE / 2);
        } else if may_insert {
            (at..parts.all.len().min(super::LEAF))
                .step_by(CACHE_LINE)
                .for_each(|at| prefetch_index(parts.all, at));
        }
    }

    pub(crate) fn insert(&mut self, index: usize, key: u64, element: &[u8]) {
        let frame = self.frame_with(key);
        if frame != self.frame() {
            let parts = self.parts();
            let slots = (0..parts.len).map(|index| (parts.key(index), parts.start(index)));
            *self = Pack::made(frame, slots, [parts.elements].into_iter());
        }
        let bytes = self.splice(index..index, Some((key, element)));
        bytes[6..8].copy_from_slice(&(index as u16 + 1).to_le_bytes());
    }

    /// Gives the only element another key, if it is this one and that needs no allocation. Returns whether it did.
    pub(crate) fn rekey_only(&mut self, (old_key, element): (u64, &[u8]), key: u64) -> bool {
        const FRAME_BASE: Range<usize> = 10..18;
        let is_only = Self::IS_FRAMED
            && self.len() == 1
            && self.frame() == Frame::of(old_key)
            && self.parts().elements == element;
        let Some(bytes) = Arc::get_mut(&mut self.0).filter(|_| is_only) else { return false };
        bytes[FRAME_BASE].copy_from_slice(&key.to_le_bytes());
        true
    }

    /// Removes elements. Returns their bytes.
    pub(crate) fn remove(&mut self, indexes: Range<usize>) -> usize {
        let before = self.element_bytes();
        self.splice(indexes, None);
        self.trim();
        before - self.element_bytes()
    }

    /// The bytes of an element, to be changed.
    #[inline]
    pub(crate) fn get_mut(&mut self, index: usize) -> &mut [u8] {
        let parts = self.parts();
        let place = Self::HEAD + parts.start(index)..Self::HEAD + parts.start(index + 1);
        &mut self.open(0)[place]
    }

    /// Replaces an element. Its key stays.
    pub(crate) fn replace(&mut self, index: usize, element: &[u8]) {
        self.splice(index..index + 1, Some((self.parts().key(index), element)));
        self.trim();
    }

    /// Puts an element, or none, in the place of some others. Its key must fit the frame. Returns the bytes of the pack.
    #[inline(always)]
    fn splice(&mut self, old: Range<usize>, new: Option<(u64, &[u8])>) -> &mut [u8] {
        let parts @ Parts { frame, base, len, .. } = self.parts();
        let (from, to, end) = (parts.start(old.start), parts.start(old.end), parts.elements.len());
        // The elements behind the change get this index and this start.
        let (next, next_start) =
            new.map_or((old.start, from), |(_, element)| (old.start + 1, from + element.len()));
        let (new_len, new_end) = (next + len - old.end, next_start + end - to);
        let bytes = self.open(Self::size_of(frame, new_len, new_end));
        let (width, capacity) = (Self::slot(frame), bytes.len());
        let slots = |indexes: Range<usize>| capacity - indexes.end * width..capacity - indexes.start * width;
        if old.end < len && next != old.end {
            bytes.copy_within(slots(old.end..len), slots(next..new_len).start);
        }
        if old.end < len && next_start != to {
            bytes.copy_within(Self::HEAD + to..Self::HEAD + end, Self::HEAD + next_start);
        }
        if let Some((key, element)) = new {
            let start = u16::try_from(from).expect("only the last element is long").wrapping_sub(base);
            Self::write(frame, (key, start), &mut bytes[slots(old.start..next)]);
            bytes[Self::HEAD + from..Self::HEAD + next_start].copy_from_slice(element);
        }
        let add = |number: &mut [u8], by: u16| {
            let sum = u16::from_le_bytes([number[0], number[1]]).wrapping_add(by);
            number[..START].copy_from_slice(&sum.to_le_bytes());
        };
        let (corrected, by) = match next_start.wrapping_sub(to) as u16 {
            0 => (0..0, 0),
            by if next < new_len / 2 => {
                add(&mut bytes[8..], by);
                (0..next, by.wrapping_neg())
            }
            by => (next..new_len, by),
        };
        bytes[slots(corrected)].chunks_exact_mut(width).for_each(|slot| add(slot, by));
        Self::close(bytes, new_len, new_end);
        bytes
    }

    /// A pack of these elements.
    pub(crate) fn of(all: &[(u64, &[u8])]) -> Pack<W> {
        let frame = all.iter().fold(None, |frame, (key, _)| Some(Self::widened(frame, *key)));
        let mut end = 0;
        let slots = all.iter().map(|(key, element)| {
            end += element.len();
            (*key, end - element.len())
        });
        Pack::made(frame.unwrap_or(Frame::whole(W)), slots, all.iter().map(|(_, element)| *element))
    }

    /// A pack with these keys and starts. The bytes of its elements come in any number of pieces.
    fn made<'a>(
        frame: Frame,
        slots: impl ExactSizeIterator<Item = (u64, usize)>,
        pieces: impl Iterator<Item = &'a [u8]> + Clone,
    ) -> Pack<W> {
        let (len, element_bytes) = (slots.len(), pieces.clone().map(<[u8]>::len).sum());
        Pack::allocate(Self::size_of(frame, len, element_bytes), |bytes| {
            if Self::IS_FRAMED {
                bytes[10..18].copy_from_slice(&frame.base.to_le_bytes());
                bytes[18..20].copy_from_slice(&[frame.shift, frame.width]);
            }
            for ((key, start), slot) in slots.zip(bytes.rchunks_exact_mut(Self::slot(frame))) {
                Self::write(frame, (key, start as u16), slot);
            }
            pieces.fold(Self::HEAD, |at, piece| {
                bytes[at..][..piece.len()].copy_from_slice(piece);
                at + piece.len()
            });
            Self::close(bytes, len, element_bytes);
        })
    }

    /// A pack with room for so many bytes, which `fill` writes.
    fn allocate(size: usize, fill: impl FnOnce(&mut [u8])) -> Pack<W> {
        // The allocator's next size, because doubling would waste a quarter on average.
        let capacity = block(size + SPARE) - SPARE;
        let mut bytes: UniqueArc<[u8]> = std::iter::repeat_n(0, capacity).collect();
        fill(&mut bytes);
        Pack(bytes.shareable())
    }

    /// The bytes, to be changed: not shared, and with room for so many.
    #[inline]
    fn open(&mut self, size: usize) -> &mut [u8] {
        if size > self.0.len() || !self.0.is_unique() {
            self.resize(size.max(self.size()));
        }
        Arc::get_mut(&mut self.0).expect("not shared any more")
    }

    /// Ends a change: the pack has this number of elements now, and of their bytes.
    #[inline]
    fn close(bytes: &mut [u8], len: usize, element_bytes: usize) {
        bytes[..4].copy_from_slice(&(element_bytes as u32).to_le_bytes());
        bytes[4..6].copy_from_slice(&(len as u16).to_le_bytes());
    }

    /// Gives memory back when a smaller block is enough.
    #[inline]
    fn trim(&mut self) {
        let size = self.size();
        if block(size + SPARE) < self.0.len() + SPARE {
            self.resize(size);
        }
    }

    /// Moves the elements to an allocation with room for so many bytes.
    #[cold]
    fn resize(&mut self, size: usize) {
        kvorum_value::scratch::require(size);
        let front = &self.0[..Self::HEAD + self.element_bytes()];
        let slots = &self.0[self.parts().slot_end(self.len())..];
        *self = Pack::allocate(size, |bytes| {
            let slots_at = bytes.len() - slots.len();
            bytes[..front.len()].copy_from_slice(front);
            bytes[slots_at..].copy_from_slice(slots);
        });
    }
}

/// The first index below `len` for which `is_before` is false, or `len`. The search begins at a guess.
///
/// It takes single steps near the guess, because the processor then mispredicts only the last one.
#[inline(always)]
pub(crate) fn seek(len: usize, guess: usize, is_before: impl Fn(usize) -> bool) -> usize {
    const NEAR: usize = 12;
    let guess = guess.min(len);
    if guess < len && is_before(guess) {
        let far = len.min(guess + NEAR);
        (guess + 1..far)
            .find(|index| !is_before(*index))
            .unwrap_or_else(|| far + halve(len - far, |index| is_before(far + index)))
    } else {
        let far = guess.saturating_sub(NEAR);
        (far..guess)
            .rfind(|index| is_before(*index))
            .map_or_else(|| halve(far, &is_before), |index| index + 1)
    }
}

/// Number of equal keys at the beginning, where there is at least one. Hashes are rarely equal, and scores are often equal up to the end.
#[inline]
fn run(len: usize, is_same: impl Fn(usize) -> bool) -> usize {
    if len > 1 && is_same(1) { seek(len, len, is_same) } else { 1 }
}

/// Like [`seek`], without a guess.
#[inline(always)]
fn halve(len: usize, is_before: impl Fn(usize) -> bool) -> usize {
    let (mut low, mut high) = (0, len);
    while low < high {
        let middle = low.midpoint(high);
        if is_before(middle) { low = middle + 1 } else { high = middle }
    }
    low
}

impl<const W: usize> Defragment for Pack<W> {
    fn defragment(&mut self, step: &mut DefragStep<'_>) -> ControlFlow<()> {
        self.0.defragment(step)
    }
}
