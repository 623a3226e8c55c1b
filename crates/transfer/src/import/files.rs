//! Imports an RDB file, an AOF file, or the files of an AOF directory.
//!
//! The files are read twice: once to check them, and once to copy them. A position is an offset into all files in a row.

use std::fs::File;
use std::io::{Read, Seek};
use std::path::{Path, PathBuf};
use std::time::Instant;

use super::findings::Findings;
use super::progress::{Gauge, Phase, Progress};
use super::replay::{self, Replay};
use super::{Args, Plan};
use crate::destination::import_mode;
use crate::destination::marker::Place;
use crate::destination::route::Router;
use crate::destination::sink::{Delivery, Sink};
use crate::error::{Context, Error, FileError, Result, SourceError};
use crate::format::aof::{self, Command};
use crate::format::input::Input;
use crate::format::rdb::{self, Record};
use crate::format::value::Values;
use crate::format::{CRC, ReadError, manifest};
use crate::report::{counted, say, warn};

/// The shards record the position at least once in this number of bytes.
const CHECKPOINT_BYTES: u64 = 64 << 20;

pub(super) fn import(path: &Path, args: &Args) -> Result<()> {
    let started = Instant::now();
    let files = Files::open(path)?;
    let plan = Plan::new(args)?;
    let progress = Progress::start(1, Phase::Checking);
    let (router, gauge, mut findings) = (plan.router.clone(), &progress.gauges[0], Findings::default());
    let checksum = files.check(&router, gauge, &mut findings)?;
    let has_commands = findings.commands > 0;
    if has_commands && args.replace {
        return Err(SourceError::ReplaceNeedsRdb.into());
    }
    // Stored in the target's markers: an import resumes only if this text is identical.
    let source = format!("files of {} bytes with the checksum {checksum:016x}", files.len());
    if !plan.approve(&findings, &source)? {
        return Ok(());
    }
    let claim = plan.inspection.claim(&source, 1)?;

    progress.enter(Phase::Copying);
    let copy = || {
        let _heartbeat = has_commands.then(|| import_mode::enter(&claim.target)).transpose()?;
        // Each key of a snapshot is written with one value only, so a repetition does no harm.
        let delivery = if has_commands { Delivery::ExactlyOnce } else { Delivery::AtLeastOnce };
        let sink = Sink::open(&claim, 0, delivery)?;
        let copied = files.copy(&mut Replay::new(sink, &router, gauge, args.skip_unsupported))?;
        if copied != checksum {
            return Err(FileError::Modified).in_file(path);
        }
        claim.release()
    };
    copy().map_err(|error| Error::Unfinished(error.into()))?;
    let (keys, commands) = (counted(gauge.keys.get(), "key"), counted(gauge.commands.get(), "command"));
    let time = started.elapsed().as_secs_f64();
    say(format_args!("Imported {keys} and {commands} in {time:.1} s."));
    Ok(())
}

/// Open files, with the lengths that they had then. So a server that appends to them or replaces them changes nothing.
pub(super) struct Files(Vec<(PathBuf, File, u64)>);

enum Unit {
    Record(Record),
    Commands(Vec<Command>),
    /// The end of a snapshot.
    Ending(rdb::Ending),
}

impl Files {
    /// Opens a file, or those of a manifest, or those of the manifest in a directory.
    pub(super) fn open(path: &Path) -> Result<Files> {
        let path = if path.is_dir() { manifest_in(path)? } else { path.to_owned() };
        let (path, file, len) = open_file(path)?;
        if !is_manifest(&path) {
            if len == 0 {
                return Err(ReadError::Truncated { offset: 0 }).in_file(&path);
            }
            return Ok(Files(vec![(path, file, len)]));
        }
        if len > manifest::MAX_BYTES {
            return Err(FileError::ManifestTooLarge).in_file(&path);
        }
        let text = std::io::read_to_string(file.take(len)).in_file(&path)?;
        let names = manifest::files(&text).in_file(&path)?;
        let files =
            Files(names.iter().map(|name| open_file(path.with_file_name(name))).collect::<Result<_>>()?);
        for (path, _, len) in &files.0 {
            let is_snapshot = path.extension().is_some_and(|extension| extension == "rdb");
            if *len == 0 && is_snapshot {
                return Err(ReadError::Truncated { offset: 0 }).in_file(path);
            }
        }
        Ok(files)
    }

    pub(super) fn len(&self) -> u64 {
        self.0.iter().map(|(_, _, len)| len).sum()
    }

    /// Reads everything and writes nothing. Returns a checksum of the files.
    pub(super) fn check(&self, router: &Router, gauge: &Gauge, findings: &mut Findings) -> Result<u64> {
        self.walk(Values::Skip, gauge, |_, unit| {
            match unit {
                Unit::Record(Record::Library(_)) => findings.libraries += 1,
                Unit::Record(Record::Key(entry)) => {
                    findings.keys += 1;
                    if let Some(reason) = replay::refusal(router, &entry) {
                        findings.add(reason, &entry.key);
                    }
                }
                Unit::Commands(commands) => {
                    for command in &commands {
                        findings.commands += 1;
                        if let Some(reason) = router.refuses_command(command.db, command.words()) {
                            findings.add(reason, replay::subject(command));
                        }
                    }
                }
                Unit::Ending(ending) if ending.lacks_checksum => {
                    warn("the snapshot has no checksum, so corrupt values may go undetected");
                }
                Unit::Ending(_) => {}
            }
            Ok(())
        })
    }

    /// Gives the target the units that it lacks. Returns the same checksum as [`check`](Self::check).
    pub(super) fn copy(&self, replay: &mut Replay) -> Result<u64> {
        let (gauge, start) = (replay.gauge.clone(), replay.sink.place().position);
        let mut settled = start;
        let checksum = self.walk(Values::Keep, &gauge, |place, unit| {
            if place.position <= start {
                return Ok(());
            }
            replay.sink.begin(place)?;
            match unit {
                Unit::Record(record) => replay.record(record)?,
                Unit::Commands(commands) => {
                    commands.iter().try_for_each(|command| replay.command(command))?
                }
                Unit::Ending(_) => {}
            }
            if place.position - settled >= CHECKPOINT_BYTES {
                settled = place.position;
                replay.sink.settle()?;
            }
            Ok(())
        })?;
        replay.sink.settle().map(|()| checksum)
    }

    /// Shows each unit, with the place behind it.
    fn walk(
        &self,
        values: Values,
        gauge: &Gauge,
        mut visit: impl FnMut(Place, Unit) -> Result<()>,
    ) -> Result<u64> {
        gauge.total.set(self.len());
        let (mut base, mut checksum) = (0, CRC.digest());
        for (path, file, len) in &self.0 {
            let mut visit = |offset: u64, db: u32, unit: Unit| {
                gauge.done.set(base + offset);
                visit(Place { position: base + offset, db }, unit)
            };
            let mut file = file;
            file.rewind().in_file(path)?;
            let mut input = Input::with_checksum(file.take(*len));
            if rdb::begins(input.peek().in_file(path)?) {
                let mut reader = rdb::Reader::open(&mut input, values).in_file(path)?;
                while let Some(record) = reader.next().in_file(path)? {
                    visit(reader.offset(), 0, Unit::Record(record))?;
                }
                visit(reader.offset(), reader.ending.stream_db, Unit::Ending(reader.ending))?;
                // The checksum of bytes that end with their own checksum is always 0.
                checksum.update(&reader.ending.checksum.to_le_bytes());
            }
            let mut db = 0;
            while let Some(commands) = aof::read_unit(&mut input, &mut db).in_file(path)? {
                visit(input.offset(), db, Unit::Commands(commands))?;
            }
            if input.offset() != *len {
                return Err(ReadError::Truncated { offset: input.offset() }).in_file(path);
            }
            checksum.update(&input.checksum().to_le_bytes());
            base += len;
        }
        Ok(checksum.finalize())
    }
}

fn open_file(path: PathBuf) -> Result<(PathBuf, File, u64)> {
    // Opening a pipe would wait for its writer.
    if !path.metadata().in_file(&path)?.is_file() {
        return Err(FileError::NotRegular).in_file(&path);
    }
    let file = File::open(&path).in_file(&path)?;
    let len = file.metadata().in_file(&path)?.len();
    Ok((path, file, len))
}

fn is_manifest(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "manifest")
}

fn manifest_in(dir: &Path) -> Result<PathBuf> {
    let entries = dir.read_dir().in_file(dir)?;
    let mut manifests = entries.flatten().map(|entry| entry.path()).filter(|path| is_manifest(path));
    match (manifests.next(), manifests.next()) {
        (Some(manifest), None) => Ok(manifest),
        (None, _) => Err(FileError::NoManifest).in_file(dir),
        _ => Err(FileError::MultipleManifests).in_file(dir),
    }
}
