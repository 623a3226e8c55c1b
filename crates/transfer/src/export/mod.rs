//! `kvorum export`: copies the data of a cluster to an RDB file, or to a running Redis or Valkey.
//!
//! Contract: data that the target cannot hold fails the export before its first write, unless the user allows the loss.

mod download;
mod error;
mod file;
pub(crate) mod libraries;
mod output;
pub(crate) mod redis;

use std::sync::Arc;

use crate::destination::Target;
use crate::error::{Result, TransferError};
use crate::format::value::RdbVersion;
use crate::import::outbound;
use crate::net::access::{Address, KvorumArgs, Secret, TargetArgs, Url};
use crate::selection::SelectionArgs;
pub(crate) use error::ExportError;

/// Arguments of `kvorum export`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Kvorum client address, or a comma-separated list to try in order
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    pub(crate) from: Vec<Address>,
    /// RDB file (a path, s3://BUCKET/KEY or az://CONTAINER/BLOB), or Redis server (redis:// or rediss:// URL, or
    /// .NET connection string). The password defaults to KVORUM_TARGET_PASSWORD in the environment
    #[arg(long, value_name = "TARGET")]
    to: Secret,
    /// Report data that the target cannot hold, without writing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Skip data that the target cannot hold instead of failing; hash fields only lose their TTLs
    #[arg(long)]
    pub(crate) skip_unsupported: bool,
    /// Memory for measuring one value before an export to a server
    #[arg(long, value_name = "MIB", default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) validation_memory: u32,
    #[command(flatten)]
    file: FileArgs,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
    #[command(flatten)]
    pub(crate) selection: SelectionArgs,
    #[command(flatten)]
    pub(crate) credentials: KvorumArgs,
    #[command(flatten)]
    pub(crate) target_credentials: TargetArgs,
}

#[derive(Debug, Default, PartialEq, Eq, clap::Args)]
#[command(next_help_heading = "Export to a file")]
struct FileArgs {
    /// Overwrite the file if it exists
    #[arg(long)]
    replace: bool,
    /// Format of the file [default: the oldest that holds all data]
    #[arg(long, value_name = "VERSION")]
    rdb_version: Option<RdbVersion>,
    /// Write time series despite --skip-unsupported; loading the file then requires RedisTimeSeries
    #[arg(long)]
    keep_series: bool,
    /// Write JSON, probabilistic types and time series despite --skip-unsupported; loading the file then requires
    /// their modules
    #[arg(long)]
    keep_modules: bool,
}

#[derive(Debug, Default, PartialEq, Eq, clap::Args)]
#[command(next_help_heading = "Export to a server")]
pub(crate) struct ServerArgs {
    /// Keep copying changes until you cut over; without it, stop writes to Kvorum first
    #[arg(long)]
    pub(crate) follow: bool,
    /// Delete all keys in the target first, discarding any unfinished export
    #[arg(long)]
    pub(crate) flush: bool,
    /// Accept a non-empty target: overwrite its selected keys, and delete those of them that Kvorum lacks
    #[arg(long, conflicts_with = "flush")]
    pub(crate) mirror: bool,
    /// Export even if the estimated size exceeds the target's maxmemory; a cache may then evict any key
    #[arg(long)]
    pub(crate) ignore_memory: bool,
}

impl Args {
    /// Rejects other servers, whose encodings the export cannot convert.
    pub(crate) fn discover_source(&self) -> Result<Arc<Target>> {
        let cluster = Target::discover(&self.from, self.credentials.load()?)?;
        if !cluster.is_kvorum()? {
            return Err(ExportError::SourceIsNotKvorum.into());
        }
        Ok(cluster)
    }
}

/// Runs the export to its end, which for a server is the cutover.
///
/// # Errors
/// If the target exists, is not empty or cannot hold the data, or a server stays unreachable. No file is left behind.
pub fn run(args: &Args) -> Result<(), TransferError> {
    export(args).map_err(|error| TransferError(error::reword(error)))
}

fn export(args: &Args) -> Result<()> {
    match parse_server(&args.to.0)? {
        Some(_) if args.file != FileArgs::default() => Err(ExportError::FileFlags.into()),
        Some(url) => outbound::export(&url, args),
        None if args.server != ServerArgs::default() => Err(ExportError::ServerFlags.into()),
        None if args.to.0 == "-" => Err(ExportError::StandardOutput.into()),
        None => file::export(&args.to.0, args),
    }
}

/// `None` for a file, whose name may resemble an address: `dump-12:00:00Z`.
fn parse_server(target: &str) -> Result<Option<Url>> {
    let may_have_secret = target.contains("://") || target.contains(['=', '@']);
    let is_path = target.starts_with(['/', '.']) || !may_have_secret && target.matches(':').count() != 1;
    Ok(if is_path { None } else { Url::parse(target)? })
}
