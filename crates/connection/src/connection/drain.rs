//! Chooses the moment at which a connection of a closing port stops taking requests.
//!
//! Contract:
//! - It stops outside a transaction, which lasts from WATCH or MULTI to EXEC. A library that reconnects silently
//!   would send the rest of the transaction without its beginning.
//! - It prefers a moment without pending input, because some libraries repeat a whole pipeline that was answered
//!   in part. After [`QUIET_TIMEOUT`], any point between two requests will do.
//! - After [`TRANSACTION_TIMEOUT`] it stops in any case.
//! - From then on input is discarded. A request either runs and gets its reply, or does not run.

use super::*;
use tokio::time::{Sleep, sleep};

/// How long a connection waits for a pause in its input.
pub const QUIET_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an open transaction may take. `deploy/haproxy/haproxy.cfg` has to wait longer than this.
pub const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of a connection whose port closes, while it still takes requests.
pub(super) struct Closing {
    /// Ends at the next of the two timeouts.
    timer: Pin<Box<Sleep>>,
    /// [`QUIET_TIMEOUT`] has passed.
    is_overdue: bool,
}

impl<R: Backend, S: Socket> Connection<R, S> {
    /// Starts the timeouts, if the port has begun to close.
    pub(super) fn notice_closing(&mut self) {
        let closes = self.shared.draining.load(Ordering::Acquire) || self.client.is_draining.is_on();
        if closes && !self.draining && self.closing.is_none() {
            self.closing = Some(Closing { timer: Box::pin(sleep(QUIET_TIMEOUT)), is_overdue: false });
        }
    }

    /// Stops taking requests if this is the moment. Returns whether it has. Must follow an attempt to read.
    #[cold]
    pub(super) fn poll_closing(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(Closing { timer, is_overdue }) = &mut self.closing else { return false };
        while timer.as_mut().poll(cx).is_ready() {
            if std::mem::replace(is_overdue, true) {
                self.drop_requests();
                return true;
            }
            let deadline = timer.deadline() + TRANSACTION_TIMEOUT.saturating_sub(QUIET_TIMEOUT);
            timer.as_mut().reset(deadline);
        }
        let is_quiet = self.wants_bytes && self.decoder.pending_bytes() == 0 && !self.pipeline.has_deferred();
        let is_held = self.retry.is_some();
        if self.read_closed || self.finishing || (is_quiet || is_held) && !self.is_in_transaction() {
            self.stop_reading();
            return true;
        }
        self.stops_between_requests()
    }

    /// Drops the unhandled requests if their sender has not paused in time. Returns whether it has done so.
    #[inline]
    pub(super) fn stops_between_requests(&mut self) -> bool {
        // The session has not seen the deferred requests, and one of them may begin a transaction.
        let stops = self.closing.as_ref().is_some_and(|closing| closing.is_overdue)
            && !self.pipeline.has_deferred()
            && !self.is_in_transaction();
        if stops {
            self.drop_requests();
        }
        stops
    }

    fn is_in_transaction(&self) -> bool {
        self.session.multi.is_some() || !self.session.watches.is_empty()
    }

    fn drop_requests(&mut self) {
        self.stop_reading();
        self.finishing = true;
    }

    fn stop_reading(&mut self) {
        self.closing = None;
        self.draining = true;
        self.read_closed = true;
        // A held client gets an error before the connection closes.
        self.retry = None;
    }
}
