//! The KVORUM commands, which only a proxy sends to a server.

pub(super) mod attach;
mod feed;
pub(crate) mod for_proxy;
pub(super) mod link;
