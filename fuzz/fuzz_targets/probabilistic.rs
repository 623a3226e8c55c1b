//! The RDB and snapshot decoders of the five probabilistic types reject their input, or return a value that can be used and stored.

#![no_main]

#[path = "../../crates/probabilistic/tests/decoders/check.rs"]
mod check;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    check::decode_and_use(input);
});
