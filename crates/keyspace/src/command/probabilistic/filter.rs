//! The parts of the BF and CF commands that are the same for both filters.

use super::{TOO_LARGE, count, wrong_arity};
use crate::access::module::{Edit, ModuleEvent};
use crate::command::work::{BYTES, Work};
use crate::command::{Command, ReadFn, key, modules::Family};
use crate::value::module::StoredModule;
use crate::{Args, DecodeError, Error, Outcome, Reader, Sink, Writer};
use kvorum_probabilistic::{Filter, FilterError};
use std::borrow::Cow;

pub(super) const NOT_FOUND: Error = Error::new("ERR not found");
pub(super) const EXISTS: Error = Error::new("ERR item exists");
pub(super) const BAD_CAPACITY: Error = Error::new("Bad capacity");
pub(super) const UNKNOWN_OPTION: Error = Error::new("Unknown argument received");

/// The cursor that comes with the header. That of any other chunk is this plus the offset of the chunk's end.
pub(super) const HEADER_CURSOR: i64 = 1;
const DUMP_CHUNK_BYTES: usize = 1 << 20;
pub(super) const CHUNK_WORK: Work = Work::Other(|_, _| DUMP_CHUNK_BYTES / BYTES);

/// This many probes take about as long as the work on one element of a collection.
const PROBES_PER_ELEMENT: usize = 16;

impl From<FilterError> for Error {
    fn from(error: FilterError) -> Error {
        match error {
            FilterError::OutOfMemory => Error::OVER_SERVER_MEMORY,
            FilterError::Size => TOO_LARGE,
            _ => Error::owned(format!("ERR {error}")),
        }
    }
}

/// The row of a DEBUG command, for which the module declares no arity and demands full access to the key.
pub(super) const fn debug_row(
    family: Family,
    name: &'static str,
    run: ReadFn,
    summary: &'static str,
) -> Command {
    family
        .read(name, -1, run, summary)
        .flags("fast")
        .keys(const { &[key(1, "RW access update")] })
        .usage("key")
}

pub(super) fn existing<'a, F: StoredModule>(reader: &'a Reader<'_>, key: &[u8]) -> Result<Cow<'a, F>, Error> {
    reader.module(key)?.ok_or(NOT_FOUND)
}

/// The filter for a membership query, to which a key of another type is as good as none.
pub(super) fn queried<'a, F: StoredModule>(reader: &'a Reader<'_>, key: &[u8]) -> Option<Cow<'a, F>> {
    reader.module(key).ok().flatten()
}

pub(super) fn exists<F: Filter + StoredModule>(
    reader: &Reader<'_>,
    args: Args<'_>,
    out: &mut dyn Sink,
) -> Outcome {
    out.boolean(queried::<F>(reader, args[1]).is_some_and(|filter| filter.contains(args[2])));
    Ok(())
}

pub(super) fn exists_all<F: Filter + StoredModule>(
    reader: &Reader<'_>,
    args: Args<'_>,
    out: &mut dyn Sink,
) -> Outcome {
    let filter = queried::<F>(reader, args[1]);
    let items = &args[2..];
    if let Some(filter) = &filter {
        filter.admit_lookups(items.len())?;
    }
    out.array(items.len());
    for item in items {
        out.boolean(filter.as_ref().is_some_and(|filter| filter.contains(item)));
    }
    Ok(())
}

/// Edits a filter, after creating it if the key is missing. Both functions get the number of bytes that they may allocate.
/// If the edit fails, the key stays missing.
pub(super) fn upsert<F: StoredModule>(
    writer: &mut Writer<'_>,
    key: &[u8],
    event: ModuleEvent<'_>,
    create: &dyn Fn(usize) -> Result<F, Error>,
    edit: &mut dyn FnMut(&mut F, usize) -> Result<Edit, Error>,
) -> Outcome {
    if writer.edit_module::<F>(key, event, |filter, allowance| edit(filter, allowance.bytes()))? {
        return Ok(());
    }
    let max_bytes = writer.allowance().bytes();
    let mut filter = create(max_bytes)?;
    let max_growth = max_bytes - filter.allocated();
    edit(&mut filter, max_growth)?;
    writer.put_module(key, event, filter)
}

/// Stores a new filter, which may take the given number of bytes, under a key that must be missing.
pub(super) fn create<F: StoredModule>(
    writer: &mut Writer<'_>,
    key: &[u8],
    event: ModuleEvent<'_>,
    create: &dyn Fn(usize) -> Result<F, Error>,
) -> Outcome {
    if writer.module::<F>(key)?.is_some() {
        return Err(EXISTS);
    }
    let filter = create(writer.allowance().bytes())?;
    writer.put_module(key, event, filter)
}

/// Replies to SCANDUMP. `end` writes what stands for the chunk after the last one.
pub(super) fn dump_chunk(filter: &impl Filter, cursor: i64, end: fn(&mut dyn Sink), out: &mut dyn Sink) {
    out.array(2);
    if cursor == 0 {
        out.int(HEADER_CURSOR);
        out.bulk(&filter.header());
    } else if let Some(chunk) =
        offset(cursor).and_then(|offset| filter.layers().read(offset, DUMP_CHUNK_BYTES))
    {
        count(out, cursor.unsigned_abs() + chunk.len() as u64);
        out.bulk(&chunk);
    } else {
        out.int(0);
        end(out);
    }
}

/// The offset at which the chunk that came with this cursor starts.
pub(super) fn chunk_start(cursor: i64, chunk: &[u8]) -> Option<usize> {
    offset(cursor)?.checked_sub(chunk.len())
}

fn offset(cursor: i64) -> Option<usize> {
    usize::try_from(cursor.checked_sub(HEADER_CURSOR)?).ok()
}

pub(super) fn from_header<F: Filter>(header: &[u8], max_bytes: usize, malformed: Error) -> Result<F, Error> {
    F::from_header(header, max_bytes).map_err(|error| match error {
        DecodeError::OutOfMemory => Error::OVER_SERVER_MEMORY,
        _ => malformed,
    })
}

/// The arguments of an INSERT command after its key: options, the word ITEMS, and at least one item.
pub(super) struct InsertArgs<'a> {
    args: Args<'a>,
    rest: Args<'a>,
}

impl<'a> InsertArgs<'a> {
    pub(super) fn new(args: Args<'a>) -> Self {
        InsertArgs { args, rest: &args[2..] }
    }

    /// The next option in lower case; `None` at ITEMS.
    pub(super) fn option(&mut self) -> Result<Option<Vec<u8>>, Error> {
        let word = self.value()?;
        Ok((!word.eq_ignore_ascii_case(b"items")).then(|| word.to_ascii_lowercase()))
    }

    pub(super) fn value(&mut self) -> Result<&'a [u8], Error> {
        self.rest.split_off_first().copied().ok_or_else(|| wrong_arity(self.args))
    }

    pub(super) fn items(self) -> Result<Args<'a>, Error> {
        if self.rest.is_empty() { Err(wrong_arity(self.args)) } else { Ok(self.rest) }
    }
}

/// The arguments after the first occurrence of a RESERVE option. The module ignores words that it does not know.
pub(super) fn after_option<'a>(options: Args<'a>, name: &str) -> Option<Args<'a>> {
    let index = options.iter().position(|word| word.eq_ignore_ascii_case(name.as_bytes()))?;
    Some(&options[index + 1..])
}

/// Estimates the work of a command that takes `probes` for each argument after its key, or once if there is none.
pub(super) fn work<F: StoredModule>(reader: &Reader<'_>, args: Args<'_>, probes: fn(&F) -> usize) -> usize {
    let filter = reader.peek(args[1]).and_then(|record| record.value.module::<F>().ok());
    let per_item = 1 + filter.map_or(0, |filter| probes(&filter)) / PROBES_PER_ELEMENT;
    per_item.saturating_mul(args[2..].len().max(1))
}
