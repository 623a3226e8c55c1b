//! The signals that ask a process to stop.

use std::io;

use crate::os::family;

/// A request to stop.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StopSignal {
    /// Ctrl-C (SIGINT), which a terminal sends to all of its processes.
    Interrupt,
    /// SIGTERM. On Windows: Ctrl-Break, or a console that closes.
    Terminate,
}

/// Catches these signals from its creation on.
#[derive(Debug)]
pub struct StopSignals(family::Signals);

impl StopSignals {
    /// Starts to catch the signals; must be called on a tokio runtime.
    ///
    /// # Errors
    /// When the system rejects a handler.
    pub fn new() -> io::Result<StopSignals> {
        family::Signals::catch().map(StopSignals)
    }

    /// Waits for the next signal. Cancel-safe.
    pub async fn received(&mut self) -> StopSignal {
        self.0.next().await
    }
}

/// Keeps SIGHUP from ending this process; must be called on a tokio runtime.
///
/// # Errors
/// When the system rejects the handler.
pub fn ignore_hangup() -> io::Result<()> {
    family::ignore_hangup()
}
