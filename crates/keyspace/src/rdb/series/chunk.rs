//! The chunks of RedisTimeSeries. Each is a buffer of the series' chunk size, to which the module keeps appending after a load.

use super::gorilla::{BitReader, BitWriter, Predictor};
use crate::rdb::module::ModuleWriter;
use crate::value::series::{MAX_TIME, Packing, Sample};
use kvorum_value::{ModuleSink, ModuleSource};

const PLAIN_SAMPLE_BYTES: usize = 16;
/// Late samples grow a chunk somewhat beyond the largest chunk size, which is 1 MiB.
const MAX_BYTES: usize = 4 << 20;

/// A chunk that is being filled.
pub(super) struct Chunk {
    packing: Packing,
    count: u64,
    first: Sample,
    predictor: Predictor,
    bits: BitWriter,
}

/// Visits the chunks for these samples. The module needs one even for no samples.
pub(super) fn split(samples: impl Iterator<Item = Sample>, packing: Packing, mut visit: impl FnMut(Chunk)) {
    let mut chunk = Chunk::new(packing);
    for sample in samples {
        while !chunk.push(sample) {
            visit(std::mem::replace(&mut chunk, Chunk::new(packing)));
        }
    }
    visit(chunk);
}

impl Chunk {
    fn new(packing: Packing) -> Chunk {
        let first = Sample::default();
        Chunk { packing, count: 0, first, predictor: Predictor::after(first), bits: BitWriter::default() }
    }

    /// Returns false if the sample does not fit.
    fn push(&mut self, sample: Sample) -> bool {
        if self.count == 0 {
            self.first = sample;
            self.predictor = Predictor::after(sample);
        }
        let len = self.bits.len();
        let mut predictor = self.predictor;
        if self.packing.is_plain {
            self.bits.put(sample.time, 64);
            self.bits.put(sample.value.to_bits(), 64);
        } else if self.count > 0 {
            predictor.encode(sample, &mut self.bits);
        }
        if self.bits.len() > 8 * self.packing.chunk_bytes {
            self.bits.truncate(len);
            return false;
        }
        self.predictor = predictor;
        self.count += 1;
        true
    }

    pub(super) fn write(self, out: &mut ModuleWriter<'_>) {
        let Chunk { packing, count, first, predictor, bits } = self;
        let size = packing.chunk_bytes as u64;
        if packing.is_plain {
            out.unsigned(&[first.time, count, size]);
        } else {
            out.unsigned(&[size, count, bits.len() as u64, first.value.to_bits(), first.time]);
            out.unsigned(&predictor.fields());
        }
        out.text(&bits.padded(packing.chunk_bytes));
    }
}

/// Visits the samples of the next chunk. `None` if it is malformed, or `visit` rejects a sample.
pub(super) fn read(
    fields: &mut dyn ModuleSource,
    is_plain: bool,
    visit: &mut dyn FnMut(Sample) -> Option<()>,
) -> Option<()> {
    let checked = |sample: Sample| if sample.time <= MAX_TIME { visit(sample) } else { None };
    if is_plain { read_plain(fields, checked) } else { read_compressed(fields, checked) }
}

fn read_plain(fields: &mut dyn ModuleSource, mut visit: impl FnMut(Sample) -> Option<()>) -> Option<()> {
    let _first_time = fields.unsigned()?;
    let count = fields.unsigned()?;
    let _size = fields.unsigned()?;
    let bytes = read_buffer(fields)?;
    for pair in bytes.as_chunks::<PLAIN_SAMPLE_BYTES>().0.get(..count as usize)? {
        let pair = u128::from_le_bytes(*pair);
        visit(Sample { time: pair as u64, value: f64::from_bits((pair >> 64) as u64) })?;
    }
    Some(())
}

fn read_compressed(fields: &mut dyn ModuleSource, mut visit: impl FnMut(Sample) -> Option<()>) -> Option<()> {
    let _size = fields.unsigned()?;
    let count = fields.unsigned()?;
    let used_bits = fields.unsigned()?;
    let first = Sample { value: f64::from_bits(fields.unsigned()?), time: fields.unsigned()? };
    let mut predictor = Predictor::after(first);
    // Only a writer needs the state after the last sample.
    for _ in predictor.fields() {
        fields.unsigned()?;
    }
    let bytes = read_buffer(fields)?;
    let mut bits = BitReader::new(&bytes, used_bits as usize)?;
    for index in 0..count {
        visit(if index == 0 { first } else { predictor.decode(&mut bits)? })?;
    }
    Some(())
}

fn read_buffer(fields: &mut dyn ModuleSource) -> Option<Vec<u8>> {
    fields.text().filter(|bytes| bytes.len() <= MAX_BYTES)
}
