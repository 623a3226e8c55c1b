//! Metrics of a server below its client ports: the log, the replicas of shards, and the replica of the meta group.

use crate::local::views::Views;
use crate::peer::pubsub::publish::Publisher;
use crate::shard::registry::Shards;
use kvorum_raft::metrics::Metrics;
use kvorum_raft::wal::Wal;
use kvorum_raft::{Group, metrics};

/// Reports the current values of all metrics. The label `shard` is the shard's number, or `meta` for the meta group.
pub(crate) fn report(
    wal: &Wal,
    views: &Views,
    shards: &Shards,
    publisher: &Publisher,
    out: &mut dyn Metrics,
) {
    metrics::wal(&wal.stats(), out);
    out.counter(
        "kvorum_pubsub_messages_lost_total",
        "Published messages that may not have reached another server, counted once per server.",
        &[],
        publisher.lost_publications() as f64,
    );
    if let Some(view) = views.current() {
        let version = view.topology.version;
        out.gauge("kvorum_topology_version", "Topology version on this server.", &[], version as f64);
    }
    for (id, shard) in shards.by_id() {
        let id = id.0.to_string();
        let labels = [("shard", id.as_str())];
        group(&labels, shard.group(), out);
        let serves = f64::from(u8::from(shard.serves_for_sure()));
        out.gauge(
            "kvorum_shard_serves",
            "1 if the replica is the serving leader of its shard and has a quorum.",
            &labels,
            serves,
        );
        let (sessions, reply_bytes) = shard.session_usage();
        out.gauge(
            "kvorum_sessions",
            "Open sessions of endpoints and proxies; 0 on followers.",
            &labels,
            sessions as f64,
        );
        out.gauge(
            "kvorum_session_reply_bytes",
            "Replies that are cached for recovery after a failover.",
            &labels,
            reply_bytes as f64,
        );
        let occupancy = shard.occupancy();
        out.gauge(
            "kvorum_memory_can_evict",
            "1 if eviction can make room for at least 10% more data in the shard.",
            &labels,
            f64::from(u8::from(occupancy.can_evict)),
        );
        if let Some(limit) = occupancy.limit {
            out.gauge(
                "kvorum_memory_limit_bytes",
                "Data size above which keys are evicted or writes are rejected: maxmemory, or the \
                     shard's share of server-memory.",
                &labels,
                limit as f64,
            );
        }
        out.counter(
            "kvorum_follower_read_fallbacks_total",
            "Batches of reads that follower-reads = fresh answered from possibly stale data, without a read index.",
            &labels,
            shard.fallback_reads() as f64,
        );
        if let Some(age) = shard.data_age() {
            out.gauge(
                "kvorum_replica_data_age_seconds",
                "Staleness of the replica relative to its leader; on the leader, the time without a \
                     lease.",
                &labels,
                age.as_secs_f64(),
            );
        }
    }
    if let Some(meta) = shards.meta_group() {
        group(&[("shard", "meta")], &meta, out);
    }
}

fn group(labels: &[(&'static str, &str)], group: &Group, out: &mut dyn Metrics) {
    let status = group.status().borrow().clone();
    metrics::replica(labels, &status, group.stats(), group.snapshot_stats(), out);
}
