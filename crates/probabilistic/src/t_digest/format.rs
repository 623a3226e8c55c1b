//! A t-digest in snapshots, which keep the unmerged buffer, and in RDB files, which have no place for it.

use super::centroid::{CENTROID_BYTES, Centroid};
use super::{MAX_OBSERVATIONS, TDigest};
use crate::header::{Header, ensure};
use kvorum_value::DecodeError::{self, Malformed};
use kvorum_value::{ChunkBuilder, ModuleSink, ModuleSource, ModuleType};

/// The centroids in a snapshot chunk.
const CHUNK_CENTROIDS: usize = 2048;

impl ModuleType for TDigest {
    const NAME: &'static str = "TDIS-TYPE";
    const RDB_VERSION: u16 = 0;
    const INLINE_BYTES: usize = 96;
    type Builder = TDigestBuilder;

    fn allocated(&self) -> usize {
        self.centroids.allocated()
    }

    fn chunk_count(&self) -> usize {
        1 + self.len().div_ceil(CHUNK_CENTROIDS)
    }

    fn visit_chunks(&self, visit: &mut dyn FnMut(&[u8])) {
        let header = [
            self.compression(),
            self.compressions,
            self.min.to_bits(),
            self.max.to_bits(),
            self.merged.len as u64,
            self.len() as u64,
        ];
        visit(header.map(u64::to_le_bytes).as_flattened());
        for start in (0..self.len()).step_by(CHUNK_CENTROIDS) {
            let end = self.len().min(start + CHUNK_CENTROIDS);
            visit(&self.centroids.read(start * CENTROID_BYTES..end * CENTROID_BYTES));
        }
    }

    fn write_rdb(&self, sink: &mut dyn ModuleSink) {
        let centroids = self.sorted();
        let compressions = self.compressions.saturating_add(self.is_compressible().into());
        sink.double(self.compression as f64);
        sink.double(self.min);
        sink.double(self.max);
        sink.unsigned(&[self.capacity() as u64, centroids.len() as u64, 0, compressions]);
        sink.double(self.observations() as f64);
        sink.double(0.0);
        for centroid in &centroids {
            sink.double(centroid.mean);
        }
        for centroid in &centroids {
            sink.double(centroid.weight as f64);
        }
    }

    fn read_rdb(version: u16, source: &mut dyn ModuleSource, max_bytes: usize) -> Result<Self, DecodeError> {
        if version != Self::RDB_VERSION {
            return Err(DecodeError::Version(version));
        }
        let mut digest = TDigest::new(whole_number(source)?, max_bytes)?;
        let min = source.double().ok_or(Malformed)?;
        let max = source.double().ok_or(Malformed)?;
        let capacity = digest.capacity() as u64;
        ensure(source.unsigned() == Some(capacity))?;
        let merged = source.at_most(capacity).ok_or(Malformed)?;
        let unmerged = source.at_most((merged == 0).into()).ok_or(Malformed)?;
        digest.compressions = source.unsigned().ok_or(Malformed)?;
        let merged_weight = whole_number(source)?;
        ensure(whole_number(source)? == unmerged)?;
        if merged + unmerged > 0 {
            digest.load_range(min, max)?;
        }

        // The module neither merges nor saves a sole observation, but the minimum is its value.
        if unmerged == 1 {
            digest.load(Centroid { mean: min, weight: 1 }, true)?;
        }
        let means: Option<Vec<f64>> = (0..merged).map(|_| source.double()).collect();
        for mean in means.ok_or(Malformed)? {
            // A server that has loaded such a digest keeps that observation only in the total, and as a weightless centroid.
            let weight = whole_number(source)?;
            if weight > 0 {
                digest.load(Centroid { mean, weight }, true)?;
            }
        }
        ensure(digest.observations() <= merged_weight + unmerged && (merged == 0 || digest.len() > 0))?;
        Ok(digest)
    }
}

/// Reads a count that the module stores as a double.
fn whole_number(source: &mut dyn ModuleSource) -> Result<u64, DecodeError> {
    let double = source.double().ok_or(Malformed)?;
    let number = double as u64;
    ensure(number as f64 == double)?;
    if number <= MAX_OBSERVATIONS { Ok(number) } else { Err(DecodeError::Limit("observations")) }
}

impl TDigest {
    fn load_range(&mut self, min: f64, max: f64) -> Result<(), DecodeError> {
        ensure(min.is_finite() && max.is_finite())?;
        self.widen(min, max);
        Ok(())
    }

    /// Validates and appends a centroid, for which there must be room.
    fn load(&mut self, centroid: Centroid, is_merged: bool) -> Result<(), DecodeError> {
        let previous = self.len().checked_sub(1).filter(|_| is_merged);
        let lowest = previous.map_or(self.min, |index| f64::from_le_bytes(self.centroids.get(2 * index)));
        ensure(centroid.weight > 0 && (lowest..=self.max).contains(&centroid.mean))?;
        self.check_weight(centroid.weight)?;
        self.append(centroid, is_merged);
        Ok(())
    }
}

/// Rebuilds a [`TDigest`] from snapshot chunks.
#[derive(Default, Debug)]
pub struct TDigestBuilder {
    digest: Option<TDigest>,
    /// The numbers of centroids that the header announces.
    merged: usize,
    len: usize,
}

impl TDigestBuilder {
    fn from_header(mut header: Header<'_>) -> Result<TDigestBuilder, DecodeError> {
        let mut digest = TDigest::new(header.u64()?, usize::MAX)?;
        digest.compressions = header.u64()?;
        digest.load_range(header.f64()?, header.f64()?)?;
        let merged = header.u64()?;
        let len = header.u64()?;
        header.finish()?;
        ensure(merged <= len && len <= digest.capacity() as u64)?;
        ensure(len > 0 || digest.min == f64::MAX && digest.max == f64::MIN)?;
        Ok(TDigestBuilder { digest: Some(digest), merged: merged as usize, len: len as usize })
    }
}

impl ChunkBuilder for TDigestBuilder {
    type Value = TDigest;

    fn push(&mut self, chunk: &[u8]) -> Result<(), DecodeError> {
        let Some(digest) = &mut self.digest else {
            *self = TDigestBuilder::from_header(Header(chunk))?;
            return Ok(());
        };
        let expected = CHUNK_CENTROIDS.min(self.len - digest.len());
        ensure(expected > 0 && chunk.len() == expected * CENTROID_BYTES)?;
        for bytes in chunk.as_chunks().0 {
            digest.load(Centroid::from_bytes(bytes), digest.len() < self.merged)?;
        }
        Ok(())
    }

    fn finish(self) -> Result<TDigest, DecodeError> {
        self.digest.filter(|digest| digest.len() == self.len).ok_or(Malformed)
    }
}
