//! The commands of proxies that need the server's node.

pub(crate) mod clients;
pub(crate) mod feed;
pub(crate) mod for_proxy;
