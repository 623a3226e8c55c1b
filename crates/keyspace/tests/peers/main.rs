//! Compares the keyspace with a real Redis. Needs `redis-server` on PATH.

#![allow(clippy::unwrap_used, reason = "a test may fail by panicking")]

mod differential;
mod dumps;
mod families;
mod redis;
mod scripts;
#[path = "../support/mod.rs"]
mod support;
