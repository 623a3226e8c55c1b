//! A Count-Min sketch in snapshots and RDB files.

use super::CountMinSketch;
use crate::header::{Header, ensure};
use kvorum_value::DecodeError::{self, Malformed};
use kvorum_value::{ChunkBuilder, ModuleSink, ModuleSource, ModuleType};

impl ModuleType for CountMinSketch {
    const NAME: &'static str = "CMSk-TYPE";
    const RDB_VERSION: u16 = 0;
    const INLINE_BYTES: usize = 48;
    type Builder = CountMinBuilder;

    fn allocated(&self) -> usize {
        self.counters.allocated()
    }

    fn chunk_count(&self) -> usize {
        1 + self.counters.chunk_count()
    }

    fn visit_chunks(&self, visit: &mut dyn FnMut(&[u8])) {
        visit([self.width(), self.depth(), self.total].map(u64::to_le_bytes).as_flattened());
        self.counters.visit_chunks(visit);
    }

    fn write_rdb(&self, sink: &mut dyn ModuleSink) {
        sink.unsigned(&[self.width(), self.depth(), self.total]);
        self.counters.write_rdb(sink);
    }

    fn read_rdb(version: u16, source: &mut dyn ModuleSource, max_bytes: usize) -> Result<Self, DecodeError> {
        if version != Self::RDB_VERSION {
            return Err(DecodeError::Version(version));
        }
        let width = source.unsigned().ok_or(Malformed)?;
        let depth = source.unsigned().ok_or(Malformed)?;
        let mut sketch = CountMinSketch::new(width, depth, max_bytes)?;
        sketch.total = source.unsigned().ok_or(Malformed)?;
        let counters = source.text().ok_or(Malformed)?;
        ensure(counters.len() == sketch.counters.len())?;
        sketch.counters.write(0, &counters);
        Ok(sketch)
    }
}

/// Rebuilds a [`CountMinSketch`] from snapshot chunks.
#[derive(Default, Debug)]
pub struct CountMinBuilder {
    sketch: Option<CountMinSketch>,
    loaded_bytes: usize,
    only_verifies: bool,
}

impl ChunkBuilder for CountMinBuilder {
    type Value = CountMinSketch;

    fn verifier() -> CountMinBuilder {
        CountMinBuilder { only_verifies: true, ..CountMinBuilder::default() }
    }

    fn push(&mut self, chunk: &[u8]) -> Result<(), DecodeError> {
        if let Some(sketch) = &mut self.sketch {
            if self.only_verifies {
                return sketch.counters.skip_chunk(&mut self.loaded_bytes, chunk);
            }
            return sketch.counters.load_chunk(&mut self.loaded_bytes, chunk);
        }
        let mut header = Header(chunk);
        let sketch = CountMinSketch::new(header.u64()?, header.u64()?, usize::MAX)?;
        self.sketch = Some(CountMinSketch { total: header.u64()?, ..sketch });
        header.finish()
    }

    fn finish(self) -> Result<CountMinSketch, DecodeError> {
        self.sketch.filter(|sketch| sketch.counters.len() == self.loaded_bytes).ok_or(Malformed)
    }
}
