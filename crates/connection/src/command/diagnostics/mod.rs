//! Commands that report on a server, and DEBUG.

pub(super) mod debug;
pub(super) mod hotkeys;
pub(crate) mod info;
pub(super) mod introspection;
pub(super) mod latency;
pub mod memory;
pub(super) mod slowlog;
