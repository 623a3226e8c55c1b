//! Samples and labels as replies, and the limit of their size.

pub use crate::access::budget::MAX_REPLY_BYTES;
use crate::access::budget::reserve;
use crate::value::series::integer;
use crate::value::series::query::Rows;
use crate::{Error, Outcome, Reader, Sink};
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// The result exceeds [`MAX_REPLY_BYTES`], or the free memory.
pub const TOO_LARGE: Error = Error::new(
    "ERR TSDB: the reply exceeds 16 million samples or the free memory; use COUNT, AGGREGATION or a narrower query",
);

/// The bytes that a result may still take: 8 for each timestamp and value, and the texts.
#[derive(Clone)]
pub(super) struct Room {
    left: usize,
    taken: usize,
}

impl Room {
    pub(super) fn of(reader: &Reader<'_>) -> Room {
        Room { left: reader.keyspace().reply_bytes(), taken: 0 }
    }

    pub(super) fn at_most(self, bytes: u64) -> Room {
        Room { left: self.left.min(bytes as usize), ..self }
    }

    /// Number of rows that fit, with `width` values each.
    pub(super) fn rows(&self, width: usize) -> usize {
        self.left / (8 * (1 + width))
    }

    pub(super) fn take_rows(&mut self, rows: usize, width: usize) -> Outcome {
        self.take(rows.saturating_mul(8 * (1 + width)))
    }

    pub(super) fn take(&mut self, bytes: usize) -> Outcome {
        self.left = self.left.checked_sub(bytes).ok_or(TOO_LARGE)?;
        self.taken += bytes;
        self.expect_rows(0, 0)
    }

    /// Reserves memory before up to this many rows are built. A vector that grows takes three times its content.
    pub(super) fn expect_rows(&self, rows: usize, width: usize) -> Outcome {
        reserve(3 * (self.taken + rows.saturating_mul(8 * (1 + width)).min(self.left)))
    }
}

/// The shortest digits that give the value again: a status in RESP2.
pub(super) fn value(value: f64, out: &mut dyn Sink) {
    let is_resp3 = out.is_resp3();
    let mut write = |text: &str| if is_resp3 { out.decimal(text) } else { out.simple(text) };
    match integer(value) {
        Some(number) => write(itoa::Buffer::new().format(number)),
        None if value.is_nan() && is_resp3 => write("nan"),
        None if value == 0.0 || (1e-5..1e17).contains(&value.abs()) => write(&value.to_string()),
        None => write(&format!("{value:e}")),
    }
}

/// One row; an empty array if there is none at this index.
pub(super) fn row(rows: &Rows, index: usize, out: &mut dyn Sink) {
    let Some(time) = rows.times.get(index) else { return out.array(0) };
    let values = rows.row(index);
    out.array(1 + values.len());
    out.int(time.cast_signed());
    values.iter().for_each(|it| value(*it, out));
}

pub(super) fn rows(rows: &Rows, out: &mut dyn Sink) {
    out.array(rows.times.len());
    (0..rows.times.len()).for_each(|index| row(rows, index, out));
}

/// Names and values. An empty value stands for a label that the series lacks.
pub(super) fn labels(labels: &[[impl AsRef<[u8]>; 2]], out: &mut dyn Sink) {
    out.entries(labels.len());
    for [name, value] in labels {
        out.entry();
        out.bulk(name.as_ref());
        out.bulk_or_null(Some(value.as_ref()).filter(|value| !value.is_empty()));
    }
}

/// Begins an item of [`Sink::entries`] that has a name and `parts` further replies: one flat array in RESP2.
pub(super) fn item(name: &[u8], parts: usize, out: &mut dyn Sink) {
    if out.is_resp3() {
        out.bulk(name);
        out.array(parts);
    } else {
        out.array(1 + parts);
        out.bulk(name);
    }
}

/// Each timestamp of several results, in their order, with the index and the values of the results that have it.
pub(super) fn merge<'a>(
    all: &'a [&'a Rows],
    is_reverse: bool,
) -> impl Iterator<Item = (u64, Vec<(usize, &'a [f64])>)> {
    let order = move |time: u64| if is_reverse { !time } else { time };
    let head = move |of: usize, at: usize| Some(Reverse((order(*all[of].times.get(at)?), of, at)));
    let mut heads: BinaryHeap<_> = (0..all.len()).filter_map(|of| head(of, 0)).collect();
    std::iter::from_fn(move || {
        let (Reverse((first, ..)), mut found) = (*heads.peek()?, Vec::new());
        while let Some(&Reverse((_, of, at))) = heads.peek().filter(|next| next.0.0 == first) {
            heads.pop();
            heads.extend(head(of, at + 1));
            found.push((of, all[of].row(at)));
        }
        Some((order(first), found))
    })
}
