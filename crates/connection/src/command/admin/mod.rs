//! Commands that configure, save, copy or stop a server.

pub(super) mod acl;
pub(super) mod config;
pub mod migrate;
pub mod modules;
pub mod persistence;
pub(super) mod server;
pub mod sync;
