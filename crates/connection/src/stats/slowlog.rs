//! The slow log of a port: the last commands that ran for long, for SLOWLOG.
//!
//! As in Redis, the times do not include how long a command waited for the log, for a majority or for its client. The
//! size of an entry is limited, and secrets are left out.

use crate::stats::clock::wall_time;
use kvorum_keyspace::{Args, Command, Flags};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// Most arguments kept of a command.
const MAX_ARGS: usize = 32;
/// Most bytes kept of an argument.
const MAX_ARG_BYTES: usize = 128;
/// Replaces a secret.
pub(crate) const REDACTED: &[u8] = b"(redacted)";

/// A command that ran for long.
#[derive(Debug)]
pub struct SlowCommand {
    /// The command.
    pub command: &'static Command,
    /// Its shortened arguments.
    args: Vec<Vec<u8>>,
    /// How long it ran.
    pub took: Duration,
}

impl SlowCommand {
    /// Shortens the arguments and removes secrets.
    pub fn new(command: &'static Command, args: Args<'_>, took: Duration) -> SlowCommand {
        let shown = if args.len() > MAX_ARGS { MAX_ARGS - 1 } else { args.len() };
        let mut kept: Vec<Vec<u8>> = (0..shown)
            .map(|n| if is_secret(command, args, n) { REDACTED.to_vec() } else { cut(args[n]) })
            .collect();
        if shown < args.len() {
            kept.push(format!("... ({} more arguments)", args.len() - shown).into_bytes());
        }
        SlowCommand { command, args: kept, took }
    }
}

fn cut(arg: &[u8]) -> Vec<u8> {
    let mut kept = arg[..arg.len().min(MAX_ARG_BYTES)].to_vec();
    if arg.len() > MAX_ARG_BYTES {
        kept.extend_from_slice(format!("... ({} more bytes)", arg.len() - MAX_ARG_BYTES).as_bytes());
    }
    kept
}

/// Whether an argument is a password, or the user name next to one.
pub(crate) fn is_secret(command: &Command, args: Args<'_>, n: usize) -> bool {
    command.secret.is_some_and(|is_secret| is_secret(args, n))
}

/// An entry of the slow log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SlowLogEntry {
    /// Number of the entry, never used twice by the same port.
    pub id: u64,
    /// When the command ended, in seconds since the Unix epoch.
    pub at_s: u64,
    /// The same in microseconds, to merge the logs of several ports.
    pub at_us: u64,
    /// How long it ran.
    pub took: Duration,
    /// Its shortened arguments.
    pub args: Vec<Vec<u8>>,
    /// Address of the client that sent it.
    pub peer: SocketAddr,
    /// The real address of its proxy, which has claimed `peer`.
    pub proxy: Option<IpAddr>,
    /// Name of that client.
    pub name: Vec<u8>,
}

/// The slow log.
#[derive(Debug, Default)]
pub struct SlowLog(Mutex<Entries>);

#[derive(Debug, Default)]
struct Entries {
    next_id: u64,
    /// Newest first.
    list: VecDeque<SlowLogEntry>,
}

impl SlowLog {
    /// Adds a command, and removes the oldest entries if there are more than `most`.
    pub fn push(&self, slow: SlowCommand, peer: SocketAddr, proxy: Option<IpAddr>, name: &[u8], most: usize) {
        if slow.command.transaction || slow.command.flags.has(Flags::SKIP_SLOWLOG) {
            return;
        }
        let mut entries = self.0.lock();
        let id = entries.next_id;
        entries.next_id += 1;
        let SlowCommand { args, took, .. } = slow;
        let now = wall_time();
        let entry = SlowLogEntry {
            id,
            at_s: now.as_secs(),
            at_us: now.as_micros() as u64,
            took,
            args,
            peer,
            proxy,
            name: name.to_vec(),
        };
        entries.list.push_front(entry);
        entries.list.truncate(most);
    }

    /// The newest entries, newest first.
    pub fn newest(&self, count: usize) -> Vec<SlowLogEntry> {
        self.0.lock().list.iter().take(count).cloned().collect()
    }

    /// Number of commands since then, in seconds since the Unix epoch, that ran for at least so long.
    pub fn count_since(&self, at_s: u64, least: Duration) -> u64 {
        let entries = self.0.lock();
        let recent = entries.list.iter().take_while(|entry| entry.at_s >= at_s);
        recent.filter(|entry| entry.took >= least).count() as u64
    }

    /// Number of entries that were ever added.
    pub fn added(&self) -> u64 {
        self.0.lock().next_id
    }

    /// Number of entries.
    pub fn len(&self) -> usize {
        self.0.lock().list.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Removes all entries; their numbers are not used again.
    pub fn reset(&self) {
        self.0.lock().list.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::lookup;

    fn args_of(words: &[&str]) -> Vec<String> {
        let args: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        let command = lookup(args[0]).unwrap().resolve(&args).unwrap();
        let slow = SlowCommand::new(command, &args, Duration::ZERO);
        slow.args.into_iter().map(|arg| String::from_utf8(arg).unwrap()).collect()
    }

    #[test]
    fn arguments_are_shortened_as_in_redis() {
        let long = "x".repeat(130);
        let mut words = vec!["MSET", &long];
        words.extend(["a"; 30]);
        let kept = args_of(&words);
        assert_eq!(kept.len(), 32);
        assert_eq!(kept[1], format!("{}... (2 more bytes)", "x".repeat(128)));
        assert_eq!(kept[31], "a");
        words.push("b");
        let kept = args_of(&words);
        assert_eq!((kept.len(), kept[31].as_str()), (32, "... (2 more arguments)"));
    }

    #[test]
    fn secrets_are_left_out() {
        assert_eq!(args_of(&["AUTH", "user", "pass"]), ["AUTH", "(redacted)", "(redacted)"]);
        assert_eq!(
            args_of(&["HELLO", "3", "AUTH", "user", "pass", "SETNAME", "me"]),
            ["HELLO", "3", "AUTH", "(redacted)", "(redacted)", "SETNAME", "me"]
        );
        assert_eq!(
            args_of(&["CONFIG", "SET", "timeout", "1", "requirepass", "secret"]),
            ["CONFIG", "SET", "timeout", "1", "requirepass", "(redacted)"]
        );
    }

    #[test]
    fn the_oldest_go_and_numbers_stay_unique() {
        let log = SlowLog::default();
        let get = lookup(b"get").unwrap();
        let peer = "127.0.0.1:1".parse().unwrap();
        let push =
            |most| log.push(SlowCommand::new(get, &[b"get", b"k"], Duration::ZERO), peer, None, b"me", most);
        (0..3).for_each(|_| push(2));
        assert_eq!(log.newest(9).iter().map(|entry| entry.id).collect::<Vec<_>>(), [2, 1]);
        assert_eq!(log.newest(1).len(), 1);
        log.reset();
        push(2);
        assert_eq!(log.newest(9)[0].id, 3);
        push(0);
        assert_eq!(log.len(), 0);
    }
}
