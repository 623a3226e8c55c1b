//! The JSON behind the views of servers and commands.

use super::exchange::Topic;
use super::page::{FRESH, SETTLE_MS};
use super::{Console, wall_ms};
use crate::samples::commands::CommandTotals;
use crate::samples::{self, COLUMNS};
use serde_json::{Value, json};

impl Console {
    /// `/console/servers`: each server's metrics that are newer than `after_ms`.
    pub(crate) async fn server_statistics(&self, after_ms: u64) -> Value {
        self.ask_others(FRESH).await;
        let until_ms = wall_ms().saturating_sub(SETTLE_MS);
        let me = self.me();
        let own = self.own.lock();
        let others = self.others.lock();
        let servers = others.iter().map(|(id, other)| (*id, &other.samples)).chain([(me, &own.samples)]);
        let servers: Vec<Value> = servers
            .map(|(id, own)| json!({ "id": id, "rows": samples::server_rows(own, after_ms, until_ms) }))
            .collect();
        json!({ "columns": COLUMNS, "servers": servers })
    }

    /// `/console/commands`: the counters of one server, or the sum of all. `None` for an unknown server.
    pub(crate) async fn command_statistics(&self, server: Option<u64>) -> Option<Value> {
        let now_ms = wall_ms();
        let responses = self.gather(Topic::Commands, server).await;
        if responses.is_empty() {
            return None;
        }
        let mut sum = CommandTotals::default();
        let mut missing = Vec::new();
        for (id, response) in responses {
            match response.and_then(|response| response.commands) {
                Some(totals) => sum.add(totals),
                None => missing.push(id),
            }
        }
        Some(json!({
            "now_ms": now_ms,
            "commands": sum.rows(),
            "errors": sum.errors,
            "feature_probes": sum.feature_probes,
            "cross_slot": sum.cross_slot,
            "missing": missing,
        }))
    }

    pub(super) fn own_commands(&self) -> CommandTotals {
        let mut totals = CommandTotals::default();
        for port in self.status.data_ports().into_iter().map(|(_, port)| port).chain(self.status.endpoint()) {
            totals.add_port(port.snapshot());
        }
        for shard in self.node.shards_here() {
            totals.cross_slot.add_replica(shard.cross_slot_stats());
        }
        totals
    }
}
