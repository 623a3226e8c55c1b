//! Refused requests and logins: their errors, and ACL LOG. A server has one log for all its ports.

use super::Denial;
use crate::stats::{DENIAL_REASONS, clock::wall_time};
use kvorum_keyspace::{Args, Command, Error, Sink};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

/// A denial counts towards an equal one among the newest entries, if that is not older than this.
const GROUP_MS: u64 = 60_000;
const GROUP_ENTRIES: usize = 10;
/// Most bytes of a name in an entry.
const NAME_BYTES: usize = 1024;

/// The kinds of denials, in the order of [`Reason::WORDS`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reason {
    Auth,
    Command,
    Key,
    Channel,
    Database,
}

impl Reason {
    pub const WORDS: [&str; DENIAL_REASONS] = ["auth", "command", "key", "channel", "database"];

    /// Says that a user may not use this command, key, channel or database.
    pub fn describe(self, user: &[u8], object: &[u8]) -> Vec<u8> {
        if self == Reason::Database {
            return [b"User ", user, b" has no permissions to access database ", object].concat();
        }
        let verb: &[u8] = if self == Reason::Command { b"run" } else { b"access" };
        let noun = Reason::WORDS[self as usize].as_bytes();
        [b"User ", user, b" has no permissions to ", verb, b" the '", object, b"' ", noun].concat()
    }
}

/// Where a command was refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Context {
    Request,
    /// After MULTI.
    Queue,
    /// At EXEC, because the rights have changed since.
    Exec,
    Script,
}

/// A denial for the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Denied {
    reason: Reason,
    context: &'static str,
    object: Vec<u8>,
    user: Vec<u8>,
}

impl Denied {
    pub fn new(reason: Reason, context: Context, object: &[u8], user: &[u8]) -> Denied {
        let context = match context {
            Context::Request => "toplevel",
            Context::Queue | Context::Exec => "multi",
            Context::Script => "lua",
        };
        let [object, user] = [object, user].map(|name| name[..name.len().min(NAME_BYTES)].to_vec());
        Denied { reason, context, object, user }
    }
}

impl Denial {
    /// Redis's error.
    pub fn error(self, command: &Command, context: Context, user: &[u8]) -> Error {
        let explain = |prefix: &[u8]| {
            let reason = match self {
                Denial::Command => Reason::Command.describe(user, command.name.as_bytes()),
                Denial::Database(_) => b"No permissions to access database".to_vec(),
                Denial::Key(_) => b"No permissions to access a key".to_vec(),
                _ => b"No permissions to access a channel".to_vec(),
            };
            Error::one_line([prefix, &reason].concat())
        };
        let text = match (self, context) {
            (Denial::Sort(option), _) => {
                format!("ERR {option} option of SORT denied due to insufficient ACL permissions.")
            }
            (_, Context::Request | Context::Queue) => return explain(b"NOPERM "),
            (_, Context::Script) => return explain(b"ERR ACL failure in script: "),
            (_, Context::Exec) => {
                let denied = match self {
                    Denial::Command => "execute the command or subcommand",
                    Denial::Database(_) => "access the database",
                    Denial::Key(_) => "touch the specified keys",
                    _ => "access one of the channels used as arguments",
                };
                format!(
                    "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. \
                     This command is no longer allowed for the following reason: no permission to {denied}"
                )
            }
        };
        Error::owned(text)
    }

    /// Its kind and the name of the command, key, channel or database. `None` for an option of SORT, which is an error of that command.
    pub fn object<'a>(self, command: &Command, args: Args<'a>) -> Option<(Reason, &'a [u8])> {
        match self {
            Denial::Command => Some((Reason::Command, command.name.as_bytes())),
            Denial::Database(index) => {
                Some((Reason::Database, index.map_or(command.name.as_bytes(), |it| args[it])))
            }
            Denial::Key(index) => Some((Reason::Key, args[index])),
            Denial::Channel(index) => Some((Reason::Channel, args[index])),
            Denial::Sort(_) => None,
        }
    }
}

/// ACL LOG, and the numbers of denials since the start.
#[derive(Debug, Default)]
pub struct DenialLog {
    /// The newest first, and the number of entries so far.
    entries: Mutex<(VecDeque<Entry>, u64)>,
    counts: [AtomicU64; Reason::WORDS.len()],
}

#[derive(Debug)]
struct Entry {
    id: u64,
    denied: Denied,
    count: u64,
    /// The line of CLIENT LIST, of the last time.
    client: String,
    first_ms: u64,
    last_ms: u64,
}

impl DenialLog {
    /// Returns the reason.
    pub fn record(&self, denied: Denied, client: String, most: u64) -> Reason {
        let (now_ms, reason) = (wall_time().as_millis() as u64, denied.reason);
        self.counts[reason as usize].fetch_add(1, Ordering::Relaxed);
        let (entries, made) = &mut *self.entries.lock();
        let is_same = |entry: &Entry| entry.denied == denied && entry.last_ms.abs_diff(now_ms) <= GROUP_MS;
        let entry =
            match entries.iter().take(GROUP_ENTRIES).position(is_same).and_then(|at| entries.remove(at)) {
                Some(entry) => Entry { count: entry.count + 1, client, last_ms: now_ms, ..entry },
                None => Entry {
                    id: std::mem::replace(made, *made + 1),
                    denied,
                    count: 1,
                    client,
                    first_ms: now_ms,
                    last_ms: now_ms,
                },
            };
        entries.push_front(entry);
        entries.truncate(usize::try_from(most).unwrap_or(usize::MAX));
        reason
    }

    /// The numbers by [`Reason`].
    pub fn counts(&self) -> [u64; Reason::WORDS.len()] {
        self.counts.each_ref().map(|count| count.load(Ordering::Relaxed))
    }

    pub fn clear(&self) {
        self.entries.lock().0.clear();
    }

    /// The reply of ACL LOG.
    pub fn write(&self, most: usize, out: &mut dyn Sink) {
        let (now_ms, entries) = (wall_time().as_millis() as u64, self.entries.lock());
        out.array(entries.0.len().min(most));
        for Entry { id, denied, count, client, first_ms, last_ms } in entries.0.iter().take(most) {
            let number = |out: &mut dyn Sink, name: &str, number: u64| {
                out.bulk(name.as_bytes());
                out.int(number.cast_signed());
            };
            out.map(10);
            number(out, "count", *count);
            let (reason, context) =
                (Reason::WORDS[denied.reason as usize].as_bytes(), denied.context.as_bytes());
            for (name, text) in [
                ("reason", reason),
                ("context", context),
                ("object", &denied.object),
                ("username", &denied.user),
            ] {
                out.bulk(name.as_bytes());
                out.bulk(text);
            }
            out.bulk(b"age-seconds");
            out.double(now_ms.saturating_sub(*last_ms) as f64 / 1e3);
            out.bulk(b"client-info");
            out.bulk(client.as_bytes());
            number(out, "entry-id", *id);
            number(out, "timestamp-created", *first_ms);
            number(out, "timestamp-last-updated", *last_ms);
        }
    }
}
