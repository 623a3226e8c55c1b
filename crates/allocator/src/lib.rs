//! The allocator of the server. mimalloc is fast with small, short-lived values of many sizes on many threads.
//!
//! The crate `mimalloc` demands an alignment in every call. mimalloc then often takes a larger block than necessary, in which it can move the
//! beginning. But all its blocks are aligned to 16 bytes, and those of up to 8 bytes to 8. So an ordinary call is enough for nearly all types.

#![allow(unsafe_code, reason = "an allocator has to implement GlobalAlloc")]

mod live;
mod pages;

pub use live::live_bytes;
pub use pages::{allows_huge_pages, configure, is_sparse, page_utilization, release};

use libmimalloc_sys::{
    mi_free, mi_malloc, mi_malloc_aligned, mi_realloc, mi_realloc_aligned, mi_zalloc, mi_zalloc_aligned,
};
use live::block_bytes;
use std::alloc::{GlobalAlloc, Layout};
use std::ffi::c_void;

/// Every block is aligned to this at least.
const ALIGNMENT: usize = 8;

/// Larger blocks have a page of their own.
const LARGEST_CLASS_BYTES: usize = 512 << 10;

/// The allocator, for `#[global_allocator]`.
#[derive(Clone, Copy, Debug, Default)]
pub struct Allocator;

// SAFETY: mimalloc returns null or a block of its own with at least this size and alignment, and keeps its content when its size changes.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: these functions accept any size, and any power of two as the alignment.
        let block = match layout.align() {
            ..=ALIGNMENT => unsafe { mi_malloc(layout.size()) },
            alignment => unsafe { mi_malloc_aligned(layout.size(), alignment) },
        };
        counted(block, block_bytes(layout.size()))
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as in `alloc`.
        let block = match layout.align() {
            ..=ALIGNMENT => unsafe { mi_zalloc(layout.size()) },
            alignment => unsafe { mi_zalloc_aligned(layout.size(), alignment) },
        };
        counted(block, block_bytes(layout.size()))
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        live::record(-block_bytes(layout.size()));
        // SAFETY: the block came from one of the other functions here.
        unsafe { mi_free(block.cast()) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        let growth = block_bytes(size) - block_bytes(layout.size());
        // mimalloc keeps a block that stays half full, so shrinking a buffer would free nothing.
        if growth < 0 && size <= LARGEST_CLASS_BYTES {
            // SAFETY: the caller guarantees a valid layout, and both blocks have at least `size` bytes.
            unsafe {
                let smaller = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
                if !smaller.is_null() {
                    smaller.copy_from_nonoverlapping(block, size);
                    self.dealloc(block, layout);
                }
                return smaller;
            }
        }
        // SAFETY: as in `alloc` and `dealloc`.
        let block = match layout.align() {
            ..=ALIGNMENT => unsafe { mi_realloc(block.cast(), size) },
            alignment => unsafe { mi_realloc_aligned(block.cast(), size, alignment) },
        };
        counted(block, growth)
    }
}

/// Records `bytes` unless the allocation has failed.
#[inline]
fn counted(block: *mut c_void, bytes: isize) -> *mut u8 {
    if !block.is_null() {
        live::record(bytes);
    }
    block.cast()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resident_bytes() -> u64 {
        kvorum_platform::memory::usage().resident_bytes
    }

    #[test]
    fn freed_memory_is_released_on_demand() {
        let (layout, before) = (Layout::from_size_align(4096, 8).unwrap(), resident_bytes());
        // SAFETY: the size is not 0, and each block is written within its size and freed once.
        let full = unsafe {
            let blocks: Vec<_> = (0..1 << 16).map(|_| Allocator.alloc(layout)).collect();
            blocks.iter().for_each(|block| block.write_volatile(1));
            let full = resident_bytes();
            blocks.into_iter().for_each(|block| Allocator.dealloc(block, layout));
            full
        };
        release();
        assert!(resident_bytes() < before + (full - before) / 2);
    }

    #[test]
    fn counted_sizes_are_those_of_the_blocks_also_after_shrinking() {
        unsafe extern "C" {
            fn mi_usable_size(block: *const u8) -> isize;
        }
        for size in (1..5_000).chain((5_000..=LARGEST_CLASS_BYTES).step_by(4_999)) {
            let larger = Layout::array::<u8>(size + size / 2).unwrap();
            // SAFETY: the sizes are not 0, and the block is freed once.
            unsafe {
                let block = Allocator.realloc(Allocator.alloc_zeroed(larger), larger, size);
                assert_eq!(mi_usable_size(block), block_bytes(size), "{size}");
                Allocator.dealloc(block, Layout::array::<u8>(size).unwrap());
            }
        }
    }

    #[test]
    fn blocks_of_all_sizes_have_their_alignment_and_keep_their_content() {
        let mut blocks = Vec::new();
        for alignment in [1, 8, 16, 64, 4096] {
            for size in (1..3_000).chain([1 << 16, (1 << 20) + 1]) {
                let layout = Layout::from_size_align(size, alignment).unwrap();
                let larger = Layout::from_size_align(2 * size + 1, alignment).unwrap();
                // SAFETY: the sizes are not 0, and each block is written within its size and freed once.
                unsafe {
                    let block = Allocator.alloc_zeroed(layout);
                    assert_eq!(
                        (block.addr() % alignment, *block, *block.add(size - 1)),
                        (0, 0, 0),
                        "{layout:?}"
                    );
                    *block = 7;
                    let block = Allocator.realloc(block, layout, larger.size());
                    assert_eq!((block.addr() % alignment, *block), (0, 7), "{larger:?}");
                    *block.add(2 * size) = 1;
                    assert_eq!(Allocator.alloc(layout).addr() % alignment, 0, "{layout:?}");
                    blocks.push((block, larger));
                }
            }
        }
        // SAFETY: they are in use until here.
        blocks.into_iter().for_each(|(block, layout)| unsafe { Allocator.dealloc(block, layout) });
    }
}
