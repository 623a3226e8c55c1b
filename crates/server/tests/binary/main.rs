//! Tests that run the `kvorum` binary.

#![expect(clippy::unwrap_used, reason = "a test may fail by panicking")]

mod config_files;
mod dev_prepare;
mod passwords;
mod portable;
mod shutdown;
mod test_switches;
