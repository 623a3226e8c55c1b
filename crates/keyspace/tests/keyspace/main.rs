//! Tests of the keyspace through its public interface. `memory` is a separate target, because it replaces
//! the global allocator.

#![allow(clippy::unwrap_used, reason = "a test may fail by panicking")]

mod bitmaps;
mod copies;
mod cross_slot;
mod dumps;
mod eviction;
mod filters;
mod import_scope;
mod json;
mod key_sizes;
mod labels;
mod level_2;
mod long_reads;
mod lua_levels;
mod module_types;
mod properties;
mod replicas;
mod scans;
mod scripts;
mod series;
mod series_losses;
mod series_rules;
mod series_settings;
mod sketches;
mod snapshots;
mod stream_trim;
#[path = "../support/mod.rs"]
mod support;
