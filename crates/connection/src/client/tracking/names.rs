//! Names the tracked keys of clients that may have missed changes, ahead of the null invalidation.
//!
//! Redis sends a null only for a flush, and closes the connection when it fails. So some libraries ignore the
//! null: see `adaptations::NAMED_INVALIDATIONS`.
//!
//! Contract: each key gets a message of its own. The names never disconnect a client: those that do not fit are left out.

use super::redirect::Place;
use super::{OUTBOX_BYTES, Table, invalidation};
use crate::client::Client;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The rest of the outbox is left for the null and for the messages that follow.
pub(super) const NAME_BYTES: usize = OUTBOX_BYTES / 2;

impl Table {
    /// Invalidates each key that one of these clients has read.
    pub(super) fn name_keys<'a>(&self, clients: impl Iterator<Item = &'a Arc<Client>>) {
        let mut lists: BTreeMap<_, _> = clients.map(|client| (client.id, (client, Vec::new()))).collect();
        for (key, readers) in &self.readers {
            for reader in readers {
                if let Some((_, keys)) = lists.get_mut(reader) {
                    keys.push(key.as_slice());
                }
            }
        }
        for (client, keys) in lists.into_values() {
            send_names(client, &keys);
        }
    }
}

/// The null that follows wakes the receiver, or reports a broken redirection.
fn send_names(client: &Client, keys: &[&[u8]]) {
    match client.tracked.wishes().and_then(|wishes| wishes.redirect).map(|receiver| receiver.place) {
        None => offer_names(client, keys, false),
        Some(Place::Local(receiver)) => {
            if let Some(receiver) = receiver.upgrade() {
                offer_names(&receiver, keys, true);
            }
        }
        Some(Place::Remote(receiver)) => receiver.offer(keys),
    }
}

/// Puts one message per key into an outbox, as far as they fit.
fn offer_names(receiver: &Client, keys: &[&[u8]], is_redirected: bool) {
    for key in keys {
        let message = invalidation(receiver, Some(&[key]), is_redirected);
        if !message.is_some_and(|message| receiver.outbox.offer(message.bytes(), NAME_BYTES)) {
            return;
        }
    }
}
