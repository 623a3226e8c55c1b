//! The rest of a dump, and the memory that decoding it may still take. Compression lets a dump give a hundred times its size.

use super::DumpError;
use crate::{Feature, FeatureLevel, scratch};
use std::ops::{Deref, DerefMut};

/// Memory that an element takes while it is decoded, beside its bytes.
pub(super) const TEXT_BYTES: u64 = 32;

/// Bytes that are not read yet.
pub(super) struct Input<'a> {
    rest: &'a [u8],
    left: u64,
    spent: u64,
    /// How often the spent bytes are held at the peak.
    copies: u64,
    is_exhausted: bool,
}

impl<'a> Input<'a> {
    pub(super) fn new(dump: &'a [u8], most_bytes: u64) -> Input<'a> {
        Input { rest: dump, left: most_bytes, spent: 0, copies: 1, is_exhausted: false }
    }

    /// Counts memory that is about to be taken; `None` when that is too much.
    pub(super) fn spend(&mut self, bytes: u64) -> Option<()> {
        self.has(bytes)?;
        self.left -= bytes;
        self.spent += bytes;
        Some(())
    }

    /// Counts half of the remaining memory as taken, and returns that amount.
    pub(super) fn spend_half(&mut self) -> u64 {
        self.copies = 2;
        self.left /= 2;
        self.left
    }

    /// All elements are collected before their value is built.
    pub(super) fn hold_twice(&mut self, level: u16) {
        self.copies = 2;
        if level.supports(Feature::PeakMemory) {
            self.left /= 2;
        }
    }

    /// Fails for lack of memory.
    pub(super) fn exhaust<T>(&mut self) -> Option<T> {
        self.is_exhausted = true;
        None
    }

    /// Checks that packed elements of this size may be unpacked for a moment. Each takes two bytes at least, and is held twice.
    pub(super) fn may_unpack(&mut self, bytes: usize) -> Option<()> {
        self.has(bytes as u64 * TEXT_BYTES)
    }

    fn has(&mut self, bytes: u64) -> Option<()> {
        self.is_exhausted |= bytes > self.left
            || !scratch::reserve(self.spent.saturating_add(bytes).saturating_mul(self.copies) as usize);
        (!self.is_exhausted).then_some(())
    }

    /// Why decoding has failed.
    pub(super) fn error(&self) -> DumpError {
        if self.is_exhausted { DumpError::TooLarge } else { DumpError::Value }
    }
}

impl<'a> Deref for Input<'a> {
    type Target = &'a [u8];

    fn deref(&self) -> &&'a [u8] {
        &self.rest
    }
}

impl DerefMut for Input<'_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.rest
    }
}
