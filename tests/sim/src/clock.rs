//! The clocks of one simulated machine: a monotonic one that runs slightly fast or slow, and a wall clock that is right, as if it was
//! synchronised over the network, until it jumps.

use kvorum_node::TimeSource;
use kvorum_raft::Clock;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// Both clocks of one machine, driven by tokio's paused time. They continue while the machine's processes are suspended or stopped.
#[derive(Debug)]
pub(crate) struct MachineClock {
    origin: Instant,
    /// Monotonic time at the origin.
    booted: Duration,
    /// Error of the monotonic clock in parts per million; positive when it is fast.
    drift_ppm: i64,
    /// Error of the wall clock in milliseconds.
    wrong_ms: Mutex<i64>,
    absence: Mutex<Absence>,
    /// The times during which a hypervisor has stopped the monotonic clock, also for Raft.
    standstill: Mutex<Absence>,
}

/// The tasks of a suspended process keep running here, so it learns of its pauses from a clock of its own.
#[derive(Debug, Default)]
struct Absence {
    /// The elapsed time at which the current pause began.
    since: Option<Duration>,
    /// The length of all pauses that this clock has not counted.
    uncounted: Duration,
}

/// Wall time at the start of every simulation, milliseconds since the epoch.
const EPOCH_MS: i64 = 1_790_000_000_000;

impl MachineClock {
    pub(crate) fn new(origin: Instant, booted: Duration, drift_ppm: i64) -> MachineClock {
        MachineClock {
            origin,
            booted,
            drift_ppm,
            wrong_ms: Mutex::new(0),
            absence: Mutex::default(),
            standstill: Mutex::default(),
        }
    }

    /// Makes the wall clock jump: from now on it is wrong by this much; 0 makes it right.
    pub(crate) fn set_wrong_ms(&self, by: i64) {
        *self.wrong_ms.lock() = by;
    }

    /// The monotonic time as the process sees it. It stands still during a pause.
    pub(crate) fn seen_by_process(&self) -> Duration {
        let absence = self.absence.lock();
        absence.since.unwrap_or_else(|| self.elapsed()) - absence.uncounted
    }

    pub(crate) fn begin_pause(&self) {
        self.absence.lock().since = Some(self.elapsed());
    }

    /// The clock jumps over the pause, unless a hypervisor has stopped it too.
    pub(crate) fn end_pause(&self, was_stopped: bool) {
        let mut absence = self.absence.lock();
        if let Some(since) = absence.since.take().filter(|_| was_stopped) {
            absence.uncounted += self.elapsed() - since;
        }
    }

    /// Stops the monotonic clock, or lets it go on from where it has stopped.
    pub(crate) fn stand_still(&self, is_stopped: bool) {
        let now = self.running();
        let mut standstill = self.standstill.lock();
        if let Some(since) = std::mem::replace(&mut standstill.since, is_stopped.then_some(now)) {
            standstill.uncounted += now - since;
        }
    }

    fn elapsed(&self) -> Duration {
        let standstill = self.standstill.lock();
        standstill.since.unwrap_or_else(|| self.running()) - standstill.uncounted
    }

    fn running(&self) -> Duration {
        let truly = i64::try_from(self.origin.elapsed().as_nanos()).unwrap_or(i64::MAX);
        let felt = truly + truly / 1_000_000 * self.drift_ppm;
        Duration::from_nanos(felt.unsigned_abs())
    }
}

impl Clock for MachineClock {
    fn now(&self) -> Duration {
        self.booted + self.elapsed()
    }
}

impl TimeSource for MachineClock {
    fn monotonic_us(&self) -> u64 {
        u64::try_from(Clock::now(self).as_micros()).unwrap_or(u64::MAX)
    }

    fn wall_ms(&self) -> u64 {
        let elapsed = i64::try_from(self.origin.elapsed().as_millis()).unwrap_or(i64::MAX);
        (EPOCH_MS + elapsed + *self.wrong_ms.lock()).unsigned_abs()
    }
}
