//! The log archive: its format, and point-in-time recovery from it. `docs/internals/formats.md` has the bytes.
//!
//! An archive consists of [histories](History). Each has the shards' committed entries in segments, the
//! backups that they can be replayed on ([`Base`]), and consistent cuts across all shards ([`Mark`]).
//!
//! Contract: a mark is stored after all segments that lead to it, so a missing segment is a fault, unless
//! the store delivers its objects late, as a replica does. A
//! replayed shard is accepted only if it has the checksum that its leader had at the mark.
//!
//! Left out: when objects are written and removed.

pub(crate) mod cursors;
pub(crate) mod decisions;
mod end;
mod epochs;
mod error;
mod flushes;
pub(crate) mod follower;
mod history;
mod plan;
pub(crate) mod pursuit;
mod reader;
mod record;
mod replay;
mod segment;
mod shard;
mod target;
#[cfg(test)]
pub(crate) mod tests;
mod timeline;
mod undo;

pub(crate) use end::{check_end, default_target};
pub(crate) use error::ArchiveError;
pub(crate) use history::{History, archived_clusters, end_ms, folder, newest_mark, supersedes, unusable_end};
pub(crate) use record::{Base, Gap, Mark, ShardMark};
pub use replay::TORN_TRANSACTIONS;
pub(crate) use replay::materialize;
pub(crate) use segment::SegmentBuilder;
pub(crate) use target::Timestamp;
pub use target::{FlushId, ParseTargetError, RecoveryTarget};
pub use timeline::Timeline;
