//! Converts the data directories of a cluster of the release ae6f4dd to the formats of this version, in place.
//!
//! A conversion has three steps:
//!
//! 1. `survey` reads everything and changes nothing. For each Raft group it finds the copy that reaches farthest, and it
//!    checks that no acknowledged write can be missing. The readers of the old formats are in `old`.
//! 2. `convert` writes a complete new data directory inside each old one. All replicas of a group get the same first state.
//! 3. `directory` blocks all directories for both versions, and then exchanges the files in each.
//!
//! Contract: clients read afterwards what ae6f4dd told them. Ids and addresses stay. The old files are moved, never changed.
//! After a crash at any point, the same call finishes the conversion. One shard is in memory at a time.
//!
//! Left out: the locks of the directories. The caller holds them.

mod convert;
mod directory;
mod error;
mod export;
mod old;
mod survey;
mod topology;

#[cfg(test)]
mod tests;

pub use convert::{ConvertedShard, Outcome, Report, migrate};
pub use directory::{OLD_FILES, WAY_BACK};
pub use error::MigrateError;
