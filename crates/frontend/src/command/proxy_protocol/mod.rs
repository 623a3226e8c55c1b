//! The KVORUM commands, which only a proxy sends to a server.

pub(super) mod attach;
pub(crate) mod for_proxy;
pub(super) mod link;
