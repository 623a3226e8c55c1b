//! Records commands that have their replies: in the statistics, the slow log and ACL LOG.

use super::BatchCaller;
use crate::port::outcome::BatchOutcome;
use crate::stats::{Tally, clock, count_error};
use kvorum_keyspace::{Command, Flags};
use smallvec::SmallVec;
use std::time::Instant;

/// Records the first `commands`, as far as they have a reply in `out`, and completes the replies of those whose slot
/// has moved. Only one server may do that for a command, because an endpoint's INFO adds up their statistics.
pub fn account(caller: &impl BatchCaller, commands: &CommandRuns, out: &mut BatchOutcome, times: BatchTimes) {
    let port = caller.port();
    if out.has_unserved() && !out.is_cut() {
        out.resolve_unserved(|slot| caller.redirection(slot));
    }
    let mut tally = Tally::default();
    let elapsed = clock::since(times.started);
    // Replies leave together, so each command took as long as the whole batch.
    let latency = elapsed + times.started.saturating_duration_since(times.arrived);
    let replies = out.replies();
    let mut uncounted = replies;
    for (command, repeats) in commands.runs() {
        let calls = repeats.min(uncounted);
        if calls == 0 {
            break;
        }
        uncounted -= calls;
        let share = if calls == replies { elapsed } else { elapsed / replies as u32 * calls as u32 };
        tally.call(command, calls as u64, share);
        if port.settings.latency_tracking.get() {
            tally.latency(command, calls as u64, latency);
        }
    }
    for (index, text) in out.errors() {
        if let Some(command) = commands.get(index) {
            tally.fail(command, text);
        }
        count_error(&port.stats, text);
    }
    for (index, denied) in out.take_denials() {
        let client = caller.client();
        if let Some(command) = commands.get(index) {
            client.record_command(command.name);
        }
        port.record_denial(denied, &client);
    }
    for slow in out.take_slow() {
        port.record_slow(slow, &caller.client());
    }
    std::mem::take(&mut out.features).record(&port.server.standalone_uses, || caller.client().label());
    out.report_calls(&mut tally);
    caller.count_commands(tally.flush(&port.stats));
}

/// The times from which the latency and the duration of a batch count.
#[derive(Clone, Copy, Debug)]
pub struct BatchTimes {
    /// When its first request reached this server.
    pub arrived: Instant,
    pub started: Instant,
}

impl BatchTimes {
    /// For a batch that starts as it arrives, and for a command whose wait must not count as its duration.
    pub fn now() -> BatchTimes {
        let now = clock::now();
        BatchTimes { arrived: now, started: now }
    }
}

/// The commands of a batch, each with the number of times it is repeated in a row. Unlike the batch, they stay
/// with the caller while the log has the writes.
#[derive(Clone, Debug, Default)]
pub struct CommandRuns(SmallVec<(&'static Command, usize), 4>);

impl CommandRuns {
    pub fn of(command: &'static Command) -> CommandRuns {
        CommandRuns(SmallVec::inline([(command, 1)]))
    }

    #[inline]
    pub fn push(&mut self, command: &'static Command) {
        match self.0.last_mut() {
            Some((last, times)) if std::ptr::eq(*last, command) => *times += 1,
            _ => self.0.push((command, 1)),
        }
    }

    /// Each command with the number of times it is repeated.
    pub fn runs(&self) -> std::iter::Copied<std::slice::Iter<'_, (&'static Command, usize)>> {
        self.0.iter().copied()
    }

    pub fn len(&self) -> usize {
        self.0.iter().map(|(_, times)| times).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Keeps the first `n` commands.
    pub fn truncate(&mut self, mut n: usize) {
        self.0.retain_mut(|(_, times)| {
            *times = n.min(*times);
            n -= *times;
            *times > 0
        });
    }

    /// Whether the batch is a blocking command, which is always alone.
    pub(crate) fn is_blocking(&self) -> bool {
        self.get(0).is_some_and(|command| command.flags.has(Flags::BLOCKING))
    }

    /// The `n`-th command.
    pub fn get(&self, mut n: usize) -> Option<&'static Command> {
        for &(command, times) in &self.0 {
            if n < times {
                return Some(command);
            }
            n -= times;
        }
        None
    }
}
