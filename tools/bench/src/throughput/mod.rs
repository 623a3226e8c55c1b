//! Requests a second, their times and their cost, beside Redis.

pub(crate) mod cluster;
pub(crate) mod commands;
pub(crate) mod latency;
pub(crate) mod scaling;
pub(crate) mod server;
