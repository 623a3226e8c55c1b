//! The reader of RDB files accepts an input, or names an offset within it.

#![no_main]

#[path = "../../crates/transfer/tests/support/verdict.rs"]
mod verdict;

libfuzzer_sys::fuzz_target!(|file: &[u8]| {
    verdict::accepts(kvorum_transfer::check_rdb, file);
});
