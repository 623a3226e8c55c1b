//! Each decoder of JSON documents rejects the input, or returns a document that survives snapshots and RDB files.

#![no_main]

#[path = "../../crates/json/src/tests/properties.rs"]
#[expect(dead_code, reason = "two targets share the file")]
mod properties;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    properties::check_document(bytes);
});
