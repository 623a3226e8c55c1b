//! Appends bytes to a buffer, without the slow case of `memcpy`.
//!
//! For more than about 2 KiB, glibc uses `rep movsb`. On AMD's Zen CPUs, that is twenty times slower if the target lies 1
//! to 31 bytes further into its page than the source. Large buffers begin at a page, so this is the usual case for a
//! value that is copied behind a header.

const VECTOR_COPY_BYTES: usize = 2048;
const PAGE_BYTES: usize = 4096;
const SLOW_DISTANCES: std::ops::Range<usize> = 1..32;

/// Like [`Vec::extend_from_slice`].
#[inline]
pub fn append(out: &mut Vec<u8>, bytes: &[u8]) {
    if bytes.len() > VECTOR_COPY_BYTES { append_long(out, bytes) } else { out.extend_from_slice(bytes) }
}

#[inline(never)]
fn append_long(out: &mut Vec<u8>, bytes: &[u8]) {
    out.reserve(bytes.len());
    for piece in bytes.chunks(piece_bytes(out.as_ptr_range().end.addr(), bytes.as_ptr().addr())) {
        out.extend_from_slice(piece);
    }
}

fn piece_bytes(target: usize, source: usize) -> usize {
    let distance = target.wrapping_sub(source) % PAGE_BYTES;
    if SLOW_DISTANCES.contains(&distance) { VECTOR_COPY_BYTES } else { usize::MAX }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_target_just_behind_its_source_is_copied_in_pieces() {
        let is_split = |target| piece_bytes(target, 3 * PAGE_BYTES) < usize::MAX;
        assert_eq!(
            [0, 1, 31, 32, 4095, 4 * PAGE_BYTES + 8].map(is_split),
            [false, true, true, false, false, true]
        );
    }

    #[test]
    fn the_bytes_arrive_at_every_distance() {
        let bytes: Vec<u8> = (0..=250).cycle().take(5000).collect();
        let mut out = Vec::with_capacity(PAGE_BYTES + bytes.len());
        for start in 0..PAGE_BYTES {
            out.resize(start, 0);
            append(&mut out, &bytes);
            assert!(out[start..] == bytes, "{start}");
        }
    }
}
