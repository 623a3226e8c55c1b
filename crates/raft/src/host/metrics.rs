//! The metrics of a server's log and groups, and the names under which they are published.
//!
//! Counting costs relaxed atomic additions, next to operations that are slow anyway: a sync, an election. Names and help texts
//! follow Prometheus. A collector implements [`Metrics`] and never sees where the figures come from.

use crate::snapshot::SnapshotStats;
use crate::types::status::{GroupStats, Role, Status};
use crate::wal::SYNC_BOUNDS_S;
use crate::wal::WalStats;

/// Collects metrics. The same name may occur several times, with different labels.
pub trait Metrics {
    /// A value that only grows; its name ends in `_total`.
    fn counter(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: &[(&'static str, &str)],
        value: f64,
    );
    /// A value that goes up and down.
    fn gauge(&mut self, name: &'static str, help: &'static str, labels: &[(&'static str, &str)], value: f64);
    /// A distribution.
    fn histogram(
        &mut self,
        name: &'static str,
        help: &'static str,
        labels: &[(&'static str, &str)],
        distribution: &Buckets<'_>,
    );
}

/// A distribution: the number of values up to each bound.
#[derive(Clone, Debug)]
pub struct Buckets<'a> {
    /// Upper bounds, ascending, without the last one, which is infinite.
    pub bounds: &'a [f64],
    /// For each bound, the number of values that are not larger.
    pub counts: Vec<u64>,
    /// The number of all values.
    pub count: u64,
    /// The sum of all values.
    pub sum: f64,
}

/// Publishes the metrics of a log.
pub fn wal(stats: &WalStats, out: &mut dyn Metrics) {
    let seconds = |us: u64| us as f64 / 1e6;
    let mut cumulative = 0;
    let counts = stats.sync_times.iter().map(|count| {
        cumulative += count;
        cumulative
    });
    let mut counts: Vec<u64> = counts.collect();
    let count = counts.pop().unwrap_or(0);
    out.histogram(
        "kvorum_wal_sync_duration_seconds",
        "Latency of WAL fsync calls.",
        &[],
        &Buckets { bounds: &SYNC_BOUNDS_S, counts, count, sum: seconds(stats.sync_us) },
    );
    let counters: [(&'static str, &'static str, f64); 5] = [
        ("kvorum_wal_written_bytes_total", "Bytes written to the WAL.", stats.bytes as f64),
        (
            "kvorum_wal_written_entries_total",
            "Entries written to the WAL by all groups.",
            stats.entries as f64,
        ),
        (
            "kvorum_wal_write_seconds_total",
            "Time spent writing to the WAL, excluding fsync.",
            seconds(stats.write_us),
        ),
        ("kvorum_wal_dropped_segments_total", "WAL segment files removed.", stats.dropped_segments as f64),
        (
            "kvorum_wal_copied_entries_total",
            "Entries rewritten so that an old WAL segment could be removed.",
            stats.copied_entries as f64,
        ),
    ];
    counters.into_iter().for_each(|(name, help, value)| out.counter(name, help, &[], value));
    out.gauge(
        "kvorum_disk_full",
        "1 if the disk is full and writes that add data are rejected.",
        &[],
        f64::from(u8::from(stats.disk_full)),
    );
    out.gauge(
        "kvorum_disk_free_bytes",
        "Free space on the file system of the data directory, excluding the reserve.",
        &[],
        stats.free_bytes as f64,
    );
    out.gauge(
        "kvorum_disk_reserve_bytes",
        "Disk space reserved for operating with a full disk.",
        &[],
        stats.reserve_bytes as f64,
    );
    out.gauge("kvorum_wal_segments", "Number of WAL segment files.", &[], stats.segments as f64);
    out.gauge(
        "kvorum_wal_queued_bytes",
        "Bytes of WAL appends that are queued or being written.",
        &[],
        stats.queued_bytes as f64,
    );
}

/// Publishes the metrics of a replica.
pub fn replica(
    labels: &[(&'static str, &str)],
    status: &Status,
    groups: GroupStats,
    snapshots: SnapshotStats,
    out: &mut dyn Metrics,
) {
    const ROLES: [(Role, &str); 4] = [
        (Role::Leader, "leader"),
        (Role::Follower, "follower"),
        (Role::Candidate, "candidate"),
        (Role::Learner, "learner"),
    ];
    for (role, name) in ROLES {
        let labels = [labels, &[("role", name)]].concat();
        let is = f64::from(u8::from(status.role == role));
        out.gauge("kvorum_raft_role", "1 for the replica's current role.", &labels, is);
    }
    let lag = |ahead: u64, behind: u64| ahead.saturating_sub(behind) as f64;
    let known = f64::from(u8::from(status.leader.is_some()));
    // The slowest follower of a leader. Replicas that do not answer count, too.
    let others = status.matched.iter().filter(|(replica, _)| Some(**replica) != status.leader);
    let behind = others.map(|(_, matched)| *matched).min().map_or(0.0, |matched| lag(status.last, matched));
    let gauges: [(&'static str, &'static str, f64); 11] = [
        ("kvorum_raft_term", "Current Raft term.", status.term as f64),
        ("kvorum_raft_has_leader", "1 if the replica knows its leader.", known),
        (
            "kvorum_raft_failed",
            "1 if the replica has stopped because of an error.",
            f64::from(u8::from(status.failed.is_some())),
        ),
        ("kvorum_raft_last_index", "Index of the last entry in the replica's log.", status.last as f64),
        ("kvorum_raft_committed_index", "Index of the last committed entry.", status.committed as f64),
        ("kvorum_raft_applied_index", "Index of the last applied entry.", status.applied as f64),
        (
            "kvorum_raft_commit_lag_entries",
            "Log entries that are not known to be committed.",
            lag(status.last, status.committed),
        ),
        (
            "kvorum_raft_apply_lag_entries",
            "Committed entries that are not applied yet.",
            lag(status.committed, status.applied),
        ),
        (
            "kvorum_raft_follower_lag_entries",
            "On a leader, the replication lag of its slowest follower in entries.",
            behind,
        ),
        (
            "kvorum_snapshot_index",
            "Index of the last entry in the newest snapshot.",
            snapshots.index.unwrap_or(0) as f64,
        ),
        ("kvorum_snapshot_bytes", "Size of the newest snapshot.", snapshots.bytes as f64),
    ];
    gauges.into_iter().for_each(|(name, help, value)| out.gauge(name, help, labels, value));
    out.gauge(
        "kvorum_snapshot_uncovered_bytes",
        "Bytes of log applied since the newest snapshot.",
        labels,
        snapshots.log_bytes as f64,
    );
    let counters: [(&'static str, &'static str, u64); 7] = [
        ("kvorum_raft_elections_total", "Elections started by the replica.", groups.elections),
        ("kvorum_raft_elections_won_total", "Elections won by the replica.", groups.won),
        (
            "kvorum_raft_leader_changes_total",
            "Leader changes observed by the replica.",
            groups.leader_changes,
        ),
        ("kvorum_snapshots_built_total", "Snapshots written.", snapshots.built),
        (
            "kvorum_snapshots_installed_total",
            "Snapshots loaded, at startup or from a leader.",
            snapshots.installed,
        ),
        (
            "kvorum_snapshot_sent_bytes_total",
            "Bytes of snapshots sent to other servers.",
            snapshots.sent_bytes,
        ),
        (
            "kvorum_snapshot_received_bytes_total",
            "Bytes of snapshots received from other servers.",
            snapshots.received_bytes,
        ),
    ];
    counters.into_iter().for_each(|(name, help, value)| out.counter(name, help, labels, value as f64));
}
