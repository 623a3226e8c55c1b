//! Reports the memory use of a process to operators: see [`report`] and [`rejections`].

pub mod process;
pub mod rejections;
pub mod report;
