//! Whether this server and its replicas are fit: equal data, free memory and disk, a working log, readiness, metrics.

pub(crate) mod backups;
pub(crate) mod budgets;
pub(crate) mod metrics;
pub(crate) mod placement;
pub(crate) mod ready;
pub(crate) mod redundancy;
