//! Divides a page of keys into pipelines of bounded size.
//!
//! Redis buffers all replies of a pipeline and counts them against `maxmemory`, so reading many large values at once would make a
//! cache evict keys. Small values need long pipelines, because each pipeline costs a round trip.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use crate::error::{Context, Result};
use crate::net::connection::Connection;
use crate::net::keyspace::PAGE_NAME_BYTES;

/// The size of the values that one pipeline reads. A larger value is read alone.
pub(super) const BATCH_BYTES: u64 = 1 << 20;
/// The size that is assumed if the server rejects MEMORY USAGE.
const ASSUMED_BYTES: u64 = BATCH_BYTES / 256;

/// Reads the sizes of keys, until the server rejects that.
#[derive(Default)]
pub(super) struct KeySizes {
    is_rejected: AtomicBool,
}

impl KeySizes {
    pub(super) fn read(&self, connection: &mut Connection, keys: &[Vec<u8>]) -> Result<Vec<u64>> {
        let mut sizes = vec![ASSUMED_BYTES; keys.len()];
        if self.is_rejected.load(Relaxed) {
            return Ok(sizes);
        }
        for key in keys {
            // The default sample of five elements misses a single large one.
            connection.client.queue(&[&b"MEMORY"[..], b"USAGE", key, b"SAMPLES", b"0"]);
        }
        for size in &mut sizes {
            match connection.client.read_reply().on_server("MEMORY USAGE", &connection.address) {
                Err(error) if error.is_permanent_rejection() => self.is_rejected.store(true, Relaxed),
                reply => *size = reply?.integer().unwrap_or(0),
            }
        }
        Ok(sizes)
    }
}

/// The indexes of the keys of each pipeline.
pub(super) fn split(keys: &[Vec<u8>], sizes: &[u64]) -> Vec<Range<usize>> {
    let mut batches: Vec<Range<usize>> = Vec::new();
    let mut value_bytes = 0u64;
    let mut name_bytes = 0;
    for (index, (key, size)) in keys.iter().zip(sizes).enumerate() {
        value_bytes = value_bytes.saturating_add(*size);
        name_bytes += key.len();
        match batches.last_mut() {
            Some(batch) if value_bytes <= BATCH_BYTES && name_bytes <= PAGE_NAME_BYTES => batch.end += 1,
            _ => {
                batches.push(index..index + 1);
                value_bytes = *size;
                name_bytes = key.len();
            }
        }
    }
    batches
}
