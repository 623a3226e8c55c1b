//! The program under test, its processes and its ports.

pub mod binary;
pub mod ports;
pub mod process;
pub mod wine;
