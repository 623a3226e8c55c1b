//! Backups of a cluster, and new clusters from them. `docs/operate/backup.md` is the manual, and `docs/internals/formats.md` has the format.
//!
//! A [`Store`] is a directory or a prefix in an object store, with one folder for each backup. [`take`] fills such a folder from a running cluster, and the
//! [`Schedule`] does so regularly. A [`Backup`] reads one, and a [`Restoration`] writes the data directories of a new cluster from it.
//! A [`Standby`] follows the log archive instead, until it is promoted.
//!
//! Contract: a folder is a backup only when it has a manifest, which is written last. No byte of a backup is used before its checksum is
//! verified. Except for the schedule and the requests about sites, all functions block, and must not be called within a runtime.

mod archive;
mod archiver;
mod catalog;
mod manifest;
mod read;
mod restore;
mod retention;
mod schedule;
mod site;
mod store;
mod take;

pub use archive::{FlushId, ParseTargetError, RecoveryTarget, TORN_TRANSACTIONS, Timeline};
pub use catalog::select::{BackupSelector, SelectedBackup, holds_backups, temporary_dir};
pub use catalog::{Catalog, CatalogError, ClusterBackups};
pub use manifest::{Manifest, ShardFile, utc};
pub use read::shard_data::ShardData;
pub use read::visit::VisitError;
pub use read::{Backup, VerifyReport};
pub use restore::{Overrides, Restoration, Shape};
pub use retention::{ExpiredBackups, remove_old};
pub use schedule::Schedule;
pub use site::{
    BootstrapGuard, Claim, ClaimStep, Role, RunningStandby, SeedReport, Site, SiteClient, SiteError, Standby,
    StandbyConfig, Survey, seed_rows,
};
pub use store::{ObjectReader, ObjectWriter, Store, StoredFile, is_object_url};
pub use take::{CompletedBackup, Origin, take};
