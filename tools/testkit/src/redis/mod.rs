//! Real Redis servers: as the measure of replies, and as the peer in benchmarks.

pub mod oracle;
pub mod replicated;
