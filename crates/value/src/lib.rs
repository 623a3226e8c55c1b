//! Interfaces between Kvorum's keyspace and the crates of its value types.

pub mod allocation;
mod defrag;
mod fields;
mod module_type;
pub mod scratch;
pub mod sharing;

pub use defrag::{DefragCounts, DefragCursor, DefragStep, Defragment};
pub use fields::{ModuleField, ModuleSink, ModuleSource};
pub use module_type::{ChunkBuilder, DecodeError, MAX_CHUNK_BYTES, ModuleType};
