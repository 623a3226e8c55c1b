//! `kvorum export`: the data and functions of all shards, as one RDB file.
//!
//! Each shard's leader sends a snapshot after SYNC. They are asked at the same time, but the snapshots are no consistent cut across shards.
//! Contract: the file appears under its name only when it is complete and on the disk.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::File;
use std::io::{BufWriter, Seek};
use std::path::{Path, PathBuf};

use crate::destination::{Leader, Target};
use crate::error::{Context, Error, FileError, Result, SourceError, TransferError};
use crate::format::CRC;
use crate::format::input::Input;
use crate::format::rdb::{self, Record};
use crate::format::value::{Value, Values};
use crate::net::access::{Address, KvorumArgs};
use crate::net::slots::Slots;
use crate::net::snapshot;
use crate::report::{counted, quoted, say, warn};

/// The version of RDB that Redis 7.0 writes.
const VERSION_7_0: u16 = 10;

/// Arguments of `kvorum export`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Kvorum client address, or a comma-separated list to try in order
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    from: Vec<Address>,
    /// Output RDB file
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Overwrite the file if it exists
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    credentials: KvorumArgs,
}

/// Writes the file.
///
/// # Errors
/// When the file exists, a shard stays out of reach, or the disk fails. No file is left behind then.
pub fn run(args: &Args) -> Result<(), TransferError> {
    export(args).map_err(TransferError)
}

fn export(args: &Args) -> Result<()> {
    let exists = args.to.symlink_metadata().is_ok();
    if exists && !args.replace {
        return Err(FileError::Exists).in_file(&args.to);
    }
    if exists && !args.to.is_file() {
        return Err(FileError::NotRegular).in_file(&args.to);
    }
    let dir = args.to.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let unfinished = tempfile::Builder::new().prefix(".kvorum-export-").tempfile_in(dir);
    let unfinished = unfinished.in_file(&args.to)?;

    let target = Target::discover(&args.from, args.credentials.load()?)?;
    let parts = std::thread::scope(|scope| {
        let threads: Vec<_> =
            target.leaders().into_iter().map(|leader| scope.spawn(|| download(leader, dir))).collect();
        let joined = threads.into_iter().map(|thread| thread.join().map_err(|_| Error::Panicked)?);
        joined.collect::<Result<Vec<_>>>()
    })?;
    for mut leader in target.leaders() {
        let now = leader.run(Slots::read)?.fingerprint();
        if now != target.slots.fingerprint() {
            return Err(SourceError::SlotMigration.into());
        }
    }
    let merged = merge(parts, unfinished.as_file()).in_file(&args.to)?;

    let publish = || {
        unfinished.as_file().sync_all()?;
        if args.replace { unfinished.persist(&args.to) } else { unfinished.persist_noclobber(&args.to) }?;
        File::open(dir)?.sync_all()
    };
    publish().in_file(&args.to)?;
    let (keys, libraries) = (counted(merged.keys, "key"), counted(merged.libraries, "library"));
    say(format_args!("Wrote {keys} and {libraries} to {}.", args.to.display()));
    if merged.left_out > 0 {
        say(format_args!(
            "Skipped {}, listed above. Use `kvorum backup` for a complete copy.",
            counted(merged.left_out, "key")
        ));
    }
    say(match merged.version {
        VERSION_7_0 => "The file uses the Redis 7.0 format.".to_owned(),
        12 => "The file uses the Redis 7.4 format because some hash fields have a TTL. \
               Earlier versions cannot load it."
            .to_owned(),
        version => format!("The file uses RDB version {version}, which Redis 7.0 cannot load."),
    });
    Ok(())
}

/// The snapshot of a shard, in a file without a name.
fn download(mut leader: Leader, dir: &Path) -> Result<File> {
    let mut file = tempfile::tempfile_in(dir).in_file(dir)?;
    leader.run(|connection| {
        file.set_len(0).and_then(|()| file.rewind()).map_err(FileError::SnapshotWrite)?;
        snapshot::announce(connection, "capa", "eof")?;
        snapshot::announce(connection, "rdb-only", "1")?;
        connection.client.queue(&["SYNC"]);
        snapshot::receive(connection, &file, drop).on_server("SYNC", &connection.address)
    })?;
    Ok(file)
}

struct Merged {
    version: u16,
    keys: u64,
    libraries: u64,
    left_out: u64,
}

fn merge(parts: Vec<File>, out: &File) -> Result<Merged> {
    let mut merged = Merged { version: VERSION_7_0, keys: 0, libraries: 0, left_out: 0 };
    for mut part in &parts {
        part.rewind()?;
        merged.version = merged.version.max(rdb::Reader::open(&mut Input::new(part), Values::Skip)?.version);
    }
    if merged.version == rdb::OF_VALKEY {
        return Err(SourceError::NotKvorum.into());
    }
    let mut writer = rdb::Writer::open(BufWriter::with_capacity(1 << 20, out), merged.version)?;
    let mut libraries = HashMap::new();
    for (shard, mut part) in parts.into_iter().enumerate() {
        let in_snapshot = |cause| Error::InSnapshot { shard, cause };
        part.rewind()?;
        let mut input = Input::with_checksum(part);
        let mut reader = rdb::Reader::open(&mut input, Values::Verbatim).map_err(in_snapshot)?;
        while let Some(record) = reader.next().map_err(in_snapshot)? {
            match record {
                Record::Key(rdb::Entry { db, key, value: Value::Unsupported(kind), .. }) => {
                    merged.left_out += 1;
                    warn(format_args!(
                        "skipping {} in database {db}: Redis cannot load {kind}",
                        quoted(&key)
                    ));
                }
                Record::Key(entry) => {
                    merged.keys += 1;
                    writer.key(entry)?;
                }
                Record::Library(source) => match libraries.entry(library_name(&source).to_vec()) {
                    Entry::Vacant(place) => {
                        place.insert(CRC.checksum(&source));
                        writer.library(&source)?;
                    }
                    Entry::Occupied(first) if *first.get() != CRC.checksum(&source) => {
                        let name = quoted(first.key());
                        warn(format_args!(
                            "function library {name} differs on shard {shard}; keeping the first version"
                        ));
                    }
                    Entry::Occupied(_) => {}
                },
            }
        }
    }
    writer.finish()?;
    Ok(Merged { libraries: libraries.len() as u64, ..merged })
}

/// The name in the first line of a library: `#!lua name=…`.
fn library_name(source: &[u8]) -> &[u8] {
    let line = source.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let words = line.split(u8::is_ascii_whitespace);
    let mut pairs = words.filter_map(|word| word.split_at_checked("name=".len()));
    pairs.find(|(key, _)| key.eq_ignore_ascii_case(b"name=")).map_or(line, |(_, name)| name)
}
