//! Measurements of the delays that other clients and background work cause.

pub(crate) mod archive;
pub(crate) mod backup;
pub(crate) mod cache;
pub(crate) mod connections;
pub(crate) mod convert;
pub(crate) mod distance;
pub(crate) mod endpoint;
pub(crate) mod followers;
pub(crate) mod growth;
pub(crate) mod modules;
pub(crate) mod move_db;
pub(crate) mod multiplexed;
pub(crate) mod reshard;
pub(crate) mod series;
pub(crate) mod sessions;
pub(crate) mod standby;
pub(crate) mod tls;
