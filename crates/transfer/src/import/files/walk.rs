//! One pass over the files of an import. A position is an offset into the decompressed content of all files in a row.

use std::io::{self, Read};
use std::path::Path;

use super::locate::SourceFile;
use crate::destination::marker::Place;
use crate::error::{Context, Error, FileError, Result};
use crate::format::aof::{self, Command};
use crate::format::rdb::{self, Record};
use crate::format::value::Values;
use crate::format::{CRC, ReadError, container};
use crate::import::progress::Gauge;

pub(in crate::import) struct Files(pub(super) Vec<SourceFile>);

pub(super) enum Unit {
    Record(Record),
    Commands(Vec<Command>),
    /// The end of a snapshot.
    Ending(rdb::Ending),
}

impl Files {
    /// Opens a single local file.
    pub(in crate::import) fn open(path: &Path) -> Result<Files> {
        Ok(Files(vec![SourceFile::open(path)?]))
    }

    pub(super) fn len(&self) -> u64 {
        self.0.iter().map(|file| file.len).sum()
    }

    /// Shows each unit, with the index of its file and the place behind it. Returns a checksum of the files.
    pub(super) fn walk(
        &self,
        values: Values,
        gauge: &Gauge,
        mut visit: impl FnMut(usize, Place, Unit) -> Result<()>,
    ) -> Result<u64> {
        gauge.total.set(self.len());
        gauge.done.set(0);
        let mut base = 0;
        let mut checksum = CRC.digest();
        for (index, file) in self.0.iter().enumerate().filter(|(_, file)| file.len > 0) {
            let path = &file.name;
            let mut visit =
                |offset: u64, db: u32, unit: Unit| visit(index, Place { position: base + offset, db }, unit);
            let mut input =
                container::open(Metered { file: file.reader()?, left: file.len, gauge }).in_file(path)?;
            if rdb::begins(input.peek().in_file(path)?) {
                let mut reader = rdb::Reader::open(&mut input, values).in_file(path)?;
                while let Some(record) = next_record(&mut reader).in_file(path)? {
                    visit(reader.offset(), 0, Unit::Record(record))?;
                }
                visit(reader.offset(), reader.ending.stream_db, Unit::Ending(reader.ending))?;
                // The checksum of bytes that end with their own checksum is always 0.
                checksum.update(&reader.ending.checksum.to_le_bytes());
                container::skip_trailer(&mut input).in_file(path)?;
            }
            let mut db = 0;
            while let Some(commands) =
                aof::read_unit(&mut input, &mut db).map_err(with_remedy).in_file(path)?
            {
                visit(input.offset(), db, Unit::Commands(commands))?;
            }
            checksum.update(&input.checksum().to_le_bytes());
            base += input.offset();
        }
        Ok(checksum.finalize())
    }
}

fn next_record<R: Read>(reader: &mut rdb::Reader<'_, R>) -> Result<Option<Record>> {
    reader.next().map_err(|error| Error::from(error).at_key(reader.failed_key.take()))
}

fn with_remedy(error: ReadError) -> Error {
    match error {
        ReadError::Truncated { offset } => FileError::TruncatedAof { offset }.into(),
        error => error.into(),
    }
}

/// Reports progress in the file's own bytes, and notices when the file has shrunk.
struct Metered<'a, R> {
    file: R,
    left: u64,
    gauge: &'a Gauge,
}

impl<R: Read> Read for Metered<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read(buffer)?;
        if read == 0 && self.left > 0 && !buffer.is_empty() {
            return Err(io::Error::other(FileError::Modified));
        }
        self.left -= read as u64;
        self.gauge.done.add(read as u64);
        Ok(read)
    }
}
