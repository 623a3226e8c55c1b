//! Bloom and Cuckoo filters, Count-Min sketches, Top-K and t-digest for Kvorum.
//!
//! The hash functions, layouts and stored formats are those of RedisBloom, so an imported value gives the same answers. The crate has no
//! clock, no entropy and no platform mathematics, and reads never change a value. Commands and replies belong to the keyspace.

mod bloom;
mod count_min;
mod cuckoo;
mod filter;
mod header;
mod murmur;
mod pages;
mod sketch;
mod t_digest;
#[cfg(test)]
mod testing;
mod top_k;

pub use bloom::{BloomFilter, BloomLayer, BloomOptions};
pub use count_min::CountMinSketch;
pub use cuckoo::{CuckooFilter, CuckooOptions, Duplicates};
pub use filter::{ChunkError, Filter, FilterBuilder, FilterError, Insertion, Layers};
pub use murmur::murmur64a;
pub use pages::MAX_VALUE_BYTES;
pub use sketch::{MAX_SKETCH_STEPS, SketchError};
pub use t_digest::{CentroidCount, Distribution, TDigest};
pub use top_k::TopK;
