//! The keys of a master that have changed, from its keyspace notifications or its replication stream.
//!
//! Notifications are lost with their connection, and the set of keys is bounded. In both cases all keys count as changed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::source::Source;
use super::{Migration, Threads};
use crate::error::{Context, Error, Result, ServerError, SourceError};
use crate::format::number;
use crate::net::connection::{Connection, TIMEOUT};
use crate::net::retry::Retry;
use crate::report::warn;

/// Most memory of the changed keys of all masters.
const MAX_BYTES: usize = 32 << 20;
/// The memory that a key takes in the set, beside its bytes.
const KEY_BYTES: usize = 80;
const PING_INTERVAL: Duration = Duration::from_millis(40);

#[derive(Default)]
pub(super) struct Changes {
    /// Whether notifications may be disabled, for all that the source shows.
    pub(super) is_unverified: bool,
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
    /// An empty set for one of this many masters.
    pub(super) fn new(masters: usize) -> Arc<Changes> {
        Arc::new(Changes { most_bytes: MAX_BYTES / masters, ..Changes::default() })
    }

    /// Subscribes to a master's notifications. All keys count as changed at first.
    pub(super) fn listen(migration: &Arc<Migration>, master: usize) -> Result<Arc<Changes>> {
        let source = &migration.source;
        let is_unverified = match verify_setting(&mut source.connect(master)?) {
            Err(Error::Source(SourceError::NotificationsDisabled { .. }))
                if !migration.needs_notifications =>
            {
                true
            }
            is_verified => !is_verified?,
        };
        let changes = Arc::new(Changes {
            is_unverified,
            most_bytes: MAX_BYTES / source.masters(),
            ..Changes::default()
        });
        let mut first = Some(changes.subscribe(source, master)?);
        let shared = Arc::clone(migration);
        let listener = Arc::clone(&changes);
        migration.receivers.spawn(move |threads| {
            let mut retry = Retry::default();
            while !threads.is_stopping() {
                let connection = first.take().map_or_else(|| listener.subscribe(&shared.source, master), Ok);
                let outcome = connection.and_then(|mut connection| {
                    retry = Retry::default();
                    let received = listener.receive(&mut connection, &shared, master, threads);
                    received.on_server("reading keyspace notifications", &connection.address)
                });
                if let Err(error) = outcome {
                    retry.after(error)?;
                    shared.source.require_identity(master)?;
                }
            }
            Ok(())
        });
        Ok(changes)
    }

    /// Declares that every change before this time has been added.
    pub(super) fn complete_until(&self, at: Instant) {
        self.pending.lock().complete_at = Some(at);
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
        let connection = subscription(source, master)?;
        self.add_all_keys();
        Ok(connection)
    }

    /// The answer to a PING follows the notifications of all earlier writes.
    fn receive(
        &self,
        connection: &mut Connection,
        migration: &Migration,
        master: usize,
        threads: &Threads,
    ) -> Result<()> {
        let (mut pinged, mut is_answered) = (Instant::now(), true);
        let mut successor = None;
        let mut expiring_hash: Option<Vec<u8>> = None;
        while !threads.is_stopping() {
            if is_answered && pinged.elapsed() >= PING_INTERVAL {
                migration.source.check_address(master, connection)?;
                // A subscriber cannot send AUTH. Its successor subscribes before its last PING, so nothing is missed.
                if connection.has_outdated_login() {
                    successor = Some(subscription(&migration.source, master)?);
                }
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
                self.complete_until(pinged);
                is_answered = true;
                if let Some(successor) = successor.take() {
                    *connection = successor;
                }
            } else if let Some((db, key, event)) =
                notification(message.element(2).bytes(), message.element(3).bytes())
                && migration.router.selection().contains(db, key)
            {
                match event {
                    b"keymiss" => continue,
                    b"expired" | b"hexpired" | b"evicted" => {}
                    // A hash is deleted with its last field.
                    b"del" if expiring_hash.as_deref() == Some(key) => {}
                    // A replica reports its master's expirations as deletions.
                    b"del" => _ = migration.deletions.observe(db, &[b"DEL", key])?,
                    _ => migration.progress.gauges[master].writes.add(1),
                }
                if event != b"del" {
                    expiring_hash = (event == b"hexpired").then(|| key.to_vec());
                }
                self.add(db, key);
            }
        }
        Ok(())
    }
}

fn subscription(source: &Source, master: usize) -> Result<Connection> {
    let mut connection = source.connect(master)?;
    connection.call(&["PSUBSCRIBE", "__key*@*__:*"])?;
    Ok(connection)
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

/// Returns false if the source hides the setting. The importer never changes it.
fn verify_setting(connection: &mut Connection) -> Result<bool> {
    const SETTING: &str = "notify-keyspace-events";
    let reply =
        connection.call_if_allowed(&["CONFIG", "GET", SETTING])?.filter(|reply| reply.elements().len() == 2);
    let address = &connection.address;
    let Some(flags) = reply.map(|reply| reply.element(1).text()) else {
        warn(format_args!(
            "cannot read {SETTING} on {address}; unless it includes E and A, changes are detected only by \
             the comparison at cutover"
        ));
        return Ok(false);
    };
    if !flags.contains('A') || !flags.contains(['E', 'K']) {
        return Err(SourceError::NotificationsDisabled { address: address.clone(), flags }.into());
    }
    Ok(true)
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
        let changes = Changes { most_bytes: 1000, ..Changes::default() };
        (0..100).for_each(|_| changes.add(0, b"same"));
        assert_eq!(changes.take().keys.len(), 1);
        (0..100).for_each(|key| changes.add(0, &[key]));
        let pending = changes.take();
        assert!(pending.needs_all_keys && pending.keys.is_empty());
    }
}
