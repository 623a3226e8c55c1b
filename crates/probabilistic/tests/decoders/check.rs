//! What must hold for any input of the decoders. The fuzz target `probabilistic` shares this file.
//!
//! An input is a sequence of fields. Each is a tag, then an integer (0), a double (1), or a string with a 16-bit length (2), in
//! little-endian order. Every type reads the fields as an RDB value, and the strings as snapshot chunks.

use kvorum_probabilistic::{
    BloomFilter, CountMinSketch, CuckooFilter, Duplicates, Filter, Insertion, TDigest, TopK,
};
use kvorum_value::{ChunkBuilder, ModuleField, ModuleSource, ModuleType};

const MAX_BYTES: usize = 1 << 20;
const ITEMS: [&[u8]; 6] = [b"a", b"b", b"", b"a", b"c", b"a longer item"];

/// Returns the number of values that the input decodes to.
pub(crate) fn decode_and_use(input: &[u8]) -> usize {
    check(input, bloom)
        + check(input, cuckoo)
        + check(input, count_min)
        + check(input, top_k)
        + check(input, t_digest)
}

fn check<T: ModuleType>(input: &[u8], exercise: fn(&mut T)) -> usize {
    let mut fields = Fields(input);
    let chunks: Vec<_> = std::iter::from_fn(|| fields.text()).collect();
    let values = [T::read_rdb(T::RDB_VERSION, &mut Fields(input), MAX_BYTES).ok(), load(&chunks)];
    let mut count = 0;
    for mut value in values.into_iter().flatten() {
        assert_storable(&value);
        exercise(&mut value);
        assert_storable(&value);
        count += 1;
    }
    count
}

fn assert_storable<T: ModuleType>(value: &T) {
    let chunks = save(value);
    let copy: T = load(&chunks).expect("a replica can load the snapshot");
    assert!(save(&copy) == chunks && copy.allocated() == value.allocated());
    let mut fields = Vec::new();
    value.write_rdb(&mut fields);
    T::read_rdb(T::RDB_VERSION, &mut fields.into_iter(), usize::MAX).expect("RESTORE accepts the dump");
}

fn save(value: &impl ModuleType) -> Vec<Vec<u8>> {
    let mut chunks = Vec::new();
    value.visit_chunks(&mut |chunk| chunks.push(chunk.to_vec()));
    chunks
}

fn load<T: ModuleType>(chunks: &[Vec<u8>]) -> Option<T> {
    let mut builder = T::Builder::default();
    for chunk in chunks {
        builder.push(chunk).ok()?;
    }
    builder.finish().ok()
}

fn bloom(filter: &mut BloomFilter) {
    for (item, result) in ITEMS.iter().zip(filter.insert_all(&ITEMS, MAX_BYTES).unwrap_or_default()) {
        assert_eq!(filter.contains(item), result != Insertion::Full);
    }
}

fn cuckoo(filter: &mut CuckooFilter) {
    filter.remove(ITEMS[0]);
    let results = filter.insert_all(&ITEMS, Duplicates::Add, MAX_BYTES).unwrap_or_default();
    filter.compact();
    for (item, result) in ITEMS.iter().zip(results) {
        assert!(result == Insertion::Full || filter.count(item) > 0);
    }
}

fn count_min(sketch: &mut CountMinSketch) {
    for item in ITEMS {
        assert_eq!(sketch.add(item, 3), sketch.count(item));
    }
    if let Ok(merged) = sketch.merged_from(&[(sketch.clone(), 2)]) {
        *sketch = merged;
    }
}

fn top_k(top: &mut TopK) {
    for item in ITEMS {
        top.add(item, 3, &mut || u64::MAX / 3);
    }
    assert!(top.list().len() as u64 <= top.k());
}

fn t_digest(digest: &mut TDigest) {
    let _ = digest.add(&[1.5, -2.0, 1e300]);
    let _ = digest.merge(&digest.clone());
    if let Some(estimates) = digest.distribution() {
        std::hint::black_box([estimates.quantile(0.3), estimates.cdf(1.0), estimates.trimmed_mean(0.1, 0.9)]);
    }
}

struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.0.split_off(..N)?.try_into().ok()
    }
}

impl ModuleSource for Fields<'_> {
    fn field(&mut self) -> Option<ModuleField> {
        Some(match self.array()? {
            [0] => ModuleField::Unsigned(u64::from_le_bytes(self.array()?)),
            [1] => ModuleField::Double(f64::from_le_bytes(self.array()?)),
            _ => {
                let len = usize::from(u16::from_le_bytes(self.array()?));
                ModuleField::Text(self.0.split_off(..len)?.to_vec())
            }
        })
    }
}
