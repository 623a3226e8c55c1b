//! Each main feature on a real cluster of three processes. These tests need no tool but the binary; the
//! suites of `cargo xtask test` go deeper, with real clients and peers.

mod cluster_clients;
mod data;
mod debug_bundle;
mod entrances;
mod example_user;
mod failover;
mod followers;
mod founding;
mod memory_budget;
mod notifications;
mod operations;
mod scale;
mod security;
mod support;
