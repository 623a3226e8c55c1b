//! Counters of a port, for INFO.
//!
//! Each connection counts into a [`Tally`] of its own and adds it to the port's [`PortStats`] once per turn. So the
//! path of a command has no shared lock and no shared cache line. Only counting an error takes a lock,
//! and in a proxy also a command that it has to [`report`].

pub mod clock;
pub mod costs;
mod cross_slot;
pub(crate) mod errors;
pub mod histogram;
pub mod info_cache;
pub mod keyspace;
pub mod latency;
pub mod notices;
pub mod proxy_cache;
pub mod report;
pub mod slowlog;
pub mod standalone_uses;
mod unknown;

use crate::limits::memory::rejections::{OomRejections, is_over_data_limit, without_abort};
use crate::stats::errors::ErrorCounts;
use crate::stats::histogram::{Distribution, Histogram};
use crate::stats::keyspace::KeyspaceCounts;
use crate::stats::proxy_cache::CacheCounters;
use crate::stats::report::PendingReport;
use crate::stats::unknown::UnknownCommands;
use kvorum_keyspace::command::Table;
use kvorum_keyspace::{Command, Run};
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::collections::{BTreeMap, HashMap};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Assigns each command and subcommand of a table its position among the counters of a port.
#[derive(Debug)]
pub struct CommandIndex {
    rows: Vec<&'static Command>,
    by_name: HashMap<&'static str, usize>,
}

impl CommandIndex {
    pub fn new(table: &Table) -> CommandIndex {
        let rows: Vec<_> = table.rows().collect();
        let by_name = rows.iter().enumerate().map(|(index, row)| (row.name, index)).collect();
        CommandIndex { rows, by_name }
    }
}

/// The number of kinds of denials that are counted apart.
pub const DENIAL_REASONS: usize = 5;

/// Counters of one port since its start or the last CONFIG RESETSTAT.
#[derive(Debug)]
pub struct PortStats {
    index: &'static CommandIndex,
    commands: Vec<CommandCounters>,
    errors: Mutex<ErrorCounts>,
    /// The cause of each `EXECABORT` in `errors`; `EXECABORT` itself if the reply names none.
    abort_causes: Mutex<ErrorCounts>,
    /// The errors and abort causes that proxies have reported.
    reported_causes: Mutex<ErrorCounts>,
    /// Set in a proxy.
    pending_report: OnceLock<PendingReport>,
    cross_slot: Mutex<BTreeMap<&'static str, u64>>,
    pub unknown_commands: UnknownCommands,
    /// Commands rejected for lack of memory. CONFIG RESETSTAT keeps them, because health depends on them.
    pub oom: OomRejections,
    /// CONFIG RESETSTAT keeps them, because only their growth is shown.
    pub proxy_cache: CacheCounters,
    /// Connections accepted.
    pub connections_received: AtomicU64,
    /// Connections that ended.
    pub connections_closed: AtomicU64,
    /// Connections refused by a limit.
    pub connections_rejected: AtomicU64,
    /// Connections that `protected-mode` has refused since startup.
    pub protected_refusals: AtomicU64,
    /// Commands run.
    pub commands_processed: AtomicU64,
    /// Bytes read from clients.
    pub input_bytes: AtomicU64,
    /// Bytes written to clients.
    pub output_bytes: AtomicU64,
    /// Reads from sockets.
    pub reads: AtomicU64,
    /// Writes to sockets.
    pub writes: AtomicU64,
    /// Error replies.
    pub error_replies: AtomicU64,
    /// Commands answered `-UNKNOWN`.
    pub unknown_outcomes: AtomicU64,
    /// Requests that have failed only because their keys are on several shards.
    pub cross_slot_refusals: AtomicU64,
    /// Clients disconnected because their requests exceeded `client-query-buffer-limit`.
    pub query_limit_disconnections: AtomicU64,
    /// Clients disconnected because they left too many bytes of replies unread.
    pub output_limit_disconnections: AtomicU64,
    /// Clients disconnected because the buffers of all clients together took too much memory.
    pub evicted_clients: AtomicU64,
    /// Milliseconds in which the data were above `maxmemory` and no key could go: in all, and since that began last.
    pub exceeded_ms: [AtomicU64; 2],
    /// Failed logins and refused commands, by [`Reason`](crate::acl::Reason).
    pub denials: [AtomicU64; DENIAL_REASONS],
    /// Times that a connection was held because there was no leader.
    pub holds: AtomicU64,
    rates: Mutex<Rates>,
    /// The highest memory usage seen, in bytes.
    peak_bytes: AtomicU64,
    /// When it was seen, in seconds since the Unix epoch.
    pub peak_time_s: AtomicU64,
    /// The keyspace's counters at the last reset, because the keyspace does not reset them.
    baseline: Mutex<KeyspaceCounts>,
}

#[derive(Debug, Default)]
struct CommandCounters {
    calls: AtomicU64,
    nanos: AtomicU64,
    rejected: AtomicU64,
    failed: AtomicU64,
    latency: Histogram,
}

/// Rates over the last few samples, like Redis's `instantaneous_…`.
#[derive(Debug)]
struct Rates {
    at: Instant,
    last: [u64; 3],
    samples: [[u64; 3]; SAMPLES],
    next: usize,
}

const SAMPLES: usize = 16;

/// How often `PortStats::sample` should be called.
pub const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// Counters of one command, for INFO.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CommandStats {
    /// The full name, such as `client|list`.
    pub name: &'static str,
    /// Calls that ran.
    pub calls: u64,
    /// Their total duration.
    pub micros: u64,
    /// Calls that were rejected before they ran.
    pub rejected: u64,
    /// Calls that ran and returned an error.
    pub failed: u64,
}

impl PortStats {
    pub fn new(index: &'static CommandIndex) -> PortStats {
        PortStats {
            index,
            commands: index.rows.iter().map(|_| CommandCounters::default()).collect(),
            errors: Mutex::default(),
            abort_causes: Mutex::default(),
            reported_causes: Mutex::default(),
            pending_report: OnceLock::new(),
            cross_slot: Mutex::default(),
            unknown_commands: UnknownCommands::default(),
            oom: OomRejections::default(),
            connections_received: AtomicU64::new(0),
            connections_closed: AtomicU64::new(0),
            connections_rejected: AtomicU64::new(0),
            protected_refusals: AtomicU64::new(0),
            proxy_cache: CacheCounters::default(),
            commands_processed: AtomicU64::new(0),
            input_bytes: AtomicU64::new(0),
            output_bytes: AtomicU64::new(0),
            reads: AtomicU64::new(0),
            writes: AtomicU64::new(0),
            error_replies: AtomicU64::new(0),
            unknown_outcomes: AtomicU64::new(0),
            cross_slot_refusals: AtomicU64::new(0),
            query_limit_disconnections: AtomicU64::new(0),
            output_limit_disconnections: AtomicU64::new(0),
            evicted_clients: AtomicU64::new(0),
            exceeded_ms: Default::default(),
            holds: AtomicU64::new(0),
            denials: Default::default(),
            rates: Mutex::new(Rates {
                at: Instant::now(),
                last: [0; 3],
                samples: [[0; 3]; SAMPLES],
                next: 0,
            }),
            peak_bytes: AtomicU64::new(0),
            peak_time_s: AtomicU64::new(clock::wall_time().as_secs()),
            baseline: Mutex::default(),
        }
    }

    /// CONFIG RESETSTAT. `keyspace` holds the current counters of the keyspace.
    pub fn reset(&self, keyspace: KeyspaceCounts) {
        for counters in &self.commands {
            for counter in [&counters.calls, &counters.nanos, &counters.rejected, &counters.failed] {
                counter.store(0, Ordering::Relaxed);
            }
            counters.latency.reset();
        }
        self.errors.lock().clear();
        self.abort_causes.lock().clear();
        self.reported_causes.lock().clear();
        self.cross_slot.lock().clear();
        self.unknown_commands.reset();
        for counter in [
            &self.connections_received,
            &self.connections_closed,
            &self.connections_rejected,
            &self.commands_processed,
            &self.input_bytes,
            &self.output_bytes,
            &self.reads,
            &self.writes,
            &self.error_replies,
            &self.unknown_outcomes,
            &self.cross_slot_refusals,
            &self.query_limit_disconnections,
            &self.output_limit_disconnections,
            &self.evicted_clients,
            &self.exceeded_ms[0],
            &self.holds,
            &self.denials[0],
            &self.denials[1],
            &self.denials[2],
            &self.denials[3],
        ] {
            counter.store(0, Ordering::Relaxed);
        }
        *self.rates.lock() = Rates { at: Instant::now(), last: [0; 3], samples: [[0; 3]; SAMPLES], next: 0 };
        *self.baseline.lock() = keyspace;
    }

    /// Notes whether the data were above `maxmemory` in the last `interval`.
    pub fn record_fullness(&self, is_full: bool, interval: std::time::Duration) {
        match is_full {
            true => self
                .exceeded_ms
                .iter()
                .for_each(|ms| _ = ms.fetch_add(interval.as_millis() as u64, Ordering::Relaxed)),
            false => self.exceeded_ms[1].store(0, Ordering::Relaxed),
        }
    }

    /// The keyspace's counters since the last reset.
    pub fn since_reset(&self, keyspace: KeyspaceCounts) -> KeyspaceCounts {
        let baseline = *self.baseline.lock();
        KeyspaceCounts {
            hits: keyspace.hits.saturating_sub(baseline.hits),
            misses: keyspace.misses.saturating_sub(baseline.misses),
            expired: keyspace.expired.saturating_sub(baseline.expired),
            actively_expired: keyspace.actively_expired.saturating_sub(baseline.actively_expired),
            evicted: keyspace.evicted.saturating_sub(baseline.evicted),
            expired_fields: keyspace.expired_fields.saturating_sub(baseline.expired_fields),
            evicted_scripts: keyspace.evicted_scripts.saturating_sub(baseline.evicted_scripts),
        }
    }

    /// Commands that were called, were refused or have failed.
    pub fn commands(&self) -> impl Iterator<Item = CommandStats> {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        self.commands
            .iter()
            .zip(self.index.rows.iter())
            .map(move |(counters, row)| CommandStats {
                name: row.name,
                calls: get(&counters.calls),
                micros: get(&counters.nanos) / 1_000,
                rejected: get(&counters.rejected),
                failed: get(&counters.failed),
            })
            .filter(|stats| stats.calls + stats.rejected + stats.failed > 0)
    }

    /// For each command that was called: how long its calls took.
    pub fn latencies(&self) -> impl Iterator<Item = (&'static str, Distribution)> {
        let calls = |counters: &CommandCounters| counters.calls.load(Ordering::Relaxed);
        let called =
            self.commands.iter().zip(self.index.rows.iter()).filter(move |(counters, _)| calls(counters) > 0);
        called.map(|(counters, row)| (row.name, counters.latency.distribution()))
    }

    /// The highest memory usage seen, including `used_bytes`.
    pub fn peak(&self, used_bytes: u64) -> u64 {
        let before = self.peak_bytes.fetch_max(used_bytes, Ordering::Relaxed);
        if used_bytes > before {
            self.peak_time_s.store(clock::wall_time().as_secs(), Ordering::Relaxed);
        }
        before.max(used_bytes)
    }

    /// Number of error replies by error code.
    pub fn errors(&self) -> Vec<(String, u64)> {
        self.errors.lock().iter().map(|(code, count)| (code.to_owned(), count)).collect()
    }

    /// Recent commands, bytes received and bytes sent, per second.
    pub fn rates(&self) -> [u64; 3] {
        let rates = self.rates.lock();
        std::array::from_fn(|which| {
            rates.samples.iter().map(|sample| sample[which]).sum::<u64>() / SAMPLES as u64
        })
    }

    /// Takes a sample for [`rates`](PortStats::rates).
    pub(crate) fn sample(&self, now: Instant) {
        let totals = [&self.commands_processed, &self.input_bytes, &self.output_bytes]
            .map(|counter| counter.load(Ordering::Relaxed));
        let mut rates = self.rates.lock();
        let millis = u64::try_from(now.saturating_duration_since(rates.at).as_millis()).unwrap_or(u64::MAX);
        if millis == 0 {
            return;
        }
        let next = rates.next;
        for (which, &total) in totals.iter().enumerate() {
            rates.samples[next][which] = total.saturating_sub(rates.last[which]) * 1_000 / millis;
        }
        rates.last = totals;
        rates.at = now;
        rates.next = (next + 1) % SAMPLES;
    }

    /// Counts errors with this text or code.
    pub(crate) fn add_errors(&self, error: &[u8], count: u64) {
        self.error_replies.fetch_add(count, Ordering::Relaxed);
        self.errors.lock().add(error, count);
        if kvorum_keyspace::Error::code_of(error) == b"EXECABORT" {
            self.abort_causes.lock().add(without_abort(error), count);
        }
    }

    /// Like [`errors`](Self::errors), but an `EXECABORT` counts as the error that caused it.
    pub fn error_causes(&self) -> Vec<(String, u64)> {
        let mut causes = BTreeMap::from_iter(self.errors());
        causes.remove("EXECABORT");
        for (code, count) in self.abort_causes.lock().iter() {
            *causes.entry(code.to_owned()).or_default() += count;
        }
        Vec::from_iter(causes)
    }
}

/// Counts of one connection that are not added to the port's counters yet.
#[derive(Debug, Default)]
pub struct Tally {
    commands: SmallVec<Count, 4>,
}

#[derive(Debug)]
struct Count {
    command: &'static Command,
    calls: u64,
    nanos: u64,
    rejected: u64,
    failed: u64,
    /// How long calls took, and how many took that long.
    times: SmallVec<(Duration, u64), 1>,
}

impl Tally {
    fn of(&mut self, command: &'static Command) -> &mut Count {
        let index = match self.commands.iter().position(|count| std::ptr::eq(count.command, command)) {
            Some(index) => index,
            None => {
                self.commands.push(Count {
                    command,
                    calls: 0,
                    nanos: 0,
                    rejected: 0,
                    failed: 0,
                    times: SmallVec::new(),
                });
                self.commands.len() - 1
            }
        };
        &mut self.commands[index]
    }

    /// Counts `calls` calls that took `time` together, from dispatch to reply. For a write this includes the wait for a majority.
    #[inline]
    pub fn call(&mut self, command: &'static Command, calls: u64, time: Duration) {
        let count = self.of(command);
        count.calls += calls;
        count.nanos += u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    }

    /// Notes that `calls` calls, which are counted already, took `time` each. LATENCY HISTOGRAM shows these times.
    #[inline]
    pub fn latency(&mut self, command: &'static Command, calls: u64, time: Duration) {
        self.of(command).times.push((time, calls));
    }

    /// Notes that a call, which is counted already, failed. If a memory limit kept it from running, it becomes
    /// a rejected call.
    pub fn fail(&mut self, command: &'static Command, error: &[u8]) {
        let count = self.of(command);
        if !is_over_data_limit(error) {
            count.failed += 1;
            return;
        }
        count.calls = count.calls.saturating_sub(1);
        count.rejected += 1;
        if let Some((_, calls)) = count.times.iter_mut().rfind(|(_, calls)| *calls > 0) {
            *calls -= 1;
        }
    }

    /// Counts a call that was refused before it ran.
    pub fn reject(&mut self, command: &'static Command) {
        self.of(command).rejected += 1;
    }

    /// Moves the calls of another tally into this one.
    pub(crate) fn take_from(&mut self, other: &mut Tally) {
        for Count { command, calls, nanos, rejected, failed, .. } in other.commands.drain(..) {
            let count = self.of(command);
            count.calls += calls;
            count.nanos += nanos;
            count.rejected += rejected;
            count.failed += failed;
        }
    }

    /// Adds all counts to the port's counters and resets them. Returns how many commands were called.
    pub fn flush(&mut self, stats: &PortStats) -> u64 {
        let mut processed = 0;
        for count in self.commands.drain(..) {
            processed += count.calls;
            if matches!(count.command.run, Run::Server(_))
                && let Some(report) = stats.pending_report.get()
            {
                report.add_calls(&count);
            }
            let Some(counters) =
                stats.index.by_name.get(count.command.name).map(|&index| &stats.commands[index])
            else {
                continue;
            };
            for (counter, add) in [
                (&counters.calls, count.calls),
                (&counters.nanos, count.nanos),
                (&counters.rejected, count.rejected),
                (&counters.failed, count.failed),
            ] {
                if add > 0 {
                    counter.fetch_add(add, Ordering::Relaxed);
                }
            }
            for (time, calls) in count.times {
                counters.latency.record(time, calls);
            }
        }
        if processed > 0 {
            stats.commands_processed.fetch_add(processed, Ordering::Relaxed);
        }
        processed
    }
}

/// Counts an error reply by its code: `ERR`, `MOVED`, …
pub fn count_error(stats: &PortStats, text: &[u8]) {
    count_relayed_error(stats, text);
    stats.report_error(text);
}

/// The same for an error that a server has counted, so that a proxy must not report it.
pub fn count_relayed_error(stats: &PortStats, text: &[u8]) {
    stats.add_errors(text, 1);
    stats.oom.record_reply(text);
    stats.unknown_commands.record_reply(text);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::lookup;
    use crate::process::COMMAND_SET;

    #[test]
    fn tallies_add_up() {
        let stats = PortStats::new(&COMMAND_SET.stats);
        let (get, set) = (lookup(b"get").unwrap(), lookup(b"set").unwrap());
        let mut tally = Tally::default();
        tally.call(get, 3, Duration::from_micros(6));
        tally.call(set, 1, Duration::from_micros(2));
        tally.fail(set, b"ERR syntax error");
        tally.reject(get);
        tally.flush(&stats);
        tally.call(get, 1, Duration::from_micros(1));
        tally.flush(&stats);
        let mut counted: Vec<_> = stats.commands().collect();
        counted.sort_by_key(|stats| stats.name);
        assert_eq!(
            counted,
            [
                CommandStats { name: "get", calls: 4, micros: 7, rejected: 1, failed: 0 },
                CommandStats { name: "set", calls: 1, micros: 2, rejected: 0, failed: 1 },
            ]
        );
        assert_eq!(stats.commands_processed.load(Ordering::Relaxed), 5);
        stats.reset(KeyspaceCounts::default());
        assert_eq!(stats.commands().count(), 0);
    }

    #[test]
    fn an_aborted_transaction_also_counts_by_its_cause() {
        let stats = PortStats::new(&COMMAND_SET.stats);
        count_error(&stats, b"EXECABORT Transaction discarded because of: MISCONF disk full");
        assert_eq!(stats.errors(), [("EXECABORT".to_owned(), 1)]);
        assert_eq!(stats.error_causes(), [("MISCONF".to_owned(), 1)]);
        count_error(&stats, b"MISCONF disk full");
        count_error(&stats, b"EXECABORT Transaction discarded because of previous errors.");
        assert_eq!(stats.error_causes(), [("EXECABORT".to_owned(), 1), ("MISCONF".to_owned(), 2)]);
    }

    #[test]
    fn error_codes_are_counted_and_bounded() {
        let stats = PortStats::new(&COMMAND_SET.stats);
        count_error(&stats, b"ERR a b");
        count_error(&stats, b"ERR c");
        for n in 0..1_000 {
            count_error(&stats, format!("CODE{n} x").as_bytes());
        }
        let errors = stats.errors();
        assert!(errors.contains(&("ERR".to_owned(), 2)));
        assert!(errors.len() <= errors::MAX_ERROR_CODES + 1);
        assert_eq!(errors.iter().map(|(_, count)| count).sum::<u64>(), 1_002);
    }

    #[test]
    fn rates_are_per_second() {
        let stats = PortStats::new(&COMMAND_SET.stats);
        let start = Instant::now();
        stats.sample(start + Duration::from_millis(1));
        for n in 1..=16 {
            stats.commands_processed.fetch_add(100, Ordering::Relaxed);
            stats.sample(start + Duration::from_millis(1) + SAMPLE_INTERVAL * n);
        }
        assert_eq!(stats.rates(), [1_000, 0, 0]);
    }
}
