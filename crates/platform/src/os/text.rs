//! Parses the text files in which Linux reports statistics.

use std::path::Path;

/// The content of a file; empty if it is unreadable.
pub(super) fn read(path: impl AsRef<Path>) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// The `n`-th word as a number, counted from 0.
pub(super) fn number(text: &str, n: usize) -> Option<u64> {
    text.split_ascii_whitespace().nth(n)?.parse().ok()
}

/// The number after a name that begins a line.
pub(super) fn field(text: &str, name: &str) -> Option<u64> {
    number(text.lines().find(|line| line.split_ascii_whitespace().next() == Some(name))?, 1)
}
