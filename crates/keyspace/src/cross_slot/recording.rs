//! A reply as the sequence of its [`Sink`] calls, so that it can be sent to another sink later.
//!
//! Each item is a tag, followed by a number, a text or nothing. Recordings are not persisted.

use super::call::{Fault, Options};
use super::memory::{Account, Held};
use crate::{Error, KeyMiss, Sink, argv};

const SIMPLE: u8 = 0;
const ERROR: u8 = 1;
const INT: u8 = 2;
const BULK: u8 = 3;
const NULL: u8 = 4;
const NULL_ARRAY: u8 = 5;
const ARRAY: u8 = 6;
const MAP: u8 = 7;
const SET: u8 = 8;
const PAIRS: u8 = 9;
const PAIR: u8 = 10;
const ENTRIES: u8 = 11;
const ENTRY: u8 = 12;
const DOUBLE: u8 = 13;
const DECIMAL: u8 = 14;
const BOOLEAN: u8 = 15;
const VERBATIM: u8 = 16;
const BIG_NUMBER: u8 = 17;

/// Records one reply.
pub(super) struct Recorder {
    pub(super) bytes: Vec<u8>,
    held: Held,
    is_resp3: bool,
    is_script: bool,
    /// An `OOM` error inside the reply, or of the recording itself.
    memory_error: Option<Error>,
    pub(super) misses: Vec<KeyMiss>,
}

impl Recorder {
    pub(super) fn new(memory: &Account) -> Recorder {
        Recorder {
            bytes: Vec::new(),
            held: memory.empty(),
            is_resp3: false,
            is_script: false,
            memory_error: None,
            misses: Vec::new(),
        }
    }

    /// An empty recorder for the reply to a call with these options.
    pub(super) fn for_options(options: Options, memory: &Account) -> Recorder {
        let is_resp3 = options.has(Options::RESP3);
        Recorder { is_resp3, is_script: options.has(Options::SCRIPT), ..Recorder::new(memory) }
    }

    /// Fails if the recording depends on the memory of this server.
    pub(super) fn check(&self) -> Result<(), Fault> {
        self.memory_error.clone().map_or(Ok(()), |error| Err(Fault::fatal(error)))
    }

    fn tag(&mut self, tag: u8, more_bytes: usize) -> bool {
        /// The tag, the longest number, and the status that follows a reply.
        const SPARE_BYTES: usize = 16;
        if self.memory_error.is_none() {
            self.memory_error = self.held.reserve_in(&mut self.bytes, more_bytes + SPARE_BYTES).err();
        }
        if self.memory_error.is_none() {
            self.bytes.push(tag);
        }
        self.memory_error.is_none()
    }

    fn number(&mut self, tag: u8, number: u64) {
        if self.tag(tag, 0) {
            argv::put_varint(&mut self.bytes, number);
        }
    }

    fn text(&mut self, tag: u8, text: &[u8]) {
        if self.tag(tag, text.len()) {
            argv::put_text(&mut self.bytes, text);
        }
    }
}

pub(super) fn is_memory_error(text: &[u8]) -> bool {
    Error::code_of(text) == b"OOM"
}

impl Sink for Recorder {
    fn simple(&mut self, text: &str) {
        self.text(SIMPLE, text.as_bytes());
    }

    fn error(&mut self, text: &[u8]) {
        if is_memory_error(text) {
            self.memory_error = Some(Error::owned(text));
        }
        self.text(ERROR, text);
    }

    fn int(&mut self, value: i64) {
        self.number(INT, value.cast_unsigned());
    }

    fn bulk(&mut self, bytes: &[u8]) {
        self.text(BULK, bytes);
    }

    fn null(&mut self) {
        self.tag(NULL, 0);
    }

    fn null_array(&mut self) {
        self.tag(NULL_ARRAY, 0);
    }

    fn array(&mut self, len: usize) {
        self.number(ARRAY, len as u64);
    }

    fn map(&mut self, len: usize) {
        self.number(MAP, len as u64);
    }

    fn set(&mut self, len: usize) {
        self.number(SET, len as u64);
    }

    fn pairs(&mut self, len: usize) {
        self.number(PAIRS, len as u64);
    }

    fn pair(&mut self) {
        self.tag(PAIR, 0);
    }

    fn entries(&mut self, len: usize) {
        self.number(ENTRIES, len as u64);
    }

    fn entry(&mut self) {
        self.tag(ENTRY, 0);
    }

    fn double(&mut self, value: f64) {
        self.number(DOUBLE, value.to_bits());
    }

    fn decimal(&mut self, text: &str) {
        self.text(DECIMAL, text.as_bytes());
    }

    fn boolean(&mut self, value: bool) {
        self.number(BOOLEAN, value.into());
    }

    fn verbatim(&mut self, format: &str, text: &[u8]) {
        self.text(VERBATIM, format.as_bytes());
        self.bulk(text);
    }

    fn big_number(&mut self, digits: &[u8]) {
        self.text(BIG_NUMBER, digits);
    }

    fn is_script(&self) -> bool {
        self.is_script
    }

    fn is_resp3(&self) -> bool {
        self.is_resp3
    }

    fn missed(&mut self, misses: Vec<KeyMiss>) {
        self.misses = misses;
    }
}

/// One recorded call of a sink.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Item<'a> {
    Simple(&'a str),
    Error(&'a [u8]),
    Int(i64),
    Bulk(&'a [u8]),
    Null,
    NullArray,
    Array(usize),
    Map(usize),
    Set(usize),
    Pairs(usize),
    Pair,
    Entries(usize),
    Entry,
    Double(f64),
    Decimal(&'a str),
    Boolean(bool),
    Verbatim(&'a str, &'a [u8]),
    BigNumber(&'a [u8]),
}

/// Reads a recording whose form is known.
pub(super) struct Items<'a>(pub(super) &'a [u8]);

impl<'a> Items<'a> {
    pub(super) fn number(&mut self) -> Result<u64, Fault> {
        match self.next() {
            Some(Item::Int(number)) => Ok(number.cast_unsigned()),
            _ => Err(Fault::malformed()),
        }
    }

    pub(super) fn count(&mut self) -> Result<usize, Fault> {
        usize::try_from(self.number()?).map_err(|_| Fault::malformed())
    }

    pub(super) fn text_or_null(&mut self) -> Result<Option<&'a [u8]>, Fault> {
        match self.next() {
            Some(Item::Bulk(text)) => Ok(Some(text)),
            Some(Item::Null) => Ok(None),
            _ => Err(Fault::malformed()),
        }
    }

    pub(super) fn text(&mut self) -> Result<&'a [u8], Fault> {
        self.text_or_null()?.ok_or_else(Fault::malformed)
    }

    /// Skips items up to the next bulk string.
    pub(super) fn next_text(&mut self) -> Option<&'a [u8]> {
        loop {
            if let Item::Bulk(text) = self.next()? {
                return Some(text);
            }
        }
    }

    pub(super) fn next(&mut self) -> Option<Item<'a>> {
        take(&mut self.0)
    }
}

/// Takes an item off the front; `None` if there is no valid one.
pub(super) fn take<'a>(rest: &mut &'a [u8]) -> Option<Item<'a>> {
    let number = |rest: &mut &[u8]| argv::take_varint(rest).ok();
    let string = |rest: &mut &'a [u8]| std::str::from_utf8(argv::take_text(rest)?).ok();
    // Each element takes at least one byte.
    let len = |rest: &mut &[u8]| usize::try_from(number(rest)?).ok().filter(|len| *len <= rest.len());
    Some(match *rest.split_off_first()? {
        SIMPLE => Item::Simple(string(rest)?),
        ERROR => Item::Error(argv::take_text(rest)?),
        INT => Item::Int(number(rest)?.cast_signed()),
        BULK => Item::Bulk(argv::take_text(rest)?),
        NULL => Item::Null,
        NULL_ARRAY => Item::NullArray,
        ARRAY => Item::Array(len(rest)?),
        MAP => Item::Map(len(rest)?),
        SET => Item::Set(len(rest)?),
        PAIRS => Item::Pairs(len(rest)?),
        PAIR => Item::Pair,
        ENTRIES => Item::Entries(len(rest)?),
        ENTRY => Item::Entry,
        DOUBLE => Item::Double(f64::from_bits(number(rest)?)),
        DECIMAL => Item::Decimal(string(rest)?),
        BOOLEAN => Item::Boolean(number(rest)? != 0),
        VERBATIM => {
            let format = string(rest)?;
            rest.split_off_first().filter(|tag| **tag == BULK)?;
            Item::Verbatim(format, argv::take_text(rest)?)
        }
        BIG_NUMBER => Item::BigNumber(argv::take_text(rest)?),
        _ => return None,
    })
}

/// Repeats the recorded calls; `None` if the recording is malformed.
pub(super) fn replay(mut rest: &[u8], out: &mut dyn Sink) -> Option<()> {
    while !rest.is_empty() {
        match take(&mut rest)? {
            Item::Simple(text) => out.simple(text),
            Item::Error(text) => out.error(text),
            Item::Int(value) => out.int(value),
            Item::Bulk(bytes) => out.bulk(bytes),
            Item::Null => out.null(),
            Item::NullArray => out.null_array(),
            Item::Array(len) => out.array(len),
            Item::Map(len) => out.map(len),
            Item::Set(len) => out.set(len),
            Item::Pairs(len) => out.pairs(len),
            Item::Pair => out.pair(),
            Item::Entries(len) => out.entries(len),
            Item::Entry => out.entry(),
            Item::Double(value) => out.double(value),
            Item::Decimal(text) => out.decimal(text),
            Item::Boolean(value) => out.boolean(value),
            Item::Verbatim(format, text) => out.verbatim(format, text),
            Item::BigNumber(digits) => out.big_number(digits),
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recorder() -> Recorder {
        Recorder::new(&Account::default())
    }

    #[test]
    fn a_replay_repeats_every_call_and_survives_any_damage() {
        let mut first = recorder();
        first.array(3);
        first.map(1);
        first.simple("OK");
        first.error(b"ERR \xff");
        first.pairs(1);
        first.pair();
        first.int(-7);
        first.double(0.5);
        first.entries(1);
        first.entry();
        first.bulk(b"");
        first.set(6);
        first.null();
        first.null_array();
        first.decimal("1.5");
        first.boolean(true);
        first.verbatim("txt", b"text");
        first.big_number(b"12");
        let mut second = recorder();
        assert_eq!(replay(&first.bytes, &mut second), Some(()));
        assert_eq!(second.bytes, first.bytes);

        assert_eq!(replay(&first.bytes[..first.bytes.len() - 1], &mut recorder()), None);
        assert_eq!(replay(&[MAP, 0xff, 0xff, 0x7f], &mut recorder()), None);
        for at in 0..first.bytes.len() {
            for byte in 0..=u8::MAX {
                let mut damaged = first.bytes.clone();
                damaged[at] = byte;
                replay(&damaged, &mut recorder());
            }
        }
    }
}
