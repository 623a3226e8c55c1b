//! Prints values as JSON text, byte for byte as Redis does.

use crate::value::{ValueRef, View};
use crate::{budget::Budget, error::Error, limits::MAX_EXPANSION};

/// No byte of text takes more bytes than this in the encoding; `0.0` takes 9.
pub(crate) const MAX_CONTRACTION: usize = 3;

/// The whitespace of printed text. The default has none.
#[derive(Clone, Copy, Default, Debug)]
pub struct Style<'a> {
    /// Begins a line, once for each level.
    pub indent: &'a [u8],
    /// Ends a line.
    pub newline: &'a [u8],
    /// Follows a colon.
    pub space: &'a [u8],
}

/// Values to print as one JSON text.
#[derive(Debug)]
pub enum Output<'a> {
    /// A value by itself.
    Value(ValueRef<'a>),
    /// An array of these values.
    Array(Vec<ValueRef<'a>>),
    /// An object with these names, which are UTF-8.
    Object(Vec<(&'a [u8], Output<'a>)>),
}

impl Output<'_> {
    /// Prints the text, and charges it as part of the reply. Each value in it costs a step, because matches may repeat.
    ///
    /// # Errors
    /// When the reply would be too large, or take too much work. Nothing is allocated then.
    pub fn print(&self, style: Style<'_>, budget: &mut Budget) -> Result<Vec<u8>, Error> {
        let is_compact = style.indent.is_empty() && style.newline.is_empty() && style.space.is_empty();
        let encoded_len = self.encoded_len();
        budget.check_reply(encoded_len / MAX_CONTRACTION)?;
        let limit = budget.reply_bytes_left();
        let mut capacity = likely_len(encoded_len);
        // A text that outgrows its likely length is copied, so a large one is measured first.
        let is_large = encoded_len > kvorum_value::scratch::UNRESERVED_BYTES;
        if !is_compact || is_large || encoded_len * MAX_EXPANSION > limit || encoded_len > budget.work {
            let mut counter = Printer { limit, max_values: budget.work, ..Printer::new(None, style) };
            counter.output(self);
            budget.check_reply(counter.len)?;
            if counter.values > budget.work {
                return Err(Error::TooMuchWork);
            }
            capacity = counter.len;
        }
        budget.reserve_text(capacity)?;
        let mut text = Vec::with_capacity(capacity);
        let mut printer = Printer::new(Some(&mut text), style);
        printer.output(self);
        budget.spend(printer.values)?;
        budget.reserve_reply(text.len())?;
        Ok(text)
    }

    fn encoded_len(&self) -> usize {
        match self {
            Output::Value(value) => value.encoded_len(),
            Output::Array(values) => values.iter().fold(1, |sum, value| sum + value.encoded_len()),
            Output::Object(members) => {
                members.iter().fold(1, |sum, (name, output)| sum + 1 + name.len() + output.encoded_len())
            }
        }
    }
}

/// The text without whitespace, and without a limit.
pub(crate) fn compact(output: &Output<'_>) -> Vec<u8> {
    let mut text = Vec::with_capacity(likely_len(output.encoded_len()));
    Printer::new(Some(&mut text), Style::default()).output(output);
    text
}

/// The length of the compact text.
pub(crate) fn text_len(value: ValueRef<'_>) -> usize {
    let mut counter = Printer::new(None, Style::default());
    counter.value(value);
    counter.len
}

fn likely_len(encoded_len: usize) -> usize {
    encoded_len + encoded_len / 2 + 16
}

/// Its methods return `None` once the text exceeds `limit` bytes or `max_values`.
struct Printer<'a> {
    /// `None` only counts.
    text: Option<&'a mut Vec<u8>>,
    len: usize,
    limit: usize,
    values: usize,
    max_values: usize,
    style: Style<'a>,
    depth: usize,
}

impl<'a> Printer<'a> {
    fn new(text: Option<&'a mut Vec<u8>>, style: Style<'a>) -> Printer<'a> {
        Printer { text, len: 0, limit: usize::MAX, values: 0, max_values: usize::MAX, style, depth: 0 }
    }

    fn output(&mut self, output: &Output<'_>) -> Option<()> {
        match output {
            Output::Value(value) => self.value(*value),
            Output::Array(values) => self.list(*b"[]", values.iter().copied(), Self::value),
            Output::Object(members) => self.list(*b"{}", members.iter(), |printer, (name, output)| {
                printer.name(name)?;
                printer.output(output)
            }),
        }
    }

    fn value(&mut self, value: ValueRef<'_>) -> Option<()> {
        self.values += 1;
        if self.values > self.max_values {
            return None;
        }
        match value.view() {
            View::Null => self.put(b"null"),
            View::Boolean(true) => self.put(b"true"),
            View::Boolean(false) => self.put(b"false"),
            View::Number(number) => number.with_text(|text| self.put(text.as_bytes())),
            View::String(text) => self.string(text),
            View::Array => self.list(*b"[]", value.items(), Self::value),
            View::Object => self.list(*b"{}", value.members(), |printer, (name, value)| {
                printer.name(name)?;
                printer.value(value)
            }),
        }
    }

    fn list<T>(
        &mut self,
        [open, close]: [u8; 2],
        entries: impl Iterator<Item = T>,
        print: impl Fn(&mut Self, T) -> Option<()>,
    ) -> Option<()> {
        self.put(&[open])?;
        self.depth += 1;
        let mut has_entries = false;
        for entry in entries {
            if has_entries {
                self.put(b",")?;
            }
            has_entries = true;
            self.new_line()?;
            print(self, entry)?;
        }
        self.depth -= 1;
        if has_entries {
            self.new_line()?;
        }
        self.put(&[close])
    }

    fn new_line(&mut self) -> Option<()> {
        self.whitespace(self.style.newline, 1)?;
        self.whitespace(self.style.indent, self.depth)
    }

    fn name(&mut self, name: &[u8]) -> Option<()> {
        self.string(name)?;
        self.put(b":")?;
        self.whitespace(self.style.space, 1)
    }

    #[inline]
    fn whitespace(&mut self, bytes: &[u8], times: usize) -> Option<()> {
        if bytes.is_empty() || self.text.is_none() {
            return self.count(bytes.len() * times);
        }
        (0..times).try_for_each(|_| self.put(bytes))
    }

    fn string(&mut self, text: &[u8]) -> Option<()> {
        const HEX: &[u8; 16] = b"0123456789abcdef";
        let mut rest = text;
        self.put(b"\"")?;
        while let Some(at) = rest.iter().position(|byte| matches!(byte, ..b' ' | b'"' | b'\\')) {
            self.put(&rest[..at])?;
            match rest[at] {
                0x08 => self.put(b"\\b"),
                0x0c => self.put(b"\\f"),
                b'\n' => self.put(b"\\n"),
                b'\r' => self.put(b"\\r"),
                b'\t' => self.put(b"\\t"),
                byte @ (b'"' | b'\\') => self.put(&[b'\\', byte]),
                byte => self.put(&[b'\\', b'u', b'0', b'0', b'0' + (byte >> 4), HEX[usize::from(byte & 15)]]),
            }?;
            rest = &rest[at + 1..];
        }
        self.put(rest)?;
        self.put(b"\"")
    }

    #[inline]
    fn put(&mut self, bytes: &[u8]) -> Option<()> {
        if let Some(text) = &mut self.text {
            text.extend_from_slice(bytes);
        }
        self.count(bytes.len())
    }

    fn count(&mut self, bytes: usize) -> Option<()> {
        self.len += bytes;
        (self.len <= self.limit).then_some(())
    }
}
