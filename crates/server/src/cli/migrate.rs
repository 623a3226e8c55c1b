//! `kvorum migrate`: converts the data directories of a stopped cluster of the release ae6f4dd, in place.
//!
//! This module locks the directories and prints the result. The crate `kvorum-migrate` does the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use kvorum_cluster::ServerId;
use kvorum_migrate::{MigrateError, OLD_FILES, Outcome, Report, WAY_BACK};
use kvorum_node::OldData;

use super::output::{columns, print, program, quoted};
use super::process::lock;

/// Arguments of `kvorum migrate`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The data directories of all servers of the cluster, in any order. The servers must be stopped
    #[arg(value_name = "DIR", required = true)]
    dirs: Vec<PathBuf>,
    /// The number of a server whose directory is lost for good. The other directories must have a majority of every shard
    #[arg(long, value_name = "SERVER")]
    lost: Vec<u64>,
}

/// Converts the directories, or finishes their conversion.
pub(crate) fn run(args: &Args) -> Result<()> {
    let mut named = BTreeMap::new();
    for dir in &args.dirs {
        let place = dir.canonicalize().with_context(|| format!("{}", dir.display()))?;
        if let Some(first) = named.insert(place, dir) {
            bail!("{} and {} are the same directory. Name it once", first.display(), dir.display());
        }
    }
    let _locks = args.dirs.iter().map(|dir| lock::stopped(dir)).collect::<Result<Vec<_>, _>>()?;
    let lost = args.lost.iter().copied().map(ServerId).collect();
    let text = match kvorum_migrate::migrate(&args.dirs, &lost) {
        Ok(Outcome::Converted(report)) => describe(&report) + &next_steps(&args.dirs, &lost),
        Ok(Outcome::Continued) => {
            "The interrupted conversion is finished.\n".to_owned() + &next_steps(&args.dirs, &lost)
        }
        Ok(Outcome::NothingToDo) => {
            "The directories need no conversion. Start the servers as usual.\n".to_owned()
        }
        Err(error @ MigrateError::Unfinished(_)) => bail!("{error}"),
        Err(error) => bail!("{error}. Nothing was converted"),
    };
    print(&text)
}

/// Fails if a server cannot open a data directory because of its version. Changes nothing in it, not even the `pid` file.
pub(crate) fn refuse_old_directory(dir: &Path) -> Result<()> {
    match OldData::in_dir(dir) {
        Some(data) => bail!("{}: {data}", dir.display()),
        None => Ok(()),
    }
}

/// Fails if one of the data directories of a playground needs a conversion. The error has the whole command.
pub(crate) fn refuse_old_playground(playground: &Path, mut dirs: Vec<PathBuf>) -> Result<()> {
    dirs.retain(|dir| dir.join("identity.json").exists());
    let is_old = |dir: &PathBuf| matches!(OldData::in_dir(dir), Some(OldData::Released | OldData::Migrating));
    if dirs.iter().any(is_old) {
        bail!(
            "{} is a playground of an earlier version of Kvorum. Convert it, and start it again: {} migrate{}",
            playground.display(),
            program()?,
            words(dirs.into_iter())
        );
    }
    Ok(())
}

fn describe(Report { cluster_id, shards, without_cluster }: &Report) -> String {
    let mut text = String::new();
    if let Some(cluster_id) = cluster_id {
        let _ = writeln!(text, "Cluster {cluster_id} is converted.\n");
        let rows = shards.iter().map(|shard| {
            let servers: Vec<String> = shard.servers.iter().map(ToString::to_string).collect();
            let from = shard.from.as_ref().map_or_else(|| "-".to_owned(), |dir| dir.display().to_string());
            vec![shard.id.to_string(), shard.keys.to_string(), servers.join(", "), from]
        });
        columns(&mut text, &["shard", "keys", "on servers", "newest copy"], rows.collect());
    }
    for shard in shards.iter().filter(|shard| !shard.doubts.is_empty()) {
        let _ = writeln!(text, "\nShard {} may lack the last acknowledged writes:", shard.id);
        shard.doubts.iter().for_each(|doubt| _ = writeln!(text, "  {doubt}"));
    }
    for dir in without_cluster {
        let _ = writeln!(
            text,
            "\nThe server in {} belongs to no cluster. It starts as an empty server.",
            dir.display()
        );
    }
    text.trim_start().to_owned()
}

fn next_steps(dirs: &[PathBuf], lost: &BTreeSet<ServerId>) -> String {
    let mut text = "\nStart the servers with this version and their old configuration files.\n".to_owned();
    text.push_str(
        "The cluster has feature level 2, because level 3 counts the same data as more memory. When all servers run, \
         `kvorum cluster upgrade --finish` checks their limits and raises it.\n",
    );
    for server in lost {
        let _ = writeln!(
            text,
            "Server {server} counts as down. Start it with an empty directory, or remove it with `kvorum cluster remove`."
        );
    }
    let _ = writeln!(
        text,
        "\nThe old files are in {OLD_FILES}/ of each directory. When all is well, remove them:\n  rm -r{}\n\
         To go back to them, and lose all later writes, stop all servers and run in each directory:\n  {WAY_BACK}",
        words(dirs.iter().map(|dir| dir.join(OLD_FILES)))
    );
    text
}

/// Paths as arguments for a shell, each after a blank.
fn words(paths: impl Iterator<Item = PathBuf>) -> String {
    paths.map(|path| format!(" {}", quoted(&path.display().to_string()))).collect()
}
