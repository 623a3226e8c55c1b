//! The gate of the project: checks, tests, and the tools that they need. The package `kvorum-bench` uses parts of it.

#![allow(clippy::print_stdout, reason = "a task talks to the person who runs it")]

mod bare_machine;
pub mod cargo;
pub mod chaos;
mod cpu;
pub mod e2e_build;
mod licences;
mod linters;
pub mod manual;
pub mod package;
pub mod pgo;
pub mod portability;
pub mod prepare;
pub mod report;
pub mod runner;
mod suites;
pub mod tools;
