//! Checks of recorded histories.
//!
//! Each check reports what it found. Each has tests that put an anomaly into a correct history, which the check must
//! find. A check that cannot decide fails the test.

pub mod counter;
pub mod cycles;
pub mod history;
pub mod increments;
pub mod ledger;
pub mod register;
pub mod search;
pub mod set;
pub mod transactions;
