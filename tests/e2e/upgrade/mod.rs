//! Rolling upgrades, and compatibility with earlier releases.

mod interfaces;
pub(crate) mod released;
pub(crate) mod rolling_upgrade;
