//! Commands that report on a server.

pub(crate) mod cross_slot;
pub(crate) mod debug;
pub(crate) mod hotkeys;
pub(crate) mod info;
pub(crate) mod latency;
pub(crate) mod memory;
pub(crate) mod slowlog;
