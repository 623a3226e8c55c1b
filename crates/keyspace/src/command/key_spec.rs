//! Where the keys of a command are: the key specifications of Redis 7.

use crate::Args;
use std::ops::Range;

/// Some keys of a command: where they begin, how far they go, and what the command does with them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeySpec {
    /// Position of the first argument to look at.
    pub begin: Begin,
    /// The keys from there on.
    pub find: Find,
    /// Accesses to the keys, in Redis's words (`RO access`, `OW update`, …), separated by blanks.
    pub access: &'static str,
}

/// The position where keys begin.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Begin {
    /// This argument.
    Index(u8),
    /// The argument after this word.
    Keyword {
        /// The word, in upper case.
        word: &'static str,
        /// The argument from which to search; a negative one counts from the end and searches backwards.
        from: i8,
    },
    /// Only the command itself can tell.
    Unknown,
}

/// The arguments that are keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Find {
    /// Every `step`th argument up to `last`, which counts from the first key, or from the end when it is negative.
    Range {
        /// The last key.
        last: i8,
        /// Distance between keys.
        step: u8,
        /// Only the first 1/`limit` of the arguments are keys; 0 for all.
        limit: u8,
    },
    /// An argument has the number of keys.
    Count {
        /// Where the number is.
        number: u8,
        /// Where the first key is.
        first: u8,
        /// Distance between keys.
        step: u8,
    },
    /// Only the command itself can tell.
    Unknown,
}

/// One key, at a fixed position.
pub const fn key(index: u8, access: &'static str) -> KeySpec {
    keys(index, 0, 1, access)
}

/// Every `step`th argument from `first` to `last`, which counts from `first`, or from the end when it is negative.
pub const fn keys(first: u8, last: i8, step: u8, access: &'static str) -> KeySpec {
    KeySpec { begin: Begin::Index(first), find: Find::Range { last, step, limit: 0 }, access }
}

/// A number of keys, in this argument, and then the keys.
pub(super) const fn counted(index: u8, access: &'static str) -> KeySpec {
    KeySpec { begin: Begin::Index(index), find: Find::Count { number: 0, first: 1, step: 1 }, access }
}

/// Keys that only the command itself can find; see [`Command::key_in_options`](super::Command::key_in_options).
pub(super) const fn unknown(access: &'static str) -> KeySpec {
    KeySpec { begin: Begin::Unknown, find: Find::Unknown, access }
}

impl KeySpec {
    /// The index of the key if there is always one, at a fixed position. Nearly all commands have such a key.
    #[inline]
    pub(super) fn only(&self) -> Option<usize> {
        match (self.begin, self.find) {
            (Begin::Index(index), Find::Range { last: 0, .. }) => Some(index.into()),
            _ => None,
        }
    }

    /// The indexes of the keys in the arguments; none when the arguments do not fit.
    pub fn find(&self, args: Args<'_>) -> impl Iterator<Item = usize> + use<> {
        let (keys, step) = self.range(args).unwrap_or((0..0, 1));
        // Not `step_by`, which divides: this runs for every command.
        let mut next = keys.start;
        std::iter::from_fn(move || {
            let index = next;
            next += usize::from(step.max(1));
            (index < keys.end).then_some(index)
        })
    }

    /// The arguments from the first key to the last, and the distance between keys.
    pub(crate) fn range(&self, args: Args<'_>) -> Option<(Range<usize>, u8)> {
        let first = match self.begin {
            Begin::Index(index) => usize::from(index),
            Begin::Keyword { word, from } => position(args, word, from)? + 1,
            Begin::Unknown => return None,
        };
        match self.find {
            Find::Range { last, step, limit } => {
                let last = match (usize::try_from(last), limit) {
                    (Ok(last), _) => first + last,
                    (Err(_), 0 | 1) => args.len().checked_sub(usize::from(last.unsigned_abs()))?,
                    (Err(_), limit) => {
                        first + (args.len().checked_sub(first)? / usize::from(limit)).checked_sub(1)?
                    }
                };
                Some((first..(last + 1).min(args.len()), step))
            }
            Find::Count { number, first: offset, step } => {
                let count = count(args.get(first + usize::from(number))?)?.checked_sub(1)?;
                let first = first + usize::from(offset);
                let last = count.checked_mul(usize::from(step))?.checked_add(first)?;
                (last < args.len()).then_some((first..last + 1, step))
            }
            Find::Unknown => None,
        }
    }
}

/// The number at the beginning of a text. To find keys, Redis reads it as C's `atoi` does; the command itself is stricter.
fn count(text: &[u8]) -> Option<usize> {
    let text = text.trim_ascii_start();
    let text = text.strip_prefix(b"+").unwrap_or(text);
    let digits = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    std::str::from_utf8(&text[..digits]).ok()?.parse().ok()
}

/// The position of a word, searched from an argument on, or backwards from one that counts from the end.
fn position(args: Args<'_>, word: &str, from: i8) -> Option<usize> {
    let is_it = |index: &usize| args[*index].eq_ignore_ascii_case(word.as_bytes());
    match usize::try_from(from) {
        Ok(from) => (from..args.len()).find(is_it),
        Err(_) => (1..=args.len().checked_sub(usize::from(from.unsigned_abs()))?).rev().find(is_it),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_found_as_the_specification_says() {
        let found = |spec: KeySpec, line: &str| -> Vec<usize> {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            spec.find(&args).collect()
        };
        let spec = |begin, find| KeySpec { begin, find, access: "" };
        assert_eq!(found(key(1, ""), "GET a"), [1]);
        assert_eq!(found(key(2, ""), "OBJECT HELP"), [0; 0]);
        assert_eq!(found(keys(1, -1, 2, ""), "MSET a 1 b 2"), [1, 3]);
        assert_eq!(found(keys(1, -2, 1, ""), "BLPOP a b 0"), [1, 2]);
        let after_count = spec(Begin::Index(2), Find::Count { number: 0, first: 1, step: 1 });
        assert_eq!(found(after_count, "EVAL s 2 a b c"), [3, 4]);
        assert_eq!(found(after_count, "EVAL s +2x a b c"), [3, 4]);
        assert_eq!(found(after_count, "EVAL s x a"), [0; 0]);
        assert_eq!(found(after_count, "EVAL s 0 a"), [0; 0]);
        assert_eq!(found(after_count, "EVAL s 9 a"), [0; 0]);
        assert_eq!(found(after_count, "EVAL s 18446744073709551615 a"), [0; 0]);
        assert_eq!(found(after_count, "EVAL s -1 a"), [0; 0]);
        let streams = Begin::Keyword { word: "STREAMS", from: 1 };
        let half = spec(streams, Find::Range { last: -1, step: 1, limit: 2 });
        assert_eq!(found(half, "XREAD COUNT 2 streams a b 0 0"), [4, 5]);
        assert_eq!(found(half, "XREAD COUNT 2"), [0; 0]);
        assert_eq!(found(half, "XREAD STREAMS"), [0; 0]);
        let last =
            spec(Begin::Keyword { word: "KEYS", from: -2 }, Find::Range { last: -1, step: 1, limit: 0 });
        assert_eq!(found(last, "MIGRATE h p  0 9 KEYS a b"), [7, 8]);
        assert_eq!(found(last, "MIGRATE"), [0; 0]);
    }
}
