//! Keyspace notifications: changes of keys as messages (`notify-keyspace-events`).
//!
//! The clients of a port are told what the replica behind it applies, as by a node of Redis. The names of events are Redis's; the keyspace has some of
//! its own for changes that several commands make.

use crate::client::monitor;
use crate::port::Port;
use bytes::Bytes;
use kvorum_config::EventClasses;
use kvorum_keyspace::{Effect, KeyMiss};
use kvorum_node::{Batch, Publication};
use std::fmt::Display;

/// The class of an event, and its name in Redis; `None` when Redis tells nobody.
fn event(name: &'static str) -> Option<(u8, &'static str)> {
    let class = match name {
        "flushdb" | "unflushdb" | "swapdb" | "moved-out" | "xreadgroup" | "xack" | "xclaim"
        | "xautoclaim" => return None,
        // The events of a push and a pop follow it.
        "lmove" => return None,
        _ if name.starts_with("script") || name.starts_with("func") => return None,
        "keymiss" => b'm',
        "new" => b'n',
        "expired" => b'x',
        "evicted" => b'e',
        "del" | "expire" | "persist" | "rename_from" | "rename_to" | "move_from" | "move_to" | "copy_to"
        | "restore" => b'g',
        "set" | "setrange" | "incrby" | "incrbyfloat" | "append" | "setbit" | "pfadd" | "pfmerge" => b'$',
        "sortstore" => b'l',
        _ => match name.as_bytes()[0] {
            b'l' | b'r' => b'l',
            b's' => b's',
            b'h' => b'h',
            b'z' | b'g' => b'z',
            b'x' => b't',
            b't' => b'd',
            _ => return None,
        },
    };
    Some((class, name))
}

impl Port {
    /// Sends messages about these changes to the subscribers of the port, if the setting asks for them.
    pub(super) fn announce(&self, effects: &[Effect]) {
        let classes = self.settings.notify_keyspace_events.get().0;
        let wants = |letter| EventClasses::bit(letter).is_some_and(|bit| classes & bit != 0);
        for effect in effects {
            let Some((_, name)) = event(effect.event).filter(|(class, _)| wants(*class)) else {
                continue;
            };
            let (key, name) = (Bytes::copy_from_slice(&effect.key), Bytes::from_static(name.as_bytes()));
            let channel = |kind: &str, last: &[u8]| {
                Bytes::from([format!("__key{kind}@{}__:", effect.db).as_bytes(), last].concat())
            };
            if wants(b'K') {
                self.report_own(channel("space", &key), name.clone());
            }
            if wants(b'E') {
                self.report_own(channel("event", &name), key);
            }
        }
    }

    /// Whether the setting asks for `keymiss` notifications.
    pub(crate) fn announces_misses(&self) -> bool {
        let classes = self.settings.notify_keyspace_events.get().0;
        classes != 0 && EventClasses::bit(b'm').is_some_and(|bit| classes & bit != 0)
    }

    /// Sends the notifications for a read that did not find its key.
    pub(crate) fn announce_miss(&self, KeyMiss { db, key, .. }: KeyMiss) {
        self.announce(&[Effect { db, event: "keymiss", key, author: 0 }]);
    }

    /// Shows the commands that a link has delivered to the monitors of this port.
    pub(crate) fn show_link_batch(&self, batch: &Batch, source: &dyn Display, _from_proxy: bool) {
        if !self.monitors.is_empty() {
            let lines =
                batch.commands().filter_map(|(command, db, args)| monitor::line(source, db, command, &args));
            self.notify_monitors(&lines.flatten().collect::<Vec<u8>>());
        }
    }

    fn report_own(&self, channel: Bytes, message: Bytes) {
        let publication = Publication { channel, message, sharded: false };
        self.server.channels.publish(
            &publication,
            crate::port::outbox_limit(&self.settings),
            Some(self.number),
        );
    }
}
