//! Tests that run for minutes or hours.

pub(crate) mod all;
pub(crate) mod calm;
pub(crate) mod load;
pub(crate) mod suites;
