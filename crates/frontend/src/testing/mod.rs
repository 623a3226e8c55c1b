//! For the tests of this crate, for fuzzers and for the simulation: the ports of a server without a node.

#![allow(clippy::unwrap_used, reason = "a test or a fuzzer may fail by panicking")]
#![cfg_attr(not(test), allow(dead_code, reason = "fuzzers take a part of it"))]

#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
#[cfg(any(test, feature = "fuzzing"))]
mod link_fuzzing;
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub mod simulated_proxy;
#[cfg(feature = "simulation")]
#[doc(hidden)]
pub mod simulation;

use kvorum_connection::port::{Port, ServerContext};
use kvorum_connection::testing::{self, port_of};
use kvorum_memory::MemoryPool;
use std::sync::Arc;

/// A port with ordinary settings and the number 7000.
pub(crate) fn port() -> Port {
    port_of(server())
}

fn server() -> Arc<ServerContext> {
    let server = testing::server();
    crate::serve::equip(&server, &MemoryPool::default());
    server
}
