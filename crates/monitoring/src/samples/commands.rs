//! Counters by command and by error code, summed over ports and servers. `/metrics` exposes the same data per port.

use super::{Distribution, add, distribution, percentile_ms, short};
use kvorum_frontend::PortSnapshot;
use kvorum_node::CrossSlotStats;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Counters since the start of each server, or CONFIG RESETSTAT.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CommandTotals {
    commands: BTreeMap<String, Counters>,
    pub(crate) errors: BTreeMap<String, u64>,
    /// See [`PortSnapshot::feature_probes`].
    pub(crate) feature_probes: u64,
    pub(crate) cross_slot: CrossSlotTotals,
}

/// The cost of cross-slot requests, since each replica was opened.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CrossSlotTotals {
    epochs: u64,
    aborted_epochs: u64,
    busy_ms: f64,
    commands: BTreeMap<String, CrossSlotCounters>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct CrossSlotCounters {
    requests: u64,
    lock_waits: u64,
    lock_wait_ms: f64,
}

impl CrossSlotTotals {
    pub(crate) fn add_replica(&mut self, stats: CrossSlotStats) {
        let mut commands = BTreeMap::<String, CrossSlotCounters>::new();
        for (name, count) in stats.requests {
            commands.entry(shown(name)).or_default().requests = count;
        }
        for (name, waits) in stats.lock_waits {
            let counters = commands.entry(shown(name)).or_default();
            counters.lock_waits = waits.count;
            counters.lock_wait_ms = waits.time.as_secs_f64() * 1000.0;
        }
        let busy_ms = stats.busy.as_secs_f64() * 1000.0;
        self.add(CrossSlotTotals {
            epochs: stats.epochs,
            aborted_epochs: stats.aborted_epochs,
            busy_ms,
            commands,
        });
    }

    fn add(&mut self, other: CrossSlotTotals) {
        self.epochs += other.epochs;
        self.aborted_epochs += other.aborted_epochs;
        self.busy_ms += other.busy_ms;
        for (name, more) in other.commands {
            let sum = self.commands.entry(name).or_default();
            sum.requests += more.requests;
            sum.lock_waits += more.lock_waits;
            sum.lock_wait_ms += more.lock_wait_ms;
        }
    }
}

/// The name of a command as a client writes it.
fn shown(name: &str) -> String {
    name.to_uppercase().replace('|', " ")
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Counters {
    calls: u64,
    micros: u64,
    rejected: u64,
    failed: u64,
    times: Distribution,
}

/// A command in `/console/commands`.
#[derive(Debug, Serialize)]
pub(crate) struct CommandRow {
    name: String,
    calls: u64,
    rejected: u64,
    failed: u64,
    total_ms: f64,
    p50_ms: Option<f64>,
    p99_ms: Option<f64>,
}

impl CommandTotals {
    pub(crate) fn add_port(&mut self, port: PortSnapshot) {
        let latencies: BTreeMap<_, _> = port.latencies.into_iter().collect();
        let commands = port.commands.iter().map(|stats| {
            let counters = Counters {
                calls: stats.calls,
                micros: stats.micros,
                rejected: stats.rejected,
                failed: stats.failed,
                times: latencies.get(stats.name).map(distribution).unwrap_or_default(),
            };
            (stats.name.to_owned(), counters)
        });
        self.add(CommandTotals {
            commands: commands.collect(),
            errors: port.errors.into_iter().collect(),
            feature_probes: port.feature_probes,
            cross_slot: CrossSlotTotals::default(),
        });
    }

    pub(crate) fn add(&mut self, other: CommandTotals) {
        for (name, more) in other.commands {
            let sum = self.commands.entry(name).or_default();
            sum.calls += more.calls;
            sum.micros += more.micros;
            sum.rejected += more.rejected;
            sum.failed += more.failed;
            add(&mut sum.times, &more.times);
        }
        for (code, count) in other.errors {
            *self.errors.entry(code).or_default() += count;
        }
        self.feature_probes += other.feature_probes;
        self.cross_slot.add(other.cross_slot);
    }

    pub(crate) fn rows(&self) -> Vec<CommandRow> {
        let rows = self.commands.iter().map(|(name, counters)| CommandRow {
            name: shown(name),
            calls: counters.calls,
            rejected: counters.rejected,
            failed: counters.failed,
            total_ms: short(counters.micros as f64 / 1000.0),
            p50_ms: percentile_ms(&counters.times, 0.5),
            p99_ms: percentile_ms(&counters.times, 0.99),
        });
        rows.collect()
    }
}
