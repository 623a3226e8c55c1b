//! A terminal that shows one screen at a time: its size, its keys, and text that fits it.

use kvorum_platform::terminal::{self, RawMode};
use std::io::{Read as _, stdin};
use std::time::Duration;

/// Columns and rows of a terminal that does not tell its size.
pub(super) const USUAL_SIZE: (usize, usize) = (80, 24);

/// Reads single keys until it is dropped. `None` when standard input is no terminal.
pub(super) struct Keys(Option<RawMode>);

impl Keys {
    pub(super) fn take() -> Keys {
        Keys(RawMode::enter())
    }

    /// Waits up to a second for keys.
    pub(super) fn read(&self) -> Vec<Key> {
        if self.0.is_none() {
            std::thread::sleep(Duration::from_secs(1));
            return Vec::new();
        }
        let mut input = [0; 64];
        let Ok(len) = stdin().read(&mut input) else { return vec![Key::Quit] };
        (0..len).filter_map(|start| Key::at_start_of(&input[start..len])).collect()
    }
}

/// The keys of a pager.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Key {
    Up,
    Down,
    PageUp,
    PageDown,
    Home,
    End,
    Quit,
}

impl Key {
    fn at_start_of(input: &[u8]) -> Option<Key> {
        const ESC: u8 = 0x1b;
        const CTRL_C: u8 = 0x03;
        Some(match input {
            [b'k', ..] | [ESC, b'[' | b'O', b'A', ..] => Key::Up,
            [b'j', ..] | [ESC, b'[' | b'O', b'B', ..] => Key::Down,
            [b'b', ..] | [ESC, b'[', b'5', b'~', ..] => Key::PageUp,
            [b' ', ..] | [ESC, b'[', b'6', b'~', ..] => Key::PageDown,
            [b'g', ..] | [ESC, b'[' | b'O', b'H', ..] | [ESC, b'[', b'1', b'~', ..] => Key::Home,
            [b'G', ..] | [ESC, b'[' | b'O', b'F', ..] | [ESC, b'[', b'4', b'~', ..] => Key::End,
            [b'q' | b'Q' | CTRL_C, ..] => Key::Quit,
            _ => return None,
        })
    }
}

/// Removes control characters, so that a server's response cannot send escape sequences to the terminal.
pub(super) fn sanitized(text: &str) -> String {
    text.chars().filter(|letter| !letter.is_control()).collect()
}

/// Columns and rows of standard output.
pub(super) fn size() -> (usize, usize) {
    terminal::size().unwrap_or(USUAL_SIZE)
}

/// Begins a line that is a command for a shell.
pub(super) const COMMAND_INDENT: &str = "      ";

/// Breaks long lines between words, and indents their rest like their beginning. A command is broken as a shell continues it, so that it can
/// be pasted.
pub(super) fn wrapped(text: &str, columns: usize) -> Vec<String> {
    let mut lines = Vec::new();
    for line in text.lines() {
        if let Some(command) = line.strip_prefix(COMMAND_INDENT).filter(|command| !command.starts_with(' ')) {
            lines.extend(continued(command, columns));
            continue;
        }
        let indent = " ".repeat((line.len() - line.trim_start_matches(' ').len()).min(columns / 2));
        let options = textwrap::Options::new(columns)
            .subsequent_indent(&indent)
            .word_splitter(textwrap::WordSplitter::NoHyphenation);
        lines.extend(textwrap::wrap(line, options).into_iter().map(String::from));
    }
    lines
}

/// Breaks a command at blanks outside of quotes, with a backslash. A word that is longer than a line stays whole.
fn continued(command: &str, columns: usize) -> Vec<String> {
    let mut quote = None;
    let words = command.split(|c: char| {
        quote = match quote {
            None => "'\"".contains(c).then_some(c),
            open => open.filter(|open| *open != c),
        };
        c == ' ' && quote.is_none()
    });
    let mut lines: Vec<String> = Vec::new();
    for word in words {
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() + 3 <= columns => {
                *line += &format!(" {word}")
            }
            last => {
                last.into_iter().for_each(|line| line.push_str(" \\"));
                lines.push(format!("{COMMAND_INDENT}{word}"));
            }
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broken_command_is_the_same_for_a_shell() {
        let command = "printf '%s;' server --config '/a folder/with blanks/kvorum.toml' --dir /one/word/that/is/longer/than/a/line end";
        let run = |text: &str| {
            std::process::Command::new("sh")
                .env("PATH", "/usr/bin:/bin")
                .args(["-c", text])
                .output()
                .unwrap()
                .stdout
        };
        let lines = wrapped(&format!("{COMMAND_INDENT}{command}"), 30);
        assert!(lines.len() > 3, "{lines:?}");
        assert_eq!(String::from_utf8(run(&lines.join("\n"))), String::from_utf8(run(command)));
    }
}
