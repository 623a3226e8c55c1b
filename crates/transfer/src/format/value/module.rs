//! Reads the values of modules. A time series gets a parsed head, because it names keys; its chunks stay bytes.
//! JSON and the probabilistic types stay bytes as a whole, and are decoded only to be checked or compared.

use std::io::{Read, Write};

use kvorum_keyspace::{
    DecodeError, ModuleField, ModuleId, ModuleKind, ModuleSink, ModuleSource, SeriesHead,
    native_series_to_module,
};

use super::{Dump, Head, MAX_VALUE_BYTES, OVERSIZED, Walker, kinds};
use crate::error::Result;
use crate::format::input::Input;
use crate::format::payload::Payload;
use crate::format::{FormatError, ReadError};

/// The reason why a series is unsupported.
pub(crate) const UNREADABLE_SERIES: &str =
    "time series that RedisTimeSeries before 1.8 wrote, or that exceed the limits for labels and rules";
/// The reason for a series that an export of such a cluster names, and leaves out.
pub(crate) const SERIES_BELOW_LEVEL_3: &str = "time series (require feature level 3)";

/// The module type whose auxiliary data define the search indexes.
const SEARCH_INDEXES: &str = "ft_index0";

/// What precedes the chunks of a time series.
#[derive(Debug)]
pub(crate) struct SeriesMetadata {
    pub(crate) head: SeriesHead,
    /// Whether a server has listed the rules as active. A file also has rules whose other key is gone.
    pub(crate) has_verified_rules: bool,
}

/// What is known of a JSON document or a probabilistic value without decoding it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ModuleMetadata {
    pub(crate) kind: ModuleKind,
    /// The length of its strings after decompression. A sparse filter is many times larger than its payload.
    pub(crate) content_bytes: u64,
}

pub(super) enum ModuleValue {
    /// The walker has kept the whole value.
    Verbatim(ModuleMetadata),
    /// The walker has kept the chunks.
    Series(Box<SeriesMetadata>),
    /// The text names such values in the plural.
    Unsupported(String),
}

impl<R: Read> Walker<'_, R> {
    pub(super) fn module_value(&mut self) -> Result<ModuleValue, ReadError> {
        let id = ModuleId(self.read_len()?);
        if id == ModuleId::NATIVE_SERIES && self.is_keeping {
            return self.native_series();
        }
        if let Some(kind) = ModuleKind::of_id(id) {
            self.keep_head(Head::Plain(id.0))?;
            return Ok(match self.module_data()? {
                content_bytes @ ..=MAX_VALUE_BYTES => {
                    ModuleValue::Verbatim(ModuleMetadata { kind, content_bytes })
                }
                _ => ModuleValue::Unsupported(OVERSIZED.to_owned()),
            });
        }
        let mut fields = StreamedFields::new(self.input);
        if let Some(head) = SeriesHead::read(id, &mut fields) {
            self.module_data()?;
            return Ok(ModuleValue::Series(Box::new(SeriesMetadata { head, has_verified_rules: false })));
        }
        fields.finish()?;
        Ok(ModuleValue::Unsupported(if id.is(ModuleId::SERIES) {
            UNREADABLE_SERIES.to_owned()
        } else {
            format!("values of module type {}", id.name())
        }))
    }

    /// Takes tagged fields up to the end tag. Returns the length of their strings after decompression.
    pub(super) fn module_data(&mut self) -> Result<u64, ReadError> {
        let mut content_bytes = 0u64;
        loop {
            match self.len()? {
                0 => return Ok(content_bytes),
                1 | 2 => self.lens(1)?,
                3 => self.bytes(4)?,
                4 => self.bytes(8)?,
                5 => {
                    let head = self.head()?;
                    let (stored, len) = self.lengths(head)?;
                    self.keep_string(head, stored, len)?;
                    content_bytes = content_bytes.saturating_add(len);
                }
                _ => return Err(self.input.malformed(FormatError::InvalidModuleData)),
            }
        }
    }

    /// Skips the data that a module stores outside of keys. Returns whether they define a search index.
    pub(in crate::format) fn module_aux(&mut self) -> Result<bool, ReadError> {
        let is_search = ModuleId(self.read_len()?).name() == SEARCH_INDEXES;
        let mut fields = StreamedFields::new(self.input);
        // The first field says whether the data precede the keys.
        let has_index =
            is_search && fields.unsigned().is_some() && fields.unsigned().is_some_and(|count| count > 0);
        fields.finish().map(|()| has_index)
    }

    /// Converts the dump of a Kvorum at feature level 2, in memory.
    fn native_series(&mut self) -> Result<ModuleValue, ReadError> {
        self.keep_head(Head::Plain(ModuleId::NATIVE_SERIES.0))?;
        self.module_data()?;
        if self.kept.len() > MAX_VALUE_BYTES {
            return Err(self.input.malformed(FormatError::InvalidLength));
        }
        let mut native = Vec::new();
        let copied = self.kept.pass(|piece| native.write_all(piece));
        copied.map_err(|source| ReadError::Io { offset: self.input.offset(), source })?;
        let converted = native_series_to_module(&native)
            .ok_or_else(|| self.input.malformed(FormatError::InvalidModuleData))?;
        let mut input = Input::with_len(&converted[..], converted.len() as u64);
        let mut walker = Walker { input: &mut input, kept: Payload::default(), is_keeping: true };
        let value = walker.module_value()?;
        self.kept = walker.kept;
        Ok(value)
    }
}

impl Dump {
    /// Why RESTORE would reject a JSON document or a probabilistic value, as far as `max_bytes` of memory suffice to find out.
    pub(crate) fn module_rejection(&self, max_bytes: u64) -> Result<Option<String>> {
        let Some(module) = self.module.filter(|module| module.content_bytes <= max_bytes) else {
            return Ok(None);
        };
        let error =
            self.decode(&mut |version, fields| module.kind.verify_rdb(version, fields, max_bytes as usize))?;
        Ok(error
            .filter(|error| *error != DecodeError::OutOfMemory)
            .map(|error| kinds::undecodable(module.kind, error)))
    }

    /// Writes the fields that Kvorum would dump after restoring such a value, or returns why RESTORE would reject it.
    pub(crate) fn write_canonical(&self, sink: &mut dyn ModuleSink) -> Result<Option<String>> {
        let Some(module) = self.module else { return Ok(None) };
        let error =
            self.decode(&mut |version, fields| module.kind.rewrite_rdb(version, fields, usize::MAX, sink))?;
        Ok(error.map(|error| kinds::undecodable(module.kind, error)))
    }

    /// Runs a decoder on the fields, and returns its error.
    fn decode(&self, decoder: &mut FieldDecoder<'_>) -> Result<Option<DecodeError>> {
        let mut input = Input::with_len(self.body.reader()?, self.body.len());
        let mut fields = StreamedFields { has_long_strings: true, ..StreamedFields::new(&mut input) };
        let id = ModuleId(fields.walker.read_len()?);
        let decoded = decoder(id.version(), &mut fields);
        match fields.outcome {
            Some(Err(error @ ReadError::Io { .. })) => Err(error.into()),
            _ => Ok(decoded.err()),
        }
    }

    /// See [`SeriesHead::recover_buckets`].
    pub(crate) fn recover_buckets(&mut self, results: &[Option<(u64, f64)>]) -> Result<Vec<Vec<u8>>> {
        let Some(series) = &mut self.series else { return Ok(Vec::new()) };
        let mut input = Input::with_len(self.body.reader()?, self.body.len());
        let mut fields = StreamedFields::new(&mut input);
        let estimated = series.head.recover_buckets(&mut fields, results);
        fields.finish()?;
        Ok(estimated.ok_or_else(|| input.malformed(FormatError::InvalidModuleData))?)
    }

    /// The memory that the module allocates for the chunks of a series; 0 for another value.
    pub(crate) fn chunk_bytes(&self) -> Result<u64> {
        let Some(series) = &self.series else { return Ok(0) };
        let mut input = Input::with_len(self.body.reader()?, self.body.len());
        let chunks = StreamedFields::new(&mut input).unsigned().unwrap_or(0);
        Ok(chunks.saturating_mul(series.head.chunk_bytes() as u64))
    }
}

/// Takes the format version and the fields of a value.
type FieldDecoder<'a> = dyn FnMut(u16, &mut dyn ModuleSource) -> Result<(), DecodeError> + 'a;

/// The fields of a module value in an input.
struct StreamedFields<'a, R> {
    walker: Walker<'a, R>,
    /// Whether a string may be as long as a value, instead of a key.
    has_long_strings: bool,
    /// Set by the end tag or by an error.
    outcome: Option<Result<(), ReadError>>,
}

impl<'a, R: Read> StreamedFields<'a, R> {
    fn new(input: &'a mut Input<R>) -> StreamedFields<'a, R> {
        StreamedFields { walker: Walker::skipping(input), has_long_strings: false, outcome: None }
    }

    /// Skips the remaining fields.
    fn finish(mut self) -> Result<(), ReadError> {
        self.outcome.unwrap_or_else(|| self.walker.module_data().map(drop))
    }

    fn read(&mut self) -> Result<ModuleField, ReadError> {
        Ok(match self.walker.len()? {
            0 => {
                self.outcome = Some(Ok(()));
                ModuleField::End
            }
            2 => ModuleField::Unsigned(self.walker.len()?),
            4 => ModuleField::Double(f64::from_le_bytes(self.walker.input.array()?)),
            5 if self.has_long_strings => ModuleField::Text(self.walker.text()?),
            5 => ModuleField::Text(self.walker.name()?),
            _ => return Err(self.walker.input.malformed(FormatError::InvalidModuleData)),
        })
    }
}

impl<R: Read> ModuleSource for StreamedFields<'_, R> {
    fn field(&mut self) -> Option<ModuleField> {
        self.read().map_err(|error| self.outcome = Some(Err(error))).ok()
    }
}
