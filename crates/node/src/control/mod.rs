//! Errors of control-plane requests, and their encoding between servers.

pub(crate) mod wire;
