//! MONITOR: sends every command that a port runs to the clients that asked for it.
//!
//! Contract: [`Monitors::notify`] never waits. Each monitor has an outbox of bounded size, which its connection empties.
//! When the outbox of a slow monitor is full, the monitor is disconnected, much as Redis does by its output buffer
//! limits. Without monitors, a command costs one atomic load.
//!
//! As in Redis, administrative and refused commands are not shown, and passwords are redacted.

use crate::client::Client;
use crate::limits::allowance::{Allowance, Charge};
use crate::stats::clock::wall_time;
use crate::stats::slowlog::{REDACTED, is_secret};
use kvorum_keyspace::{Args, Command, Flags, quote};
use parking_lot::Mutex;
use std::fmt::Display;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Bytes that may wait in the outbox of a monitor.
pub const OUTBOX_BYTES: usize = 4 * 1024 * 1024;

/// Lines that wait to be sent to one monitor, and messages for one subscriber.
#[derive(Debug, Default)]
pub(crate) struct Outbox(Mutex<(Vec<u8>, Charge)>);

impl Outbox {
    /// Counts the outbox against what all clients may take.
    pub(crate) fn limit(&self, allowance: &Arc<Allowance>) {
        self.0.lock().1.against(allowance);
    }

    /// Adds a line or message; `false` when there would be more than `most` bytes, or more than the server can spare.
    pub(crate) fn push(&self, line: &[u8], most: usize) -> bool {
        let (lines, charge) = &mut *self.0.lock();
        let fits = lines.len() + line.len() <= most && charge.raise(lines.len() + line.len());
        if fits {
            lines.extend_from_slice(line);
        } else {
            charge.set(lines.len());
        }
        fits
    }

    /// Like [`push`](Self::push), for a message that the client can do without. It leaves memory for the others.
    pub(crate) fn offer(&self, line: &[u8], most: usize) -> bool {
        let is_scarce = self.0.lock().1.is_scarce();
        !is_scarce && self.push(line, most)
    }

    /// Takes all lines.
    pub(crate) fn take(&self) -> Vec<u8> {
        let (lines, charge) = &mut *self.0.lock();
        charge.release();
        std::mem::take(lines)
    }

    /// Bytes in the outbox.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.0.lock().0.len()
    }
}

/// The monitors of a port.
#[derive(Debug, Default)]
pub struct Monitors {
    count: AtomicUsize,
    live: Mutex<Vec<Arc<Client>>>,
}

impl Monitors {
    /// Adds a monitor.
    pub fn enter(&self, client: &Arc<Client>) {
        let mut live = self.live.lock();
        live.push(Arc::clone(client));
        self.count.store(live.len(), Ordering::Release);
    }

    /// Removes a monitor.
    pub fn leave(&self, client: &Client) {
        if self.is_empty() {
            return;
        }
        let mut live = self.live.lock();
        live.retain(|other| other.id != client.id);
        self.count.store(live.len(), Ordering::Release);
    }

    /// Whether there are no monitors.
    pub fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Adds [lines](line) to all outboxes. Returns how many monitors were too slow and are disconnected.
    pub fn notify(&self, lines: &[u8]) -> u64 {
        let mut cut = 0;
        for monitor in self.live.lock().iter() {
            if monitor.outbox.push(lines, OUTBOX_BYTES) {
                monitor.notify();
            } else if !monitor.is_killed() {
                monitor.kill();
                cut += 1;
            }
        }
        cut
    }
}

/// The line about a command, unless it is hidden. `source` is the address of its client, or `lua`.
pub(crate) fn line(source: &dyn Display, db: u16, command: &Command, args: Args<'_>) -> Option<Vec<u8>> {
    // Redis hides EVAL by its flag only to show it before the commands of its script.
    let is_skipped = command.flags.has(Flags::SKIP_MONITOR) && !command.flags.has(Flags::RUNS_SCRIPT);
    if command.flags.has(Flags::ADMIN) || is_skipped {
        return None;
    }
    let now = wall_time();
    let mut line = Vec::with_capacity(64 + args.iter().map(|arg| arg.len() + 3).sum::<usize>());
    // Writing to a `Vec` never fails.
    let _ = write!(line, "+{}.{:06} [{db} {source}]", now.as_secs(), now.subsec_micros());
    for (index, arg) in args.iter().enumerate() {
        line.push(b' ');
        quote(if is_secret(command, args, index) { REDACTED } else { arg }, &mut line);
    }
    line.extend_from_slice(b"\r\n");
    Some(line)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::Clients;
    use crate::command::lookup;

    fn shown(words: &[&[u8]]) -> String {
        let (clients, monitors) = (Clients::default(), Monitors::default());
        let address = "127.0.0.1:60866".parse().unwrap();
        let (monitor, client) = (clients.enter(address, address, 3), clients.enter(address, address, 4));
        assert!(monitors.is_empty());
        monitors.enter(&monitor);
        assert!(!monitors.is_empty());
        let command = lookup(words[0]).unwrap().resolve(words).unwrap();
        assert_eq!(line(&client.peer, 2, command, words).map_or(0, |line| monitors.notify(&line)), 0);
        monitors.leave(&monitor);
        assert!(monitors.is_empty());
        let line = String::from_utf8(monitor.outbox.take()).unwrap();
        // Removes the time.
        line.split_once(' ').map(|(_, rest)| rest.to_owned()).unwrap_or_default()
    }

    #[test]
    fn lines_are_those_of_redis() {
        assert_eq!(
            shown(&[b"SET", b"a", b"b\0\n\"q\\\xff\x07\x08\t\r~"]),
            "[2 127.0.0.1:60866] \"SET\" \"a\" \"b\\x00\\n\\\"q\\\\\\xff\\a\\b\\t\\r~\"\r\n"
        );
        assert_eq!(shown(&[b"get", b""]), "[2 127.0.0.1:60866] \"get\" \"\"\r\n");
    }

    #[test]
    fn passwords_and_administration_are_not_shown() {
        assert_eq!(shown(&[b"AUTH", b"x"]), "[2 127.0.0.1:60866] \"AUTH\" \"(redacted)\"\r\n");
        assert_eq!(
            shown(&[b"HELLO", b"3", b"SETNAME", b"auth", b"AUTH", b"u", b"p", b"SETNAME", b"x"]),
            "[2 127.0.0.1:60866] \"HELLO\" \"3\" \"SETNAME\" \"auth\" \"AUTH\" \"(redacted)\" \"(redacted)\" \
             \"SETNAME\" \"x\"\r\n"
        );
        assert_eq!(shown(&[b"CONFIG", b"SET", b"requirepass", b"x"]), "");
        let set: &[&[u8]] = &[b"CONFIG", b"SET", b"maxclients", b"requirepass", b"requirePass", b"x"];
        let command = lookup(b"config").unwrap().resolve(set).unwrap();
        assert!(is_secret(command, set, 5) && !is_secret(command, set, 3) && !is_secret(command, set, 4));
    }

    #[test]
    fn a_monitor_that_does_not_keep_up_is_cut_off_and_counted_once() {
        let (clients, monitors) = (Clients::default(), Monitors::default());
        let address = "127.0.0.1:1".parse().unwrap();
        let (slow, quick) = (clients.enter(address, address, 3), clients.enter(address, address, 4));
        monitors.enter(&slow);
        monitors.enter(&quick);
        let value = vec![b'x'; OUTBOX_BYTES / 4];
        let set: &[&[u8]] = &[b"SET", b"k", &value];
        let cut: u64 = (0..10)
            .map(|_| {
                let cut = monitors.notify(&line(&quick.peer, 0, lookup(b"set").unwrap(), set).unwrap());
                quick.outbox.take();
                cut
            })
            .sum();
        assert!(slow.is_killed() && !quick.is_killed());
        assert_eq!(cut, 1);
        assert!(slow.outbox.len() <= OUTBOX_BYTES);
    }
}
