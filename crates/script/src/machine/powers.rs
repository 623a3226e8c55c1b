//! The two ways to compute `a ^ b`.
//!
//! A script that runs on every replica needs the same bits on every platform, which the crate `libm` gives. Its result may be off by one in the
//! last bit: `10^-5` is not `1e-5`. A script that runs once uses the function of the platform, as Redis does.

use std::cell::Cell;

/// Computes powers in one of the two ways.
#[derive(Debug, Default)]
pub(crate) struct Powers {
    /// Whether the platform computes them.
    pub(crate) are_native: bool,
    /// Whether any was computed.
    pub(crate) were_used: Cell<bool>,
}

impl Powers {
    #[expect(clippy::disallowed_methods, reason = "no replica repeats a native power")]
    pub(crate) fn raise(&self, base: f64, exponent: f64) -> f64 {
        self.were_used.set(true);
        if self.are_native { base.powf(exponent) } else { libm::pow(base, exponent) }
    }
}
