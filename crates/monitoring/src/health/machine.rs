//! Problems of a server's machine: a full disk, a slow disk, a wrong clock. Pure.

use super::kind::ProblemKind;
use super::overview::{ServerRow, ShardRow};
use super::problems::{Found, Level, found, remedy};
use super::quorum::lacks_majority;
use crate::events::incidents::several;
use crate::samples::{STEP_MS, Sample, percentile_ms};
use kvorum_cluster::ShardId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Far more than the error of a clock reading, which is one round trip.
const MAX_SKEW_MS: u64 = 5_000;

/// Samples round 100 ms up to 110 ms.
const SLOW_SYNC_MS: f64 = 111.0;

pub(super) fn problems(servers: &[ServerRow], shards: &[ShardRow]) -> Vec<Found> {
    let mut all = Vec::from_iter(full_disks(servers, shards));
    all.extend(servers.iter().filter(|server| server.facts.has_slow_disk).map(slow_disk));
    all.extend(servers.iter().filter(|server| server.clock_skew_ms.unsigned_abs() > MAX_SKEW_MS).map(clock));
    all
}

/// Whether the p99 fsync latency was high in most samples of the last minute.
pub(crate) fn has_slow_disk(samples: &VecDeque<Sample>) -> bool {
    let minute = (60_000 / STEP_MS) as usize;
    let latencies = samples.iter().rev().take(minute).filter_map(|sample| percentile_ms(&sample.syncs, 0.99));
    2 * latencies.filter(|ms| *ms > SLOW_SYNC_MS).count() > minute
}

fn full_disks(servers: &[ServerRow], shards: &[ShardRow]) -> Option<Found> {
    let full: BTreeSet<u64> = servers.iter().filter(|it| it.disk_full).map(|it| it.id).collect();
    full.first()?;
    let has_room = |id| servers.iter().any(|server| server.id == id && server.up && !server.disk_full);
    let rejects = shards.iter().any(|shard| {
        shard.replicas.iter().any(|replica| replica.votes && full.contains(&replica.server))
            && lacks_majority(shard, |replica| !has_room(replica.server))
    });
    let (level, means) = if rejects {
        (Level::Bad, "Writes that can add data are rejected. Reads and deletes still work.")
    } else {
        (Level::Risk, "The cluster is available, but replicas on a full disk cannot be leaders.")
    };
    let title = format!("The disk of {} is full", several("server", &full));
    let text =
        "Free up space on the data directory's file system, or enlarge it. Writes resume automatically.";
    Some(found(
        ProblemKind::DiskFull,
        level,
        title,
        None,
        means,
        vec![remedy(text, Some("df -h".to_owned()))],
    ))
}

fn slow_disk(server: &ServerRow) -> Found {
    let title = format!("The disk of server {} is slow", server.id);
    let means = "WAL fsync latency exceeded 100 ms for most of the last minute, which can delay writes.";
    let text = "Stop other processes that use the disk, or move the data directory to a faster one.";
    found(ProblemKind::SlowDisk, Level::Advice, title, None, means, vec![remedy(text, None)])
}

fn clock(server: &ServerRow) -> Found {
    let direction = if server.clock_skew_ms < 0 { "behind" } else { "ahead" };
    let title = format!("The clock of server {} is {direction}", server.id);
    let means = format!(
        "It is {} s from the median of all servers. If most replicas of a shard have wrong clocks, keys expire \
         at the wrong time.",
        server.clock_skew_ms.unsigned_abs() / 1000
    );
    let text = "Synchronize the clocks of all machines with NTP. No restart is needed.";
    found(ProblemKind::ClockSkew, Level::Risk, title, None, means, vec![remedy(text, None)])
}

/// The problem of shards whose clocks are this many milliseconds ahead. `peer` is the address for the remedy.
pub(crate) fn clocks_ahead(ahead_ms: &BTreeMap<ShardId, u64>, peer: &str) -> Option<Found> {
    let (shard, most_ms) = ahead_ms.iter().max_by_key(|(_, ms)| **ms)?;
    let means = format!(
        "The servers' clocks were set back, and a shard's clock cannot follow. Shard {shard} is {} s ahead. Absolute \
         TTLs and imports are rejected, and new stream IDs and timestamps are in the future. Relative TTLs work.",
        most_ms / 1000
    );
    let correction = format!("kvorum cluster correct-clock --server {peer}");
    let remedies = vec![
        remedy("If the servers' clocks are wrong now, synchronize them. Nothing else is needed.", None),
        remedy("If they are right, correct the shard clocks.", Some(correction)),
    ];
    Some(found(
        ProblemKind::ShardClockAhead,
        Level::Risk,
        "Shard clocks are ahead".to_owned(),
        None,
        means,
        remedies,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::overview::{HealthFacts, ReplicaRow};

    #[test]
    fn full_disks_are_an_outage_when_one_shard_has_no_majority_with_room() {
        let level = |full: &[u64], down| {
            let server =
                |id| ServerRow { id, up: id != down, disk_full: full.contains(&id), ..ServerRow::default() };
            let replicas =
                [1, 2, 3].map(|server| ReplicaRow { server, votes: true, ..ReplicaRow::default() });
            let shard = ShardRow { replicas: replicas.into(), ..ShardRow::default() };
            problems(&[1, 2, 3, 4, 5].map(server), &[shard])[0].0.level
        };
        assert_eq!(level(&[1, 2], 0), Level::Bad);
        assert_eq!(level(&[1], 2), Level::Bad);
        assert_eq!(level(&[3, 4, 5], 0), Level::Risk);
    }

    #[test]
    fn a_disk_is_slow_while_most_of_the_last_minute_is() {
        let mut samples = VecDeque::new();
        // Bucket 72 ends at 262 ms, and bucket 67 at 110 ms.
        for (bucket, count, is_slow) in [(72, 15, false), (72, 1, true), (67, 14, true), (67, 1, false)] {
            samples.extend(vec![Sample { syncs: vec![(bucket, 1)], ..Sample::default() }; count]);
            let facts = HealthFacts { has_slow_disk: has_slow_disk(&samples), ..HealthFacts::default() };
            let server = ServerRow { facts, ..ServerRow::default() };
            assert_eq!(problems(&[server], &[]).len(), usize::from(is_slow));
        }
    }
}
