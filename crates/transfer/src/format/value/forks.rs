//! Names and skips the value types that only KeyDB and Dragonfly write.

use std::io::Read;

use super::Walker;
use crate::format::{FormatError, ReadError};

const DRAGONFLY_JSON: u8 = 30;
const DRAGONFLY_HASH: u8 = 31;
const DRAGONFLY_SET: u8 = 32;
const DRAGONFLY_BLOOM: u8 = 33;
const KEYDB_CRON: u8 = 64;

/// In later RDB versions, Redis may use these numbers for types of its own.
const NEWEST_VERSION: u16 = 12;

pub(crate) fn name(kind: u8, version: u16) -> Option<&'static str> {
    match kind {
        _ if version > NEWEST_VERSION => None,
        DRAGONFLY_JSON => Some("Dragonfly's JSON documents"),
        DRAGONFLY_HASH => Some("Dragonfly's hashes with field TTLs"),
        DRAGONFLY_SET => Some("Dragonfly's sets with member TTLs"),
        DRAGONFLY_BLOOM => Some("Dragonfly's Bloom filters"),
        KEYDB_CRON => Some("KeyDB's cron jobs"),
        _ => None,
    }
}

impl<R: Read> Walker<'_, R> {
    /// Passes a value whose type has a [`name`].
    pub(crate) fn fork_value(&mut self, kind: u8) -> Result<(), ReadError> {
        match kind {
            DRAGONFLY_JSON => self.string(),
            DRAGONFLY_HASH => self.each(|walker| walker.strings(3)),
            DRAGONFLY_SET => self.each(|walker| walker.strings(2)),
            // Options, two doubles, three sizes, and the filters.
            DRAGONFLY_BLOOM if self.len()? == 0 => {
                self.bytes(16)?;
                self.lens(3)?;
                self.each(|walker| walker.lens(1).and_then(|()| walker.string()))
            }
            // A script, two times, its keys and its arguments.
            KEYDB_CRON => {
                self.string()?;
                self.bytes(16)?;
                self.each(Walker::string)?;
                self.each(Walker::string)
            }
            _ => Err(self.input.malformed(FormatError::DragonflyExtension(kind))),
        }
    }
}
