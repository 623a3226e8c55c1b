//! The key whose texts are arriving on the target of a migration.
//!
//! A snapshot stores it as the bytes of the stream. Keeping those would double the memory of a large value, so they
//! are made again from the part that is built.

use super::pieces::{Piece, Pieces};
use crate::value::{Builder, Data, Encoding, Rules, ValueRef};
use std::borrow::Cow;
use std::io;

/// What the record of a key says about its value.
#[derive(Clone, Copy, Debug)]
pub(super) struct Head {
    pub(super) db: u16,
    pub(super) form: Encoding,
    pub(super) used: [u8; 4],
    pub(super) deadline_ms: Option<u64>,
    pub(super) texts: u64,
}

/// A key whose texts are arriving.
#[derive(Debug)]
pub(super) struct ArrivingValue {
    pub(super) head: Head,
    /// It ends with the key.
    record: Vec<u8>,
    key_len: usize,
    /// `None` for a string.
    pub(super) builder: Option<Builder>,
    received: u64,
    /// The number of texts that the builder can repeat.
    repeatable: u64,
    /// The first text of a stream or a series, which describes the complete value.
    summary: Option<Vec<u8>>,
}

/// The beginning of an [`ArrivingValue`], at one moment.
#[derive(Clone, Debug)]
pub(super) struct ValuePrefix {
    record: Vec<u8>,
    form: Encoding,
    data: Option<Data>,
    texts: u64,
    summary: Option<Vec<u8>>,
}

impl ArrivingValue {
    pub(super) fn new(head: Head, record: &[u8], key_len: usize, rules: &Rules) -> ArrivingValue {
        let builder = head.form.is_collection().then(|| Builder::new(head.form, rules));
        ArrivingValue {
            head,
            record: record.to_vec(),
            key_len,
            builder,
            received: 0,
            repeatable: 0,
            summary: None,
        }
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.record[self.record.len() - self.key_len..]
    }

    /// Whether the next text completes the value.
    pub(super) fn lacks_one_text(&self) -> bool {
        self.received + 1 == self.head.texts
    }

    /// Adds a text of a collection. Returns false when it does not belong there.
    pub(super) fn push(&mut self, text: &[u8]) -> bool {
        let Some(builder) = &mut self.builder else { return false };
        if self.received == 0 && matches!(self.head.form, Encoding::Stream | Encoding::Series) {
            self.summary = Some(text.to_vec());
        }
        let is_added = builder.push(Cow::Borrowed(text));
        self.received += 1;
        if builder.is_repeatable() {
            self.repeatable = self.received;
        }
        is_added
    }

    /// Whether its [prefix](Self::prefix) has all texts that have arrived.
    pub(super) fn is_repeatable(&self) -> bool {
        self.repeatable == self.received
    }

    /// As cheap as a copy of a value that shares its elements.
    pub(super) fn prefix(&self) -> ValuePrefix {
        ValuePrefix {
            record: self.record.clone(),
            form: self.head.form,
            data: self.builder.as_ref().filter(|_| self.repeatable > 0).map(Builder::so_far),
            texts: self.repeatable,
            summary: self.summary.clone(),
        }
    }
}

impl ValuePrefix {
    /// Allocated bytes of the elements.
    pub(super) fn allocated(&self) -> usize {
        self.data.as_ref().map_or(0, |data| data.content().allocated())
    }

    /// Passes the record and the texts to `take`, as pieces of the stream.
    pub(super) fn repeat(&self, take: &mut dyn FnMut(Piece) -> io::Result<()>) -> io::Result<()> {
        let mut pieces = Pieces::default();
        let mut outcome = pieces.stream_text(&self.record, take);
        let mut summary = self.summary.as_deref();
        let mut left = self.texts;
        if let Some(data) = &self.data {
            ValueRef::of(self.form, data.content()).visit(&mut |text| {
                if left > 0 && outcome.is_ok() {
                    left -= 1;
                    outcome = pieces.stream_text(summary.take().unwrap_or(text), take);
                }
            });
        }
        outcome?;
        pieces.take_all().into_iter().try_for_each(take)
    }
}
