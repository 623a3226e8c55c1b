//! A JSON path is rejected, or works in reads and writes.

#![no_main]

#[path = "../../crates/json/src/tests/properties.rs"]
#[expect(dead_code, reason = "two targets share the file")]
mod properties;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    properties::check_path(bytes);
});
