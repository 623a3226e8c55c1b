//! Commands that configure, save, copy or stop a server.

pub(super) mod acl;
pub(super) mod config;
pub(super) mod export_cut;
pub(super) mod migrate;
pub(super) mod modules;
pub(super) mod persistence;
pub(super) mod server;
pub(super) mod sync;
