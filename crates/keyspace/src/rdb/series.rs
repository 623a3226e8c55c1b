//! The dump of a time series: its texts, in the frame that Redis has for the values of modules. Only Kvorum knows the module's name.

use super::{Input, read, read_len, write, write_len};
use crate::value::series::{Builder, Series};

pub(super) const KIND: u8 = 7;
/// The name `kvorum-ts` in Redis's letters of six bits, and the version 0.
const MODULE: u64 = 0x92fa_2bba_6fad_b000;
/// The tags before a text, and at the end.
const TEXT: u64 = 5;
const END: u64 = 0;

pub(super) fn encode(series: &Series, out: &mut Vec<u8>, drain: &mut dyn FnMut(&mut Vec<u8>)) {
    write_len(MODULE as usize, out);
    series.visit(&mut |text| {
        write_len(TEXT as usize, out);
        write(text, out);
        drain(out);
    });
    write_len(END as usize, out);
}

pub(super) fn decode(rest: &mut Input<'_>) -> Option<Series> {
    let mut builder = (read_len(rest)?.number() == MODULE).then(Builder::default)?;
    loop {
        match read_len(rest)?.number() {
            TEXT => builder.push(&read(rest)?)?,
            END => return builder.finish(),
            _ => return None,
        }
    }
}
