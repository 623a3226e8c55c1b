//! The small files of a data directory. `crates/node/FORMATS.md` has their formats; the log and the snapshots belong to the crate `raft`.

pub(crate) mod applying;
pub(crate) mod atomic_file;
pub(crate) mod identity;
pub(crate) mod layout;
pub(crate) mod old_formats;
pub(crate) mod running;
pub(crate) mod staged;
pub(crate) mod topology;
