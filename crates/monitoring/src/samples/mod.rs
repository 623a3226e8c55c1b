//! The figures of the last twelve minutes: one sample of this server every two seconds, and rows that add up the samples of all servers.
//!
//! A sample is made of counters that exist for INFO and `/metrics`, so commands do nothing for it. Samples begin at multiples of two seconds of
//! the wall clock, so that those of different servers belong together. Times of commands are kept as a distribution, because percentiles of
//! different servers cannot be added.

pub(crate) mod cache;
pub(crate) mod commands;
pub(crate) mod databases;
pub(crate) mod totals;

use crate::samples::cache::{CacheFigures, CacheTotals};
use crate::samples::totals::Totals;
use kvorum_cluster::ShardId;
use kvorum_frontend::{PortSnapshot, PortStatus, lookup_command};
use kvorum_keyspace::Flags;
use kvorum_node::{Buckets, Metrics, Node};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

/// Time between two samples, in milliseconds.
pub(crate) const STEP_MS: u64 = 2_000;

/// Number of samples that are kept.
pub(crate) const SAMPLES: usize = 360;

/// Number of buckets of a distribution. Bucket `n` ends at 2^(n/4) microseconds, so the last one ends after half a minute.
const BUCKETS: u8 = 101;

/// Errors that are part of the normal work of a cluster client.
const REDIRECTIONS: [&str; 2] = ["MOVED", "ASK"];

/// The error codes of each kind but the last two. Those are refused connections, and all other errors.
const KINDS: [&[&str]; 3] = [
    &["OOM", "MISCONF"],
    &["CLUSTERDOWN", "MASTERDOWN", "READONLY", "TRYAGAIN", "LOADING", "BUSY"],
    &["UNKNOWN"],
];

/// Numbers of errors by kind.
type Errors = [u64; KINDS.len() + 2];

/// Numbers of times by bucket. Empty buckets are missing.
type Distribution = Vec<(u8, u64)>;

/// The figures of one server for one step.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Sample {
    /// End of the step by the wall clock, a multiple of [`STEP_MS`], in milliseconds since the Unix epoch.
    pub(crate) at_ms: u64,
    /// Length of the step. It is longer after the server stood still.
    pub(crate) step_ms: u64,
    /// Commands that ran.
    pub(crate) commands: u64,
    /// Error replies, except redirections and feature probes, and refused connections.
    pub(crate) errors: u64,
    /// The same by kind.
    #[serde(default)]
    pub(crate) kinds: Errors,
    /// `None` from version 0.1.
    pub(crate) cache: Option<CacheFigures>,
    /// Client connections.
    pub(crate) clients: u64,
    /// Resident memory of the process.
    pub(crate) memory_bytes: u64,
    /// CPU time of the process.
    pub(crate) cpu_ms: u64,
    /// Times of the commands, those of blocking commands apart.
    pub(crate) times: Distribution,
    /// Times of the syncs of the log.
    pub(crate) syncs: Distribution,
}

impl Sample {
    /// Adds a shorter step to this one, which ends at `at_ms`. Of connections and memory, the peak counts.
    pub(crate) fn add(&mut self, part: &Sample, at_ms: u64) {
        self.at_ms = at_ms;
        self.step_ms += part.step_ms;
        self.commands += part.commands;
        self.errors += part.errors;
        self.kinds = std::array::from_fn(|kind| self.kinds[kind] + part.kinds[kind]);
        self.cache = part.cache.map(|next| self.cache.unwrap_or_default().followed_by(next)).or(self.cache);
        self.cpu_ms += part.cpu_ms;
        self.clients = self.clients.max(part.clients);
        self.memory_bytes = self.memory_bytes.max(part.memory_bytes);
        add(&mut self.times, &part.times);
        add(&mut self.syncs, &part.syncs);
    }
}

/// The end of a bucket, in milliseconds.
fn bound_ms(bucket: u8) -> f64 {
    2_f64.powf(f64::from(bucket) / 4.0) / 1_000.0
}

/// Takes samples of this server.
#[derive(Default)]
pub(crate) struct Sampler {
    last: Option<(Instant, u64)>,
    /// By shard; `None` is the endpoint.
    ports: BTreeMap<Option<ShardId>, PortTotals>,
    syncs: Distribution,
    cpu_ms: u64,
    /// Commands per second on each shard's port during the last step.
    pub(crate) rates: BTreeMap<u16, f64>,
}

/// The counters of a port at the last sample.
#[derive(Default)]
struct PortTotals {
    commands: u64,
    errors: Errors,
    feature_probes: u64,
    proxy_hits: u64,
    proxy_misses: u64,
    times: Distribution,
    cache: Option<CacheTotals>,
}

/// The growth of a counter. A counter that was reset has grown from zero.
pub(crate) fn growth(now: u64, before: u64) -> u64 {
    now.checked_sub(before).unwrap_or(now)
}

fn growth_of_all(now: &Distribution, before: &Distribution) -> Distribution {
    let before_in = |bucket| before.iter().find(|(other, _)| *other == bucket).map_or(0, |(_, count)| *count);
    let grown = now.iter().map(|(bucket, count)| (*bucket, growth(*count, before_in(*bucket))));
    grown.filter(|(_, count)| *count > 0).collect()
}

fn add(to: &mut Distribution, more: &Distribution) {
    for (bucket, count) in more {
        match to.binary_search_by_key(bucket, |(bucket, _)| *bucket) {
            Ok(at) => to[at].1 += count,
            Err(at) => to.insert(at, (*bucket, *count)),
        }
    }
}

fn distribution(latency: &kvorum_frontend::Distribution) -> Distribution {
    let bounds = (0..BUCKETS).map(|bucket| (bound_ms(bucket) * 1e6) as u64);
    let mut before = 0;
    let mut times = Distribution::new();
    for (bucket, count) in (0..).zip(latency.cumulative(bounds)) {
        if count > before {
            times.push((bucket, count - before));
        }
        before = count;
    }
    times
}

impl Sampler {
    /// Takes the sample of the step that ends now. Returns `None` when that step has a sample already.
    pub(crate) fn sample(
        &mut self,
        wall_ms: u64,
        ports: Vec<(ShardId, PortStatus)>,
        endpoint: Option<PortStatus>,
        node: &Node,
    ) -> Option<Sample> {
        let (now, at_ms) = (Instant::now(), wall_ms / STEP_MS * STEP_MS);
        let began = self.last.replace((now, at_ms));
        if began.is_some_and(|(_, last)| last == at_ms) {
            self.last = began;
            return None;
        }
        let step_ms = began.map_or(STEP_MS, |(at, _)| (now - at).as_millis() as u64).max(1);
        let mut sample = Sample { at_ms, step_ms, ..Sample::default() };
        let mut seen = BTreeMap::new();
        let mut cache = CacheFigures { led_slots: Some(0), ..CacheFigures::default() };
        self.rates.clear();
        let ports = ports.into_iter().map(|(shard, port)| (Some(shard), port));
        for (shard, port) in ports.chain(endpoint.map(|port| (None, port))) {
            let stats = port.snapshot();
            let mut totals = PortTotals::of(&stats);
            let before = self.ports.remove(&shard).unwrap_or_default();
            let commands = growth(totals.commands, before.commands);
            sample.commands += commands;
            for (kind, count) in sample.kinds.iter_mut().enumerate() {
                *count += growth(totals.errors[kind], before.errors[kind]);
            }
            let [.., command_errors] = &mut sample.kinds;
            *command_errors =
                command_errors.saturating_sub(growth(totals.feature_probes, before.feature_probes));
            cache.proxy_hits += growth(totals.proxy_hits, before.proxy_hits);
            cache.proxy_misses += growth(totals.proxy_misses, before.proxy_misses);
            totals.cache = shard
                .and_then(|id| node.shard(id))
                .map(|replica| cache.add_shard(&stats, &replica, before.cache));
            sample.clients += port.connections() + port.proxied_connections();
            add(&mut sample.times, &growth_of_all(&totals.times, &before.times));
            self.rates.extend(shard.map(|id| (id.0, commands as f64 * 1000.0 / step_ms as f64)));
            seen.insert(shard, totals);
        }
        self.ports = seen;
        let mut disk = Disk::default();
        node.metrics(&mut disk);
        sample.errors = sample.kinds.iter().sum();
        sample.cache = Some(CacheFigures { disk_free_bytes: disk.free_bytes, ..cache });
        sample.syncs = growth_of_all(&disk.syncs, &self.syncs);
        self.syncs = disk.syncs;
        let cpu_ms = kvorum_platform::cpu::process_usage().total().as_millis() as u64;
        sample.cpu_ms = growth(cpu_ms, self.cpu_ms);
        self.cpu_ms = cpu_ms;
        sample.memory_bytes = kvorum_platform::memory::usage().resident_bytes;
        // The first sample holds everything since the start, so it is no sample of a step.
        began.map(|_| sample)
    }
}

impl PortTotals {
    fn of(stats: &PortSnapshot) -> PortTotals {
        let mut times = Distribution::new();
        let is_blocking = |name: &str| {
            lookup_command(name.as_bytes()).is_some_and(|command| command.flags.has(Flags::BLOCKING))
        };
        for (_, latency) in stats.latencies.iter().filter(|(name, _)| !is_blocking(name)) {
            add(&mut times, &distribution(latency));
        }
        let mut errors = Errors::default();
        for (code, count) in
            stats.error_causes.iter().filter(|(code, _)| !REDIRECTIONS.contains(&code.as_str()))
        {
            errors
                [KINDS.iter().position(|codes| codes.contains(&code.as_str())).unwrap_or(KINDS.len() + 1)] +=
                count;
        }
        errors[KINDS.len()] = stats.refused_connections.iter().map(|(_, count)| count).sum();
        PortTotals {
            commands: stats.commands_processed,
            errors,
            feature_probes: stats.feature_probes,
            proxy_hits: stats.proxy_cache.hits,
            proxy_misses: stats.proxy_cache.misses,
            times,
            cache: None,
        }
    }
}

/// Picks the figures of the disk out of the node's metrics.
#[derive(Default)]
struct Disk {
    syncs: Distribution,
    free_bytes: u64,
}

impl Metrics for Disk {
    fn counter(&mut self, _: &'static str, _: &'static str, _: &[(&'static str, &str)], _: f64) {}

    fn gauge(&mut self, name: &'static str, _: &'static str, _: &[(&'static str, &str)], value: f64) {
        if name == "kvorum_disk_free_bytes" {
            self.free_bytes = value as u64;
        }
    }

    fn histogram(
        &mut self,
        name: &'static str,
        _: &'static str,
        _: &[(&'static str, &str)],
        distribution: &Buckets<'_>,
    ) {
        if name != "kvorum_wal_sync_duration_seconds" {
            return;
        }
        let mut before = 0;
        let bounds = distribution.bounds.iter().copied().chain([f64::INFINITY]);
        for (bound, count) in bounds.zip(distribution.counts.iter().copied().chain([distribution.count])) {
            let bucket =
                (0..BUCKETS).find(|bucket| bound_ms(*bucket) >= bound * 1000.0).unwrap_or(BUCKETS - 1);
            add(&mut self.syncs, &vec![(bucket, count - before)]);
            before = count;
        }
    }
}

/// The figures of all servers for one step. The names of the columns are in [`COLUMNS`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Row(Vec<serde_json::Value>);

impl Row {
    /// The value in a column, if it was measured.
    pub(crate) fn get(&self, column: usize) -> Option<f64> {
        self.0.get(column)?.as_f64()
    }
}

/// The columns of a [`Row`].
pub(crate) const COLUMNS: [&str; 26] = [
    "at_ms",
    "commands_per_second",
    "errors_per_second",
    "p50_ms",
    "p99_ms",
    "sync_p99_ms",
    "connections",
    "memory_bytes",
    "cpu_cores",
    "hits_per_second",
    "misses_per_second",
    "hit_ratio",
    "gets_per_second",
    "sets_per_second",
    "expired_per_second",
    "evicted_per_second",
    "keys",
    "data_bytes",
    "limit_bytes",
    "disk_free_bytes",
    "full_errors_per_second",
    "unavailable_errors_per_second",
    "unknown_errors_per_second",
    "refused_connections_per_second",
    "command_errors_per_second",
    "proxy_hit_ratio",
];

/// Adds up the samples of all servers, for the steps that ended after `after_ms` and not after `until_ms`.
pub(crate) fn rows<'a>(
    servers: impl Iterator<Item = &'a VecDeque<Sample>>,
    after_ms: u64,
    until_ms: u64,
) -> Vec<Row> {
    let mut steps: BTreeMap<u64, Vec<&Sample>> = BTreeMap::new();
    for samples in servers {
        for sample in samples.iter().rev().take_while(|sample| sample.at_ms > after_ms) {
            if sample.at_ms <= until_ms {
                steps.entry(sample.at_ms).or_default().push(sample);
            }
        }
    }
    steps.into_iter().map(|(at_ms, samples)| row(at_ms, &samples, Totals::of(&samples))).collect()
}

/// Like [`rows`], for one server. Keys and sizes are those of the shards that it leads.
pub(crate) fn server_rows(samples: &VecDeque<Sample>, after_ms: u64, until_ms: u64) -> Vec<Row> {
    let wanted = samples.iter().filter(|sample| sample.at_ms > after_ms && sample.at_ms <= until_ms);
    wanted.map(|it| row(it.at_ms, &[it], Totals { is_partial: false, ..Totals::of(&[it]) })).collect()
}

/// The row of one step, from a sample of each server.
pub(crate) fn row(at_ms: u64, samples: &[&Sample], totals: Totals) -> Row {
    // A server did no work while it was down and others ran.
    let step_ms = |sample: &Sample| sample.step_ms.max(totals.sampled_ms).max(1) as f64;
    let rate = |figure: &dyn Fn(&Sample) -> u64| {
        let rates = samples.iter().map(|sample| figure(sample) as f64 * 1000.0 / step_ms(sample));
        short(rates.sum())
    };
    let sum = |figure: &dyn Fn(&Sample) -> u64| {
        samples.iter().map(|sample| figure(sample)).fold(0, u64::saturating_add)
    };
    let cache = |sample: &Sample| sample.cache.unwrap_or_default();
    let mut times = Distribution::new();
    samples.iter().for_each(|sample| add(&mut times, &sample.times));
    // Syncs of different disks are not mixed: the slowest disk counts.
    let sync = samples.iter().filter_map(|sample| percentile_ms(&sample.syncs, 0.99)).reduce(f64::max);
    let ratio =
        |hits: u64, misses: u64| (hits + misses > 0).then(|| short(hits as f64 / (hits + misses) as f64));
    let if_complete = |total: u64| (!totals.is_partial).then_some(total);
    let mut row = vec![
        at_ms.into(),
        rate(&|sample| sample.commands).into(),
        rate(&|sample| sample.errors).into(),
        percentile_ms(&times, 0.5).into(),
        percentile_ms(&times, 0.99).into(),
        sync.into(),
        totals.clients.into(),
        totals.memory_bytes.into(),
        short(rate(&|sample| sample.cpu_ms) / 1000.0).into(),
        rate(&|sample| cache(sample).hits).into(),
        rate(&|sample| cache(sample).misses).into(),
        ratio(sum(&|sample| cache(sample).hits), sum(&|sample| cache(sample).misses)).into(),
        rate(&|sample| cache(sample).gets).into(),
        rate(&|sample| cache(sample).sets).into(),
        rate(&|sample| cache(sample).expired).into(),
        rate(&|sample| cache(sample).evicted).into(),
        if_complete(totals.keys).into(),
        if_complete(totals.data_bytes).into(),
        if_complete(totals.limit_bytes).filter(|limit| *limit > 0).into(),
        samples.iter().filter_map(|sample| Some(sample.cache?.disk_free_bytes)).min().into(),
    ];
    row.extend((0..KINDS.len() + 2).map(|kind| serde_json::Value::from(rate(&|sample| sample.kinds[kind]))));
    row.push(
        ratio(sum(&|sample| cache(sample).proxy_hits), sum(&|sample| cache(sample).proxy_misses)).into(),
    );
    Row(row)
}

/// Three significant digits, which keeps the JSON small.
fn short(value: f64) -> f64 {
    if value == 0.0 {
        return 0.0;
    }
    let scale = 10_f64.powf(2.0 - value.abs().log10().floor());
    if scale < 1.0 { value.round() } else { (value * scale).round() / scale }
}

/// The time that this part of all times did not exceed, in milliseconds; `None` without any times.
pub(crate) fn percentile_ms(times: &Distribution, part: f64) -> Option<f64> {
    let total: u64 = times.iter().map(|(_, count)| count).sum();
    let wanted = total as f64 * part;
    let mut seen = 0.0;
    for (bucket, count) in times {
        let count = *count as f64;
        if seen + count >= wanted && count > 0.0 {
            // Inside a bucket, times are taken to be spread evenly.
            let low = if *bucket == 0 { 0.0 } else { bound_ms(bucket - 1) };
            return Some(short(low + (bound_ms(*bucket) - low) * (wanted - seen) / count));
        }
        seen += count;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(at_ms: u64, commands: u64, times: &[(u8, u64)]) -> Sample {
        let times = times.to_vec();
        Sample { at_ms, step_ms: 2_000, commands, clients: 3, memory_bytes: 10, times, ..Sample::default() }
    }

    #[test]
    fn rows_add_up_the_samples_of_all_servers() {
        let one = VecDeque::from([sample(2_000, 10, &[(40, 99)]), sample(4_000, 20, &[(40, 98)])]);
        let other = VecDeque::from([sample(4_000, 30, &[(60, 2)]), sample(6_000, 40, &[])]);
        let rows = rows([&one, &other].into_iter(), 2_000, 4_000);
        assert_eq!(rows.len(), 1);
        assert_eq!(rows[0].0.len(), COLUMNS.len());
        let [at_ms, commands, _, p50, p99, sync, connections, memory] =
            std::array::from_fn(|n| rows[0].0[n].as_f64());
        assert_eq!([at_ms, commands, connections, memory], [4_000.0, 25.0, 6.0, 20.0].map(Some));
        assert!((0.8..=1.03).contains(&p50.unwrap()), "{p50:?}");
        assert!((27.0..=33.0).contains(&p99.unwrap()), "the slow server counts: {p99:?}");
        assert_eq!(sync, None);
    }

    #[test]
    fn keys_are_unknown_unless_every_slot_is_counted_once() {
        let cache = CacheFigures { keys: 45, led_slots: Some(8192), ..CacheFigures::default() };
        let half = Sample { cache: Some(cache), ..Sample::default() };
        let column = COLUMNS.iter().position(|column| *column == "keys").unwrap();
        let keys = |totals| row(0, &[], totals).get(column);
        let steps = [1, 2, 3].map(|leaders| Totals::of(&vec![&half; leaders]));
        assert_eq!(steps.map(keys), [None, Some(90.0), None]);
        let mut long_step = Totals::default();
        for (step, expected) in steps.into_iter().zip([None, Some(90.0), Some(90.0)]) {
            long_step.add(step, true);
            assert_eq!(keys(long_step), expected);
        }
    }

    #[test]
    fn a_counter_that_was_reset_has_grown_from_zero() {
        assert_eq!(growth(7, 5), 2);
        assert_eq!(growth(3, 500), 3);
        let grown = growth_of_all(&vec![(1, 5), (2, 3)], &vec![(1, 5), (2, 1), (3, 9)]);
        assert_eq!(grown, [(2, 2)]);
    }

    #[test]
    fn figures_are_short() {
        let shown = |value| serde_json::to_string(&short(value)).unwrap();
        assert_eq!(
            [0.0, 0.012345, 1.0 / 3.0, 16.249, 1234.4].map(shown),
            ["0.0", "0.0123", "0.333", "16.2", "1234.0"]
        );
    }
}
