//! Limits on clients: how many may connect, how much memory they may hold, and how many run at once.

pub(crate) mod admission;
pub mod allowance;
pub mod memory;
pub(crate) mod throttle;
pub(crate) mod turns;
