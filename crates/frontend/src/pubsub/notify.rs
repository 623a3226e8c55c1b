//! Keyspace notifications: changes of keys as messages (`notify-keyspace-events`).
//!
//! The clients of a port are told what the replica behind it applies, as by a node of Redis. The names of events are Redis's; the keyspace has some of
//! its own for changes that several commands make.

use bytes::Bytes;
use kvorum_config::{EventClasses, Settings};
use kvorum_connection::port::Port;
use kvorum_keyspace::Effect;
use kvorum_keyspace::command::series;
use kvorum_replica::Publication;

/// The class of an event, and its name in Redis; `None` when Redis tells nobody.
fn event(name: &'static str) -> Option<(u8, &'static str)> {
    let class = match name {
        "flushdb" | "flushall" | "unflushdb" | "swapdb" | "moved-out" | "xreadgroup" | "xack" | "xclaim"
        | "xautoclaim" => return None,
        "bitfield" | series::UNANNOUNCED => return None,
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

fn wants(settings: &Settings, letter: u8) -> bool {
    EventClasses::bit(letter).is_some_and(|bit| settings.notify_keyspace_events.get().0 & bit != 0)
}

/// The name of a change in Redis, if the setting asks for its class.
fn announced_name(settings: &Settings, effect: &Effect) -> Option<&'static str> {
    // RedisTimeSeries sends these two as generic events.
    let as_generic = matches!(effect.event, "ts.incrby" | "ts.decrby") && wants(settings, b'g');
    event(effect.event).filter(|(class, _)| as_generic || wants(settings, *class)).map(|(_, name)| name)
}

pub(crate) fn is_announced(settings: &Settings, effect: &Effect) -> bool {
    announced_name(settings, effect).is_some()
}

/// Passes on the messages that the setting asks for: number 0 on the key's channel, and 1 on the event's.
pub(crate) fn for_each_notification(settings: &Settings, effect: &Effect, send: impl Fn(u64, Publication)) {
    let Some(name) = announced_name(settings, effect) else { return };
    let key = Bytes::copy_from_slice(&effect.key);
    let name = Bytes::from_static(name.as_bytes());
    for (number, letter, kind, last, message) in
        [(0, b'K', "space", &key, &name), (1, b'E', "event", &name, &key)]
    {
        if wants(settings, letter) {
            let channel = [format!("__key{kind}@{}__:", effect.db).as_bytes(), last].concat().into();
            send(number, Publication { channel, message: message.clone(), ..Publication::default() });
        }
    }
}

/// Sends messages about these changes to the subscribers of the port, if the setting asks for them.
pub(crate) fn announce(port: &Port, effects: &[Effect]) {
    if port.clients.is_empty() {
        return;
    }
    for effect in effects {
        for_each_notification(&port.settings, effect, |_, publication| {
            port.server.channels.deliver(&publication, &port.settings, Some(port.number));
        });
    }
}
