//! Whether this server and its replicas are fit: free memory and disk, redundancy, readiness and metrics.

pub(crate) mod backups;
pub(crate) mod budgets;
pub(crate) mod metrics;
pub(crate) mod placement;
pub(crate) mod ready;
pub(crate) mod redundancy;
pub(crate) mod site;
pub(crate) mod standby;
