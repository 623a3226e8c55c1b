//! Texts for the user: results go to standard output, progress and warnings to standard error.
//!
//! A closed output does not end a transfer.

use std::fmt::Display;
use std::io::Write;

use kvorum_progress::suspend;

/// Most bytes of a key that a message shows.
const SHOWN_BYTES: usize = 80;

pub(crate) fn say(text: impl Display) {
    _ = suspend(|| writeln!(std::io::stdout(), "{text}"));
}

pub(crate) fn note(text: impl Display) {
    _ = suspend(|| writeln!(std::io::stderr(), "{text}"));
}

pub(crate) fn warn(text: impl Display) {
    note(format_args!("kvorum: warning: {text}"));
}

/// The beginning of a key, in quotes and safe for a terminal.
pub(crate) fn quoted(bytes: &[u8]) -> String {
    let more = if bytes.len() > SHOWN_BYTES { "…" } else { "" };
    format!("\"{}{more}\"", bytes[..bytes.len().min(SHOWN_BYTES)].escape_ascii())
}

/// A number with commas between its thousands.
pub(crate) fn grouped(number: u64) -> String {
    indicatif::HumanCount(number).to_string()
}

/// A size in mebibytes.
pub(crate) fn size(bytes: u64) -> String {
    format!("{:.2} MiB", bytes as f64 / f64::from(1 << 20))
}

/// A number with its noun: `1 key`, `2,000 keys`.
pub(crate) fn counted(number: u64, noun: &str) -> String {
    match (number, noun.strip_suffix("ry")) {
        (1, _) => format!("1 {noun}"),
        (_, Some(stem)) => format!("{} {stem}ries", grouped(number)),
        (_, None) => format!("{} {noun}s", grouped(number)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_keys_are_readable() {
        assert_eq!(counted(1, "key"), "1 key");
        assert_eq!(counted(5_002_030, "key"), "5,002,030 keys");
        assert_eq!(counted(0, "library"), "0 libraries");
        assert_eq!(quoted(b"a\x1b\""), r#""a\x1b\"""#);
        assert!(quoted(&[b'k'; 1000]).ends_with("k…\""));
    }
}
