//! A terminal that shows one screen at a time: its size, its keys, and text that fits it.

use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetwinsize, tcsetattr,
};
use std::io::{Read as _, stdin, stdout};
use std::time::Duration;

/// Columns and rows of a terminal that does not tell its size.
pub(super) const USUAL_SIZE: (usize, usize) = (80, 24);

/// Reads single keys until it is dropped. `None` when standard input is no terminal.
pub(super) struct Keys(Option<Termios>);

impl Keys {
    pub(super) fn take() -> Keys {
        Keys(tcgetattr(stdin()).ok().filter(|before| {
            let mut raw = before.clone();
            // Ctrl-C becomes a key, so that the terminal is always restored.
            raw.local_modes -= LocalModes::ICANON | LocalModes::ECHO | LocalModes::ISIG;
            raw.special_codes[SpecialCodeIndex::VMIN] = 0;
            raw.special_codes[SpecialCodeIndex::VTIME] = 10;
            tcsetattr(stdin(), OptionalActions::Now, &raw).is_ok()
        }))
    }

    /// Waits for a key or for a second. Returns whether the key was `q` or Ctrl-C.
    pub(super) fn wants_to_quit(&self) -> bool {
        if self.0.is_none() {
            std::thread::sleep(Duration::from_secs(1));
            return false;
        }
        let mut keys = [0; 64];
        stdin().read(&mut keys).is_err() || keys.iter().any(|key| b"qQ\x03".contains(key))
    }
}

impl Drop for Keys {
    fn drop(&mut self) {
        self.0.iter().for_each(|before| _ = tcsetattr(stdin(), OptionalActions::Now, before));
    }
}

/// Columns and rows of standard output.
pub(super) fn size() -> (usize, usize) {
    let size = tcgetwinsize(stdout()).ok().filter(|size| size.ws_col > 0 && size.ws_row > 0);
    size.map_or(USUAL_SIZE, |size| (size.ws_col.into(), size.ws_row.into()))
}

/// Breaks long lines between words, and indents their rest like their beginning.
pub(super) fn wrapped(text: &str, columns: usize) -> Vec<String> {
    let mut lines = Vec::new();
    for line in text.lines() {
        let indent = " ".repeat((line.len() - line.trim_start_matches(' ').len()).min(columns / 2));
        let options = textwrap::Options::new(columns)
            .subsequent_indent(&indent)
            .word_splitter(textwrap::WordSplitter::NoHyphenation);
        lines.extend(textwrap::wrap(line, options).into_iter().map(String::from));
    }
    lines
}
