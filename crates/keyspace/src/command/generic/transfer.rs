//! Commands that move or copy values to another key or database: RENAME, RENAMENX, COPY, MOVE, SWAPDB.
//!
//! They never copy a long value: the keys share it until one of them changes.

use super::number;
use crate::command::series;
use crate::{Args, DATABASES, Error, Outcome, Sink, Writer};

const SAME_KEY: Error = Error::new("ERR source and destination objects are the same");

pub(super) fn rename(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (from, to) = (writer.key(args[1]), writer.key(args[2]));
    if !writer.contains(from) {
        return Err(Error::NO_SUCH_KEY);
    }
    if args[1] != args[2] {
        writer.rename(from, writer.db(), to);
        series::renamed(writer, args[1], args[2])?;
    }
    out.ok();
    Ok(())
}

pub(super) fn renamenx(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let (from, to) = (writer.key(args[1]), writer.key(args[2]));
    if !writer.contains(from) {
        return Err(Error::NO_SUCH_KEY);
    }
    let free = !writer.contains(to);
    if free {
        writer.rename(from, writer.db(), to);
        series::renamed(writer, args[1], args[2])?;
    }
    out.int(i64::from(free));
    Ok(())
}

pub(super) fn copy(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let options = CopyOptions::parse(&args[3..], writer.databases())?;
    let to_db = options.db.unwrap_or(writer.db());
    if to_db == writer.db() && args[1] == args[2] {
        return Err(SAME_KEY);
    }
    let (from, to) = (writer.key(args[1]), writer.key(args[2]));
    let copied = writer.read(from).is_some()
        && (!writer.with_db(to_db, |writer| writer.contains(to)) || options.replace);
    if copied {
        // At its full size: after a restart, the keys do not share the value any more.
        let (old, new) = (writer.size_of(to_db, args[2]), writer.size_of(writer.db(), args[1]));
        writer.keyspace().admit_growth(new.saturating_sub(old))?;
        writer.copy(from, to_db, to);
    }
    out.int(i64::from(copied));
    Ok(())
}

#[derive(Default)]
struct CopyOptions {
    db: Option<u16>,
    replace: bool,
}

impl CopyOptions {
    fn parse(mut options: Args<'_>, databases: u16) -> Result<CopyOptions, Error> {
        let mut parsed = CopyOptions::default();
        while let [option, rest @ ..] = options {
            options = rest;
            match (option.to_ascii_lowercase().as_slice(), rest) {
                (b"replace", _) => parsed.replace = true,
                (b"db", [db, rest @ ..]) => {
                    parsed.db = Some(database(number::int(db)?, databases)?);
                    options = rest;
                }
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(parsed)
    }
}

fn database(number: i32, databases: u16) -> Result<u16, Error> {
    u16::try_from(number).ok().filter(|db| *db < databases).ok_or(Error::DB_OUT_OF_RANGE)
}

pub(super) fn move_to(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let to_db = database(number::int(args[2])?, writer.databases())?;
    if to_db == writer.db() {
        return Err(SAME_KEY);
    }
    let key = writer.key(args[1]);
    let moved = writer.contains(key) && !writer.with_db(to_db, |writer| writer.contains(key));
    if moved {
        writer.rename(key, to_db, key);
    }
    out.int(i64::from(moved));
    Ok(())
}

pub(in crate::command) fn swapdb(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let first = number::int(args[1]).map_err(|_| Error::new("ERR invalid first DB index"))?;
    let second = number::int(args[2]).map_err(|_| Error::new("ERR invalid second DB index"))?;
    let databases = writer.databases();
    writer.swap(database(first, databases)?, database(second, databases)?);
    out.ok();
    Ok(())
}

pub(super) fn move_refused(_: Args<'_>) -> Option<Error> {
    Some(Error::new("ERR MOVE is not allowed in cluster mode"))
}

pub(super) fn copy_refused(args: Args<'_>) -> Option<Error> {
    CopyOptions::parse(args.get(3..)?, 1).err()
}

pub(super) fn copy_leaves(args: Args<'_>, db: u16) -> Option<&'static str> {
    let target = CopyOptions::parse(args.get(3..)?, DATABASES).ok()?.db?;
    (target != db).then_some("COPY to another database")
}

/// The argument of the last DB option. No valid option has the value `DB`.
pub(super) fn copy_target(args: Args<'_>) -> std::ops::Range<usize> {
    let value = (4..args.len()).rfind(|index| args[index - 1].eq_ignore_ascii_case(b"db"));
    value.map_or(0..0, |index| index..index + 1)
}

#[cfg(test)]
mod tests {
    use crate::lookup;

    fn refused(line: &str, db: u16, databases: u16) -> Option<String> {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let refused = lookup(args[0]).unwrap().refusal_in_cluster(&args, db, databases);
        refused.map(|error| String::from_utf8(error.text().to_vec()).unwrap())
    }

    #[test]
    fn a_cluster_with_one_database_keeps_its_keys_there() {
        let copy = "ERR DB index is out of range";
        for (line, expected) in [
            ("SWAPDB x y", Some("ERR SWAPDB is not allowed in cluster mode")),
            ("MOVE k x", Some("ERR MOVE is not allowed in cluster mode")),
            ("COPY a b DB 1", Some(copy)),
            ("COPY a b REPLACE db 15", Some(copy)),
            ("COPY a b DB 0", None),
            ("COPY a b", None),
            ("COPY a b DB 16", Some("ERR DB index is out of range")),
            ("COPY a b DB 1 nonsense", Some(copy)),
            ("RENAME a b", None),
        ] {
            assert_eq!(refused(line, 0, 1).as_deref(), expected, "{line}");
        }
    }

    #[test]
    fn with_pinned_databases_a_command_stays_in_its_own() {
        for db in [0, 3] {
            for line in ["SWAPDB 0 1", "MOVE k 1", "COPY a b DB 1", "COPY a b REPLACE db 15"] {
                assert!(refused(line, db, 16).unwrap().ends_with("stays in one database"), "{line}");
            }
            assert_eq!(refused(&format!("COPY a b DB {db}"), db, 16), None);
            assert_eq!(refused("SORT k BY w_*", db, 16).is_some(), db == 0);
        }
    }
}
