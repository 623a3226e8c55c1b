//! Whatever a leader accepts from a link can be logged, and gets one reply per command.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| _ = kvorum_frontend::fuzzing::receive_link(bytes));
