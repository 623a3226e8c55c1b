//! The clock for leases and TTLs.

use std::time::Duration;

use crate::os::native;

/// Time since the machine booted. It never goes back, and it counts while the machine sleeps.
///
/// [`std::time::Instant`] stops during sleep on both systems, so a lease measured with it could outlive an
/// election on the other servers.
#[inline]
pub fn since_boot() -> Duration {
    native::since_boot()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_advances_while_the_thread_sleeps() {
        let before = since_boot();
        std::thread::sleep(Duration::from_millis(3));
        assert!(since_boot() >= before + Duration::from_millis(2));
    }
}
