//! A port's gate decides which commands may run now, and which are held until later.
//!
//! CLIENT PAUSE and DEBUG SLEEP are built on it:
//! - [`Pause::close`] holds a class of commands, on all connections, until a given time. Each [`Holder`] closes the gate
//!   independently of the other, and the strictest class counts.
//! - Connections ask [`Pause::holds`] before each command. A connection keeps a held request and handles none behind it.
//!   So a held client costs only the memory of its requests, and no request is refused.
//! - A command that takes time itself closes the gate and returns a deferred reply. Its
//!   reply comes when the time is over, and the requests behind it run in order afterwards.
//!
//! While the gate is open, `holds` costs one atomic load.

use crate::stats::clock;
use kvorum_keyspace::command::transaction;
use kvorum_keyspace::{Args, Command, Flags};
use kvorum_replica::Batch;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Classes of requests that the gate can hold. Each class includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Held {
    /// Commands that write or publish.
    Writes = 1,
    /// All commands that would run. Commands that fail a check get their error at once.
    Commands = 2,
    /// Every request.
    Requests = 3,
}

/// The commands that can close the gate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Holder {
    /// CLIENT PAUSE.
    Pause,
    /// DEBUG SLEEP.
    Sleep,
}

#[derive(Clone, Copy, Debug)]
struct Closing {
    what: Held,
    until: Instant,
}

/// Holds commands of all connections of a port.
#[derive(Debug)]
pub struct Pause {
    /// The strictest class in `closings`, 0 for none. It is not updated when a closing expires, so it may be too strict.
    strictest: AtomicU8,
    /// One for each holder.
    closings: Mutex<[Option<Closing>; 2]>,
    changes: watch::Sender<()>,
}

impl Default for Pause {
    fn default() -> Pause {
        Pause { strictest: AtomicU8::new(0), closings: Mutex::default(), changes: watch::Sender::new(()) }
    }
}

impl Pause {
    /// Holds `what` for `duration`. As with CLIENT PAUSE, a holder that closes the gate again makes it neither less strict nor shorter.
    pub fn close(&self, holder: Holder, what: Held, duration: Duration) {
        // Bounds durations that `Instant` cannot represent.
        const LONGEST: Duration = Duration::from_secs(100 * 365 * 24 * 3600);
        let now = clock::now();
        let until = now + duration.min(LONGEST);
        let mut closings = self.closings.lock();
        let place = &mut closings[holder as usize];
        let before = place.filter(|closing| closing.until > now);
        *place = Some(Closing {
            what: before.map_or(what, |before| before.what.max(what)),
            until: before.map_or(until, |before| before.until.max(until)),
        });
        self.settle(&mut closings, now);
    }

    /// Ends what this holder holds.
    pub fn open(&self, holder: Holder) {
        let mut closings = self.closings.lock();
        closings[holder as usize] = None;
        self.settle(&mut closings, clock::now());
        drop(closings);
        self.changes.send_replace(());
    }

    fn settle(&self, closings: &mut [Option<Closing>; 2], now: Instant) {
        let mut strictest = 0;
        for place in closings {
            *place = place.filter(|closing| closing.until > now);
            strictest = strictest.max(place.map_or(0, |closing| closing.what as u8));
        }
        self.strictest.store(strictest, Ordering::Release);
    }

    /// Until when a request is held at least; `None` if it is not held. `command` is `None` before the request is parsed.
    #[inline]
    pub fn holds(&self, command: Option<&Command>) -> Option<Instant> {
        self.holds_class(match command {
            None => Held::Requests,
            Some(command) if writes(command) => Held::Writes,
            Some(_) => Held::Commands,
        })
    }

    /// Like [`holds`](Self::holds), for requests whose arguments decide whether they write. Calls `may_write` only during a pause.
    pub(crate) fn holds_requests(&self, may_write: impl FnOnce() -> bool) -> Option<Instant> {
        let until = self.holds_class(Held::Writes)?;
        if may_write() { Some(until) } else { self.holds_class(Held::Commands) }
    }

    /// Until when a command of this batch is held. Calls `filter` only during a pause.
    pub(crate) fn holds_batch(&self, batch: &Batch, filter: impl FnOnce() -> WriteFilter) -> Option<Instant> {
        self.holds_requests(|| {
            let filter = filter();
            batch.commands().any(|(command, _, args)| filter.may_write(command, &args))
        })
    }

    fn holds_class(&self, least: Held) -> Option<Instant> {
        if self.strictest.load(Ordering::Acquire) < least as u8 {
            return None;
        }
        let now = clock::now();
        let mut closings = self.closings.lock();
        let until = closings
            .iter()
            .flatten()
            .filter(|closing| closing.what >= least && closing.until > now)
            .map(|closing| closing.until)
            .max();
        if until.is_none() {
            self.settle(&mut closings, now);
        }
        until
    }

    /// Resolves when `holds` should be asked again: at `until`, or when a holder opens the gate.
    pub fn changed(&self, until: Instant) -> impl Future<Output = ()> + Send + 'static {
        let mut changes = self.changes.subscribe();
        // Another thread may have opened the gate since `holds`.
        if self.closings.lock().iter().flatten().all(|closing| closing.until < until) {
            changes.mark_changed();
        }
        async move {
            let _ = tokio::time::timeout_at(until.into(), changes.changed()).await;
        }
    }
}

/// Whether a command changes data, may change them, or publishes. Blocking reads and changes of the script
/// cache go through the log too, but do not count.
fn writes(command: &Command) -> bool {
    let has = |flag| command.flags.has(flag);
    let keeps_data = || has(Flags::READONLY) || command.is_scripting() && !has(Flags::RUNS_SCRIPT);
    has(Flags::WRITE) || has(Flags::PUBLISHES) || command.is_write() && !keeps_data()
}

/// Whether the script that a command calls declares that it does not write; `None` if the replica lacks the script.
pub type ScriptFlags = Box<dyn Fn(&Command, Args<'_>) -> Option<bool> + Send + Sync>;

/// Decides which requests CLIENT PAUSE WRITE holds. Scripts and functions with the flag `no-writes` pass.
pub(crate) struct WriteFilter {
    scripts: Option<ScriptFlags>,
    passes_unknown_scripts: bool,
}

impl WriteFilter {
    /// For the port of the replica that runs the requests.
    pub(crate) fn of_replica(scripts: Option<ScriptFlags>) -> WriteFilter {
        WriteFilter { scripts, passes_unknown_scripts: false }
    }

    /// For an endpoint, which leaves the scripts that it does not know to the leader's pause.
    pub(crate) fn of_endpoint(scripts: Option<ScriptFlags>) -> WriteFilter {
        WriteFilter { scripts, passes_unknown_scripts: true }
    }

    pub(crate) fn may_write(&self, command: &Command, args: Args<'_>) -> bool {
        if command.transaction {
            let is_message =
                |part: &&[u8]| matches!(transaction::part(part), Ok(transaction::Part::Message(..)));
            let mut any = args.iter().skip(2).any(is_message);
            transaction::for_each_command(args, &mut |command, args| {
                any = any || self.may_write(command, args)
            });
            return any;
        }
        writes(command) && !(command.flags.has(Flags::RUNS_SCRIPT) && self.passes_script(command, args))
    }

    fn passes_script(&self, command: &Command, args: Args<'_>) -> bool {
        self.scripts
            .as_ref()
            .and_then(|look_up| look_up(command, args))
            .unwrap_or(self.passes_unknown_scripts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::lookup;

    const LONG: Duration = Duration::from_secs(100);

    /// Whether a write, a read and an unparsed request are held.
    fn held(pause: &Pause) -> [bool; 3] {
        let held = |command: Option<&str>| {
            pause.holds(command.map(|name| lookup(name.as_bytes()).unwrap())).is_some()
        };
        [held(Some("set")), held(Some("ping")), held(None)]
    }

    #[test]
    fn each_class_holds_those_below_it() {
        for (what, expected) in [
            (Held::Writes, [true, false, false]),
            (Held::Commands, [true, true, false]),
            (Held::Requests, [true, true, true]),
        ] {
            let pause = Pause::default();
            assert_eq!(held(&pause), [false; 3]);
            pause.close(Holder::Pause, what, LONG);
            assert_eq!(held(&pause), expected, "{what:?}");
            assert!(pause.holds(lookup(b"eval")).is_some(), "a script may write");
            pause.open(Holder::Sleep);
            assert_eq!(held(&pause), expected, "the other holder has nothing to open");
            pause.open(Holder::Pause);
            assert_eq!(held(&pause), [false; 3]);
        }
    }

    #[test]
    fn closing_again_makes_it_neither_shorter_nor_less_strict() {
        let pause = Pause::default();
        pause.close(Holder::Pause, Held::Commands, LONG);
        let until = pause.holds(lookup(b"get"));
        pause.close(Holder::Pause, Held::Writes, Duration::from_secs(1));
        assert_eq!(pause.holds(lookup(b"get")), until);
        pause.close(Holder::Pause, Held::Writes, 2 * LONG);
        assert!(pause.holds(lookup(b"get")) > until);
        pause.close(Holder::Pause, Held::Requests, Duration::MAX);
        assert_eq!(held(&pause), [true; 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn it_opens_by_itself_and_by_hand() {
        let pause = Pause::default();
        pause.close(Holder::Sleep, Held::Requests, Duration::from_millis(20));
        let until = pause.holds(None).unwrap();
        pause.changed(until).await;
        assert!(clock::now() >= until);
        assert_eq!(held(&pause), [false; 3]);
        pause.close(Holder::Pause, Held::Commands, LONG);
        let until = pause.holds(lookup(b"get")).unwrap();
        let opened = pause.changed(until);
        pause.open(Holder::Pause);
        tokio::time::timeout(LONG / 10, opened).await.unwrap();
        tokio::time::timeout(LONG / 10, pause.changed(until)).await.expect("it opened before the wait began");
        assert_eq!(held(&pause), [false; 3]);
    }
}
