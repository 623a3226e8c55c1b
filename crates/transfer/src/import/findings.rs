//! The result of checking a source: its size, and the data that the target cannot take.

use std::collections::BTreeMap;
use std::fmt;

use crate::report::{counted, grouped, quoted};

/// Most reasons that are told apart.
const MAX_REASONS: usize = 100;

#[derive(Default)]
pub(super) struct Findings {
    pub(super) keys: u64,
    pub(super) libraries: u64,
    pub(super) commands: u64,
    /// For each reason, the number of cases and the first key.
    unsupported: BTreeMap<String, (u64, String)>,
}

impl Findings {
    /// Notes a key or a command that the target cannot take. Returns whether the reason is new.
    pub(super) fn add(&mut self, mut reason: String, key: &[u8]) -> bool {
        if self.unsupported.len() >= MAX_REASONS && !self.unsupported.contains_key(&reason) {
            "other data".clone_into(&mut reason);
        }
        let (cases, _) = self.unsupported.entry(reason).or_insert_with(|| (0, quoted(key)));
        *cases += 1;
        *cases == 1
    }

    pub(super) fn is_clean(&self) -> bool {
        self.unsupported.is_empty()
    }
}

impl fmt::Display for Findings {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (keys, commands) = (counted(self.keys, "key"), counted(self.commands, "command"));
        write!(out, "The source has {keys}, {} and {commands}.", counted(self.libraries, "library"))?;
        if !self.is_clean() {
            write!(out, "\nUnsupported data:")?;
        }
        for (reason, (cases, key)) in &self.unsupported {
            write!(out, "\n  {reason}: {} (first key: {key})", grouped(*cases))?;
        }
        Ok(())
    }
}
