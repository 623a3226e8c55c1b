//! Requests a second, their times and their cost, beside Redis.

pub(crate) mod cluster;
pub(crate) mod commands;
pub(crate) mod entry;
pub(crate) mod jobs;
pub(crate) mod latency;
pub(crate) mod peers;
pub(crate) mod zones;
