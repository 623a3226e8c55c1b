//! The commands and categories of Redis 8.8, its modules and Valkey 9.1 that Kvorum lacks.
//!
//! Rules may name them, without effect. They are stored as text and the catalog takes precedence, so such a rule
//! applies as soon as a later version has the command.

const COMMANDS: &str = include_str!("absent-commands.txt");
const CATEGORIES: [&str; 2] = ["array", "search"];

/// The command or subcommand with this name, in upper or lower case.
pub(crate) fn command(name: &[u8]) -> Option<&'static str> {
    COMMANDS.split_ascii_whitespace().find(|known| known.as_bytes().eq_ignore_ascii_case(name))
}

/// The category with this lower-case name.
pub(super) fn category(name: &[u8]) -> Option<&'static str> {
    CATEGORIES.into_iter().find(|known| known.as_bytes() == name)
}
