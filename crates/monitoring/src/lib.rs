//! Monitoring for operators: the HTTP port with its probes and Prometheus metrics, and the web console.
//!
//! Contract: it changes nothing in the cluster, and no command waits for it. It reads the node, and the
//! snapshots of [`ServerStatus`](kvorum_frontend::ServerStatus). The key browser is the exception: it runs
//! read commands as an ordinary client.

mod connect;
mod console;
mod details;
mod diagnostics;
mod events;
mod health;
mod history;
mod http;
mod import;
mod jobs;
mod json;
mod key_browser;
mod metrics;
mod samples;

pub use console::Console;
pub use diagnostics::{RecentLog, redact_text, write_log_fields};
pub use events::incidents::{Incident, Kind as IncidentKind};
pub use health::kind::ProblemKind;
pub use health::overview::{ClusterRow, Overview, ReplicaRow, ServerRow, ShardRow};
pub use health::problems::{Level as ProblemLevel, Problem, Remedy};
pub use http::serve_http;
pub use jobs::migrations::MigrationProgress;
pub use samples::databases::DatabaseSize;
