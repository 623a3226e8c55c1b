//! The memory of the process: how it is divided ([`budget`]), how measurements enforce that ([`guard`], [`monitor`]),
//! and what operators see ([`report`], [`rejections`]).

pub(crate) mod budget;
mod guard;
pub(crate) mod monitor;
pub(crate) mod rejections;
pub(crate) mod report;
