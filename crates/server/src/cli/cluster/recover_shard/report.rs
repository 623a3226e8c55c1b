//! What `kvorum cluster recover-shard` prints.

use std::collections::BTreeMap;

use kvorum_backup::utc;
use kvorum_cluster::{RecoverySource, ShardId, SlotSet};
use kvorum_node::{RecoveryPlan, ShardPlan, Survivor};

/// What a backup has of a shard.
pub(super) struct FromBackup {
    pub(super) time: String,
    pub(super) keys: usize,
    /// See [`kvorum_backup::ShardData::sources`].
    pub(super) sources: Vec<u16>,
}

/// The source of each shard, and what may be lost.
pub(super) fn plan(plan: &RecoveryPlan, backups: &BTreeMap<ShardId, FromBackup>) -> String {
    let mut lines = Vec::new();
    for shard in &plan.shards {
        let id = shard.decision.shard;
        lines.push(format!(
            "Shard {id} (slots {}) restarts on server {}.",
            with_databases(shard, &shard.configuration.slots),
            shard.decision.server
        ));
        lines.extend(details(shard, backups.get(&id)).iter().map(|line| format!("  {line}")));
    }
    if !plan.finished_moves.is_empty() {
        lines.push(format!("Slot migrations that finish: {}.", list(&plan.finished_moves)));
    }
    if !plan.aborted_moves.is_empty() {
        lines.push(format!("Slot migrations that are aborted: {}.", list(&plan.aborted_moves)));
    }
    if !plan.emptied.is_empty() {
        lines.push(format!(
            "Servers that run without their data, and rejoin afterwards: {}.",
            list(&plan.emptied)
        ));
    }
    lines.join("\n") + "\n"
}

fn details(shard: &ShardPlan, backup: Option<&FromBackup>) -> Vec<String> {
    let uses_replica = shard.decision.source == RecoverySource::Replica;
    let has_databases = shard.pinned_to(&shard.configuration.slots).is_some();
    let these = if has_databases { "these slots and databases" } else { "these slots" };
    let mut lines = Vec::new();
    if let Some(FromBackup { time, keys, sources }) = backup {
        lines.push(format!("Source: the backup, with {keys} keys of {these}."));
        lines.push(format!("Lost: all writes to {these} after {time}."));
        if let [first, _, ..] = sources[..] {
            lines.push(format!(
                "The keys come from shards {} of the backup, the functions only from shard {first}.",
                list(sources)
            ));
        }
    } else if let Some(survivor) = shard.survivor.as_ref().filter(|_| uses_replica) {
        lines.push(format!("Source: {}.", replica(survivor)));
        lines.push("May be lost: acknowledged writes after that time.".to_owned());
        let arriving = shard.configuration.slots.without(&survivor.slots.clone().unwrap_or_default());
        if !arriving.is_empty() {
            let arriving = with_databases(shard, &arriving);
            lines.push(format!(
                "May be lost: any key of slots {arriving}, whose migration this replica has not finished."
            ));
        }
    } else {
        lines.push("Lost: all its keys, scripts and functions.".to_owned());
    }
    if let Some(survivor) = shard.survivor.as_ref().filter(|_| !uses_replica) {
        lines.push(format!("Not used: {}.", replica(survivor)));
    }
    for (server, reason) in &shard.unusable {
        lines.push(format!("Not usable: the replica on server {server}: {reason}."));
    }
    lines
}

fn with_databases(shard: &ShardPlan, slots: &SlotSet) -> String {
    shard.pinned_to(slots).map_or_else(|| slots.to_string(), |databases| format!("{slots} and {databases}"))
}

fn replica(Survivor { server, keys, clock_ms, .. }: &Survivor) -> String {
    format!("the replica on server {server}, with {keys} keys as of {}", utc(*clock_ms))
}

/// The end of a dry run.
pub(super) fn next_step(plan: &RecoveryPlan) -> String {
    let step = match list(&plan.silent) {
        silent if silent.is_empty() => "To recover, add --accept-data-loss".to_owned(),
        silent => format!(
            "Unresponsive servers: {silent}. Make sure that they are stopped, not merely partitioned or paused.\n\
             To recover, add --confirm-stopped {silent} --accept-data-loss"
        ),
    };
    format!(
        "Nothing was changed. If a majority can return with its data, start it instead: that loses nothing.\n{step}\n"
    )
}

/// The end of a recovery.
pub(super) fn finished(plan: &RecoveryPlan, server: &str) -> String {
    format!(
        "Recovered and serving: shard {}.\n\
         Redundancy is restored in the background; see `kvorum cluster status --server {server}`.\n\
         Old replicas are moved to fenced/ in their data directories. Take a new backup.\n",
        list(plan.shards.iter().map(|shard| shard.decision.shard))
    )
}

fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(",")
}
