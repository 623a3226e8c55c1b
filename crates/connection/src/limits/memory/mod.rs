//! Keeps the process within its memory budget ([`guard`], [`monitor`]), and reports its memory use to
//! operators ([`report`], [`rejections`]).

pub mod process;
pub mod rejections;
pub mod report;
