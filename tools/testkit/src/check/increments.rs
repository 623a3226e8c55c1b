//! Checks increments and reads through proxies, some of which a cache may answer.
//!
//! A counter only grows, so each reply is a lower bound for later ones. Calls must come in the order of their times.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::Value;

/// The proxies cache the counters with this prefix.
pub const CACHED_PREFIX: &str = "cached:";
/// Two groups of counters. Each shares a shard, so that rounds can follow each other, and ends with a cached one.
pub const KEYS: [[&str; 3]; 2] = [["{a}0", "{a}1", "cached:{a}"], ["{b}0", "{b}1", "cached:{b}"]];
/// An increment whose write depends on its read, so that two calls which see the same state return the same number.
pub const SCRIPTED_INCREMENT: &str =
    "EVAL return((function(n)redis.call('set',KEYS[1],n)return(n)end)((redis.call('get',KEYS[1])or(0))+1)) 1";

/// What the manual promises.
const MAX_STALENESS: Duration = Duration::from_millis(500);

/// A command that was sent.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    proxy: usize,
    /// Its counter.
    pub key: &'static str,
    /// Whether it is an increment.
    pub is_write: bool,
    is_cached_read: bool,
    /// The counter cannot be below this when the command runs.
    floor: u64,
}

/// What is known about all counters.
#[derive(Debug, Default)]
pub struct Counters {
    by_key: BTreeMap<&'static str, Counter>,
    replies: u64,
}

#[derive(Debug, Default)]
struct Counter {
    /// Each new highest value in a reply, with its time.
    highest: Vec<(Duration, u64)>,
    /// The highest reply to a write, by proxy.
    written_through: BTreeMap<usize, u64>,
    increments: BTreeSet<u64>,
    unknown: u64,
}

/// The value in the reply to a read or an increment.
pub fn value_of(reply: &Value) -> Option<u64> {
    match reply {
        Value::Null => Some(0),
        Value::Bulk(digits) => str::from_utf8(digits).ok()?.parse().ok(),
        _ => reply.integer()?.try_into().ok(),
    }
}

impl Counter {
    fn seen_until(&self, time: Duration) -> u64 {
        self.highest.iter().rev().find(|(at, _)| *at <= time).map_or(0, |(_, value)| *value)
    }
}

impl Counters {
    /// The number of replies that were checked.
    pub fn replies(&self) -> u64 {
        self.replies
    }

    /// Notes that a command is about to be sent.
    pub fn begin(&mut self, proxy: usize, key: &'static str, is_write: bool, now: Duration) -> Request {
        let counter = self.by_key.entry(key).or_default();
        let is_cached_read = key.starts_with(CACHED_PREFIX) && !is_write;
        let floor = if is_cached_read {
            let own = counter.written_through.get(&proxy).copied().unwrap_or(0);
            own.max(now.checked_sub(MAX_STALENESS).map_or(0, |then| counter.seen_until(then)))
        } else {
            counter.seen_until(now)
        };
        Request { proxy, key, is_write, is_cached_read, floor }
    }

    /// Checks a reply. `earlier` has the replies that its connection has got since its last pause.
    ///
    /// # Errors
    /// The invariant that it violates.
    pub fn check_reply(
        &mut self,
        request: &Request,
        value: u64,
        earlier: &[(Request, u64)],
        now: Duration,
    ) -> Result<(), String> {
        self.replies += 1;
        let counter = self.by_key.entry(request.key).or_default();
        let before = value.saturating_sub(request.is_write.into());
        let is_overtaken = |(other, seen): &(Request, u64)| other.key == request.key && *seen > before;
        let violated = if request.is_write && !counter.increments.insert(value) {
            Some("scripts equal serial execution")
        } else if before < request.floor && request.is_cached_read {
            Some("a cache keeps its bound")
        } else if before < request.floor {
            Some("reads are linearizable")
        } else {
            earlier.iter().any(is_overtaken).then_some("a connection keeps its order")
        };
        if let Some(violated) = violated {
            return Err(format!("{violated}: {request:?} got {value}, behind {earlier:?}"));
        }
        if value > counter.seen_until(now) {
            counter.highest.push((now, value));
        }
        if request.is_write {
            let own = counter.written_through.entry(request.proxy).or_default();
            *own = value.max(*own);
        }
        Ok(())
    }

    /// Notes a command that may or may not run.
    pub fn record_unknown(&mut self, request: &Request) {
        self.by_key.entry(request.key).or_default().unknown += u64::from(request.is_write);
    }

    /// Checks the final value of a counter.
    ///
    /// # Errors
    /// When an increment was lost, or has run twice.
    pub fn check_total(&mut self, key: &'static str, total: u64) -> Result<(), String> {
        let Counter { increments, unknown, .. } = self.by_key.entry(key).or_default();
        let acknowledged = increments.len() as u64;
        if (acknowledged..=acknowledged + *unknown).contains(&total) {
            return Ok(());
        }
        Err(format!(
            "each write runs once: {key} is {total} after {acknowledged} increments and {unknown} unknown ones"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_invariant_can_fail() {
        let mut counters = Counters::default();
        let write = counters.begin(0, "cached:k", true, Duration::ZERO);
        let concurrent = counters.begin(1, "cached:k", false, Duration::ZERO);
        let other_write = counters.begin(0, "k", true, Duration::ZERO);
        for write in [write, other_write] {
            assert_eq!(counters.check_reply(&write, 1, &[], Duration::ZERO), Ok(()));
        }
        let [own, other] = [0, 1].map(|proxy| counters.begin(proxy, "cached:k", false, Duration::ZERO));
        let plain = counters.begin(1, "k", false, Duration::ZERO);
        let late = counters.begin(1, "cached:k", false, MAX_STALENESS);
        for (request, value, earlier, violated) in [
            (write, 1, None, "scripts equal"),
            (own, 0, None, "a cache keeps"),
            (late, 0, None, "a cache keeps"),
            (plain, 0, None, "reads are linearizable"),
            (concurrent, 0, Some((write, 1)), "a connection keeps"),
        ] {
            let error = counters.check_reply(&request, value, earlier.as_slice(), MAX_STALENESS).unwrap_err();
            assert!(error.starts_with(violated), "{error}");
        }
        assert_eq!(counters.check_reply(&other, 0, &[], MAX_STALENESS), Ok(()));
        assert_eq!([0, 1, 2].map(|total| counters.check_total("k", total).is_ok()), [false, true, false]);
    }
}
