//! Tests of a server that runs in the test process, over real sockets.

#![expect(clippy::unwrap_used, reason = "a test may fail by panicking")]

mod hot_keys;
mod http;
mod modules;
mod ports;
mod script_debug;
mod sentinel;
mod server_commands;
mod single_server;
#[path = "../support/mod.rs"]
mod support;
