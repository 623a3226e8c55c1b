//! The keys of a master that have changed, from its keyspace notifications.
//!
//! Notifications are lost with their connection, and the set of keys is bounded. In both cases all keys count as changed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::Threads;
use super::source::Source;
use crate::error::{Context, Result, ServerError, SourceError};
use crate::format::number;
use crate::import::progress::Gauge;
use crate::net::connection::{Connection, TIMEOUT};
use crate::net::retry::Retry;
use crate::report::warn;

/// Most memory of the changed keys of all masters.
const MAX_BYTES: usize = 32 << 20;
/// The memory that a key takes in the set, beside its bytes.
const KEY_BYTES: usize = 80;
const PING_INTERVAL: Duration = Duration::from_millis(40);

pub(super) struct Changes {
    pending: Mutex<Pending>,
    most_bytes: usize,
}

/// The work that has come up since it was last taken.
#[derive(Default)]
pub(super) struct Pending {
    /// Keys with their databases.
    pub(super) keys: BTreeSet<(u32, Vec<u8>)>,
    pub(super) needs_all_keys: bool,
    pub(super) needs_functions: bool,
    /// Every change before this time is in this work or in earlier work.
    pub(super) complete_at: Option<Instant>,
    bytes: usize,
}

impl Changes {
    /// Subscribes to a master's notifications. All keys count as changed at first.
    pub(super) fn listen(
        source: &Arc<Source>,
        master: usize,
        gauge: &Arc<Gauge>,
        threads: &Arc<Threads>,
    ) -> Result<Arc<Changes>> {
        check_setting(&mut source.connect(master)?)?;
        let changes =
            Arc::new(Changes { pending: Mutex::default(), most_bytes: MAX_BYTES / source.masters() });
        let mut first = Some(changes.subscribe(source, master)?);
        let (source, gauge, listener) = (Arc::clone(source), Arc::clone(gauge), Arc::clone(&changes));
        threads.spawn(move |threads| {
            let mut retry = Retry::default();
            while !threads.is_stopping() {
                let connection = first.take().map_or_else(|| listener.subscribe(&source, master), Ok);
                let outcome = connection.and_then(|mut connection| {
                    retry = Retry::default();
                    let received = listener.receive(&mut connection, &gauge, threads);
                    received.on_server("reading keyspace notifications", &connection.address)
                });
                outcome.or_else(|error| retry.after(error))?;
            }
            Ok(())
        });
        Ok(changes)
    }

    pub(super) fn add(&self, db: u32, key: &[u8]) {
        let mut pending = self.pending.lock();
        if !pending.needs_all_keys && pending.keys.insert((db, key.to_vec())) {
            pending.bytes += key.len() + KEY_BYTES;
        }
        if pending.bytes > self.most_bytes {
            *pending = Pending { needs_all_keys: true, ..Pending::default() };
        }
    }

    pub(super) fn add_all_keys(&self) {
        self.pending.lock().needs_all_keys = true;
    }

    /// Functions change without a notification.
    pub(super) fn add_functions(&self) {
        self.pending.lock().needs_functions = true;
    }

    pub(super) fn take(&self) -> Pending {
        std::mem::take(&mut self.pending.lock())
    }

    /// Takes the single keys if they fill a quarter of their memory.
    pub(super) fn take_many_keys(&self) -> BTreeSet<(u32, Vec<u8>)> {
        let mut pending = self.pending.lock();
        if pending.bytes < self.most_bytes / 4 {
            return BTreeSet::new();
        }
        pending.bytes = 0;
        std::mem::take(&mut pending.keys)
    }

    fn subscribe(&self, source: &Source, master: usize) -> Result<Connection> {
        let mut connection = source.connect(master)?;
        connection.call(&["PSUBSCRIBE", "__key*@*__:*"])?;
        self.add_all_keys();
        Ok(connection)
    }

    /// The answer to a PING follows the notifications of all earlier writes.
    fn receive(&self, connection: &mut Connection, gauge: &Gauge, threads: &Threads) -> Result<()> {
        let (mut pinged, mut is_answered) = (Instant::now(), true);
        while !threads.is_stopping() {
            if is_answered && pinged.elapsed() >= PING_INTERVAL {
                (pinged, is_answered) = (Instant::now(), false);
                connection.client.queue(&["PING"]);
            }
            if !connection.client.wait_for_input(PING_INTERVAL)? {
                if pinged.elapsed() >= TIMEOUT {
                    return Err(ServerError::Silent(TIMEOUT).into());
                }
                continue;
            }
            let message = connection.client.read_reply()?;
            if message.element(0).bytes() != b"pmessage" {
                self.pending.lock().complete_at = Some(pinged);
                is_answered = true;
            } else if let Some((db, key, event)) =
                notification(message.element(2).bytes(), message.element(3).bytes())
            {
                let may_be_expiry = matches!(event, b"del" | b"expired" | b"hexpired" | b"evicted");
                gauge.writes.add((!may_be_expiry).into());
                self.add(db, key);
            }
        }
        Ok(())
    }
}

/// The database, key and event of a message, in either form of notification.
fn notification<'a>(channel: &'a [u8], message: &'a [u8]) -> Option<(u32, &'a [u8], &'a [u8])> {
    let (form, rest) = channel.split_at_checked("__keyspace@".len())?;
    let (digits, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'_')?);
    let (db, name) = (number(digits)?, rest.strip_prefix(b"__:")?);
    match form {
        b"__keyspace@" => Some((db, name, message)),
        b"__keyevent@" => Some((db, message, name)),
        _ => None,
    }
}

/// The importer changes no setting of the source.
fn check_setting(connection: &mut Connection) -> Result<()> {
    const SETTING: &str = "notify-keyspace-events";
    let reply = match connection.call(&["CONFIG", "GET", SETTING]) {
        Err(error) if error.is_permanent_rejection() => None,
        reply => Some(reply?).filter(|reply| reply.elements().len() == 2),
    };
    let address = &connection.address;
    let Some(flags) = reply.map(|reply| reply.element(1).text()) else {
        warn(format_args!(
            "cannot read {SETTING} on {address}; unless it includes E and A, changes are detected only by \
             the comparison at cutover"
        ));
        return Ok(());
    };
    if !flags.contains('A') || !flags.contains(['E', 'K']) {
        return Err(SourceError::NotificationsDisabled { address: address.clone(), flags }.into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_of_notification_name_the_key() {
        let expected = Some((12, &b"a__:b"[..], &b"set"[..]));
        assert_eq!(notification(b"__keyspace@12__:a__:b", b"set"), expected);
        assert_eq!(notification(b"__keyevent@12__:set", b"a__:b"), expected);
        assert_eq!(notification(b"__keyboard@12__:a", b"set"), None);
    }

    #[test]
    fn too_many_keys_become_all_keys() {
        let changes = Changes { pending: Mutex::default(), most_bytes: 1000 };
        (0..100).for_each(|_| changes.add(0, b"same"));
        assert_eq!(changes.take().keys.len(), 1);
        (0..100).for_each(|key| changes.add(0, &[key]));
        let pending = changes.take();
        assert!(pending.needs_all_keys && pending.keys.is_empty());
    }
}
