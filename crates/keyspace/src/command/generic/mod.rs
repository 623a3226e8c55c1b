//! Commands on keys of any type.

mod cluster_scan;
mod dump;
mod object;
mod scan;
mod sort;
mod transfer;

use super::expiry::Origin;
use super::{
    Command, Run, Work,
    expiry::{Conditions, Expiry},
    key, keys, number, read, unknown, write,
};
use crate::command::{Across, Merge};
use crate::{Args, Outcome, Reader, Record, Sink, Writer};
pub(crate) use cluster_scan::pattern_slot;
pub(crate) use scan::SlotScan;
pub use scan::cursor_slot;
pub(super) use scan::{Scanned, keys_in, scan_elements, scan_in};
pub(crate) use sort::reads_patterns;
pub(super) use transfer::swapdb;

pub(super) static COMMANDS: &[Command] =
    &[
        write("del", -2, del)
            .flags("split_write")
            .across(Across::EachKey(Merge::Sum))
            .keys(&[keys(1, -1, 1, "RM delete")])
            .tips("request_policy:multi_shard response_policy:agg_sum").work(Work::Constant)
            .usage("key [key ...]")
            .about("generic", "1.0.0", "Deletes keys"),
        write("unlink", -2, unlink)
            .flags("fast split_write")
            .across(Across::EachKey(Merge::Sum))
            .keys(&[keys(1, -1, 1, "RM delete")])
            .tips("request_policy:multi_shard response_policy:agg_sum")
            .usage("key [key ...]")
            .about("generic", "4.0.0", "Deletes keys and frees their memory later"),
        read("exists", -2, exists)
            .flags("fast")
            .across(Across::EachKey(Merge::Sum))
            .keys(&[keys(1, -1, 1, "RO")])
            .tips("request_policy:multi_shard response_policy:agg_sum")
            .usage("key [key ...]")
            .about("generic", "1.0.0", "Counts the given keys that exist"),
        read("touch", -2, touch)
            .flags("fast")
            .across(Across::EachKey(Merge::Sum))
            .keys(&[keys(1, -1, 1, "RO")])
            .tips("request_policy:multi_shard response_policy:agg_sum")
            .usage("key [key ...]")
            .about("generic", "3.2.1", "Updates the access time of keys"),
        write("expire", -3, expire)
            .flags("fast")
            .keys(&[key(1, "RW update")])
            .usage("key seconds [NX | XX | GT | LT]")
            .about("generic", "1.0.0", "Sets a key's TTL in seconds"),
        write("pexpire", -3, pexpire)
            .flags("fast")
            .keys(&[key(1, "RW update")])
            .usage("key milliseconds [NX | XX | GT | LT]")
            .about("generic", "2.6.0", "Sets a key's TTL in milliseconds"),
        write("expireat", -3, expireat)
            .flags("fast")
            .keys(&[key(1, "RW update")])
            .usage("key unix-time-seconds [NX | XX | GT | LT]")
            .about("generic", "1.2.0", "Expires a key at a Unix time in seconds"),
        write("pexpireat", -3, pexpireat)
            .flags("fast")
            .keys(&[key(1, "RW update")])
            .usage("key unix-time-milliseconds [NX | XX | GT | LT]")
            .about("generic", "2.6.0", "Expires a key at a Unix time in milliseconds"),
        read("ttl", 2, ttl)
            .flags("fast")
            .keys(&[key(1, "RO access")])
            .tips("nondeterministic_output")
            .usage("key")
            .about("generic", "1.0.0", "Returns a key's TTL in seconds"),
        read("pttl", 2, pttl)
            .flags("fast")
            .keys(&[key(1, "RO access")])
            .tips("nondeterministic_output")
            .usage("key")
            .about("generic", "2.6.0", "Returns a key's TTL in milliseconds"),
        read("expiretime", 2, expiretime).flags("fast").keys(&[key(1, "RO access")]).usage("key").about(
            "generic",
            "7.0.0",
            "Returns when a key expires, in Unix seconds",
        ),
        read("pexpiretime", 2, pexpiretime).flags("fast").keys(&[key(1, "RO access")]).usage("key").about(
            "generic",
            "7.0.0",
            "Returns when a key expires, in Unix milliseconds",
        ),
        write("persist", 2, persist).flags("fast").keys(&[key(1, "RW update")]).usage("key").about(
            "generic",
            "2.2.0",
            "Removes a key's TTL",
        ),
        read("type", 2, type_of).flags("fast").keys(&[key(1, "RO")]).usage("key").about(
            "generic",
            "1.0.0",
            "Returns a key's data type",
        ),
        write("rename", 3, transfer::rename)
            .across(Across::Values)
            .keys(&[key(1, "RW access delete"), key(2, "OW update")]).work(Work::Constant)
            .usage("key newkey")
            .about("generic", "1.0.0", "Changes a key's name"),
        write("renamenx", 3, transfer::renamenx)
            .flags("fast")
            .across(Across::Values)
            .keys(&[key(1, "RW access delete"), key(2, "OW insert")])
            .usage("key newkey")
            .about("generic", "1.0.0", "Renames a key unless the new name exists"),
        write("copy", -3, transfer::copy)
            .flags("denyoom")
            .across(Across::Values)
            .keys(&[key(1, "RO access"), key(2, "OW update")])
            .refused_in_cluster(transfer::copy_refused).leaves_database(transfer::copy_leaves).work(Work::Constant)
            .database_arguments(transfer::copy_target)
            .usage("source destination [DB destination-db] [REPLACE]")
            .about("generic", "6.2.0", "Copies a value to another key"),
        write("move", 3, transfer::move_to)
            .flags("fast")
            .keys(&[key(1, "RW access update")])
            .refused_in_cluster(transfer::move_refused)
            .leaves_database(|_, _| Some("MOVE"))
            .database_arguments(|_| 2..3)
            .usage("key db")
            .about("generic", "1.0.0", "Transfers a key between databases"),
        read("dump", 2, dump::dump)
            .keys(&[key(1, "RO access")])
            .tips("nondeterministic_output")
            .usage("key")
            .about("generic", "2.6.0", "Serializes a value for RESTORE"),
        write("restore", -4, dump::restore).flags("denyoom payload")
            .keys(&[key(1, "OW update")])
            .categories("dangerous keyspace").work(Work::Other(|_, args| args[3].len() / 4))
            .usage("key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]")
            .about("generic", "2.6.0", "Creates a key from a DUMP payload"),
        write("restore-asking", -4, dump::restore).flags("denyoom asking payload")
            .keys(&[key(1, "OW update")])
            .categories("dangerous keyspace")
            .internal().work(Work::Other(|_, args| args[3].len() / 4))
            .usage("key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]")
            .about("server", "3.0.0", "Creates a key from a DUMP payload sent by MIGRATE"),
        write("restore-chunks", 3, dump::restore_chunks).flags("denyoom")
            .requires(crate::Feature::ModuleTypes)
            .keys(&[key(1, "RW update")])
            .categories("dangerous keyspace")
            .internal()
            .usage("key type")
            .about("server", "8.0.0", "Converts a list of backup chunks to a JSON or probabilistic value"),
        read("keys", 2, scan::keys)
            .flags("all_keys walks_keys")
            .categories("dangerous keyspace")
            .tips("request_policy:all_shards nondeterministic_output_order")
            .work(Work::LONG)
            .usage("pattern")
            .about("generic", "1.0.0", "Lists the keys that match a pattern"),
        read("randomkey", 1, scan::randomkey)
            .flags("all_keys walks_keys")
            .work(Work::EXPIRED_KEYS)
            .tips("request_policy:all_shards response_policy:special nondeterministic_output")
            .about("generic", "1.0.0", "Picks a random key"),
        read("scan", -2, scan::scan)
            .flags("all_keys")
            .tips("nondeterministic_output request_policy:special response_policy:special").work(Work::SCANNED_KEYS)
            .usage("cursor [MATCH pattern] [COUNT count] [TYPE type]")
            .about("generic", "2.8.0", "Scans the keys with a cursor"),
        cluster_scan::CLUSTERSCAN,
        object::OBJECT,
    write("sort", -2, sort::sort).flags("denyoom movablekeys sorts").across(Across::Values).keys(&[key(1, "RO access"), unknown("RO access"), unknown("OW update")]).categories("set sortedset list dangerous").refused_in_cluster(sort::refused).key_in_options(sort::destination).reads_as(sort::reads_as).usage("key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA] [STORE destination]").about("generic", "1.0.0", "Orders a collection by its values or by other keys"),
    read("sort_ro", -2, sort::sort_ro).flags("movablekeys sorts").keys(&[key(1, "RO access"), unknown("RO access")]).categories("set sortedset list dangerous").refused_in_cluster(sort::refused).usage("key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC | DESC] [ALPHA]").about("generic", "7.0.0", "Sorts a list, set or sorted set, read-only"),
    ];

fn del(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let mut removed = 0;
    for key in &args[1..] {
        let key = writer.key(key);
        removed += i64::from(writer.remove(key));
    }
    out.int(removed);
    Ok(())
}

fn unlink(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    del(writer, args, out)
}

fn exists(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let found = args[1..].iter().filter(|key| reader.look(key).is_some()).count();
    out.count(found);
    Ok(())
}

fn touch(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let found = args[1..].iter().filter(|key| reader.touch(key).is_some()).count();
    out.count(found);
    Ok(())
}

fn expire(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    expire_by(writer, args, Expiry::SECONDS, "expire", out)
}

fn pexpire(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    expire_by(writer, args, Expiry::MILLISECONDS, "pexpire", out)
}

fn expireat(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    expire_by(writer, args, Expiry::AT_SECONDS, "expireat", out)
}

fn pexpireat(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    expire_by(writer, args, Expiry::AT_MILLISECONDS, "pexpireat", out)
}

fn expire_by(
    writer: &mut Writer<'_>,
    args: Args<'_>,
    expiry: Expiry,
    command: &str,
    out: &mut dyn Sink,
) -> Outcome {
    let conditions = Conditions::parse(&args[3..])?;
    let deadline = expiry.deadline(args[2], Origin::of(writer), command)?;
    let key = writer.key(args[1]);
    let is_allowed = args[3..].is_empty()
        || writer.get(key).is_some_and(|record| conditions.allow(record.deadline_ms, deadline));
    // A deadline before the epoch has passed like any other past one.
    let set = is_allowed && writer.set_deadline(key, Some(u64::try_from(deadline).unwrap_or(0)));
    out.int(i64::from(set));
    Ok(())
}

fn ttl(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    out.int(time_of(reader, args[1], |deadline| (deadline.saturating_sub(reader.now_ms()) + 500) / 1000));
    Ok(())
}

fn pttl(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    out.int(time_of(reader, args[1], |deadline| deadline.saturating_sub(reader.now_ms())));
    Ok(())
}

fn expiretime(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    out.int(time_of(reader, args[1], |deadline| {
        (reader.keyspace().clock_offset().to_wall(deadline) + 500) / 1000
    }));
    Ok(())
}

fn pexpiretime(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    out.int(time_of(reader, args[1], |deadline| reader.keyspace().clock_offset().to_wall(deadline)));
    Ok(())
}

/// The deadline of a key, converted by `shown`; -1 for a key without a deadline, -2 when the key does not
/// exist.
fn time_of(reader: &Reader<'_>, key: &[u8], shown: impl Fn(u64) -> u64) -> i64 {
    match reader.look(key) {
        None => -2,
        Some(Record { deadline_ms: None, .. }) => -1,
        Some(Record { deadline_ms: Some(deadline), .. }) => {
            i64::try_from(shown(deadline)).unwrap_or(i64::MAX)
        }
    }
}

fn persist(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = writer.key(args[1]);
    let expiring = writer.get(key).is_some_and(|record| record.deadline_ms.is_some());
    if expiring {
        writer.set_deadline(key, None);
    }
    out.int(i64::from(expiring));
    Ok(())
}

fn type_of(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    out.simple(reader.look(args[1]).map_or("none", |record| record.value.type_name()));
    Ok(())
}
