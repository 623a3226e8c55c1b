//! The roles of a server, and the functions of the commands that only a server runs.
//!
//! Their rows are in the files of the same names in `kvorum-connection`. [`handlers`] joins the two.

pub(crate) mod admin;
pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod diagnostics;
pub(crate) mod endpoint;
pub(crate) mod handlers;
pub(crate) mod proxy_protocol;
pub(crate) mod role;
pub(crate) mod scripting;
#[cfg(test)]
mod tests;

/// The functions of all rows that are run by a server.
static HANDLERS: &[&[handlers::Handlers]] = &[
    admin::acl::HANDLERS,
    admin::config::HANDLERS,
    admin::sync::HANDLERS,
    admin::migrate::HANDLERS,
    admin::persistence::HANDLERS,
    admin::server::HANDLERS,
    client::HANDLERS,
    cluster::HANDLERS,
    cluster::failover::HANDLERS,
    diagnostics::debug::HANDLERS,
    diagnostics::hotkeys::HANDLERS,
    diagnostics::info::HANDLERS,
    diagnostics::latency::HANDLERS,
    diagnostics::memory::HANDLERS,
    diagnostics::slowlog::HANDLERS,
    proxy_protocol::clients::HANDLERS,
    proxy_protocol::feed::HANDLERS,
    proxy_protocol::for_proxy::HANDLERS,
];
