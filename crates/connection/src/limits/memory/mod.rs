//! Keeps the process within its memory budget ([`guard`], [`monitor`]), and reports its memory use to
//! operators ([`report`], [`rejections`]).

mod guard;
pub(crate) mod heap;
pub(crate) mod monitor;
pub(crate) mod process;
pub(crate) mod rejections;
pub(crate) mod report;
