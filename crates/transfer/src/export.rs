//! `kvorum export`: the data and functions of all shards, as one RDB file.
//!
//! Each shard's leader sends a snapshot after SYNC. They are asked at the same time, but the snapshots are no consistent cut across shards.
//! Contract: the file appears under its name only when it is complete and on the disk.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::File;
use std::io::{BufWriter, Seek};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};

use crate::destination::{Leader, Target};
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
    /// A client port of Kvorum; several, with commas, in case one is down
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    from: Vec<Address>,
    /// The RDB file to write
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// Replace the file if it exists
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    credentials: KvorumArgs,
}

/// Writes the file.
///
/// # Errors
/// When the file exists, a shard stays out of reach, or the disk fails. No file is left behind then.
pub fn run(args: &Args) -> Result<()> {
    let name = args.to.display();
    let exists = args.to.symlink_metadata().is_ok();
    ensure!(args.replace || !exists, "{name} exists; --replace overwrites it");
    ensure!(!exists || args.to.is_file(), "{name} is not a regular file");
    let dir = args.to.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let unfinished = tempfile::Builder::new().prefix(".kvorum-export-").tempfile_in(dir);
    let unfinished = unfinished.with_context(|| format!("writing {name}"))?;

    let target = Target::discover(&args.from, args.credentials.load()?)?;
    let parts = std::thread::scope(|scope| {
        let threads: Vec<_> =
            target.leaders().into_iter().map(|leader| scope.spawn(|| download(leader, dir))).collect();
        let joined =
            threads.into_iter().map(|thread| thread.join().map_err(|_| anyhow!("a thread failed"))?);
        joined.collect::<Result<Vec<_>>>()
    })?;
    for mut leader in target.leaders() {
        let now = leader.run(Slots::read)?.fingerprint();
        ensure!(now == target.slots.fingerprint(), "slots have moved during the export: run it again");
    }
    let merged = merge(parts, unfinished.as_file()).with_context(|| format!("writing {name}"))?;

    let publish = || {
        unfinished.as_file().sync_all()?;
        if args.replace { unfinished.persist(&args.to) } else { unfinished.persist_noclobber(&args.to) }?;
        File::open(dir)?.sync_all()
    };
    publish().with_context(|| format!("writing {name}"))?;
    let (keys, libraries) = (counted(merged.keys, "key"), counted(merged.libraries, "library"));
    say(format_args!("Wrote {keys} and {libraries} to {name}."));
    if merged.left_out > 0 {
        say(format_args!(
            "Left out {}, named above; `kvorum backup` keeps all.",
            counted(merged.left_out, "key")
        ));
    }
    say(match merged.version {
        VERSION_7_0 => "The file has the format of Redis 7.0.".to_owned(),
        12 => "Fields of hashes have deadlines, so the file has the format of Redis 7.4. \
               Earlier versions cannot load it."
            .to_owned(),
        version => format!("The file has version {version} of the RDB format, which Redis 7.0 cannot load."),
    });
    Ok(())
}

/// The snapshot of a shard, in a file without a name.
fn download(mut leader: Leader, dir: &Path) -> Result<File> {
    let mut file = tempfile::tempfile_in(dir).with_context(|| format!("writing to {}", dir.display()))?;
    leader.run(|connection| {
        file.set_len(0).and_then(|()| file.rewind())?;
        snapshot::announce(connection, "capa", "eof")?;
        snapshot::announce(connection, "rdb-only", "1")?;
        connection.queue(&["SYNC"])?;
        snapshot::receive(connection, &file, drop).with_context(|| format!("SYNC at {}", connection.address))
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
    ensure!(merged.version != rdb::OF_VALKEY, "the server sends the format of Valkey, so it is not Kvorum");
    let mut writer = rdb::Writer::open(BufWriter::with_capacity(1 << 20, out), merged.version)?;
    let mut libraries = HashMap::new();
    for (shard, mut part) in parts.into_iter().enumerate() {
        let context = || format!("the snapshot of shard {shard}");
        part.rewind()?;
        let mut input = Input::with_checksum(part);
        let mut reader = rdb::Reader::open(&mut input, Values::Verbatim).with_context(context)?;
        while let Some(record) = reader.next().with_context(context)? {
            match record {
                Record::Key(rdb::Entry { db, key, value: Value::Unsupported(kind), .. }) => {
                    merged.left_out += 1;
                    warn(format_args!(
                        "left out {} of database {db}: Redis cannot load {kind}",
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
                            "shard {shard} has other code in the library {name}; the first is kept"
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
