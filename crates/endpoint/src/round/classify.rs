//! The slot rules of cluster mode, and which commands are signals.
//!
//! In a pinned database, the home slot stands for the slots of all keys.

use super::job::JobKind;
use super::{CROSS_SLOT, split};
use crate::Routes;
use kvorum_cluster::{CrossSlot, Mode, ShardId};
use kvorum_keyspace::command::{KeySlots, routed};
use kvorum_keyspace::{Args, Command, Error, Flags, SLOTS, Slot, cross_slot, other_database};

/// The slot of commands without keys.
pub(super) const KEYLESS_SLOT: Slot = Slot::new(0).expect("0 is a slot");

/// Whether a command gets [`CROSS_SLOT`] in cluster mode while `cross-slot` is off, whichever shards own its slots.
pub fn crosses_slots(command: &Command, db: u16, args: Args<'_>, in_multi: bool) -> bool {
    db == 0
        && !command.flags.has(Flags::PUBSUB)
        && KeySlots::of(command, args) == KeySlots::Several
        && (in_multi || !split::is_splittable(command, args))
}

/// Whether a command inside a transaction or script reaches another database than `db`.
#[inline]
pub fn leaves_database(command: &Command, db: u16, args: Args<'_>) -> bool {
    let is_other =
        |index: &&[u8]| kvorum_keyspace::command::integer(index).is_ok_and(|index| index != i64::from(db));
    command.flushes_all_databases() || command.name == "select" && args.get(1).is_some_and(is_other)
}

/// Whether a command reads or changes the scripts or libraries of all shards.
#[inline]
pub fn manages_scripts(command: &Command) -> bool {
    command.is_scripting() && JobKind::of(command).is_some_and(|kind| kind != JobKind::Kill)
}

/// Checks a keyspace command that is to be queued in a transaction.
pub fn check_queued(routes: &Routes, command: &Command, db: u16, args: Args<'_>) -> Result<(), Error> {
    if routes.mode != Mode::Cluster {
        return Ok(());
    }
    if db == 0 && routes.cross_slot != CrossSlot::No && cross_slot::needs_coordinator(command, args) {
        return Ok(());
    }
    if crosses_slots(command, db, args, true) {
        return if routes.cross_slot == CrossSlot::No {
            Err(CROSS_SLOT)
        } else {
            cross_slot::check(command, args)
        };
    }
    check_cluster_mode(routes, command, db, args)?;
    if db != 0 && JobKind::of(command) == Some(JobKind::FlushAll) {
        return Err(other_database("FLUSHALL in a transaction"));
    }
    if needs_all_slots(command, db) && !has_one_owner(routes) {
        return Err(rejection(routes, command, db, routed::SPANS_SHARDS));
    }
    Ok(())
}

/// See [`cross_slot::rejection`].
pub(super) fn rejection(routes: &Routes, command: &Command, db: u16, error: Error) -> Error {
    cross_slot::rejection(command, error, db == 0 && routes.cross_slot != CrossSlot::No)
}

/// Rejects what an endpoint does not run in cluster mode, apart from CROSSSLOT.
pub(super) fn check_cluster_mode(
    routes: &Routes,
    command: &Command,
    db: u16,
    args: Args<'_>,
) -> Result<(), Error> {
    // The digest covers all databases of one shard. The other subcommands stay in their database.
    if command.name.starts_with("debug|") && (db == 0 || command.name == "debug|digest") {
        return Err(Error::new("ERR DEBUG is not allowed on the endpoint in cluster mode; use a data port"));
    }
    let refusal = command.refusal_in_cluster(args, db, routes.databases);
    refusal.map_or(Ok(()), Err)
}

/// Whether a command in a transaction would have a partial result on one of several shards. Other shards find
/// a script that only one has loaded.
pub(super) fn needs_all_slots(command: &Command, db: u16) -> bool {
    db == 0 && routed::covers_all_keys(command)
        || JobKind::in_database(command, db).is_some_and(|kind| kind != JobKind::LoadScript)
}

/// The shard for a part. In standalone mode, parts have no slot.
#[inline]
pub(super) fn owner(routes: &Routes, slot: Option<Slot>) -> Option<ShardId> {
    match slot {
        Some(slot) => routes.shard_of(slot),
        None => routes.shards().first().map(|(shard, _)| *shard),
    }
}

/// Whether one shard owns all slots.
pub(super) fn has_one_owner(routes: &Routes) -> bool {
    routes.shards().iter().any(|(_, slots)| slots.len() == usize::from(SLOTS))
}

/// Whether a command may wait, or has a reply that only its leader can compute.
#[inline]
pub(super) fn needs_wave(command: &Command) -> bool {
    [Flags::BLOCKING, Flags::SEARCHES, Flags::WALKS_KEYS, Flags::ADMIN]
        .into_iter()
        .any(|flag| command.flags.has(flag))
}

/// Below level 5: whether a command typically wakes another client, which may then read what this one wrote before.
pub(super) fn is_signal(command: &Command) -> bool {
    matches!(
        command.name,
        "lpush"
            | "rpush"
            | "lpushx"
            | "rpushx"
            | "lmove"
            | "rpoplpush"
            | "blmove"
            | "brpoplpush"
            | "xadd"
            | "zadd"
    )
}
