//! The record that a key had before it was changed.

use crate::{
    AccessClock, Record,
    value::{Big, Content, Encoding, ValueRef},
};

/// A key with its old record. A value outside the record is shared, not copied.
#[derive(Debug)]
pub(super) struct Preimage {
    /// The key, and then a packed value.
    bytes: Box<[u8]>,
    key_len: usize,
    big: Option<Big>,
    form: Encoding,
    sequence: u64,
    deadline_ms: Option<u64>,
    used: AccessClock,
}

impl Preimage {
    pub(super) fn of(key: &[u8], record: &Record<'_>) -> Preimage {
        let packed = if record.big.is_some() { &[] } else { record.content.flat() };
        Preimage {
            bytes: [key, packed].concat().into(),
            key_len: key.len(),
            big: record.big.cloned(),
            form: record.form,
            sequence: record.sequence,
            deadline_ms: record.deadline_ms,
            used: record.used.clone(),
        }
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.bytes[..self.key_len]
    }

    pub(super) fn record(&self) -> Record<'_> {
        let content = self.big.as_ref().map_or(Content::Flat(&self.bytes[self.key_len..]), Big::content);
        Record {
            value: ValueRef::of(self.form, content),
            content,
            big: self.big.as_ref(),
            form: self.form,
            sequence: self.sequence,
            deadline_ms: self.deadline_ms,
            used: &self.used,
        }
    }

    /// Its memory and that of its place in a map, without a shared value.
    pub(super) fn own_bytes(&self) -> u64 {
        const FIXED_BYTES: usize = 224;
        (FIXED_BYTES + self.bytes.len() + self.bytes.len() / 8) as u64
    }
}
