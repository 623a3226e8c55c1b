//! Routine work on a running cluster: monitoring, changes of servers and shards, backups, and the standby.

pub(crate) mod backup;
mod command_line;
mod console;
mod console_browser;
pub(crate) mod console_keys;
mod health;
mod log_archive;
mod membership;
mod metrics;
pub(crate) mod reshard;
mod shutdown;
mod standby;
mod zones_and_identity;
