//! `kvorum import` and `kvorum export`: data migration between Redis and Kvorum.
//!
//! Both commands are ordinary clients. They share only the RDB primitives with the server.
//!
//! | part | job |
//! |---|---|
//! | `format` | reads RDB and AOF files as streams, with bounded memory |
//! | `net` | blocking connections to Redis and Kvorum |
//! | `destination` | delivers commands to the shards of Kvorum, each of them once |
//! | `selection` | chooses the keys and databases to copy, and maps their names |
//! | [`import`] | checks a source, copies it, follows it, and guides the cutover |
//! | [`export`] | merges the snapshots of all shards into one file, or runs a live import towards Redis |
//!
//! Each source and each shard has threads of its own. A command that fails leaves them behind, because the process ends with it.

mod destination;
mod error;
pub mod export;
mod format;
pub mod import;
mod net;
mod report;
mod selection;

pub use error::TransferError;
pub use format::{FormatError, ReadError, check_aof, check_rdb};
