//! Turns the settings of a server into the configuration of its node, which stores and replicates the data.

use crate::version::COMMIT;
use kvorum_cluster::Mode;
use kvorum_config::{Bootstrap, Config, DataDirectory, FollowerReads, MIB, MemoryBudget, ReadMode};
use kvorum_frontend::process_heap;
use kvorum_node::{
    Build, CreateCluster, HAS_SEEDED_BUGS, LEADER_CALM, NodeConfig, SnapshotConfig, Timing, WalConfig,
};
use std::time::Duration;

/// Reads what the defaults of some settings depend on.
pub const DATA_DIRECTORY: DataDirectory = DataDirectory {
    has_unguarded_cluster: kvorum_node::has_unguarded_cluster,
    has_users: |dir| kvorum_node::saved_topology(dir).is_some_and(|topology| !topology.users.is_empty()),
};

/// With pieces of this size, which only a test build offers, nearly every request across shards is long.
const TINY_PIECE_BYTES: usize = 64;

/// The configuration of a node that runs in this process.
pub fn node_config(config: &Config) -> NodeConfig {
    let mut node = of_settings(config);
    if HAS_SEEDED_BUGS && std::env::var_os("TEST_TINY_PIECES").is_some() {
        node.chunk_bytes = TINY_PIECE_BYTES;
    }
    node
}

fn of_settings(config: &Config) -> NodeConfig {
    let budget = config.server_memory.budget();
    NodeConfig {
        bind: config.peer().ip().to_string(),
        has_own_bind: config.has_own_peer_bind,
        standalone: config.standalone,
        restores: !config.restore_from.is_empty(),
        timing: Timing {
            heartbeat_ms: config.heartbeat_ms,
            election_min_ms: config.election_timeout_min_ms,
            election_max_ms: config.election_timeout_max_ms,
            ..Timing::default()
        },
        read_mode: read_mode(config.read_mode),
        write_timeout: Duration::from_millis(config.write_timeout_ms),
        follower_reads: match config.follower_reads {
            FollowerReads::Fresh => kvorum_node::FollowerReads::Fresh,
            FollowerReads::Linearizable => kvorum_node::FollowerReads::Linearizable,
            FollowerReads::Local => kvorum_node::FollowerReads::Local,
        },
        stale_bound: Duration::from_millis(config.stale_read_limit_ms),
        server_replace_after: Duration::from_secs(config.server_replace_after),
        leader_balance: config.leader_balance.0.unwrap_or(true).then_some(LEADER_CALM),
        balances_standalone: config.leader_balance.0 == Some(true),
        threads: match config.threads {
            0 => (std::thread::available_parallelism().map_or(1, usize::from) / 2).max(1),
            threads => threads.into(),
        },
        build: Build::own(COMMIT),
        heap: process_heap(),
        data_memory: budget.data,
        pool_limits: budget.pool(0),
        announced_port: config.announced_port(),
        peer_host: config.peer_host().to_owned(),
        master_name: config.sentinel_master_name.clone(),
        zone: config.zone(),
        seeds: config.seeds(),
        snapshots: SnapshotConfig {
            log_bytes: config.snapshot_log_bytes.0,
            bytes_per_second: config.snapshot_bytes_per_second.0,
            archive_bytes: if config.backup_log { config.backup_log_backlog_bytes.0 } else { 0 },
            ..snapshots(budget)
        },
        wal: WalConfig { reserve_bytes: config.disk_reserve_bytes.0, ..wal(budget) },
        peer_addresses: config.peer_addresses.announced_to_used(),
        ..NodeConfig::new(config.dir.clone(), &config.announce_host, config.base_port)
    }
}

/// No server can tell whether its hypervisor may stop its clocks, which would extend a lease.
fn read_mode(setting: ReadMode) -> kvorum_node::ReadMode {
    match setting {
        ReadMode::Auto | ReadMode::Quorum => kvorum_node::ReadMode::Quorum,
        ReadMode::Lease => kvorum_node::ReadMode::Lease,
    }
}

/// Keeps the log's index near 1/64 of the memory, however small the entries are.
fn snapshots(budget: MemoryBudget) -> SnapshotConfig {
    let usual = SnapshotConfig::default();
    let log_entries = budget.memory / 1536;
    SnapshotConfig {
        log_entries,
        shrink_bytes: budget.memory / 128,
        keep_entries: usual.keep_entries.min(log_entries / 48),
        ..usual
    }
}

/// The buffers of the log. For a follower that is behind, a leader keeps eight times the tail in memory.
fn wal(budget: MemoryBudget) -> WalConfig {
    let usual = WalConfig::default();
    let part = |part: u64, most: usize| (budget.memory / part).clamp(MIB, most as u64) as usize;
    WalConfig {
        tail_bytes: part(192, usual.tail_bytes),
        queue_bytes: part(32, usual.queue_bytes),
        batch_bytes: part(256, usual.batch_bytes),
        ..usual
    }
}

/// The cluster that `bootstrap` or `standalone` creates of these servers.
pub(crate) fn new_cluster(config: &Config, servers: Vec<String>) -> CreateCluster {
    let mode = if config.bootstrap == Bootstrap::Cluster { Mode::Cluster } else { Mode::Standalone };
    let [shards, replicas] =
        [config.bootstrap_shards, config.bootstrap_replicas].map(|set| (set > 0).then_some(set));
    let cluster = CreateCluster::new(servers, mode, config.bootstrap_durability.0, shards, replicas);
    CreateCluster { is_automatic: true, ..cluster }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_explicit_setting_trusts_a_lease() {
        let modes = [Config::default().read_mode, ReadMode::Lease, ReadMode::Quorum];
        assert_eq!(modes.map(|mode| read_mode(mode).name()), ["quorum", "lease", "quorum"]);
    }
}
