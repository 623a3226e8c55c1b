//! Monitoring for operators: the HTTP port, and the web console and the metrics behind it.

pub(crate) mod console;
pub(crate) mod http;
pub(crate) mod metrics;
