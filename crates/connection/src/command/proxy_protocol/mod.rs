//! The KVORUM commands, which only Kvorum's proxy and tools send to a server.

pub(super) mod attach;
pub mod clients;
mod databases;
pub mod feed;
pub mod for_proxy;
pub mod forwarded;
pub(super) mod link;
