//! Commands that report on a server, and DEBUG.

mod cross_slot;
pub(super) mod debug;
pub(super) mod hotkeys;
pub(crate) mod info;
pub(super) mod introspection;
pub(super) mod latency;
pub(super) mod memory;
pub(super) mod slowlog;
