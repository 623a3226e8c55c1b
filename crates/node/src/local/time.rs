//! The monotonic clock and the wall clock of a server.

/// A source of time, injected so that tests can control it.
pub trait TimeSource: Send + Sync {
    /// Microseconds of a clock that never goes back and also counts while the machine is suspended.
    fn monotonic_us(&self) -> u64;
    /// Wall time, milliseconds since the Unix epoch.
    fn wall_ms(&self) -> u64;
}

/// The machine's clocks: the time since boot, and the wall clock.
#[derive(Clone, Copy, Default, Debug)]
pub struct SystemTimeSource;

impl TimeSource for SystemTimeSource {
    fn monotonic_us(&self) -> u64 {
        kvorum_platform::clock::since_boot().as_micros() as u64
    }

    fn wall_ms(&self) -> u64 {
        std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
    }
}
