//! The writes that store the result of a command which ran across slots, with that command's notifications.
//!
//! Only the effects of a cross-slot request hold them. They are logged, so their names and arguments are frozen.

use super::{Command, Work, key, write};
use crate::keyspace::checksum::UNANNOUNCED;
use crate::value::{ValueRef, portable};
use crate::{Args, Error, Feature, Outcome, Sink, Writer};

/// `value-store key events value`
pub(crate) const STORE: &[u8] = b"value-store";
/// `value-remove key events`
pub(crate) const REMOVE: &[u8] = b"value-remove";

/// A value takes up to this many times the bytes of its portable form.
pub(crate) const EXPANSION: usize = 4;

/// About the fewest bytes of an element in a value.
const ELEMENT_BYTES: usize = 8;

static ROWS: [(&[u8], Command); 2] = [
    (
        STORE,
        write("value-store", 4, store)
            .flags("denyoom")
            .keys(&[key(1, "OW update")])
            .work(Work::Other(|_, args| args[3].len() / ELEMENT_BYTES))
            .requires(Feature::CrossSlot)
            .internal(),
    ),
    (
        REMOVE,
        write("value-remove", 3, remove)
            .flags("fast")
            .keys(&[key(1, "RM delete")])
            .requires(Feature::CrossSlot)
            .internal(),
    ),
];

/// The events of the commands that [run on copies](super::Across::Values). Any other one is not announced.
const EVENTS: &str = "new overwritten del set rename_from rename_to copy_to pfadd sortstore sinterstore sunionstore \
    sdiffstore zinterstore zunionstore zdiffstore zrangestore geosearchstore georadiusstore";

/// It depends on the old value, which only the key's shard has.
const TYPE_CHANGED: &str = "type_changed";

/// The row with this name in the log. Clients cannot name it.
pub(super) fn row(name: &[u8]) -> Option<&'static Command> {
    ROWS.iter().find(|(own, _)| *own == name).map(|(_, row)| row)
}

/// The argument `events`.
pub(crate) fn join_events<'a>(events: impl Iterator<Item = &'a str>) -> Vec<u8> {
    events.filter(|event| *event != TYPE_CHANGED).collect::<Vec<_>>().join(" ").into_bytes()
}

fn store(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    writer.keyspace().hold(EXPANSION * args[3].len())?;
    let value = portable::import(args[3], writer.rules()).ok_or(Error::SYNTAX)?;
    writer.admit_result(args[1], value.data.content().size_at(writer.rules().level))?;
    let key = writer.key(args[1]);
    let new_type = ValueRef::of(value.form, value.data.content()).type_name();
    let changes_type = writer.get(key).is_some_and(|old| old.value.type_name() != new_type);
    writer.quietly(true, |writer| {
        writer.put_restored(key, (value.form, value.data), args[3], value.deadline_ms);
    });
    announce(writer, args, changes_type);
    out.ok();
    Ok(())
}

fn remove(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = writer.key(args[1]);
    if writer.contains(key) {
        writer.quietly(true, |writer| _ = writer.remove(key));
        announce(writer, args, false);
    }
    out.ok();
    Ok(())
}

fn announce(writer: &mut Writer<'_>, args: Args<'_>, changes_type: bool) {
    for name in args[2].split(|byte| *byte == b' ') {
        let event = EVENTS.split(' ').find(|event| event.as_bytes() == name).unwrap_or(UNANNOUNCED);
        writer.notify(event, args[1]);
        if event == "overwritten" && changes_type {
            writer.notify(TYPE_CHANGED, args[1]);
        }
    }
}
