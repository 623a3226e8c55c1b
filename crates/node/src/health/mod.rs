//! Whether this server and its replicas are fit: equal data, free memory and disk, readiness, metrics.

pub(crate) mod budget;
pub(crate) mod capacity;
pub(crate) mod divergence;
mod metrics;
mod ready;
