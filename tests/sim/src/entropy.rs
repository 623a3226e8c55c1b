//! Replaces the operating system's entropy. The hash maps of std and the generators of tokio take their keys from it, and
//! their order must be the same in every process that runs the same seed.

#![expect(unsafe_code, reason = "the symbol of the C library is defined here, with its signature")]

use std::sync::atomic::{AtomicU64, Ordering};

static DRAWN: AtomicU64 = AtomicU64::new(0);

/// Replaces the function of the C library: fills the buffer from a fixed sequence (SplitMix64).
///
/// # Safety
/// As for the original: `buffer` has room for `bytes` bytes.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn getrandom(buffer: *mut u8, bytes: usize, _flags: u32) -> isize {
    for n in 0..bytes {
        let drawn = DRAWN.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        let mixed = (drawn ^ (drawn >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        // SAFETY: `n` is less than `bytes`, and the caller guarantees room for that many.
        unsafe { buffer.add(n).write((mixed >> 32) as u8) };
    }
    isize::try_from(bytes).unwrap_or(isize::MAX)
}

/// Replaces the function that std calls instead of `getrandom` on macOS. It returns 0 for success.
///
/// # Safety
/// `buffer` must be valid for writes of `bytes` bytes.
#[cfg(target_os = "macos")]
#[unsafe(export_name = "CCRandomGenerateBytes")]
pub(crate) unsafe extern "C" fn generate_bytes(buffer: *mut u8, bytes: usize) -> i32 {
    // SAFETY: both functions have the same precondition.
    unsafe { getrandom(buffer, bytes, 0) };
    0
}
