//! The first steps: the README, `kvorum dev`, both modes, and the packages.

mod basic_commands;
mod dev_command;
mod package;
mod pgo;
mod readme_tour;
mod standalone;
