//! Wakes a poller at a fixed interval, which may be far shorter than a millisecond.

use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use anyhow::Result;
use mio::unix::SourceFd;
use mio::{Interest, Poll, Token};

/// A timerfd on Linux, where mio rounds timeouts up to milliseconds. Elsewhere, the poller's timeout.
pub(super) struct Ticker {
    interval: Duration,
    timer: Option<OwnedFd>,
}

impl Ticker {
    pub(super) fn start(interval: Duration, poll: &Poll, token: Token) -> Result<Ticker> {
        #[cfg(target_os = "linux")]
        let timer = Some(start_timerfd(interval)?);
        #[cfg(not(target_os = "linux"))]
        let timer = None::<OwnedFd>;
        if let Some(timer) = &timer {
            poll.registry().register(&mut SourceFd(&timer.as_raw_fd()), token, Interest::READABLE)?;
        }
        Ok(Ticker { interval, timer })
    }

    /// The timeout that each poll must have.
    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        self.timer.is_none().then_some(self.interval)
    }

    /// Must be called after each event with the ticker's token.
    pub(super) fn acknowledge(&self) {
        if let Some(timer) = &self.timer {
            // The number of ticks does not matter, because the schedule knows which requests are due.
            let _ = rustix::io::read(timer, &mut [0; 8]);
        }
    }
}

#[cfg(target_os = "linux")]
fn start_timerfd(interval: Duration) -> Result<OwnedFd> {
    use rustix::time::{
        Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime,
    };

    let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
    let tick = interval.try_into()?;
    timerfd_settime(&timer, TimerfdTimerFlags::empty(), &Itimerspec { it_interval: tick, it_value: tick })?;
    Ok(timer)
}
