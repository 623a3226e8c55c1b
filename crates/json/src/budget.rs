//! The CPU time and memory that one command may use.
//!
//! Contract: every charge is a function of arguments and content, so all replicas refuse the same commands.

use crate::error::Error;
use crate::limits::{MAX_DOCUMENT_BYTES, MAX_REPLY_BYTES, MAX_WORK, WORK_PER_BYTE};
use kvorum_value::scratch;

/// Scanning, hashing or comparing this many bytes is one step.
const BYTES_PER_STEP: usize = 16;

/// A larger reply may take only a quarter of the temporary memory.
const SMALL_REPLY_BYTES: usize = 16 << 20;

/// What is left for one command. All of its paths, keys and values share it.
#[derive(Clone, Debug)]
pub struct Budget {
    pub(crate) work: usize,
    pub(crate) scratch_bytes: usize,
    growth_bytes: usize,
    reply_bytes: usize,
    max_reply_bytes: usize,
    /// What `scratch_bytes` was at the start.
    allowance_bytes: usize,
    grown_bytes: usize,
    limits_peak: bool,
    /// With metered searches: the size of the largest document so far.
    searched_bytes: Option<usize>,
}

impl Default for Budget {
    /// Only the fixed limits apply.
    fn default() -> Budget {
        Budget::new(usize::MAX, usize::MAX)
    }
}

impl Budget {
    /// The command may use `scratch_bytes` while it runs, and may add `growth_bytes` to documents.
    #[inline]
    pub fn new(scratch_bytes: usize, growth_bytes: usize) -> Budget {
        // A reply is copied on its way to the client.
        let max_reply_bytes = (scratch_bytes / 4).max(scratch_bytes.min(SMALL_REPLY_BYTES));
        Budget {
            work: MAX_WORK,
            scratch_bytes,
            growth_bytes,
            reply_bytes: 0,
            max_reply_bytes,
            allowance_bytes: scratch_bytes,
            grown_bytes: 0,
            limits_peak: false,
            searched_bytes: None,
        }
    }

    /// Makes temporary memory and growth share `scratch_bytes`.
    pub fn limit_peak(&mut self) {
        self.limits_peak = true;
    }

    /// Charges regular expressions for the work that they do, and allows more work in larger documents.
    pub fn meter_searches(&mut self) {
        self.searched_bytes = Some(0);
    }

    pub(crate) fn meters_searches(&self) -> bool {
        self.searched_bytes.is_some()
    }

    /// A path is about to be evaluated in a document of this encoded size.
    pub(crate) fn begin_search(&mut self, document_bytes: usize) {
        if let Some(largest) = self.searched_bytes.as_mut().filter(|largest| **largest < document_bytes) {
            self.work += WORK_PER_BYTE * (document_bytes - std::mem::replace(largest, document_bytes));
        }
    }

    /// Reserves the server's memory for everything that is charged so far, and for `extra_bytes`.
    #[inline]
    pub(crate) fn reserve(&self, extra_bytes: usize) -> Result<(), Error> {
        // The charges omit the old buffers of growing vectors, and the lists that a command derives from its matches.
        let held_bytes = 2 * self.allowance_bytes.saturating_sub(self.scratch_bytes);
        let bytes = held_bytes + self.grown_bytes + extra_bytes;
        let is_over = self.limits_peak && bytes > self.allowance_bytes;
        if is_over || !scratch::reserve(bytes) { Err(Error::OutOfMemory) } else { Ok(()) }
    }

    /// Like [`reserve`](Self::reserve), for a printed text beside the earlier ones.
    pub(crate) fn reserve_text(&self, bytes: usize) -> Result<(), Error> {
        self.reserve(2 * self.reply_bytes + bytes)
    }

    /// Charges a part of the reply.
    ///
    /// # Errors
    /// When the reply would be too large.
    pub fn reserve_reply(&mut self, bytes: usize) -> Result<(), Error> {
        self.check_reply(bytes)?;
        self.reply_bytes += bytes;
        Ok(())
    }

    /// Charges the change of a document's accounted memory.
    ///
    /// # Errors
    /// When the document would be too large.
    #[inline]
    pub fn resize(&mut self, old_bytes: usize, new_bytes: usize) -> Result<(), Error> {
        check_size(new_bytes, self.growth_bytes.saturating_add(old_bytes))?;
        self.growth_bytes = self.growth_bytes.saturating_add(old_bytes) - new_bytes;
        self.grown_bytes += new_bytes.saturating_sub(old_bytes);
        Ok(())
    }

    #[inline]
    pub(crate) fn check_resize(&self, old_bytes: usize, new_bytes: usize) -> Result<(), Error> {
        check_size(new_bytes, self.growth_bytes.saturating_add(old_bytes))?;
        self.reserve(new_bytes.saturating_sub(old_bytes))
    }

    pub(crate) fn check_reply(&self, bytes: usize) -> Result<(), Error> {
        match self.reply_bytes.saturating_add(bytes) {
            total if total > MAX_REPLY_BYTES => Err(Error::ReplyTooLarge),
            total if total > self.max_reply_bytes => Err(Error::OutOfMemory),
            _ => Ok(()),
        }
    }

    pub(crate) fn reply_bytes_left(&self) -> usize {
        self.max_reply_bytes.min(MAX_REPLY_BYTES).saturating_sub(self.reply_bytes)
    }

    pub(crate) fn spend(&mut self, steps: usize) -> Result<(), Error> {
        let Some(left) = self.work.checked_sub(steps) else { return Err(Error::TooMuchWork) };
        self.work = left;
        Ok(())
    }

    pub(crate) fn scan(&mut self, bytes: usize) -> Result<(), Error> {
        self.spend(1 + bytes / BYTES_PER_STEP)
    }

    /// Charges temporary memory.
    pub(crate) fn hold(&mut self, bytes: usize) -> Result<(), Error> {
        let Some(left) = self.scratch_bytes.checked_sub(bytes) else { return Err(Error::OutOfMemory) };
        self.scratch_bytes = left;
        self.reserve(0)
    }
}

/// Checks the accounted memory of a document against the fixed limit and the available memory.
#[inline]
pub(crate) fn check_size(bytes: usize, available: usize) -> Result<(), Error> {
    if bytes > MAX_DOCUMENT_BYTES {
        return Err(Error::DocumentTooLarge);
    }
    if bytes > available { Err(Error::OutOfMemory) } else { Ok(()) }
}
