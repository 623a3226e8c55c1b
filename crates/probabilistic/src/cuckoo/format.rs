//! The stored forms of a Cuckoo filter: the header of SCANDUMP and snapshots, and the module's RDB fields.

use super::{CuckooFilter, CuckooOptions};
use crate::filter::{FilterBuilder, Layers};
use crate::header::{Header, ensure, integer_field};
use kvorum_value::DecodeError::{self, Malformed};
use kvorum_value::{ModuleSink, ModuleSource, ModuleType};

impl ModuleType for CuckooFilter {
    const NAME: &'static str = "MBbloomCF";
    const RDB_VERSION: u16 = 4;
    const INLINE_BYTES: usize = 72;
    type Builder = FilterBuilder<CuckooFilter>;

    #[inline]
    fn allocated(&self) -> usize {
        self.tables.footprint().allocated()
    }

    fn chunk_count(&self) -> usize {
        1 + self.tables.chunk_count()
    }

    fn visit_chunks(&self, visit: &mut dyn FnMut(&[u8])) {
        visit(&write_header(self));
        self.tables.visit_chunks(visit);
    }

    fn write_rdb(&self, sink: &mut dyn ModuleSink) {
        sink.unsigned(&[self.tables.count() as u64, self.buckets, self.items, self.deletions]);
        sink.unsigned(&option_fields(self.options).map(u64::from));
        for slots in self.tables.all() {
            sink.unsigned(&[slots.len() as u64 / u64::from(self.options.bucket_size)]);
            slots.write_rdb(sink);
        }
    }

    fn read_rdb(version: u16, source: &mut dyn ModuleSource, max_bytes: usize) -> Result<Self, DecodeError> {
        if version != Self::RDB_VERSION {
            return Err(DecodeError::Version(version));
        }
        let layers = integer_field(source)?;
        let buckets = integer_field(source)?;
        let items = integer_field(source)?;
        let deletions = integer_field(source)?;
        let options = read_options(&mut || integer_field(source))?;
        let filter = CuckooFilter { tables: Layers::default(), options, buckets, items, deletions };
        let mut filter = with_layers(filter, layers, max_bytes)?;
        for slots in filter.tables.all_mut() {
            ensure(integer_field::<usize>(source)? == slots.len() / usize::from(options.bucket_size))?;
            let content = source.text().ok_or(Malformed)?;
            ensure(content.len() == slots.len())?;
            slots.write(0, &content);
        }
        Ok(filter)
    }
}

pub(super) fn write_header(filter: &CuckooFilter) -> Vec<u8> {
    let counts = [filter.items, filter.buckets, filter.deletions, filter.tables.count() as u64];
    let options = option_fields(filter.options);
    [counts.map(u64::to_le_bytes).as_flattened(), options.map(u16::to_le_bytes).as_flattened()].concat()
}

pub(super) fn read_header(header: &[u8], max_bytes: usize) -> Result<CuckooFilter, DecodeError> {
    let mut header = Header(header);
    let items = header.u64()?;
    let buckets = header.u64()?;
    let deletions = header.u64()?;
    let layers = header.u64()?;
    let options = read_options(&mut || header.u16())?;
    header.finish()?;
    with_layers(
        CuckooFilter { tables: Layers::default(), options, buckets, items, deletions },
        layers,
        max_bytes,
    )
}

fn option_fields(options: CuckooOptions) -> [u16; 3] {
    [options.bucket_size.into(), options.max_iterations, options.expansion]
}

fn read_options(next: &mut dyn FnMut() -> Result<u16, DecodeError>) -> Result<CuckooOptions, DecodeError> {
    let bucket_size = u8::try_from(next()?).map_err(|_| Malformed)?;
    Ok(CuckooOptions { bucket_size, max_iterations: next()?, expansion: next()? })
}

/// Validates the parameters, and adds zeroed layers.
fn with_layers(mut filter: CuckooFilter, layers: u64, max_bytes: usize) -> Result<CuckooFilter, DecodeError> {
    let CuckooOptions { bucket_size, expansion, .. } = filter.options;
    ensure(bucket_size > 0 && filter.buckets.is_power_of_two())?;
    ensure(if expansion == 0 { layers == 1 } else { layers > 0 && expansion.is_power_of_two() })?;
    for _ in 0..layers {
        filter.push_layer(max_bytes)?;
    }
    Ok(filter)
}
