//! The stored forms of a Bloom filter: the header of SCANDUMP and snapshots, and the module's RDB fields.

use super::{BloomFilter, BloomLayer, NON_SCALING, UNROUNDED, WIDE_HASH};
use crate::filter::FilterBuilder;
use crate::header::{Header, ensure, integer_field};
use kvorum_value::DecodeError::{self, Malformed};
use kvorum_value::{ModuleSink, ModuleSource, ModuleType};

impl ModuleType for BloomFilter {
    const NAME: &'static str = "MBbloom--";
    const RDB_VERSION: u16 = 4;
    const INLINE_BYTES: usize = 72;
    type Builder = FilterBuilder<BloomFilter>;

    #[inline]
    fn allocated(&self) -> usize {
        super::allocated(self.bitmaps.footprint())
    }

    fn chunk_count(&self) -> usize {
        1 + self.bitmaps.chunk_count()
    }

    fn visit_chunks(&self, visit: &mut dyn FnMut(&[u8])) {
        visit(&write_header(self));
        self.bitmaps.visit_chunks(visit);
    }

    fn write_rdb(&self, sink: &mut dyn ModuleSink) {
        sink.unsigned(&[self.items(), self.shapes.len() as u64, self.flags.into(), self.expansion.into()]);
        for (layer, bitmap) in self.shapes.iter().zip(self.bitmaps.all()) {
            sink.unsigned(&[layer.capacity]);
            sink.double(layer.error_rate);
            sink.unsigned(&[layer.hashes.into()]);
            sink.double(layer.bits_per_item);
            sink.unsigned(&[layer.bits, layer.log2_bits.into()]);
            bitmap.write_rdb(sink);
            sink.unsigned(&[layer.items]);
        }
    }

    fn read_rdb(version: u16, source: &mut dyn ModuleSource, max_bytes: usize) -> Result<Self, DecodeError> {
        if version != Self::RDB_VERSION {
            return Err(DecodeError::Version(version));
        }
        let items = integer_field(source)?;
        let layers: u32 = integer_field(source)?;
        let mut filter = BloomFilter::without_layers(integer_field(source)?, integer_field(source)?);
        for _ in 0..layers {
            let capacity = integer_field(source)?;
            let error_rate = source.double().ok_or(Malformed)?;
            let hashes = integer_field(source)?;
            let bits_per_item = source.double().ok_or(Malformed)?;
            let bits = integer_field(source)?;
            let log2_bits = integer_field(source)?;
            let bitmap = source.text().ok_or(Malformed)?;
            let bytes = bitmap.len() as u64;
            let items = integer_field(source)?;
            let layer =
                BloomLayer { bytes, bits, items, error_rate, bits_per_item, hashes, capacity, log2_bits };
            ensure(layer.is_valid())?;
            filter.push_layer(layer, max_bytes)?.write(0, &bitmap);
        }
        validated(filter, items)
    }
}

pub(super) fn write_header(filter: &BloomFilter) -> Vec<u8> {
    let mut header = filter.items().to_le_bytes().to_vec();
    for field in [filter.shapes.len() as u32, filter.flags, filter.expansion] {
        header.extend(field.to_le_bytes());
    }
    for layer in &filter.shapes {
        for field in [layer.bytes, layer.bits, layer.items] {
            header.extend(field.to_le_bytes());
        }
        header.extend(layer.error_rate.to_le_bytes());
        header.extend(layer.bits_per_item.to_le_bytes());
        header.extend(layer.hashes.to_le_bytes());
        header.extend(layer.capacity.to_le_bytes());
        header.push(layer.log2_bits);
    }
    header
}

pub(super) fn read_header(header: &[u8], max_bytes: usize) -> Result<BloomFilter, DecodeError> {
    let mut header = Header(header);
    let items = header.u64()?;
    let layers = header.u32()?;
    let mut filter = BloomFilter::without_layers(header.u32()?, header.u32()?);
    for _ in 0..layers {
        let layer = BloomLayer {
            bytes: header.u64()?,
            bits: header.u64()?,
            items: header.u64()?,
            error_rate: header.f64()?,
            bits_per_item: header.f64()?,
            hashes: header.u32()?,
            capacity: header.u64()?,
            log2_bits: u8::from_le_bytes(header.array()?),
        };
        ensure(layer.is_valid())?;
        filter.push_layer(layer, max_bytes)?;
    }
    header.finish()?;
    validated(filter, items)
}

fn validated(filter: BloomFilter, items: u64) -> Result<BloomFilter, DecodeError> {
    ensure(filter.flags & !(UNROUNDED | WIDE_HASH | NON_SCALING) == 0)?;
    ensure(!filter.shapes.is_empty() && filter.items() == items)?;
    Ok(filter)
}
