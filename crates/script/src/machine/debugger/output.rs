//! The lines that wait for the next prompt. When they exceed a limit, the oldest are dropped.

use crate::library::redis::one_line;
use std::collections::VecDeque;

/// The longest line, whatever `maxlen` says.
pub(super) const LINE_BYTES: usize = 64 << 10;
const TOTAL_BYTES: usize = 1 << 20;

pub(super) struct Output {
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    dropped_lines: u64,
    /// Values and replies are trimmed to this length, unless it is 0.
    pub(super) maxlen: usize,
    /// Whether the user needs no hint about `maxlen`.
    pub(super) knows_maxlen: bool,
}

impl Default for Output {
    fn default() -> Output {
        Output { lines: VecDeque::new(), bytes: 0, dropped_lines: 0, maxlen: 256, knows_maxlen: false }
    }
}

impl Output {
    pub(super) fn push(&mut self, line: &[u8]) {
        let line = if line.len() > LINE_BYTES { [clip(line), b" ..."].concat() } else { line.to_vec() };
        self.bytes += size_of::<Vec<u8>>() + line.len();
        self.lines.push_back(one_line(line));
        while self.bytes > TOTAL_BYTES
            && let Some(oldest) = self.lines.pop_front()
        {
            self.bytes -= size_of::<Vec<u8>>() + oldest.len();
            self.dropped_lines += 1;
        }
    }

    pub(super) fn push_trimmed(&mut self, mut line: Vec<u8>) {
        if self.maxlen == 0 || line.len() <= self.maxlen {
            return self.push(&line);
        }
        line.truncate(self.maxlen);
        line.extend(b" ...");
        self.push(&line);
        if !std::mem::replace(&mut self.knows_maxlen, true) {
            self.push(b"<hint> The above reply was trimmed. Use 'maxlen 0' to disable trimming.");
        }
    }

    pub(super) fn take(&mut self) -> Vec<Vec<u8>> {
        let dropped = std::mem::take(&mut self.dropped_lines);
        if dropped > 0 {
            self.lines.push_front(format!("<hint> Too much output: {dropped} lines were dropped.").into());
        }
        self.bytes = 0;
        std::mem::take(&mut self.lines).into()
    }
}

/// The part of a text that fits into a line.
pub(super) fn clip(text: &[u8]) -> &[u8] {
    &text[..text.len().min(LINE_BYTES)]
}
