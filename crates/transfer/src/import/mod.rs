//! `kvorum import`: copies an RDB file, an AOF, a Kvorum backup, or a running Redis into Kvorum.
//!
//! Contract: nothing is written before the whole file, or the snapshot of a running source, has been checked. An import that is started again
//! continues where the shards are, and no command of the source runs twice.

mod backup;
mod capacity;
mod files;
mod findings;
mod footprint;
mod live;
pub(crate) mod outbound;
mod progress;
mod replay;

use std::path::PathBuf;
use std::sync::Arc;

use crate::destination::Target;
use crate::destination::marker::{Existing, Inspection};
use crate::destination::model::ValueLimits;
use crate::destination::permissions::PermissionCheck;
use crate::destination::route::Router;
use crate::error::{Result, SourceError, TransferError};
use crate::net::access::{Address, KvorumArgs, Secret, SourceArgs, Url};
use crate::report::{note, say, warn};
use crate::selection::SelectionArgs;
pub(crate) use backup::BackupImportError;
pub(crate) use capacity::CapacityError;
use capacity::{Capacity, Merge};
use findings::Findings;

/// Arguments of `kvorum import`.
#[derive(Debug, Default, clap::Args)]
pub struct Args {
    /// RDB files or an AOF (path, directory, s3://, az://, or - for standard input), a Kvorum backup, or a live
    /// server or its Sentinel: redis[s]://USER:PASSWORD@HOST:PORT or a .NET connection string. The password defaults to
    /// KVORUM_SOURCE_PASSWORD in the environment
    #[arg(long, value_name = "SOURCE", num_args = 1.., required_unless_present = "abandon")]
    from: Vec<Secret>,
    /// Kvorum client address, or a comma-separated list to try in order
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    to: Vec<Address>,
    /// Validate the source and check that it fits the target, without writing anything
    #[arg(long)]
    dry_run: bool,
    /// Delete all keys in the target first, discarding any unfinished import
    #[arg(long)]
    flush: bool,
    /// Merge an RDB file or a backup into a non-empty target, overwriting keys with the same name
    #[arg(long, conflicts_with = "flush")]
    replace: bool,
    /// Skip unsupported data instead of failing
    #[arg(long)]
    skip_unsupported: bool,
    /// Import even if the data exceeds the target's memory or disk space; keys may be evicted, or the import may fail
    #[arg(long)]
    ignore_memory: bool,
    /// Memory in MiB for decoding large values and replaying an AOF before the first write
    #[arg(long, value_name = "MIB", default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..))]
    validation_memory: u32,
    #[command(flatten)]
    selection: SelectionArgs,
    #[command(flatten)]
    backup: backup::BackupSourceArgs,
    #[command(flatten)]
    live: LiveArgs,
    #[command(flatten)]
    credentials: KvorumArgs,
    #[command(flatten)]
    source_credentials: SourceArgs,
    #[command(flatten)]
    sentinel: live::SentinelArgs,
}

impl Args {
    /// Reports a check that can fail although the import would succeed: as an error in a dry run, otherwise as a warning.
    fn report_risk<E: std::fmt::Display>(&self, check: Result<(), E>, risk: &str) -> Result<(), E> {
        match check {
            Err(error) if !self.dry_run => warn(format_args!("{risk}: {error}")),
            check => check?,
        }
        Ok(())
    }
}

#[derive(Debug, Default, clap::Args)]
#[command(next_help_heading = "Live migration")]
struct LiveArgs {
    /// How to replicate the source
    #[arg(long, value_enum, default_value_t = Method::Auto)]
    method: Method,
    /// Directory that buffers the snapshot and replication stream; required to resume, removed at cutover
    #[arg(long, value_name = "DIR", default_value = "./kvorum-import")]
    spool: PathBuf,
    /// Keys to compare at cutover, while writes are stopped. SCAN always compares all [default: sample]
    #[arg(long, value_enum)]
    compare: Option<Compare>,
    /// Cut over without prompting once the target has caught up; stop writes to the source first
    #[arg(long)]
    once: bool,
    /// Continue after a failover that the source's INFO cannot verify; the target then loses what the source lost
    #[arg(long)]
    accept_failover: bool,
    /// Give up the unfinished import: turn import-mode off and delete the spool, but keep the imported keys
    #[arg(long, conflicts_with_all = ["from", "dry_run", "flush", "replace"])]
    abandon: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, clap::ValueEnum)]
enum Method {
    /// Use PSYNC, and fall back to SCAN if the source rejects it
    #[default]
    Auto,
    /// Connect as a replica
    Psync,
    /// Use SCAN, DUMP and keyspace notifications
    Scan,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
enum Compare {
    /// Compare all keys
    All,
    /// Compare key counts and 10,000 keys per master, or all keys if the counts differ
    Sample,
    /// Skip the comparison
    None,
}

/// Runs the import to its end, which for a running source is the cutover.
///
/// # Errors
/// If the source is corrupt or has unsupported data, the target is not empty, or a server stays unreachable.
pub fn run(args: &Args) -> Result<(), TransferError> {
    import(args).map_err(TransferError)
}

fn import(args: &Args) -> Result<()> {
    if args.live.abandon {
        return live::abandon(args);
    }
    // First, because other messages quote a location, and this rejects those with credentials.
    let urls = args.from.iter().map(|source| Url::parse(&source.0)).collect::<Result<Vec<_>, _>>()?;
    if let Some(location) = backup::location(args)? {
        return backup::import(location, args);
    }
    match &urls[..] {
        [Some(url)] => live::import(url, args),
        _ if urls.iter().all(Option::is_none) => files::import(args),
        _ => Err(SourceError::SeveralSources.into()),
    }
}

/// The target of an import that has not written yet.
struct Plan<'a> {
    args: &'a Args,
    target: Arc<Target>,
    router: Arc<Router>,
    inspection: Inspection,
    capacity: Capacity,
}

impl<'a> Plan<'a> {
    fn new(args: &'a Args) -> Result<Plan<'a>> {
        let selection = args.selection.load(args.flush)?;
        let target = Target::discover(&args.to, args.credentials.load()?)?;
        target.check_clock()?;
        let existing = match args {
            Args { flush: true, .. } => Existing::Flush,
            Args { replace: true, .. } => Existing::Replace,
            _ => Existing::Refuse,
        };
        let mut router = Router::of(&target)?.with_selection(selection.clone());
        router.value_limits = ValueLimits::read(&target, u64::from(args.validation_memory) << 20)?;
        Ok(Plan {
            args,
            router: Arc::new(router),
            capacity: Capacity::read(&target)?,
            inspection: Inspection::of(&target, existing, &selection)?,
            target,
        })
    }

    /// The findings before the source has been read.
    fn begin_check(&self) -> Result<Findings> {
        let mut permissions = PermissionCheck::new(&self.target, &self.router, self.args.flush)?;
        permissions.require_on_marker(&self.router, &["HGET field", "HSET field value"])?;
        Ok(Findings::new(permissions))
    }

    fn merge(&self) -> Merge {
        if !self.args.replace && self.router.selection().is_everything() {
            Merge::Exclusive
        } else if self.inspection.unfinished().is_some() {
            Merge::Resume
        } else {
            Merge::Add
        }
    }

    /// Reports the check of the source, and returns whether the import is to write.
    fn approve(&self, findings: &mut Findings, source: &str) -> Result<bool> {
        // A spool no longer has the snapshot that the target has taken.
        if findings.keys + findings.commands > 0 || self.inspection.unfinished().is_none() {
            say(&*findings);
            if findings.keys + findings.commands == 0 && !self.router.selection().is_everything() {
                warn("no key of the source matches the selection");
            }
        }
        if !findings.is_clean() && !self.args.skip_unsupported {
            return Err(SourceError::CheckFailed.into());
        }
        self.inspection.admit(source)?;
        findings.permissions.finish(&self.router, findings.libraries > 0)?;
        if !self.args.ignore_memory {
            self.capacity.check(&findings.footprint, self.merge())?;
            self.capacity.check_disks(&findings.footprint, self.merge(), self.args)?;
        }
        if self.args.dry_run {
            say("Dry run succeeded. Nothing was written.");
            return Ok(false);
        }
        if self.inspection.unfinished().is_some() {
            note("Resuming the unfinished import.");
        }
        Ok(true)
    }
}
