//! Documents in snapshots and RDB files.

use super::Document;
use crate::format::{cbor, chunks, parse, print};
use crate::{limits::MAX_DOCUMENT_BYTES, value::ValueRef};
use kvorum_value::{
    ChunkBuilder, DecodeError, MAX_CHUNK_BYTES, ModuleSink, ModuleSource, ModuleType, defragment_fields,
};

const TEXT_VERSION: u16 = 3;
const CBOR_VERSION: u16 = 4;

defragment_fields!(Document: 0);

impl ModuleType for Document {
    const NAME: &'static str = "ReJSON-RL";
    /// Redis before 8.8 cannot read CBOR.
    const RDB_VERSION: u16 = TEXT_VERSION;
    const INLINE_BYTES: usize = 32;

    type Builder = DocumentBuilder;

    fn allocated(&self) -> usize {
        self.0.allocated()
    }

    fn prefetch_heap(&self, hops: usize) {
        self.0.prefetch(hops);
    }

    #[inline]
    fn packed(&self) -> Option<&[u8]> {
        self.root().packed()
    }

    fn from_packed(bytes: &[u8]) -> Option<Document> {
        Some(Document(ValueRef::from_packed(bytes).to_value()))
    }

    fn chunk_count(&self) -> usize {
        self.root().encoded_len().div_ceil(MAX_CHUNK_BYTES)
    }

    fn visit_chunks(&self, visit: &mut dyn FnMut(&[u8])) {
        chunks::write(self.root(), visit);
    }

    fn rdb_bytes(&self) -> usize {
        print::text_len(self.root())
    }

    fn write_rdb(&self, sink: &mut dyn ModuleSink) {
        sink.text(&self.to_text());
    }

    fn read_rdb(version: u16, source: &mut dyn ModuleSource, max_bytes: usize) -> Result<Self, DecodeError> {
        let mut payload = || source.text().ok_or(DecodeError::Malformed);
        match version {
            TEXT_VERSION => Ok(Document(parse::parse(&payload()?, max_bytes)?)),
            CBOR_VERSION => cbor::read(&payload()?, max_bytes).map(Document),
            _ => Err(DecodeError::Version(version)),
        }
    }
}

/// Rebuilds a document from its snapshot chunks.
#[derive(Default, Debug)]
pub struct DocumentBuilder {
    bytes: Vec<u8>,
}

impl ChunkBuilder for DocumentBuilder {
    type Value = Document;

    fn push(&mut self, chunk: &[u8]) -> Result<(), DecodeError> {
        let may_continue =
            self.bytes.len().is_multiple_of(MAX_CHUNK_BYTES) && self.bytes.len() < MAX_DOCUMENT_BYTES;
        if !may_continue || !(1..=MAX_CHUNK_BYTES).contains(&chunk.len()) {
            return Err(DecodeError::Malformed);
        }
        self.bytes.extend_from_slice(chunk);
        Ok(())
    }

    fn finish(self) -> Result<Document, DecodeError> {
        chunks::read(&self.bytes).map(Document).ok_or(DecodeError::Malformed)
    }
}
