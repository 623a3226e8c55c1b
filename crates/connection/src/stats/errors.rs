//! Counts error replies by their code, such as `ERR` or `WRONGTYPE`.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Further codes are counted together, so that a client cannot fill the memory with new ones.
pub(super) const MAX_ERROR_CODES: usize = 128;
const MAX_CODE_BYTES: usize = 32;

/// The number of errors for each code.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ErrorCounts(BTreeMap<String, u64>);

impl ErrorCounts {
    /// Counts errors with this text or code.
    pub(crate) fn add(&mut self, error: &[u8], count: u64) {
        let code = kvorum_keyspace::Error::code_of(error);
        let code = String::from_utf8_lossy(&code[..code.len().min(MAX_CODE_BYTES)]);
        let has_room = self.0.len() < MAX_ERROR_CODES || self.0.contains_key(&*code);
        let code = if has_room { &code } else { "OTHER" };
        match self.0.get_mut(code) {
            Some(total) => *total += count,
            None => _ = self.0.insert(code.to_owned(), count),
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, u64)> {
        self.0.iter().map(|(code, count)| (code.as_str(), *count))
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}
