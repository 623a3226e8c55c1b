//! What applications use: client libraries, frameworks, scripts and messages.

mod applications;
mod blocking_and_pubsub;
mod client_failover;
mod client_libraries;
pub(crate) mod dotnet;
pub(crate) mod handover;
mod handshakes;
mod lua;
mod sentinel;
mod time_series;
