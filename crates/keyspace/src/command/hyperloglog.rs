//! HyperLogLogs: strings that estimate how many different elements were added.

use super::{Command, Run, key, keys, read, write};
use crate::command::Across;
use crate::{
    Args, Error, Outcome, Reader, Record, Sink, Writer,
    keyspace::database::Key,
    value::{
        Data, Encoding,
        hyperloglog::{self, Corrupt, Mark, Registers},
    },
};

pub(super) static COMMANDS: &[Command] = &[
    write("pfadd", -2, pfadd)
        .flags("denyoom fast")
        .keys(&[key(1, "RW insert")])
        .usage("key [element [element ...]]")
        .about("hyperloglog", "2.8.9", "Adds elements to a HyperLogLog"),
    read("pfcount", -2, pfcount)
        .across(Across::Values)
        .keys(&[keys(1, -1, 1, "RW access")])
        .usage("key [key ...]")
        .about("hyperloglog", "2.8.9", "Estimates the cardinality of HyperLogLogs"),
    write("pfmerge", -2, pfmerge)
        .flags("denyoom")
        .across(Across::Values)
        .keys(&[key(1, "RW access insert"), keys(2, -1, 1, "RO access")])
        .usage("destkey [sourcekey [sourcekey ...]]")
        .about("hyperloglog", "2.8.9", "Stores the union of HyperLogLogs"),
    write("pfdebug", 3, pfdebug)
        .flags("denyoom admin")
        .keys(&[key(2, "RW access")])
        .usage("subcommand key")
        .about("hyperloglog", "2.8.9", "Inspects a HyperLogLog's registers or encoding")
        .internal(),
    Command::new("pfselftest", 1, Run::Read(pfselftest))
        .flags("admin")
        .about("hyperloglog", "2.8.9", "Tests the accuracy of HyperLogLog estimates")
        .internal(),
];

impl From<Corrupt> for Error {
    fn from(_: Corrupt) -> Error {
        Error::new("INVALIDOBJ Corrupted HLL object detected")
    }
}

/// The bytes of a HyperLogLog; `None` when the key is absent.
fn of_record(record: Option<Record<'_>>) -> Result<Option<&[u8]>, Error> {
    let Some(record) = record else { return Ok(None) };
    let is_one = |string: &&[u8]| hyperloglog::is_one(string);
    let invalid = Error::new("WRONGTYPE Key is not a valid HyperLogLog string value.");
    Some(record.value.string()?).filter(is_one).ok_or(invalid).map(Some)
}

/// The bytes of a HyperLogLog for a command that may change them. As in Redis, the string becomes `raw` even if it stays the same.
fn to_be_changed<'a>(writer: &'a mut Writer<'_>, key: Key<'_>) -> Result<Option<&'a [u8]>, Error> {
    let record = writer.get(key);
    of_record(record)?;
    if record.is_some_and(|record| record.encoding() != "raw") {
        if writer.rules().follows_8_6() {
            writer.reencode(key, |_, _| Encoding::Edited);
        } else {
            writer.change(key, "unshare", &[], |_, _| Encoding::Edited);
        }
    }
    of_record(writer.get(key))
}

fn pfadd(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let key = writer.key(args[1]);
    let old = to_be_changed(writer, key)?;
    let marks: Vec<Mark> = args[2..].iter().map(|element| Mark::of(element)).collect();
    if let Some(old) = old {
        let mut changes = false;
        for mark in &marks {
            changes = changes || hyperloglog::is_below(old, *mark)?;
        }
        if !changes {
            out.int(0);
            return Ok(());
        }
    }
    // On a copy, because a later element may show that the old bytes are corrupt.
    let mut new = old.map_or_else(hyperloglog::empty, <[u8]>::to_vec);
    for mark in marks {
        hyperloglog::raise(&mut new, mark, writer.rules().limits.sparse_bytes)?;
    }
    store(writer, key, "pfadd", &args[2..], new);
    out.int(1);
    Ok(())
}

/// Replaces the bytes of a HyperLogLog whose registers have changed.
fn store(writer: &mut Writer<'_>, key: Key<'_>, event: &'static str, detail: &[&[u8]], mut new: Vec<u8>) {
    hyperloglog::outdate_estimate(&mut new);
    writer.change(key, event, detail, |data, _| {
        *data = Data::Flat(new.into());
        Encoding::Edited
    });
}

/// Unlike Redis, a read does not store the estimate.
fn pfcount(reader: &Reader<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let estimate = match &args[1..] {
        [key] => of_record(reader.get(key))?.map_or(Ok(0), hyperloglog::estimate)?,
        keys => {
            let mut registers = Registers::default();
            for key in keys {
                if let Some(bytes) = of_record(reader.get(key))? {
                    registers.merge(bytes)?;
                }
            }
            registers.estimate()
        }
    };
    out.int(estimate.cast_signed());
    Ok(())
}

fn pfmerge(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (mut registers, mut is_dense) = (Registers::default(), false);
    for name in &args[1..] {
        let key = writer.key(name);
        if let Some(bytes) = of_record(writer.get_or_notify(key))? {
            is_dense |= hyperloglog::is_dense(bytes);
            registers.merge(bytes)?;
        }
    }
    let key = writer.key(args[1]);
    let mut new = of_record(writer.get(key))?.map_or_else(hyperloglog::empty, <[u8]>::to_vec);
    if is_dense {
        hyperloglog::make_dense(&mut new)?;
    }
    for mark in registers.marks() {
        hyperloglog::raise(&mut new, mark, writer.rules().limits.sparse_bytes)?;
    }
    store(writer.named("pfadd"), key, "pfmerge", &[registers.values()], new);
    out.ok();
    Ok(())
}

fn pfdebug(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    // There is only one implementation, so the switch has no effect.
    if writer.rules().follows_8_6() && args[1].eq_ignore_ascii_case(b"simd") {
        out.simple(match args[2].to_ascii_lowercase().as_slice() {
            b"on" => "enabled",
            b"off" => "disabled",
            _ => return Err(Error::new("ERR Argument must be ON or OFF")),
        });
        return Ok(());
    }
    let key = writer.key(args[2]);
    let bytes = to_be_changed(writer, key)?.ok_or(Error::new("ERR The specified key does not exist"))?;
    let (subcommand, is_dense) = (args[1].to_ascii_lowercase(), hyperloglog::is_dense(bytes));
    match subcommand.as_slice() {
        b"getreg" | b"todense" => {
            let mut dense = bytes.to_vec();
            hyperloglog::make_dense(&mut dense)?;
            if subcommand == b"todense" {
                out.int(i64::from(!is_dense));
            } else {
                let mut registers = Registers::default();
                registers.merge(&dense)?;
                out.array(registers.values().len());
                registers.values().iter().for_each(|value| out.int(i64::from(*value)));
            }
            if !is_dense {
                writer.change(key, "pfdebug", &args[1..2], |data, _| {
                    *data = Data::Flat(dense.into());
                    Encoding::Edited
                });
            }
        }
        b"decode" if is_dense => return Err(Error::new("ERR HLL encoding is not sparse")),
        b"decode" => {
            let runs = hyperloglog::runs(bytes).map(|run| match run.value {
                0 if run.bytes == 1 => format!("z:{}", run.len),
                0 => format!("Z:{}", run.len),
                value => format!("v:{value},{}", run.len),
            });
            out.bulk(runs.collect::<Vec<_>>().join(" ").as_bytes());
        }
        b"encoding" => out.simple(if is_dense { "dense" } else { "sparse" }),
        _ => return Err(Error::quoting("ERR Unknown PFDEBUG subcommand '", args[1], "'")),
    }
    Ok(())
}

fn pfselftest(_: &Reader<'_>, _: Args<'_>, out: &mut dyn Sink) -> Outcome {
    hyperloglog::self_test().map_err(|fault| Error::owned(format!("ERR TESTFAILED {fault}")))?;
    out.ok();
    Ok(())
}
