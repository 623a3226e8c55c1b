//! Keeps a server within its memory budget: [`monitor`] measures, and [`guard`] decides.

pub(crate) mod guard;
pub(crate) mod heap;
pub(crate) mod monitor;
