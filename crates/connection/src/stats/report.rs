//! The counts that only a proxy has: the commands that it answers or rejects itself, and their errors.
//!
//! Contract: a count is reported at most once, and what a server counts anyway is not reported. So the sum over
//! all servers has no command twice. A server adds reports to its endpoint's counters. It does not trust them:
//! names must be known or well-formed, and each number is limited.

use super::errors::{ErrorCounts, MAX_ERROR_CODES};
use super::proxy_cache::CacheCounts;
use super::{Count, PortStats, histogram, unknown};
use crate::limits::memory::rejections::without_abort;
use kvorum_keyspace::{Command, Error, Flags, Run};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The maximum size of a report in JSON.
pub const MAX_REPORT_BYTES: usize = 1 << 20;
/// The most that one report adds to a counter, so that no sum overflows.
const MAX_COUNT: u64 = 1 << 28;

/// The counts since the previous report.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxyReport {
    commands: BTreeMap<Cow<'static, str>, ReportedCommand>,
    errors: ErrorCounts,
    abort_causes: ErrorCounts,
    unknown_commands: BTreeMap<String, u64>,
    cache: CacheCounts,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct ReportedCommand {
    calls: u64,
    nanos: u64,
    failed: u64,
    rejected: u64,
    cross_slot: u64,
    /// The number of calls by latency in nanoseconds, which is rounded to keep this small.
    latencies: BTreeMap<u64, u64>,
}

impl ProxyReport {
    fn of(&mut self, command: &'static Command) -> &mut ReportedCommand {
        self.commands.entry(command.name.into()).or_default()
    }
}

/// The next report of a proxy.
#[derive(Debug)]
pub(super) struct PendingReport {
    /// Whether no server counts the calls of a server command.
    is_local: fn(&Command) -> bool,
    report: Mutex<ProxyReport>,
    /// Those of the cache at the last report. Hits are too many for the lock above.
    reported_cache: Mutex<CacheCounts>,
}

impl PendingReport {
    #[inline(never)]
    pub(super) fn add_calls(&self, count: &Count) {
        if !(self.is_local)(count.command) {
            return;
        }
        let mut report = self.report.lock();
        let command = report.of(count.command);
        command.calls += count.calls;
        command.nanos = command.nanos.saturating_add(count.nanos);
        command.failed += count.failed;
        for (time, calls) in &count.times {
            *command.latencies.entry(histogram::rounded_ns(*time)).or_default() += calls;
        }
    }
}

/// The proxy's half. These methods do nothing on a server.
impl PortStats {
    /// Makes this the port of a proxy. `is_local` selects the server commands that never reach a server.
    pub fn start_reporting(&self, is_local: fn(&Command) -> bool) {
        self.pending_report.get_or_init(|| PendingReport {
            is_local,
            report: Mutex::default(),
            reported_cache: Mutex::default(),
        });
    }

    fn change_report(&self, change: impl FnOnce(&mut ProxyReport)) {
        if let Some(pending) = self.pending_report.get() {
            change(&mut pending.report.lock());
        }
    }

    /// Reports a command that did not run.
    pub(crate) fn report_rejection(&self, command: &'static Command, is_cross_slot: bool) {
        self.change_report(|report| {
            let command = report.of(command);
            command.rejected += 1;
            command.cross_slot += u64::from(is_cross_slot);
        });
    }

    /// Reports a command that has run on a shard, and has got its error here.
    pub(crate) fn report_failure(&self, command: &'static Command) {
        self.change_report(|report| report.of(command).failed += 1);
    }

    /// Reports WATCH commands that were answered without a shard.
    pub(crate) fn report_watches(&self, watch: &'static Command, calls: u64) {
        self.change_report(|report| report.of(watch).calls += calls);
    }

    pub(super) fn report_error(&self, text: &[u8]) {
        self.change_report(|report| {
            match Error::code_of(text) {
                // The server that has rejected the password counts it, also while no user can carry a report.
                b"WRONGPASS" => return,
                b"EXECABORT" => report.abort_causes.add(without_abort(text), 1),
                _ => {}
            }
            report.errors.add(text, 1);
            if let Some(name) = unknown::name_in(text) {
                unknown::add_to(&mut report.unknown_commands, &name, 1);
            }
        });
    }

    pub fn has_report(&self) -> bool {
        self.pending_report.get().is_some_and(|pending| {
            *pending.report.lock() != ProxyReport::default()
                || *pending.reported_cache.lock() != self.proxy_cache.counts()
        })
    }

    pub fn take_report(&self) -> ProxyReport {
        let Some(pending) = self.pending_report.get() else { return ProxyReport::default() };
        let counts = self.proxy_cache.counts();
        let cache = counts.since(std::mem::replace(&mut pending.reported_cache.lock(), counts));
        ProxyReport { cache, ..std::mem::take(&mut *pending.report.lock()) }
    }
}

/// The server's half.
impl PortStats {
    /// Adds a proxy's report. Commands that this version does not know are ignored.
    pub(crate) fn add_report(&self, report: &ProxyReport, tracks_latency: bool) {
        for (name, reported) in &report.commands {
            if let Some(&index) = self.index.by_name.get(&**name) {
                self.add_reported_command(index, reported, tracks_latency);
            }
        }
        let CacheCounts { hits, misses } = report.cache;
        self.proxy_cache.add(CacheCounts { hits: MAX_COUNT.min(hits), misses: MAX_COUNT.min(misses) });
        for (code, count) in valid_errors(&report.errors) {
            self.error_replies.fetch_add(count, Ordering::Relaxed);
            self.errors.lock().add(code, count);
            self.reported_causes.lock().add(code, count);
        }
        for (code, count) in valid_errors(&report.abort_causes) {
            self.abort_causes.lock().add(code, count);
            self.reported_causes.lock().add(code, count);
        }
        for (name, count) in report.unknown_commands.iter().take(unknown::MAX_ENTRIES) {
            self.unknown_commands.add(name, MAX_COUNT.min(*count));
        }
    }

    fn add_reported_command(&self, index: usize, reported: &ReportedCommand, tracks_latency: bool) {
        let row = self.index.rows[index];
        let counters = &self.commands[index];
        counters.rejected.fetch_add(MAX_COUNT.min(reported.rejected), Ordering::Relaxed);
        counters.failed.fetch_add(MAX_COUNT.min(reported.failed), Ordering::Relaxed);
        if reported.cross_slot > 0 {
            *self.cross_slot.lock().entry(row.name).or_default() += MAX_COUNT.min(reported.cross_slot);
        }
        // Only a leader knows how often a data command has run.
        if !matches!(row.run, Run::Server(_)) && !row.flags.has(Flags::WATCHES) {
            return;
        }
        let calls = MAX_COUNT.min(reported.calls);
        self.commands_processed.fetch_add(calls, Ordering::Relaxed);
        counters.calls.fetch_add(calls, Ordering::Relaxed);
        counters.nanos.fetch_add(reported.nanos.min(calls * histogram::MOST_NS), Ordering::Relaxed);
        let mut untimed = if tracks_latency { calls } else { 0 };
        for (ns, calls) in &reported.latencies {
            let calls = untimed.min(*calls);
            if calls > 0 {
                counters.latency.record(Duration::from_nanos(*ns), calls);
            }
            untimed -= calls;
        }
    }

    /// The part of [`error_causes`](Self::error_causes) that proxies have reported.
    pub fn reported_causes(&self) -> Vec<(String, u64)> {
        self.reported_causes.lock().iter().map(|(code, count)| (code.to_owned(), count)).collect()
    }
}

/// The codes that cannot break a line of INFO.
fn valid_errors(errors: &ErrorCounts) -> impl Iterator<Item = (&[u8], u64)> {
    let all = errors.iter().map(|(code, count)| (code.as_bytes(), MAX_COUNT.min(count)));
    all.filter(|(code, _)| !code.is_empty() && code.iter().all(u8::is_ascii_uppercase)).take(MAX_ERROR_CODES)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::role::relay::is_counted_locally;
    use crate::command::{lookup, table};
    use crate::process::COMMAND_SET;
    use crate::stats::{CommandStats, Tally};

    #[test]
    fn a_forged_report_is_bounded() {
        let most = u64::MAX;
        let counts = format!(r#"{{"calls":{most},"nanos":{most},"latencies":{{"{most}":{most},"1":1}}}}"#);
        let json = format!(
            r#"{{"commands":{{"ping":{counts},"get":{counts},"nosuch":{counts}}},
                "errors":{{"ERR":{most},"A\r\nrole:slave":1,"":1}},"unknown_commands":{{"{}":1}}}}"#,
            "X".repeat(1000)
        );
        let stats = PortStats::new(&COMMAND_SET.stats);
        stats.add_report(&serde_json::from_str(&json).unwrap(), true);
        let micros = MAX_COUNT * (histogram::MOST_NS / 1000);
        let ping = CommandStats { name: "ping", calls: MAX_COUNT, micros, rejected: 0, failed: 0 };
        assert_eq!(stats.commands().collect::<Vec<_>>(), [ping]);
        assert_eq!(stats.latencies().next().unwrap().1.total(), MAX_COUNT);
        assert_eq!(stats.errors(), [("ERR".to_owned(), MAX_COUNT)]);
        assert_eq!(stats.reported_causes(), stats.error_causes());
        assert_eq!(Vec::from_iter(stats.unknown_commands.counts().into_keys()), ["X".repeat(40)]);
    }

    #[test]
    fn the_largest_report_of_a_proxy_is_accepted() {
        let stats = PortStats::new(&COMMAND_SET.stats);
        stats.start_reporting(is_counted_locally);
        let mut tally = Tally::default();
        for row in table().rows() {
            stats.report_rejection(row, true);
            tally.call(row, MAX_COUNT, Duration::from_secs(1));
            for ns in std::iter::successors(Some(1_u64), |ns| {
                ns.checked_add(1 + ns / 40).filter(|ns| *ns < 1 << 40)
            }) {
                tally.latency(row, 1_000_000, Duration::from_nanos(ns));
            }
        }
        tally.flush(&stats);
        let mut report = stats.take_report();
        assert!(serde_json::to_vec(&report).unwrap().len() < MAX_REPORT_BYTES);
        let calls =
            ["ping", "get", "info", "publish"].map(|name| report.of(lookup(name.as_bytes()).unwrap()).calls);
        assert_eq!(calls, [MAX_COUNT, 0, 0, 0]);
        assert!(!stats.has_report());
    }
}
