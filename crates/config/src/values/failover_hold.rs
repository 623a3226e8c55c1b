//! The value of `failover-hold-ms`. It remembers whether it was set, because then it also overrides
//! `adaptive-failover-hold`.

use super::live::{Changeable, Value};
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::sync::atomic::{AtomicU64, Ordering};

const DEFAULT_MS: u64 = 5000;
/// Stands for the default in the cell. It is outside the setting's range.
const UNSET: u64 = u64::MAX;

/// The hold time in milliseconds, if it was set.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct FailoverHold(Option<u64>);

impl FailoverHold {
    /// The time in milliseconds.
    pub fn ms(self) -> u64 {
        self.0.unwrap_or(DEFAULT_MS)
    }

    /// Whether it was set, even if to the default value.
    pub fn is_explicit(self) -> bool {
        self.0.is_some()
    }
}

impl From<u64> for FailoverHold {
    fn from(ms: u64) -> FailoverHold {
        FailoverHold(Some(ms))
    }
}

impl FromStr for FailoverHold {
    type Err = std::num::ParseIntError;
    fn from_str(text: &str) -> Result<FailoverHold, Self::Err> {
        text.parse::<u64>().map(FailoverHold::from)
    }
}

impl fmt::Debug for FailoverHold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.ms())
    }
}

impl Value for FailoverHold {
    fn shown(&self) -> Vec<u8> {
        self.ms().shown()
    }

    fn number(&self) -> Option<i128> {
        self.ms().number()
    }
}

impl Changeable for FailoverHold {
    type Cell = AtomicU64;

    fn cell(self) -> AtomicU64 {
        AtomicU64::new(self.0.unwrap_or(UNSET))
    }

    #[inline]
    fn load(cell: &AtomicU64) -> FailoverHold {
        FailoverHold(Some(cell.load(Ordering::Relaxed)).filter(|ms| *ms != UNSET))
    }

    fn store(cell: &AtomicU64, value: FailoverHold) {
        cell.store(value.0.unwrap_or(UNSET), Ordering::Relaxed);
    }

    fn changed(&self, text: &[u8], range: Option<&RangeInclusive<i128>>) -> Result<FailoverHold, String> {
        self.ms().changed(text, range).map(FailoverHold::from)
    }
}
