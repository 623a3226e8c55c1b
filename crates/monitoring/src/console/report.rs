//! What this server reports about itself.

use super::{Console, millis, wall_ms};
use crate::details::keys::Keys;
use crate::details::{self, Details};
use crate::health::certificates;
use crate::health::deployment::DeploymentMismatch;
use crate::health::machine;
use crate::health::overview::{HealthFacts, LongReadReport, PortReport, ReplicaReport, Report};
use crate::history::{History, Span};
use crate::import;
use crate::jobs::migrations::FinishedMigration;
use kvorum_cluster::{Feature, FeatureLevel, Mode, ShardId};
use kvorum_frontend::{OomCause, PortStatus, process_start, wall_time};
use std::time::Duration;

/// A command that takes so long is slow for the list of problems, whatever `slowlog-log-slower-than` says.
const SLOW: Duration = Duration::from_millis(10);

/// Slow commands count as a problem for this time.
const SLOW_SECONDS: u64 = 10;

/// A read that has taken so long is a problem.
const LONG_READ: Duration = Duration::from_secs(2);

impl Console {
    pub(super) fn report(&self) -> Report {
        let own = self.own.lock();
        let last = own.samples.back();
        let of_port = |port: &PortStatus, commands_per_second| PortReport {
            offset: (!port.is_sentinel() && !port.is_endpoint())
                .then(|| port.number() - self.node.config().base_port),
            connections: port.connections(),
            max_connections: port.max_connections(),
            commands_per_second,
            leak: own.leaks.contains(&port.number()),
            slow: port.slow_commands_since(wall_time().as_secs().saturating_sub(SLOW_SECONDS), SLOW),
            long_read: port.longest_read().filter(|read| read.time >= LONG_READ).map(|read| LongReadReport {
                command: read.command.to_uppercase(),
                seconds: read.time.as_secs(),
            }),
        };
        let rate = |shard| own.rates.get(&shard).copied().unwrap_or(0.0);
        let ports = self
            .status
            .data_ports()
            .into_iter()
            .map(|(ShardId(shard), port)| (shard, of_port(&port, rate(shard))));
        let description = self.node.describe();
        let replicas = description.replicas.into_iter().map(|status| {
            let shard = self.node.shard(ShardId(status.shard));
            ReplicaReport {
                data: shard.as_ref().map(kvorum_node::Shard::occupancy),
                staged_bytes: shard.as_ref().map_or(0, kvorum_node::Shard::staged_bytes),
                serves: shard.as_ref().is_some_and(kvorum_node::Shard::serves_for_sure),
                age_ms: shard.and_then(|shard| shard.data_age()).map(millis),
                status,
            }
        });
        let heard = self.node.peers().into_iter().filter_map(|(id, peer)| Some((id.0, millis(peer.heard?))));
        let rejected = OomCause::ALL.into_iter().filter_map(|cause| {
            let ages = self
                .status
                .data_ports()
                .into_iter()
                .map(|(_, port)| port)
                .chain(self.status.endpoint())
                .filter_map(|port| port.oom_age(cause));
            Some((cause, millis(ages.min()?)))
        });
        let server = self.status.snapshot();
        let keeps_order = self.node.view().is_some_and(|view| {
            view.topology.mode == Mode::Cluster && view.topology.level.supports(Feature::PreparedRounds)
        });
        let unordered_proxies = self.status.proxies_below_level_5().into_iter().filter(|_| keeps_order);
        let backups = self.node.backup_status().borrow().clone();
        let facts = HealthFacts {
            rejected_ms: rejected.collect(),
            rejections: own.rejections.clone(),
            tiebreaker_address: self
                .status
                .settings()
                .start
                .tiebreaker_address
                .0
                .as_ref()
                .map(ToString::to_string),
            has_slow_disk: machine::has_slow_disk(&own.samples),
            settings: Some(server.cluster_values),
            password_mark: Some(server.password_mark),
            tls_problems: certificates::problems(self.me(), &self.status.tls(self.node.config())),
            exposures: self.status.exposures(self.node.config()),
            claimed_by: self.node.claimed_by(),
            standalone: self.status.settings().start.standalone,
            unready: self.node.unready(),
            backup_failure: backups.backup_failure,
            retention_failure: backups.retention_failure,
            archive_failure: backups.archive_failure,
            node_name: Some(self.status.settings().start.node_name.clone()).filter(|name| !name.is_empty()),
            announce_error: own.announce_error.clone(),
            mismatch: DeploymentMismatch::of(&self.node, &self.status.settings().start).unwrap_or_default(),
            is_unrecorded: self.node.is_unrecorded(),
        };
        Report {
            server: self.me(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            started_ms: millis(process_start()),
            console_port: self.port,
            memory_bytes: kvorum_platform::memory::usage().resident_bytes,
            memory_short: self.node.is_memory_short(),
            memory: Some(server.memory),
            facts,
            rejected_select: self.status.rejected_select(),
            rejected_selects: self.status.rejected_selects(),
            has_cross_slot_errors: own.has_cross_slot_errors,
            cross_slot: own.cross_slot.clone(),
            loading: description.loading.into_keys().collect(),
            sentinel_login_failure: self.status.sentinel_login_failure(),
            sentinel_name_failure: self.status.sentinel_name_failure(),
            refused_across_slots: self.status.refused_across_slots(),
            unordered_proxies: unordered_proxies.map(|host| host.to_string()).collect(),
            disk_full: self.node.is_disk_full(),
            cpu_cores: last.map_or(0.0, |last| last.cpu_ms as f64 / last.step_ms.max(1) as f64),
            ports: ports.collect(),
            endpoint: self.status.endpoint().map(|port| of_port(&port, 0.0)),
            sentinel: self.status.sentinel_port().map(|port| of_port(&port, 0.0)),
            has_importer: import::has_importer(&self.node, &self.status),
            start_command: Some(self.start_command.clone()),
            rejected_peers: own.rejected_peers.clone(),
            unconfirmed: own.unconfirmed.clone(),
            shares: own.shares.clone(),
            databases: own.databases.clone(),
            database_sizes: own.database_sizes.clone(),
            thread_loads: own.thread_loads.clone(),
            finished_migrations: FinishedMigration::observed_by(&self.node),
            migrations: self.node.migration_progress(),
            running_backups: self.node.running_backups(),
            replicas: replicas.collect(),
            heard_ms: heard.collect(),
            led_ms: self.node.since_led().into_iter().map(|(shard, ago)| (shard.0, millis(ago))).collect(),
        }
    }

    pub(super) fn own_details(&self, span: Option<Span>) -> Details {
        let ports = self.status.data_ports();
        let mut has = self.history.get().map(History::summary).unwrap_or_default();
        let (older, after_ms) =
            span.and_then(|span| has.slow.remove(&span)).map(|slow| (slow, has.slow_ms)).unwrap_or_default();
        let mut details = details::of_ports(self.status.all_ports().iter(), after_ms);
        details.add(Details { slow: older, ..Details::default() });
        for (id, _) in &ports {
            if let Some(shard) = self.node.shard(*id)
                && shard.serves_for_sure()
            {
                details.keys.add(shard.with_keyspace(|keyspace| Keys::of(keyspace, wall_ms())));
            }
        }
        details
    }
}
