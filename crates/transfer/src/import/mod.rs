//! `kvorum import`: copies an RDB file, an AOF, or a running Redis into Kvorum.
//!
//! Contract: nothing is written before the whole file, or the snapshot of a running source, has been checked. An import that is started again
//! continues where the shards are, and no command of the source runs twice.

mod files;
mod findings;
mod live;
mod progress;
mod replay;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, anyhow, ensure};

use crate::destination::Target;
use crate::destination::marker::{Existing, Inspection};
use crate::destination::route::Router;
use crate::net::access::{Address, KvorumArgs, Secret, SourceArgs, Url};
use crate::report::{note, say};
use findings::Findings;

/// Arguments of `kvorum import`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// An RDB file, an AOF file or directory, or a running server: redis://USER:PASSWORD@HOST:PORT, or rediss:// for TLS. An empty password
    /// is taken from KVORUM_SOURCE_PASSWORD in the environment
    #[arg(long, value_name = "SOURCE")]
    from: Secret,
    /// A client port of Kvorum; several, with commas, in case one is down
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    to: Vec<Address>,
    /// Check the source and name the data that cannot be taken, but write nothing
    #[arg(long)]
    dry_run: bool,
    /// Delete all keys of the target first, also those of an unfinished import
    #[arg(long)]
    flush: bool,
    /// Add an RDB file to the keys of the target, and replace keys with the same names
    #[arg(long, conflicts_with = "flush")]
    replace: bool,
    /// Leave out the data that cannot be taken, instead of stopping
    #[arg(long)]
    skip_unsupported: bool,
    #[command(flatten)]
    live: LiveArgs,
    #[command(flatten)]
    credentials: KvorumArgs,
    #[command(flatten)]
    source_credentials: SourceArgs,
}

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "A running source")]
struct LiveArgs {
    /// How the source is followed
    #[arg(long, value_enum, default_value_t = Method::Auto)]
    method: Method,
    /// Directory for the source's snapshot and the writes after it; needed to continue, and removed at the cut-over
    #[arg(long, value_name = "DIR", default_value = "./kvorum-import")]
    spool: PathBuf,
    /// Which keys are compared at the cut-over, while the writers wait [default: sample with PSYNC, all with SCAN]
    #[arg(long, value_enum)]
    compare: Option<Compare>,
    /// Cut over as soon as the target has everything, without asking; for a source whose writers have stopped
    #[arg(long)]
    once: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
enum Method {
    /// As a replica, or by SCAN if the source refuses that
    Auto,
    /// As a replica
    Psync,
    /// By SCAN, DUMP and keyspace notifications
    Scan,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
enum Compare {
    /// Every key
    All,
    /// The numbers of keys, and 10,000 keys of each master; every key if the numbers differ
    Sample,
    /// No key
    None,
}

/// Runs the import to its end, which for a running source is the cut-over.
///
/// # Errors
/// When the source is damaged or has data that the target cannot take, the target has keys, or a server stays out of reach.
pub fn run(args: &Args) -> Result<()> {
    match Url::parse(&args.from.0)? {
        Some(url) => live::import(&url, args),
        None => files::import(Path::new(&args.from.0), args),
    }
}

/// The target of an import that has not written yet.
struct Plan<'a> {
    args: &'a Args,
    target: Arc<Target>,
    router: Arc<Router>,
    inspection: Inspection,
}

impl<'a> Plan<'a> {
    fn new(args: &'a Args) -> Result<Plan<'a>> {
        let target = Target::discover(&args.to, args.credentials.load()?)?;
        let existing = match args {
            Args { flush: true, .. } => Existing::Flush,
            Args { replace: true, .. } => Existing::Replace,
            _ => Existing::Refuse,
        };
        Ok(Plan {
            args,
            router: Arc::new(Router::of(&target)?),
            inspection: Inspection::of(&target, existing)?,
            target,
        })
    }

    /// Reports the check of the source, and returns whether the import is to write.
    fn approve(&self, findings: &Findings, source: &str) -> Result<bool> {
        // A spool no longer has the snapshot that the target has taken.
        if findings.keys + findings.commands > 0 || self.inspection.unfinished().is_none() {
            say(findings);
        }
        ensure!(
            findings.is_clean() || self.args.skip_unsupported,
            "nothing was written, because the target cannot take everything; --skip-unsupported leaves that out"
        );
        self.inspection.admit(source)?;
        if self.args.dry_run {
            say("The import can run. Nothing was written.");
            return Ok(false);
        }
        if self.inspection.unfinished().is_some() {
            note("Continuing the unfinished import.");
        }
        Ok(true)
    }
}

/// Adds the user's choices to an error that came after the first write.
fn unfinished(error: &anyhow::Error) -> anyhow::Error {
    anyhow!(
        "{error:#}. The import is unfinished: the same command continues it if it can, and with --flush begins again. \
         To give it up, send FLUSHALL to each shard, and CONFIG SET import-mode no"
    )
}
