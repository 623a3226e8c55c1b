//! The time of a key's last use, in 24 bits of seconds.
//!
//! This time is not part of the replicated state: each replica has its own, and no command's effect depends on it.
//! Reads write it under the shared lock. A reader can see a mix of two times while another thread writes the second;
//! then one answer is wrong by some minutes.

use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

/// The time of a key's last use.
#[derive(Default, Debug)]
pub struct AccessClock([AtomicU8; 3]);

const BITS: u64 = 0x00ff_ffff;

impl AccessClock {
    /// A key that was used at this time, milliseconds since the epoch.
    pub(crate) fn at(now_ms: u64) -> AccessClock {
        let clock = AccessClock::default();
        clock.touch(now_ms);
        clock
    }

    /// Notes a use of the key. Only changed bytes are written, so uses in the same second do not take the cache line
    /// away from other readers.
    pub(crate) fn touch(&self, now_ms: u64) {
        for (byte, new) in self.0.iter().zip(AccessClock::seconds(now_ms).to_le_bytes()) {
            if byte.load(Relaxed) != new {
                byte.store(new, Relaxed);
            }
        }
    }

    /// The clock as Redis shows it: seconds since the epoch, modulo 2^24.
    pub(crate) fn value(&self) -> u32 {
        let [a, b, c] = &self.0;
        u32::from_le_bytes([a.load(Relaxed), b.load(Relaxed), c.load(Relaxed), 0])
    }

    /// Seconds since the last use, up to half a year; 0 when another clock noted a use that seems to lie in the future.
    pub(crate) fn idle_seconds(&self, now_ms: u64) -> u32 {
        const AHEAD: u32 = 24 * 3600;
        let idle = AccessClock::seconds(now_ms).wrapping_sub(self.value()) & BITS as u32;
        if idle > BITS as u32 - AHEAD { 0 } else { idle }
    }

    fn seconds(now_ms: u64) -> u32 {
        ((now_ms / 1000) & BITS) as u32
    }
}

impl Clone for AccessClock {
    fn clone(&self) -> AccessClock {
        AccessClock(std::array::from_fn(|n| AtomicU8::new(self.0[n].load(Relaxed))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_survives_the_end_of_24_bits() {
        let last = (BITS + 1) * 1000 - 1;
        let clock = AccessClock::at(last);
        assert_eq!(clock.value(), 0x00ff_ffff);
        assert_eq!(clock.idle_seconds(last), 0);
        assert_eq!(clock.idle_seconds(last + 7_000), 7);
        clock.touch(last + 7_000);
        assert_eq!((clock.value(), clock.idle_seconds(last + 7_000)), (6, 0));
        assert_eq!(clock.idle_seconds(last), 0, "used ahead of this clock");
        assert_eq!(clock.idle_seconds(last + 7_000 + 100 * 86_400_000), 100 * 86_400);
    }

    #[test]
    fn it_takes_three_bytes() {
        assert_eq!(size_of::<AccessClock>(), 3);
    }
}
