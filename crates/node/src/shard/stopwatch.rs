//! Measures how long commands run, for the slow log and for cost statistics. The time for the log, the majority and the network does not count.

use kvorum_replica::{Batch, ReplySink};
use std::time::{Duration, Instant};

/// Times the commands of one batch after the other.
///
/// Reading the clock takes a noticeable part of the time of a command. So consecutive fast commands are timed together,
/// unless the sink measures costs or wants reports of very short times.
pub(crate) struct Stopwatch {
    since: Option<Instant>,
    exact: bool,
    /// Commands before the last one that are not timed yet.
    waiting: usize,
}

/// If the sink wants reports of commands faster than this, every command is timed separately.
const EXACT_BELOW: Duration = Duration::from_millis(1);

impl Stopwatch {
    /// Starts timing if the sink wants any reports.
    pub(crate) fn start(out: &dyn ReplySink) -> Stopwatch {
        Stopwatch::start_for_all([out])
    }

    /// The same for the batches of one entry.
    pub(crate) fn start_for_all<'a>(sinks: impl IntoIterator<Item = &'a dyn ReplySink>) -> Stopwatch {
        let timed = sinks.into_iter().find(|out| out.slow_after().is_some() || out.measures_costs());
        let exact = timed.is_some_and(|out| {
            out.measures_costs() || out.slow_after().is_some_and(|after| after < EXACT_BELOW)
        });
        Stopwatch { since: timed.map(|_| Instant::now()), exact, waiting: 0 }
    }

    /// The time since the last command does not count for the next one.
    pub(crate) fn restart(&mut self) {
        self.since = self.since.map(|_| Instant::now());
    }

    /// The rest of the current batch does not run.
    pub(crate) fn skip(&mut self) {
        self.waiting = 0;
        self.restart();
    }

    /// Command `n` has run. `last` says that no other command of the batch follows at once.
    pub(crate) fn ran(&mut self, batch: &Batch, n: usize, last: bool, out: &mut dyn ReplySink) {
        let Some(since) = self.since else { return };
        if !self.exact && !last && batch.is_fast(n) && batch.is_fast(n + 1) {
            self.waiting += 1;
            return;
        }
        let now = Instant::now();
        let together = std::mem::take(&mut self.waiting);
        let took = (now - since) / u32::try_from(together + 1).unwrap_or(u32::MAX);
        self.since = Some(now);
        let measures_costs = self.exact && out.measures_costs();
        let is_slow = out.slow_after().is_some_and(|after| took >= after);
        if !measures_costs && !is_slow {
            return;
        }
        for item in (n - together..=n).map(|n| batch.item(n)) {
            let argv = item.argv().expect("a batch holds what it packed itself");
            if measures_costs {
                out.record_cost(item.db, item.command, &argv, took);
            }
            if is_slow {
                out.slow(item.command, &argv, took);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_keyspace::{Args, Command, Sink, Slot, lookup};

    /// Records the slow commands and ignores replies.
    struct Slow {
        after: Option<Duration>,
        noted: Vec<(String, Duration)>,
    }

    impl Sink for Slow {
        fn simple(&mut self, _: &str) {}
        fn error(&mut self, _: &[u8]) {}
        fn int(&mut self, _: i64) {}
        fn bulk(&mut self, _: &[u8]) {}
        fn null(&mut self) {}
        fn null_array(&mut self) {}
        fn array(&mut self, _: usize) {}
        fn map(&mut self, _: usize) {}
        fn set(&mut self, _: usize) {}
        fn double(&mut self, _: f64) {}
        fn boolean(&mut self, _: bool) {}
        fn verbatim(&mut self, _: &str, _: &[u8]) {}
    }

    impl ReplySink for Slow {
        fn not_served(&mut self, _: Slot) {}
        fn mark(&self) -> usize {
            0
        }
        fn rewind(&mut self, _: usize) {}
        fn draft(&self) -> Box<dyn ReplySink> {
            Box::new(kvorum_keyspace::NullSink)
        }
        fn append_draft(&mut self, _: Box<dyn ReplySink>) {}
        fn slow_after(&self) -> Option<Duration> {
            self.after
        }
        fn slow(&mut self, _: &'static Command, args: Args<'_>, took: Duration) {
            self.noted.push((String::from_utf8(args.join(&b' ')).unwrap(), took));
        }
    }

    /// Runs three fast commands and one that is not fast; the second and the last take 300 s each.
    fn noted(after: Option<Duration>) -> Vec<(String, Duration)> {
        const TIME: Duration = Duration::from_secs(300);
        let mut batch = Batch::new();
        for (name, key) in [("get", "a"), ("get", "b"), ("get", "c"), ("keys", "*")] {
            batch.push(lookup(name.as_bytes()).unwrap(), 0, &[name.as_bytes(), key.as_bytes()]);
        }
        let mut out = Slow { after, noted: Vec::new() };
        let mut watch = Stopwatch::start(&out);
        for n in 0..4 {
            if n == 1 || n == 3 {
                watch.since = watch.since.map(|since| since - TIME);
            }
            watch.ran(&batch, n, n == 3, &mut out);
        }
        out.noted
    }

    #[test]
    fn a_set_is_fast_unless_it_is_large_or_reads_the_old_value() {
        let is_fast = |rest: &str| crate::shard::testing::batch(&format!("SET key {rest}")).is_fast(0);
        for rest in ["get", "v NX PX 100", &"x".repeat(4000)] {
            assert!(is_fast(rest), "{rest}");
        }
        for rest in ["v EX 1 get", "v IFDNE 0000000000000000", &"x".repeat(5000)] {
            assert!(!is_fast(rest), "{rest}");
        }
    }

    #[test]
    fn fast_commands_share_their_time_unless_short_times_are_asked_for() {
        assert_eq!(noted(None), []);
        assert_eq!(noted(Some(Duration::from_secs(1000))), []);
        let names =
            |noted: &[(String, Duration)]| noted.iter().map(|(name, _)| name.clone()).collect::<Vec<_>>();
        // A third of 300 s each.
        let shared = noted(Some(Duration::from_secs(80)));
        assert_eq!(names(&shared), ["get a", "get b", "get c", "keys *"]);
        assert_eq!(shared[0].1, shared[2].1);
        assert!(shared[3].1 >= Duration::from_secs(300));
        let exact = noted(Some(Duration::ZERO));
        assert_eq!(names(&exact), ["get a", "get b", "get c", "keys *"]);
        assert!(exact[1].1 >= Duration::from_secs(300) && exact[1].1 > exact[0].1);
    }
}
