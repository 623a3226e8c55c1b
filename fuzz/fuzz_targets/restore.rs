//! RESTORE refuses a payload, or makes a value that commands can use and snapshots can hold. The input is a payload without version and CRC.

#![no_main]

#[path = "../../crates/keyspace/tests/support/payload.rs"]
mod payload;

libfuzzer_sys::fuzz_target!(|body: &[u8]| payload::check(body));
