//! What holds for any input. The fuzz targets include this file.

use kvorum_json::{Arithmetic, Budget, Condition, Document, DocumentBuilder, Error, Number, Path};
use kvorum_value::{ChunkBuilder, DecodeError, MAX_CHUNK_BYTES, ModuleField, ModuleType};

const MEMORY_BYTES: usize = 1 << 20;

/// Returns whether the path is valid.
pub(crate) fn check_path(text: &[u8]) -> bool {
    let budget = || Budget::new(MEMORY_BYTES, MEMORY_BYTES);
    let Ok(path) = Path::parse(text, &mut budget()) else { return false };
    let text =
        format!(r#"{{"a":[1,1e308,{{"b":null,"s":"xé"}}],"o":{{"t":true,"a":[[]]}},"s":"{:450}"}}"#, "");
    let original = Document::parse(text.as_bytes()).unwrap();
    if let Ok(matches) = original.select(&path, &mut budget()) {
        let first = original.first(&path, &mut budget()).unwrap();
        assert_eq!(first.map(|value| value.view()), matches.first().map(|value| value.view()));
        assert!(matches.len() <= 1 || !path.is_definite());
    }
    let check = |write: &dyn Fn(&mut Document) -> Option<Error>| {
        let mut document = original.clone();
        if write(&mut document).is_some() {
            assert_eq!(chunks(&document), chunks(&original));
        }
        reloaded(&document);
    };
    let value = Document::parse(br#"{"a":null,"n":[1]}"#).unwrap();
    check(&|document| document.set(&path, &value, Condition::Always, &mut budget()).err());
    check(&|document| document.merge(&path, &value, &mut budget()).err());
    check(&|document| document.delete(&path, &mut budget()).err());
    check(&|document| document.clear(&path, &mut budget()).err());
    check(&|document| document.pop(&path, 0, &mut budget()).err());
    check(&|document| document.insert(&path, Some(1), std::slice::from_ref(&value), &mut budget()).err());
    check(&|document| document.calculate(&path, Arithmetic::Power, Number::Signed(2), &mut budget()).err());
    true
}

/// Returns whether the bytes are valid as text, as CBOR or as chunks.
pub(crate) fn check_document(bytes: &[u8]) -> bool {
    let results = [from_chunks(bytes), from_rdb(3, bytes, MEMORY_BYTES), from_rdb(4, bytes, MEMORY_BYTES)];
    if let Ok(document) = &results[0] {
        assert_eq!(chunks(document), bytes);
    }
    for document in results.iter().flatten() {
        let mut fields = Vec::new();
        reloaded(document).write_rdb(&mut fields);
        let copy = Document::read_rdb(Document::RDB_VERSION, &mut fields.into_iter(), usize::MAX).unwrap();
        assert_eq!(chunks(&copy), chunks(document));
    }
    results.iter().any(Result::is_ok)
}

/// The copy from a snapshot, which has the same chunks and accounted memory.
pub(crate) fn reloaded(document: &Document) -> Document {
    let bytes = chunks(document);
    let copy = from_chunks(&bytes).unwrap();
    assert_eq!(chunks(&copy), bytes);
    assert_eq!(copy.allocated(), document.allocated());
    copy
}

pub(crate) fn from_rdb(version: u16, bytes: &[u8], max_bytes: usize) -> Result<Document, DecodeError> {
    Document::read_rdb(version, &mut vec![ModuleField::Text(bytes.to_vec())].into_iter(), max_bytes)
}

pub(crate) fn from_chunks(bytes: &[u8]) -> Result<Document, DecodeError> {
    let mut builder = DocumentBuilder::default();
    for chunk in bytes.chunks(MAX_CHUNK_BYTES) {
        builder.push(chunk)?;
    }
    builder.finish()
}

/// The snapshot chunks, joined.
pub(crate) fn chunks(document: &Document) -> Vec<u8> {
    let mut chunks = Vec::new();
    document.visit_chunks(&mut |chunk| chunks.push(chunk.to_vec()));
    assert_eq!(chunks.len(), document.chunk_count());
    let bytes = chunks.concat();
    assert!(bytes.chunks(MAX_CHUNK_BYTES).eq(&chunks));
    bytes
}
