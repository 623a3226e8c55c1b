//! The size classes of the server's allocator (mimalloc), and buffers that stay in the smallest class for their content.
//!
//! So the memory of a buffer follows from its length, whatever its history. Allocated sizes rely on that. They are replicated state, so
//! [`block`] and all charges are fixed numbers: they never come from the allocator or from `size_of`.

/// Larger blocks have pages of their own.
const HUGE: usize = 512 << 10;

/// A fixed charge for a `T`. The build fails if the type outgrows it, so a new layout cannot change which commands get OOM.
pub const fn charge<T>(bytes: usize) -> usize {
    assert!(size_of::<T>() <= bytes);
    bytes
}

/// The size of the block that holds this many bytes.
#[inline]
pub const fn block(bytes: usize) -> usize {
    let step = match bytes {
        0..=8 => 8,
        9..=128 => 16,
        129..=HUGE => 1 << ((bytes - 1).ilog2() - 2),
        _ if bytes < 2 << 20 => 64 << 10,
        _ if bytes < 8 << 20 => 256 << 10,
        _ if bytes < 32 << 20 => 1 << 20,
        _ => 4 << 20,
    };
    (bytes + step - 1) & !(step - 1)
}

/// The largest block for a buffer that grows. A huge one has spare capacity, so that appending takes amortised constant time.
#[inline]
fn growing_block(bytes: usize) -> usize {
    if bytes > HUGE { block(bytes).max(bytes + bytes / 16) } else { block(bytes) }
}

/// Makes room for `len` items in all, without doubling.
#[inline]
pub fn reserve<T>(items: &mut Vec<T>, len: usize) {
    if len > items.capacity() {
        let bytes = block(len * size_of::<T>()).max(growing_block(size_of_val(&items[..])));
        items.reserve_exact(bytes / size_of::<T>() - items.len());
    }
}

/// Moves the items to a smaller block, if one holds them.
#[inline]
pub fn fit<T>(items: &mut Vec<T>) {
    if items.capacity() * size_of::<T>() > growing_block(size_of_val(&items[..])) {
        // `shrink_to` would keep the block unless half of it is free.
        let mut smaller = Vec::new();
        reserve(&mut smaller, items.len());
        smaller.append(items);
        *items = smaller;
    }
}
