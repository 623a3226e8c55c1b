//! Checks of the [`ModuleType`] contract that the tests of all types share.

use kvorum_value::{
    ChunkBuilder, DecodeError, DefragCursor, DefragStep, MAX_CHUNK_BYTES, ModuleField, ModuleType,
};

/// The memory limit for a corrupted RDB value.
const MUTANT_BYTES: usize = 1 << 20;

pub(crate) fn chunks<T: ModuleType>(value: &T) -> Vec<Vec<u8>> {
    let mut chunks = Vec::new();
    value.visit_chunks(&mut |chunk| chunks.push(chunk.to_vec()));
    assert_eq!(chunks.len(), value.chunk_count());
    assert!(chunks.iter().all(|chunk| chunk.len() <= MAX_CHUNK_BYTES));
    chunks
}

pub(crate) fn from_chunks<T: ModuleType>(chunks: &[Vec<u8>]) -> Result<T, DecodeError> {
    let [value, verdict] = [T::Builder::default(), T::Builder::verifier()].map(|mut builder| {
        for chunk in chunks {
            builder.push(chunk)?;
        }
        builder.finish()
    });
    assert_eq!(value.is_ok(), verdict.is_ok());
    value
}

pub(crate) fn fields<T: ModuleType>(value: &T) -> Vec<ModuleField> {
    let mut fields = Vec::new();
    value.write_rdb(&mut fields);
    fields
}

pub(crate) fn from_fields<T: ModuleType>(
    fields: Vec<ModuleField>,
    max_bytes: usize,
) -> Result<T, DecodeError> {
    T::read_rdb(T::RDB_VERSION, &mut fields.into_iter(), max_bytes)
}

/// Checks that the value survives RDB, a snapshot and defragmentation. Returns the copy from the snapshot.
pub(crate) fn reloaded<T: ModuleType>(value: &T) -> T {
    let restored: T = from_fields(fields(value), usize::MAX).unwrap();
    assert_eq!(fields(&restored), fields(value));
    let stored = chunks(value);
    let mut copy: T = from_chunks(&stored).unwrap();
    let mut cursor = DefragCursor::default();
    loop {
        DefragStep::new(&mut cursor, 50, &|_| true).run(&mut copy);
        if cursor.is_at_start() {
            break;
        }
    }
    assert_eq!(chunks(&copy), stored);
    assert_eq!(copy.allocated(), value.allocated());
    copy
}

/// Corrupts each RDB field and the leading bytes of each snapshot chunk in several ways, and visits the values that still decode.
pub(crate) fn mutants<T: ModuleType>(value: &T, visit: &mut dyn FnMut(T)) {
    for (index, field) in fields(value).iter().enumerate() {
        for corrupted in corrupted_fields(field) {
            let mut fields = fields(value);
            fields[index] = corrupted;
            if let Ok(mutant) = from_fields(fields, MUTANT_BYTES) {
                visit(mutant);
            }
        }
    }
    let stored = chunks(value);
    for (index, chunk) in stored.iter().enumerate() {
        assert!(from_chunks::<T>(&stored[..index]).is_err(), "chunk {index} is missing");
        for corrupted in corrupted_bytes(chunk) {
            let mut chunks = stored.clone();
            chunks[index] = corrupted;
            if let Ok(mutant) = from_chunks(&chunks) {
                visit(mutant);
            }
        }
    }
    assert!(from_chunks::<T>(&[&stored[..], &stored[stored.len() - 1..]].concat()).is_err());
}

fn corrupted_fields(field: &ModuleField) -> Vec<ModuleField> {
    let mut corrupted = vec![ModuleField::End];
    match field {
        ModuleField::Unsigned(old) => {
            let near = [old.wrapping_sub(1), old.wrapping_add(1), old.wrapping_mul(2)];
            let edges = [0, 1, 63, 64, 255, 1 << 15, u32::MAX.into(), 1 << 32, 1 << 63, u64::MAX];
            corrupted.extend(near.into_iter().chain(edges).map(ModuleField::Unsigned));
        }
        ModuleField::Double(old) => {
            let edges = [-old, 0.0, 5e-324, 1e-323, 0.999, 1.0, 1e18, f64::MAX, f64::INFINITY, f64::NAN];
            corrupted.extend(edges.map(ModuleField::Double));
        }
        ModuleField::Text(old) => corrupted.extend(corrupted_bytes(old).into_iter().map(ModuleField::Text)),
        ModuleField::End => {}
    }
    corrupted
}

fn corrupted_bytes(bytes: &[u8]) -> Vec<Vec<u8>> {
    let truncated = bytes[..bytes.len().saturating_sub(1)].to_vec();
    let mut corrupted = vec![Vec::new(), truncated, [bytes, &[1]].concat(), vec![0xff; bytes.len()]];
    for (index, old) in bytes.iter().enumerate().take(128) {
        for new in [0, old ^ 1, 0xff].into_iter().filter(|new| new != old) {
            corrupted.push([&bytes[..index], &[new], &bytes[index + 1..]].concat());
        }
    }
    corrupted
}
