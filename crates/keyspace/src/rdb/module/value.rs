//! JSON documents and probabilistic values in payloads and RDB files.
//!
//! Clients get the modules' formats. Those lose some state, such as the unmerged samples of a t-digest, so a restore from a backup uses the
//! native format: the type's name, and then the snapshot chunks.

use super::{ModuleId, ModuleWriter, TEXT};
use crate::rdb::{Audience, COMPRESSED_BYTES, Input, write_len};
use crate::value::{Data, Encoding, ModuleKind, ModuleRef};
use kvorum_value::{DecodeError, MAX_CHUNK_BYTES, ModuleField, ModuleSink, ModuleSource};

pub(in crate::rdb) fn encode(
    value: ModuleRef<'_>,
    audience: Audience<'_>,
    out: &mut Vec<u8>,
    drain: &mut dyn FnMut(&mut Vec<u8>),
) {
    let mut writer = ModuleWriter(out);
    match audience {
        Audience::Kvorum => {
            writer.id(ModuleId::NATIVE_VALUE);
            writer.text(value.kind().name().as_bytes());
            value.visit_chunks(&mut |chunk| {
                writer.text(chunk);
                drain(writer.0);
            });
        }
        Audience::Restore(_) => {
            writer.id(value.kind().id());
            value.write_rdb(&mut writer);
        }
        Audience::File(_) => {
            writer.id(value.kind().id());
            value.write_rdb(&mut FileSink { writer: ModuleWriter(writer.0), drain });
        }
    }
    writer.end();
}

/// Decodes the fields after the module ID.
pub(in crate::rdb) fn decode(id: ModuleId, rest: &mut Input<'_>) -> Option<(Encoding, Data)> {
    if id == ModuleId::NATIVE_VALUE {
        return decode_native(rest);
    }
    let kind = ModuleKind::of_id(id)?;
    // The decompressed fields and the value exist at the same time.
    let max_bytes = usize::try_from(rest.spend_half()).unwrap_or(usize::MAX);
    match kind.read_rdb(id.version(), rest, max_bytes) {
        Ok(data) => (rest.field()? == ModuleField::End).then_some((kind.encoding(), data)),
        Err(DecodeError::OutOfMemory) => rest.exhaust(),
        Err(DecodeError::Malformed | DecodeError::Version(_) | DecodeError::Limit(_)) => None,
    }
}

fn decode_native(rest: &mut Input<'_>) -> Option<(Encoding, Data)> {
    let kind = ModuleKind::named(&rest.text()?)?;
    let mut builder = kind.builder();
    loop {
        match rest.field()? {
            ModuleField::Text(chunk) => builder.push(&chunk).ok()?,
            ModuleField::End => return Some((kind.encoding(), builder.finish().ok()?)),
            _ => return None,
        }
    }
}

/// Streams fields into an RDB file. Long strings are neither copied nor compressed.
struct FileSink<'a> {
    writer: ModuleWriter<'a>,
    drain: &'a mut dyn FnMut(&mut Vec<u8>),
}

impl ModuleSink for FileSink<'_> {
    fn unsigned(&mut self, numbers: &[u64]) {
        self.writer.unsigned(numbers);
    }

    fn double(&mut self, number: f64) {
        self.writer.double(number);
        (self.drain)(self.writer.0);
    }

    fn text(&mut self, text: &[u8]) {
        self.text_parts(text.len(), &mut text.chunks(MAX_CHUNK_BYTES));
    }

    fn text_parts(&mut self, len: usize, parts: &mut dyn Iterator<Item = &[u8]>) {
        if len <= COMPRESSED_BYTES {
            self.writer.text_parts(len, parts);
            return (self.drain)(self.writer.0);
        }
        self.writer.0.push(TEXT);
        write_len(len, self.writer.0);
        for part in parts {
            self.writer.0.extend_from_slice(part);
            (self.drain)(self.writer.0);
        }
    }
}
