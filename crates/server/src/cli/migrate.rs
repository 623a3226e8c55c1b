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
    /// Data directories of all servers, in any order. The servers must be stopped
    #[arg(value_name = "DIR", required = true)]
    dirs: Vec<PathBuf>,
    /// ID of a server whose directory is permanently lost. The remaining directories must hold a majority of
    /// each shard's replicas
    #[arg(long, value_name = "SERVER")]
    lost: Vec<u64>,
}

/// Converts the directories, or finishes their conversion.
pub(crate) fn run(args: &Args) -> Result<()> {
    let mut named = BTreeMap::new();
    for dir in &args.dirs {
        let place = dir.canonicalize().with_context(|| format!("{}", dir.display()))?;
        if let Some(first) = named.insert(place, dir) {
            bail!("{} and {} are the same directory; specify it only once", first.display(), dir.display());
        }
    }
    let _locks = args.dirs.iter().map(|dir| lock::stopped(dir)).collect::<Result<Vec<_>, _>>()?;
    let lost = args.lost.iter().copied().map(ServerId).collect();
    let text = match kvorum_migrate::migrate(&args.dirs, &lost) {
        Ok(Outcome::Converted(report)) => describe(&report) + &next_steps(&args.dirs, &lost),
        Ok(Outcome::Continued) => {
            "Completed the interrupted conversion.\n".to_owned() + &next_steps(&args.dirs, &lost)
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
            "{} was created by an earlier version of Kvorum and must be converted first: {} migrate{}",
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
        let _ = writeln!(text, "Converted cluster {cluster_id}.\n");
        let rows = shards.iter().map(|shard| {
            let servers: Vec<String> = shard.servers.iter().map(ToString::to_string).collect();
            let from = shard.from.as_ref().map_or_else(|| "-".to_owned(), |dir| dir.display().to_string());
            vec![shard.id.to_string(), shard.keys.to_string(), servers.join(", "), from]
        });
        columns(&mut text, &["shard", "keys", "on servers", "newest copy"], rows.collect());
    }
    for shard in shards.iter().filter(|shard| !shard.doubts.is_empty()) {
        let _ = writeln!(text, "\nShard {} may be missing recently acknowledged writes:", shard.id);
        shard.doubts.iter().for_each(|doubt| _ = writeln!(text, "  {doubt}"));
    }
    for dir in without_cluster {
        let _ =
            writeln!(text, "\nThe server in {} is not a cluster member and will start empty.", dir.display());
    }
    text.trim_start().to_owned()
}

fn next_steps(dirs: &[PathBuf], lost: &BTreeSet<ServerId>) -> String {
    let mut text =
        "\nStart the servers with this version and their existing configuration files.\n".to_owned();
    text.push_str(
        "The cluster serves clients once all of them are running. Then run `kvorum cluster upgrade --finish`.\n",
    );
    for server in lost {
        let _ = writeln!(
            text,
            "Server {server} is marked as down. Start it with an empty directory. Or continue without it with `kvorum \
             cluster upgrade --finish`, and then remove it with `kvorum cluster remove --id {server}`."
        );
    }
    let _ = writeln!(
        text,
        "\nThe original files are in {OLD_FILES}/ in each directory. After verifying the cluster, delete \
         them:\n  \
         rm -r{}\n\
         To roll back, discarding all writes since the conversion, stop all servers and run this in each \
         directory:\n  \
         {WAY_BACK}",
        words(dirs.iter().map(|dir| dir.join(OLD_FILES)))
    );
    text
}

/// Paths as arguments for a shell, each after a blank.
fn words(paths: impl Iterator<Item = PathBuf>) -> String {
    paths.map(|path| format!(" {}", quoted(&path.display().to_string()))).collect()
}
