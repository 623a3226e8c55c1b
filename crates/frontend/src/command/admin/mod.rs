//! Commands that administer a server: users, settings, persistence and export.

pub(crate) mod acl;
pub(crate) mod config;
pub(crate) mod export_cut;
pub(crate) mod migrate;
pub(crate) mod persistence;
pub(crate) mod server;
pub(crate) mod sync;
