//! The items of a pattern, and the pieces of a replacement text.
//!
//! An item is decoded when the search reaches it. So a malformed one fails only then, and a long pattern needs no memory.

use crate::value::number::is_space;

#[derive(Clone, Copy, Debug)]
pub(super) enum PatternError {
    TrailingEscape,
    UnclosedSet,
    FrontierWithoutSet,
    BalanceWithoutPair,
    UnopenedCapture,
    UnclosedCapture,
    UnknownCapture,
    TooManyCaptures,
    TooComplex,
}

impl PatternError {
    pub(super) fn text(self) -> &'static str {
        match self {
            PatternError::TrailingEscape => "malformed pattern (ends with '%')",
            PatternError::UnclosedSet => "malformed pattern (missing ']')",
            PatternError::FrontierWithoutSet => "missing '[' after '%f' in pattern",
            PatternError::BalanceWithoutPair => "unbalanced pattern",
            PatternError::UnopenedCapture => "invalid pattern capture",
            PatternError::UnclosedCapture => "unfinished capture",
            PatternError::UnknownCapture => "invalid capture index",
            PatternError::TooManyCaptures => "too many captures",
            PatternError::TooComplex => "pattern too complex",
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Item<'p> {
    /// The end of the pattern.
    Accept,
    /// A final `$`.
    AcceptAtEnd,
    Bytes(Class<'p>, Repeat),
    OpenCapture,
    CloseCapture,
    /// `()`
    Position,
    /// `%1`: the text of the capture with this number.
    BackReference(usize),
    /// `%b()`
    Balanced {
        open: u8,
        close: u8,
    },
    /// `%f[…]`: the place between a byte outside the set and one inside.
    Frontier(Set<'p>),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Repeat {
    Once,
    /// `?`
    Optional,
    /// `*`
    ZeroOrMore,
    /// `+`
    OneOrMore,
    /// `-`
    Fewest,
}

impl<'p> Item<'p> {
    /// The first item of a pattern, and the rest.
    #[inline]
    pub(super) fn split(pattern: &'p [u8]) -> Result<(Item<'p>, &'p [u8]), PatternError> {
        Ok(match *pattern {
            [] => (Item::Accept, &[]),
            [b'$'] => (Item::AcceptAtEnd, &[]),
            [b'(', b')', ref rest @ ..] => (Item::Position, rest),
            [b'(', ref rest @ ..] => (Item::OpenCapture, rest),
            [b')', ref rest @ ..] => (Item::CloseCapture, rest),
            [b'%', digit @ b'0'..=b'9', ref rest @ ..] => {
                (Item::BackReference(usize::from(digit - b'0')), rest)
            }
            [b'%', b'b', open, close, ref rest @ ..] => (Item::Balanced { open, close }, rest),
            [b'%', b'b', ..] => return Err(PatternError::BalanceWithoutPair),
            [b'%', b'f', b'[', ref rest @ ..] => {
                Set::split(rest).map(|(set, rest)| (Item::Frontier(set), rest))?
            }
            [b'%', b'f', ..] => return Err(PatternError::FrontierWithoutSet),
            _ => match Class::split(pattern)? {
                (class, [b'?', rest @ ..]) => (Item::Bytes(class, Repeat::Optional), rest),
                (class, [b'*', rest @ ..]) => (Item::Bytes(class, Repeat::ZeroOrMore), rest),
                (class, [b'+', rest @ ..]) => (Item::Bytes(class, Repeat::OneOrMore), rest),
                (class, [b'-', rest @ ..]) => (Item::Bytes(class, Repeat::Fewest), rest),
                (class, rest) => (Item::Bytes(class, Repeat::Once), rest),
            },
        })
    }
}

/// The bytes that an item accepts.
#[derive(Clone, Copy, Debug)]
pub(super) enum Class<'p> {
    Any,
    Byte(u8),
    /// What follows `%`.
    Escape(u8),
    Set(Set<'p>),
}

impl<'p> Class<'p> {
    #[inline]
    pub(super) fn split(pattern: &'p [u8]) -> Result<(Class<'p>, &'p [u8]), PatternError> {
        match *pattern {
            [] | [b'%'] => Err(PatternError::TrailingEscape),
            [b'%', escaped, ref rest @ ..] => Ok((Class::Escape(escaped), rest)),
            [b'[', ref rest @ ..] => Set::split(rest).map(|(set, rest)| (Class::Set(set), rest)),
            [b'.', ref rest @ ..] => Ok((Class::Any, rest)),
            [byte, ref rest @ ..] => Ok((Class::Byte(byte), rest)),
        }
    }

    #[inline]
    pub(super) fn contains(self, byte: u8) -> bool {
        match self {
            Class::Any => true,
            Class::Byte(only) => byte == only,
            Class::Escape(escaped) => escape_contains(escaped, byte),
            Class::Set(set) => set.contains(byte),
        }
    }

    /// The work of testing a byte, beyond that of a step. Decoding the class costs half as much.
    #[inline]
    pub(super) fn work(self) -> usize {
        if let Class::Set(Set(text)) = self { (text.len() + 1) / 4 } else { 0 }
    }
}

/// The text between the brackets of a set.
#[derive(Clone, Copy, Debug)]
pub(super) struct Set<'p>(&'p [u8]);

impl<'p> Set<'p> {
    /// Splits what follows `[` at the closing bracket. A set is never empty, so its first member may be `]`.
    fn split(text: &'p [u8]) -> Result<(Set<'p>, &'p [u8]), PatternError> {
        let first_member = usize::from(text.starts_with(b"^"));
        let mut is_escaped = false;
        for (at, &byte) in text.iter().enumerate() {
            if byte == b']' && at > first_member && !is_escaped {
                return Ok((Set(&text[..at]), &text[at + 1..]));
            }
            is_escaped = byte == b'%' && !is_escaped;
        }
        Err(PatternError::UnclosedSet)
    }

    fn contains(self, byte: u8) -> bool {
        match self.0 {
            [b'^', excluded @ ..] => !members(excluded).any(|member| member.contains(byte)),
            included => members(included).any(|member| member.contains(byte)),
        }
    }
}

enum Member {
    Range(u8, u8),
    Escape(u8),
}

impl Member {
    fn contains(&self, byte: u8) -> bool {
        match *self {
            Member::Range(low, high) => low <= byte && byte <= high,
            Member::Escape(escaped) => escape_contains(escaped, byte),
        }
    }
}

fn members(mut text: &[u8]) -> impl Iterator<Item = Member> {
    std::iter::from_fn(move || {
        let member;
        (member, text) = match *text {
            [] => return None,
            // In `[#-%%]`, the range ends with the first `%`, and the second one escapes the bracket.
            [b'%'] => (Member::Escape(b']'), &text[1..]),
            [b'%', escaped, ref rest @ ..] => (Member::Escape(escaped), rest),
            [low, b'-', high, ref rest @ ..] => (Member::Range(low, high), rest),
            [only, ref rest @ ..] => (Member::Range(only, only), rest),
        };
        Some(member)
    })
}

/// The letters that name a class of the C locale. Their capitals name the complements.
const CLASS_LETTERS: [u8; 10] = *b"aludxwpcsz";

/// For each byte: a bit for each class that contains it, and the bit of the class that it names.
static CLASS_BITS: [(u16, u16); 256] = {
    let mut bits = [(0, 0); 256];
    let mut index = 0;
    while index < 256 * CLASS_LETTERS.len() {
        let byte = index as u8;
        let class = index / 256;
        let is_in = [
            byte.is_ascii_alphabetic(),
            byte.is_ascii_lowercase(),
            byte.is_ascii_uppercase(),
            byte.is_ascii_digit(),
            byte.is_ascii_hexdigit(),
            byte.is_ascii_alphanumeric(),
            byte.is_ascii_punctuation(),
            byte.is_ascii_control(),
            is_space(byte),
            byte == 0,
        ];
        bits[byte as usize].0 |= (is_in[class] as u16) << class;
        bits[byte as usize].1 |= (byte.eq_ignore_ascii_case(&CLASS_LETTERS[class]) as u16) << class;
        index += 1;
    }
    bits
};

/// Whether `%` and `escaped` match a byte. Unless it names a class, `escaped` stands for itself.
#[inline]
fn escape_contains(escaped: u8, byte: u8) -> bool {
    match CLASS_BITS[usize::from(escaped)].1 {
        0 => escaped == byte,
        class => (CLASS_BITS[usize::from(byte)].0 & class != 0) == escaped.is_ascii_lowercase(),
    }
}

/// A piece of the replacement text of `gsub`.
pub(super) enum Piece<'t> {
    Literal(&'t [u8]),
    WholeMatch,
    /// The index of a capture.
    Capture(usize),
}

impl Piece<'_> {
    /// The first piece, and its length in the template.
    pub(super) fn first(template: &[u8]) -> Option<(Piece<'_>, usize)> {
        Some(match *template {
            [] => return None,
            // In Redis, it escapes the terminator of the C string.
            [b'%'] => (Piece::Literal(b"\0"), 1),
            [b'%', b'0', ..] => (Piece::WholeMatch, 2),
            [b'%', digit @ b'1'..=b'9', ..] => (Piece::Capture(usize::from(digit - b'1')), 2),
            [b'%', ..] => (Piece::Literal(&template[1..2]), 2),
            _ => {
                template.split(|&byte| byte == b'%').next().map(|text| (Piece::Literal(text), text.len()))?
            }
        })
    }
}
