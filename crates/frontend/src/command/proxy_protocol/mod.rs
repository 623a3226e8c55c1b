//! The KVORUM commands, which only a proxy sends to a server.

pub(super) mod attach;
pub(crate) mod clients;
mod feed;
pub(crate) mod for_proxy;
mod forwarded;
pub(super) mod link;
