//! When requests arrived. A client's wait begins when its bytes arrive, although the server may read them only later
//! because a slow command of another client keeps it busy.
//!
//! Contract: the clock is read once for each read from the socket, not for each request. Time that a request spent in
//! the kernel's buffer counts from 20 ms on.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The shortest wait in the kernel's buffer that counts. The kernel measures in ticks of up to 10 ms, so a request that
/// did not wait at all may seem to have waited for one tick.
const LEAST_KERNEL_WAIT: Duration = Duration::from_millis(20);
/// Reads whose times are kept apart while requests wait to be handled.
const READS: usize = 1024;

/// The reads whose bytes are not handled yet.
#[derive(Debug, Default)]
pub(in crate::connection) struct Arrivals {
    /// Bytes read so far.
    total: u64,
    /// For each read: the position of its end in the stream, and when its bytes arrived.
    reads: VecDeque<(u64, Instant)>,
    /// When bytes were last read; `None` before the first read.
    last_read: Option<Instant>,
    /// When a forwarded batch was last answered.
    last_forwarded: Option<Instant>,
}

impl Arrivals {
    /// Notes a read of `bytes`, which had been in the kernel's buffer for `waited`. With `complete` they complete a
    /// request, whose earlier bytes then count as arrived with them.
    pub(in crate::connection) fn note(
        &mut self,
        bytes: usize,
        complete: bool,
        waited: impl FnOnce() -> Duration,
        now: Instant,
    ) {
        // Skips the system call where its result could not reach the least wait that counts.
        let may_have_waited =
            self.last_read.is_none_or(|last| now.saturating_duration_since(last) >= LEAST_KERNEL_WAIT);
        let waited = if may_have_waited { waited() } else { Duration::ZERO };
        let waited = if waited >= LEAST_KERNEL_WAIT { waited } else { Duration::ZERO };
        self.last_read = Some(now);
        self.total += bytes as u64;
        if complete {
            self.reads.clear();
        }
        let full = self.reads.len() >= READS;
        match self.reads.back_mut() {
            Some((end, _)) if full => *end = self.total,
            _ => self.reads.push_back((self.total, now.checked_sub(waited).unwrap_or(now))),
        }
    }

    /// Notes the outcome of a forwarded batch. Pipelined reads behind it must see its writes.
    pub(in crate::connection) fn note_forwarded(&mut self, now: Instant) {
        self.last_forwarded = Some(now);
    }

    /// A read index that is requested after this time is valid for all requests that wait.
    pub(in crate::connection) fn latest(&self) -> Option<Instant> {
        self.last_read.max(self.last_forwarded)
    }

    /// When the request arrived that begins `pending` bytes before the end of what was read; `None` before the first read.
    #[inline]
    pub(in crate::connection) fn of(&mut self, pending: usize) -> Option<Instant> {
        let position = self.total.saturating_sub(pending as u64);
        while self.reads.len() > 1 && self.reads[0].0 <= position {
            self.reads.pop_front();
        }
        self.reads.front().map(|(_, at)| *at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_request_has_the_time_of_its_own_bytes() {
        let waited = Duration::from_millis(60);
        let mut arrivals = Arrivals::default();
        let read_at = Instant::now();
        arrivals.note(100, true, || waited, read_at);
        let first = arrivals.of(100).unwrap();
        assert_eq!(read_at - first, waited, "the time in the kernel's buffer counts");
        // These bytes are read while the first request still waits.
        let later = read_at + Duration::from_micros(500);
        arrivals.note(50, false, || waited, later);
        assert_eq!(arrivals.of(60), Some(first));
        assert_eq!(arrivals.of(50), Some(later));
        // The rest of an incomplete request.
        let end = later + Duration::from_micros(500);
        arrivals.note(10, true, || waited, end);
        assert_eq!(arrivals.of(30), Some(end));
    }

    #[test]
    fn many_reads_take_little_memory() {
        let now = Instant::now();
        let mut arrivals = Arrivals::default();
        for _ in 0..10 * READS {
            arrivals.note(1, false, || Duration::ZERO, now);
        }
        assert_eq!(arrivals.reads.len(), READS);
        assert_eq!(arrivals.of(0), Some(now));
    }
}
