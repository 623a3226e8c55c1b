//! The `bf-` and `cf-` settings: the defaults of new Bloom and Cuckoo filters.

use crate::value::double;
use kvorum_probabilistic::BloomOptions;
use std::fmt;

/// The values of the `bf-` and `cf-` settings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FilterSettings {
    /// `bf-error-rate`.
    pub bloom_error_rate: ErrorRate,
    /// `bf-initial-size`; at least 1.
    pub bloom_capacity: u32,
    /// `bf-expansion-factor`; 0 for non-scaling filters.
    pub bloom_expansion: u16,
    /// `cf-initial-size`.
    pub cuckoo_capacity: u32,
    /// `cf-bucket-size`; at least 1.
    pub cuckoo_bucket_size: u8,
    /// `cf-max-iterations`.
    pub cuckoo_max_iterations: u16,
    /// `cf-expansion-factor`; 0 for non-scaling filters.
    pub cuckoo_expansion: u16,
    /// `cf-max-expansions`, which also applies to existing filters.
    pub cuckoo_max_layers: u32,
}

impl FilterSettings {
    /// The defaults of Redis 8. Logs depend on them.
    pub const DEFAULT: FilterSettings = FilterSettings {
        bloom_error_rate: ErrorRate(0.01),
        bloom_capacity: 100,
        bloom_expansion: 2,
        cuckoo_capacity: 1024,
        cuckoo_bucket_size: 2,
        cuckoo_max_iterations: 20,
        cuckoo_expansion: 1,
        cuckoo_max_layers: 32,
    };

    /// The highest initial capacity, in settings and in commands.
    pub const MAX_CAPACITY: i64 = 1 << 30;

    /// The highest expansion factor, in settings and in commands.
    pub const MAX_EXPANSION: i64 = 1 << 15;
}

/// The false positive rate of a new Bloom filter. Its text parses to the same value.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct ErrorRate(f64);

// It is never NaN.
impl Eq for ErrorRate {}

impl ErrorRate {
    /// Parses a number strictly between 0 and 1, and caps it at 0.25. Logs hold such texts, so the syntax is frozen.
    pub fn parse(text: &[u8]) -> Option<ErrorRate> {
        let rate = double::parse(text).filter(|rate| *rate > 0.0 && *rate < 1.0)?;
        Some(ErrorRate(rate.min(BloomOptions::MAX_ERROR_RATE)))
    }

    pub(crate) fn get(self) -> f64 {
        self.0
    }
}

impl fmt::Display for ErrorRate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&double::format(self.0))
    }
}
