//! The KVORUM commands, which only Kvorum's proxy and tools send to a server.

pub(super) mod attach;
pub(crate) mod clients;
mod databases;
mod feed;
pub(crate) mod for_proxy;
mod forwarded;
pub(super) mod link;
