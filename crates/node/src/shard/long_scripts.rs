//! The scripts that have been reading for long on a replica. SCRIPT KILL and FUNCTION KILL end them.
//!
//! Scripts in the log are not here. They must end alike on every replica, so no client can kill them.

use kvorum_keyspace::{Command, Demand, Flags};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Debug, Default)]
pub(crate) struct LongScripts(Mutex<Vec<Arc<LongScript>>>);

/// A script or a function that runs.
#[derive(Debug)]
struct LongScript {
    is_function: bool,
    is_killed: AtomicBool,
}

/// The place of a running script in the list. Dropping it removes the script.
pub(crate) struct Running<'a>(&'a LongScripts, Arc<LongScript>);

/// The scripts that SCRIPT KILL and FUNCTION KILL have found.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Found {
    /// Nothing runs.
    Nothing,
    /// All that run of the wanted kind will end.
    Killed,
    /// Only functions run, and SCRIPT KILL does not end them.
    Functions,
    /// Only scripts run, and FUNCTION KILL does not end them.
    Scripts,
}

/// Whether a command ends running functions (`Some(true)`) or scripts (`Some(false)`).
pub(crate) fn kills(command: &Command) -> Option<bool> {
    let kills_function = command.flags.has(Flags::KILLS_FUNCTION);
    (kills_function || command.flags.has(Flags::KILLS_SCRIPT)).then_some(kills_function)
}

impl LongScripts {
    /// Adds the script that a command runs.
    pub(crate) fn add(&self, command: &Command) -> Running<'_> {
        let is_function = command.flags.has(Flags::CALLS_FUNCTION);
        let script = Arc::new(LongScript { is_function, is_killed: AtomicBool::new(false) });
        self.0.lock().push(Arc::clone(&script));
        Running(self, script)
    }

    /// Kills all functions, or all scripts.
    pub(crate) fn kill(&self, functions: bool) -> Found {
        let running = self.0.lock();
        let mut wanted = running.iter().filter(|script| script.is_function == functions).peekable();
        if wanted.peek().is_some() {
            wanted.for_each(|script| script.is_killed.store(true, Ordering::Relaxed));
            return Found::Killed;
        }
        match running.first() {
            None => Found::Nothing,
            Some(script) if script.is_function => Found::Functions,
            Some(_) => Found::Scripts,
        }
    }
}

impl Running<'_> {
    /// The script goes on unless a client has killed it.
    pub(crate) fn demand(&self) -> Demand {
        if self.1.is_killed.load(Ordering::Relaxed) { Demand::Die } else { Demand::Continue }
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.0.lock().retain(|script| !Arc::ptr_eq(script, &self.1));
    }
}
