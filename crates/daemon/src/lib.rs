//! What a server and a proxy share as programs: their log, their HTTP port, and the metrics that both have.
//!
//! It knows no node, so that the proxy can be built without one.

pub mod http;
pub mod logging;
pub mod metrics;
