//! Keyspace notifications: changes of keys as messages (`notify-keyspace-events`).
//!
//! The clients of a port are told what the replica behind it applies, as by a node of Redis. The names of events are Redis's; the keyspace has some of
//! its own for changes that several commands make.

use crate::port::Port;
use bytes::Bytes;
use kvorum_config::EventClasses;
use kvorum_keyspace::command::series;
use kvorum_keyspace::{Effect, KeyMiss};
use kvorum_node::Publication;

/// The class of an event, and its name in Redis; `None` when Redis tells nobody.
fn event(name: &'static str) -> Option<(u8, &'static str)> {
    let class = match name {
        "flushdb" | "unflushdb" | "swapdb" | "moved-out" | "xreadgroup" | "xack" | "xclaim"
        | "xautoclaim" => return None,
        series::UNANNOUNCED => return None,
        // The events of a push and a pop follow it.
        "lmove" => return None,
        _ if name.starts_with("script") || name.starts_with("func") => return None,
        "keymiss" => b'm',
        "new" => b'n',
        "overwritten" => b'o',
        "type_changed" => b'c',
        "expired" => b'x',
        "evicted" => b'e',
        "del" | "expire" | "persist" | "rename_from" | "rename_to" | "move_from" | "move_to" | "copy_to"
        | "restore" => b'g',
        "set" | "setrange" | "incrby" | "incrbyfloat" | "append" | "setbit" | "pfadd" | "pfmerge" => b'$',
        "sortstore" => b'l',
        _ if name.starts_with("ts.") || name.starts_with("json.") => b'd',
        _ => match name.as_bytes()[0] {
            b'l' | b'r' => b'l',
            b's' => b's',
            b'h' => b'h',
            b'z' | b'g' => b'z',
            b'x' => b't',
            _ => return None,
        },
    };
    Some((class, name))
}

impl Port {
    /// Sends messages about these changes to the subscribers of the port, if the setting asks for them.
    pub(super) fn announce(&self, effects: &[Effect]) {
        self.for_each_notification(effects, &|publication| self.notify_subscribers(&publication));
    }

    /// Passes on the messages that the setting asks for.
    pub(super) fn for_each_notification(&self, effects: &[Effect], send: &dyn Fn(Publication)) {
        let classes = self.settings.notify_keyspace_events.get().0;
        let wants = |letter| EventClasses::bit(letter).is_some_and(|bit| classes & bit != 0);
        let id = || Some(self.server.channels.order.next_id());
        for effect in effects {
            // RedisTimeSeries sends these two as generic events.
            let as_generic = matches!(effect.event, "ts.incrby" | "ts.decrby") && wants(b'g');
            let Some((_, name)) = event(effect.event).filter(|(class, _)| as_generic || wants(*class)) else {
                continue;
            };
            let (key, name) = (Bytes::copy_from_slice(&effect.key), Bytes::from_static(name.as_bytes()));
            let channel = |kind: &str, last: &[u8]| {
                Bytes::from([format!("__key{kind}@{}__:", effect.db).as_bytes(), last].concat())
            };
            if wants(b'K') {
                send(Publication {
                    channel: channel("space", &key),
                    message: name.clone(),
                    sharded: false,
                    id: id(),
                });
            }
            if wants(b'E') {
                send(Publication {
                    channel: channel("event", &name),
                    message: key,
                    sharded: false,
                    id: id(),
                });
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
        let effects = [Effect { db, event: "keymiss", key, author: 0 }];
        self.announce(&effects);
        self.announce_to_endpoints(&effects);
    }

    /// Sends a notification to the subscribers of this port only.
    pub(super) fn notify_subscribers(&self, publication: &Publication) {
        self.server.channels.publish(
            publication,
            crate::port::outbox_limit(&self.settings),
            Some(self.number),
        );
    }
}
