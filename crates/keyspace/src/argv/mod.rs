//! A command's arguments, and their packed form in batches and in the log.
//!
//! A packed command is `argc`, then the length and the bytes of each argument. Numbers are unsigned LEB128.
//! The log holds each command in this form, so the form is frozen.

pub(crate) mod append;

use smallvec::SmallVec;
use std::fmt;

/// The arguments of one command, borrowed from the buffer that holds them; `argv[0]` is the command's name.
pub type ArgVec<'a> = SmallVec<&'a [u8], 7>;

/// The arguments that a command gets: never empty, `args[0]` is the name as the client sent it.
pub type Args<'a> = &'a [&'a [u8]];

/// The bytes are not a packed command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Malformed;

impl fmt::Display for Malformed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("malformed packed command")
    }
}

impl std::error::Error for Malformed {}

/// An argument in lower case. Option names are short enough to need no allocation.
pub(crate) fn lowercase(argument: &[u8]) -> SmallVec<u8, 24> {
    let mut lower = SmallVec::from(argument);
    lower.make_ascii_lowercase();
    lower
}

/// Usual bytes of a number in a packed command, to reserve enough at once.
const NUMBER_BYTES: usize = 2;

/// Appends one command to `out`.
pub fn pack<'a>(out: &mut Vec<u8>, argv: impl ExactSizeIterator<Item = &'a [u8]> + Clone) {
    out.reserve(NUMBER_BYTES + argv.clone().map(|arg| NUMBER_BYTES + arg.len()).sum::<usize>());
    put_varint(out, argv.len() as u64);
    for arg in argv {
        put_varint(out, arg.len() as u64);
        crate::append(out, arg);
    }
}

/// The argument of a packed command with this index, or the last one if there are fewer.
#[inline]
pub fn argument(mut packed: &[u8], index: usize) -> Option<&[u8]> {
    let (argc, mut argument) = (usize::try_from(take_varint(&mut packed).ok()?).ok()?, None);
    for _ in 0..argc.min(index.saturating_add(1)) {
        let len = usize::try_from(take_varint(&mut packed).ok()?).ok()?;
        let (next, rest) = packed.split_at_checked(len)?;
        (argument, packed) = (Some(next), rest);
    }
    argument
}

/// Takes one command off the front of `packed`. After an error, `packed` begins where the error was found.
pub fn unpack<'a>(packed: &mut &'a [u8]) -> Result<ArgVec<'a>, Malformed> {
    let argc = take_varint(packed)?;
    // Each argument takes at least its length byte, so a larger count is malformed.
    if argc == 0 || argc > packed.len() as u64 {
        return Err(Malformed);
    }
    let mut argv = ArgVec::with_capacity(argc as usize);
    for _ in 0..argc {
        let len = usize::try_from(take_varint(packed)?).map_err(|_| Malformed)?;
        let (arg, rest) = packed.split_at_checked(len).ok_or(Malformed)?;
        argv.push(arg);
        *packed = rest;
    }
    Ok(argv)
}

/// Appends an unsigned LEB128 number.
#[inline]
pub fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Takes an unsigned LEB128 number off the front of `bytes`.
#[inline]
pub fn take_varint(bytes: &mut &[u8]) -> Result<u64, Malformed> {
    // Most numbers are small.
    if let [byte @ ..0x80, rest @ ..] = *bytes {
        *bytes = rest;
        return Ok(u64::from(*byte));
    }
    take_long_varint(bytes)
}

fn take_long_varint(bytes: &mut &[u8]) -> Result<u64, Malformed> {
    let mut value = 0u64;
    for shift in (0..64).step_by(7) {
        let (&byte, rest) = bytes.split_first().ok_or(Malformed)?;
        *bytes = rest;
        let part = u64::from(byte & 0x7f);
        if shift == 63 && part > 1 {
            return Err(Malformed);
        }
        value |= part << shift;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
    }
    Err(Malformed)
}

/// Appends a text behind its length.
pub fn put_text(out: &mut Vec<u8>, text: &[u8]) {
    put_varint(out, text.len() as u64);
    crate::append(out, text);
}

/// Takes such a text off the front.
pub fn take_text<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(take_varint(bytes).ok()?).ok()?;
    bytes.split_off(..len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_argument_follows_the_name() {
        let mut packed = Vec::new();
        pack(&mut packed, [&b"get"[..], b"k"].into_iter());
        assert_eq!(argument(&packed, 1), Some(&b"k"[..]));
        packed.clear();
        pack(&mut packed, [&b"dbsize"[..]].into_iter());
        assert_eq!(argument(&packed, 1), argument(&packed, 0));
        assert_eq!(argument(&[2, 200], 1), None);
    }

    #[test]
    fn packed_commands_come_back_in_order() {
        let mut packed = Vec::new();
        let long = vec![7u8; 300];
        pack(&mut packed, [&b"SET"[..], b"", &long].into_iter());
        pack(&mut packed, [&b"GET"[..], b"k"].into_iter());
        let mut rest = &packed[..];
        assert_eq!(unpack(&mut rest).unwrap().as_slice(), [&b"SET"[..], b"", &long]);
        assert_eq!(unpack(&mut rest).unwrap().as_slice(), [&b"GET"[..], b"k"]);
        assert!(rest.is_empty());
    }

    #[test]
    fn cut_or_lying_bytes_are_malformed() {
        let mut packed = Vec::new();
        pack(&mut packed, [&b"SET"[..], b"key", b"value"].into_iter());
        for cut in 0..packed.len() {
            assert_eq!(unpack(&mut &packed[..cut]), Err(Malformed), "cut at {cut}");
        }
        assert_eq!(unpack(&mut &[0xff, 0xff, 0xff, 0xff, 0x7f, 1][..]), Err(Malformed));
        assert_eq!(unpack(&mut &[0][..]), Err(Malformed));
    }
}
