//! `kvorum cluster recover`: reports which data the data directories of a lost cluster contain, and makes a new cluster from them.
//!
//! Without `--accept-data-loss` it changes nothing.

use kvorum::DATA_DIRECTORY;
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use indicatif::HumanDuration;
use kvorum_backup::TORN_TRANSACTIONS;
use kvorum_cluster::{Address, CrossSlot, ShardId};
use kvorum_config::{Config, Source};
use kvorum_node::{Cut, Interrupted, RecoveredShard, Recovery};

use super::events::utc;
use crate::cli::output::{columns, quoted};
use crate::cli::process::lock;
use kvorum_progress::bytes;

/// Arguments of `kvorum cluster recover`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Data directory of a stopped server, or a copy of one; it is not modified. Repeat for every surviving
    /// directory
    #[arg(long, value_name = "DIR", required = true)]
    data: Vec<PathBuf>,
    /// Create the new cluster, losing any writes missing from all directories. Without this flag, only a
    /// report is printed
    #[arg(long)]
    accept_data_loss: bool,
    /// Configuration file of the new cluster's first server; its `dir` must not contain data
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Discard this log entry and all later ones. SHARD defaults to 0
    #[arg(long, value_name = "[SHARD:]INDEX", value_parser = entry)]
    until_index: Vec<(ShardId, u64)>,
    /// Discard a single log entry and all its commands, such as an entry that crashes the servers on startup
    #[arg(long, value_name = "[SHARD:]INDEX", value_parser = entry)]
    skip_entry: Vec<(ShardId, u64)>,
}

fn entry(text: &str) -> Result<(ShardId, u64), String> {
    let (shard, index) = text.split_once(':').unwrap_or(("0", text));
    match (shard.parse(), index.parse()) {
        (Ok(shard), Ok(index @ 1..)) => Ok((ShardId(shard), index)),
        _ => Err("expected INDEX or SHARD:INDEX, with an index of at least 1".to_owned()),
    }
}

impl Args {
    fn cuts(&self) -> Vec<Cut> {
        let cut = |is_end| move |&(shard, index): &(ShardId, u64)| Cut { shard, index, is_end };
        self.until_index.iter().map(cut(true)).chain(self.skip_entry.iter().map(cut(false))).collect()
    }
}

/// Returns what to print.
pub(crate) async fn run(args: &Args) -> Result<String> {
    // Hold the locks until the end, because a log that a server writes to in the meantime would look damaged.
    let _locks = args.data.iter().map(|dir| lock::stopped(dir)).collect::<Result<Vec<_>, _>>()?;
    let cuts = args.cuts();
    for dir in &args.data {
        // Said first, because the same entry may end this process, too.
        let is_kept = |entry: &Interrupted| {
            !cuts.iter().any(|cut| (cut.shard, cut.index) == (entry.shard, entry.index))
        };
        for entry in Interrupted::in_dir(dir).into_iter().filter(is_kept) {
            let _ = writeln!(std::io::stderr(), "kvorum: {}: {entry}", dir.display());
        }
    }
    if !args.accept_data_loss {
        let found = kvorum_node::recover(&args.data, &cuts, None).await?;
        return Ok(report(&found, now_ms()) + &next_step(&found, args));
    }
    let env = |name: &str| std::env::var(name).ok();
    let config = Config::load(args.config.as_deref(), &env, Source::default(), DATA_DIRECTORY)
        .context("loading the configuration of the new cluster's first server")?;
    let dir = config.dir.display();
    ensure!(
        lock::is_vacant(&config.dir),
        "{dir} already contains server data; set `dir` to a new directory. Files left by an interrupted \
         recovery can be deleted"
    );
    let _lock = lock::take_new(&config.dir)?;
    let target = kvorum::node_config(&config);
    let made = kvorum_node::recover(&args.data, &cuts, Some(&target)).await?;
    let warning = match made.over_limit {
        Some(why) => format!("\nThe new cluster serves no clients until its data fits: {why}.\n"),
        None => memory_warning(&made.shards, target.data_memory).unwrap_or_default(),
    };
    let peer = Address::new(config.peer_host(), config.peer_port());
    Ok(report(&made, now_ms()) + &what_now(&made, &config.dir, &peer) + &warning)
}

/// One server gets the data of all. That is no error, because its memory can be raised before it starts.
fn memory_warning(shards: &[RecoveredShard], limit: u64) -> Option<String> {
    let needed: u64 = shards.iter().map(|shard| shard.memory_bytes).sum();
    (needed > limit).then(|| {
        format!(
            "\nWarning: the data takes {}, but this server's data limit is {}. Before you start it, add memory or \
             raise `server-memory`. Otherwise it rejects writes, evicts keys or runs out of memory.\n",
            bytes(needed),
            bytes(limit)
        )
    })
}

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

fn report(found: &Recovery, now_ms: u64) -> String {
    let Recovery { old_cluster, mode, durability, absent, shards, .. } = found;
    let mut text = String::new();
    if found.cross_slot != CrossSlot::No && shards.len() > 1 && shards.iter().any(|shard| !shard.is_complete)
    {
        let _ = writeln!(text, "{TORN_TRANSACTIONS}");
    }
    let _ = writeln!(text, "Recoverable data of cluster {old_cluster} ({mode} mode, {durability}):\n");
    let rows = shards.iter().map(|shard| {
        let or_none = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
        let last_ms = Some(shard.clock_ms).filter(|clock_ms| *clock_ms > 0);
        vec![
            shard.id.to_string(),
            shard.slots.clone(),
            shard.keys.to_string(),
            or_none(last_ms.map(utc)),
            or_none(last_ms.map(|last_ms| {
                HumanDuration(Duration::from_millis(now_ms.saturating_sub(last_ms))).to_string()
            })),
            or_none(shard.reached.map(|reached| format!("{}.{}", reached.term, reached.index))),
            or_none(shard.from.as_ref().map(|dir| dir.display().to_string())),
        ]
    });
    let heads = ["shard", "slots", "keys", "last entry (UTC)", "age", "term.index", "newest copy"];
    columns(&mut text, &heads, rows.collect());
    text.push('\n');
    for shard in shards {
        let _ = writeln!(text, "{}", verdict(shard));
        for remark in &shard.remarks {
            let _ = writeln!(text, "  {remark}");
        }
        if let Some(databases) = shard.databases.as_ref().filter(|_| !shard.is_complete) {
            let _ = writeln!(text, "  This affects its slots of database 0, and {databases}.");
        }
    }
    if !absent.is_empty() {
        let servers = absent.iter().map(|(server, address)| format!("server {server} ({address})"));
        let _ = writeln!(text, "\nNo data directory was given for {}.", listed(servers));
    }
    if !found.has_meta_majority && shards.iter().any(|shard| shard.is_complete) {
        text.push_str(
            "These servers are no majority of the meta group. A shard is complete only if it was not recovered \
             with `recover-shard` while they were down.\n",
        );
    }
    text
}

/// Says whether a shard is lost, may lack writes, or is complete.
fn verdict(shard: &RecoveredShard) -> String {
    let id = shard.id;
    if shard.from.is_none() {
        return format!("Shard {id} is LOST: no replica was found. It would start empty.");
    }
    if shard.is_complete {
        return format!("Shard {id} is complete: a majority of its replicas was found.");
    }
    if shard.loses_writes {
        return format!("Shard {id} LOSES acknowledged writes:");
    }
    let others = listed(shard.absent.iter().map(|server| format!("server {server}")));
    let others = if others.is_empty() { "a replica listed below".to_owned() } else { others };
    format!("Shard {id} may be missing acknowledged writes: {others} may have had newer data.")
}

fn next_step(found: &Recovery, args: &Args) -> String {
    if found.has_meta_majority && found.shards.iter().all(|shard| shard.is_complete) {
        return "\nNothing was changed. These servers form a quorum: start them to resume the existing cluster \
             without data loss.\n"
            .to_owned();
    }
    let mut flags: String =
        args.data.iter().map(|dir| format!(" --data {}", quoted(&dir.display().to_string()))).collect();
    for Cut { shard, index, is_end } in args.cuts() {
        let _ = write!(flags, " --{} {shard}:{index}", if is_end { "until-index" } else { "skip-entry" });
    }
    let advice = match found.absent.is_empty() {
        true => "To create a new cluster from this data",
        false => "Try to find the missing data directories first. To create a new cluster without them",
    };
    format!(
        "\nNothing was changed. {advice}:\n  \
         kvorum cluster recover{flags} --config FILE --accept-data-loss\n"
    )
}

fn what_now(made: &Recovery, dir: &Path, peer: &Address) -> String {
    let id = made.new_cluster.as_deref().unwrap_or_default();
    format!(
        "\nThe new cluster {id} was created in {} with a single server.\n\
         1. Start that server as usual.\n\
         2. Start the other servers with empty data directories, and add each one:\n   \
         kvorum cluster join --server {peer} --new HOST:PEERPORT\n\
         3. Never restart the old cluster. Keep its directories until you have verified the data.\n",
        dir.display()
    )
}

fn listed(items: impl Iterator<Item = String>) -> String {
    let mut items: Vec<String> = items.collect();
    match items.pop() {
        Some(last) if !items.is_empty() => format!("{} and {last}", items.join(", ")),
        last => last.unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_cluster::{Durability, Mode, ServerId, ShardId};

    fn shard(id: u16) -> RecoveredShard {
        RecoveredShard {
            id: ShardId(id),
            slots: "0-5460".to_owned(),
            databases: Some(format!("databases {},9", id + 1)),
            from: Some("/old/1".into()),
            reached: None,
            clock_ms: 1_000_000,
            keys: 12,
            memory_bytes: 600,
            absent: vec![ServerId(2), ServerId(3)],
            is_complete: false,
            loses_writes: false,
            remarks: Vec::new(),
        }
    }

    #[test]
    fn the_report_gives_the_age_of_the_data_and_possible_losses() {
        let whole = RecoveredShard { absent: Vec::new(), is_complete: true, ..shard(1) };
        let lost = RecoveredShard { from: None, clock_ms: 0, keys: 0, ..shard(2) };
        let mut found = Recovery {
            cross_slot: CrossSlot::No,
            old_cluster: "c0ffee".to_owned(),
            new_cluster: None,
            over_limit: None,
            has_meta_majority: true,
            mode: Mode::Cluster,
            durability: Durability::QuorumFsync,
            absent: vec![(ServerId(2), Address::new("::1", 7200)), (ServerId(3), Address::new("c", 7300))],
            shards: vec![shard(0), whole, lost],
        };
        assert_eq!(
            report(&found, 1_000_000 + 7 * 60_000),
            "\
Recoverable data of cluster c0ffee (cluster mode, quorum-fsync):

shard  slots   keys  last entry (UTC)         age        term.index  newest copy
0      0-5460  12    1970-01-01 00:16:40.000  7 minutes  -           /old/1
1      0-5460  12    1970-01-01 00:16:40.000  7 minutes  -           /old/1
2      0-5460  0     -                        -          -           -

Shard 0 may be missing acknowledged writes: server 2 and server 3 may have had newer data.
  This affects its slots of database 0, and databases 1,9.
Shard 1 is complete: a majority of its replicas was found.
Shard 2 is LOST: no replica was found. It would start empty.
  This affects its slots of database 0, and databases 3,9.

No data directory was given for server 2 ([::1]:7200) and server 3 (c:7300).
"
        );
        found.cross_slot = CrossSlot::Yes;
        assert!(report(&found, 0).starts_with(TORN_TRANSACTIONS));
        found.shards.iter_mut().for_each(|shard| shard.is_complete = true);
        assert!(!report(&found, 0).contains(TORN_TRANSACTIONS));
    }

    #[test]
    fn a_restart_is_advised_only_with_a_meta_majority() {
        let args = Args {
            data: Vec::new(),
            accept_data_loss: false,
            config: None,
            until_index: Vec::new(),
            skip_entry: Vec::new(),
        };
        for has_meta_majority in [true, false] {
            let found = Recovery {
                old_cluster: "c0ffee".to_owned(),
                new_cluster: None,
                over_limit: None,
                has_meta_majority,
                mode: Mode::Standalone,
                cross_slot: CrossSlot::No,
                durability: Durability::QuorumFsync,
                absent: Vec::new(),
                shards: vec![RecoveredShard { is_complete: true, ..shard(0) }],
            };
            assert_eq!(next_step(&found, &args).contains("start them"), has_meta_majority);
            assert_eq!(report(&found, 0).contains("recover-shard"), !has_meta_majority);
        }
    }

    #[test]
    fn all_shards_count_towards_the_limit_of_the_first_server() {
        let shards = [shard(0), shard(1)];
        assert_eq!(memory_warning(&shards, 1200), None);
        assert!(memory_warning(&shards, 1199).is_some());
    }
}
