//! The lexemes of JSON.

use std::borrow::Cow;

use crate::value::{Value, number};

/// Bytes with a short escape, and the letter after the backslash.
pub(super) const ESCAPES: [(u8, u8); 8] = [
    (b'"', b'"'),
    (b'\\', b'\\'),
    (b'/', b'/'),
    (b'\n', b'n'),
    (b'\r', b'r'),
    (b'\t', b't'),
    (8, b'b'),
    (12, b'f'),
];

#[derive(Clone, Copy, Debug)]
pub(super) enum Lexeme {
    Scalar(Value),
    /// One of `[]{}:,`.
    Mark(u8),
    End,
    Invalid(Flaw),
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Flaw {
    Token,
    Number,
    Escape,
    Unicode,
    UnclosedString,
}

impl Lexeme {
    /// Its name in error messages.
    pub(super) fn name(self) -> &'static str {
        match self {
            Lexeme::Scalar(Value::String(_)) => "T_STRING",
            Lexeme::Scalar(Value::Number(_)) => "T_NUMBER",
            Lexeme::Scalar(Value::Bool(_)) => "T_BOOLEAN",
            Lexeme::Scalar(_) => "T_NULL",
            Lexeme::Mark(b'[') => "T_ARR_BEGIN",
            Lexeme::Mark(b']') => "T_ARR_END",
            Lexeme::Mark(b'{') => "T_OBJ_BEGIN",
            Lexeme::Mark(b'}') => "T_OBJ_END",
            Lexeme::Mark(b':') => "T_COLON",
            Lexeme::Mark(_) => "T_COMMA",
            Lexeme::End => "T_END",
            Lexeme::Invalid(Flaw::Token) => "invalid token",
            Lexeme::Invalid(Flaw::Number) => "invalid number",
            Lexeme::Invalid(Flaw::Escape) => "invalid escape code",
            Lexeme::Invalid(Flaw::Unicode) => "invalid unicode escape code",
            Lexeme::Invalid(Flaw::UnclosedString) => "unexpected end of string",
        }
    }
}

/// The lexeme at the beginning of a text, which is not a string, and its length. An invalid one has no length.
/// `is_lenient` admits numbers that JSON does not have: `+1`, `012`, `0x10`, `inf` and `nan`.
#[inline]
pub(super) fn unquoted(text: &[u8], is_lenient: bool) -> (Lexeme, usize) {
    let parsed = match text {
        [] => return (Lexeme::End, 0),
        &[mark @ (b'[' | b']' | b'{' | b'}' | b':' | b','), ..] => return (Lexeme::Mark(mark), 1),
        [b'n', b'u', b'l', b'l', ..] => return (Lexeme::Scalar(Value::Null), 4),
        [b't', b'r', b'u', b'e', ..] => return (Lexeme::Scalar(Value::Bool(true)), 4),
        [b'f', b'a', b'l', b's', b'e', ..] => return (Lexeme::Scalar(Value::Bool(false)), 5),
        [b'-', digits @ ..] | digits @ [b'0'..=b'9', ..] => {
            let has_radix = matches!(digits, [b'0', b'0'..=b'9' | b'x' | b'X', ..]);
            (is_lenient || !has_radix && !is_non_finite(digits))
                .then_some(text)
                .and_then(number::parse_prefix)
        }
        [first, ..] if is_lenient && (*first == b'+' || is_non_finite(text)) => number::parse_prefix(text),
        _ => return (Lexeme::Invalid(Flaw::Token), 0),
    };
    parsed.map_or((Lexeme::Invalid(Flaw::Number), 0), |(number, length)| {
        (Lexeme::Scalar(Value::Number(number)), length)
    })
}

fn is_non_finite(text: &[u8]) -> bool {
    text.get(..3).is_some_and(|word| word.eq_ignore_ascii_case(b"inf") || word.eq_ignore_ascii_case(b"nan"))
}

/// Consumes a string after its opening quote. After an error, `rest` begins with the flaw.
pub(super) fn quoted<'t>(rest: &mut &'t [u8]) -> Result<Cow<'t, [u8]>, Flaw> {
    let mut text = Cow::Borrowed(plain_run(rest));
    loop {
        let (character, after) = match *rest {
            [b'"', after @ ..] => {
                *rest = after;
                return Ok(text);
            }
            [b'\\', b'u', ..] => {
                let units = rest.as_chunks().0.iter().map_while(code_unit);
                let character = char::decode_utf16(units).next().and_then(Result::ok).ok_or(Flaw::Unicode)?;
                (character, &rest[CODE_UNIT_BYTES * character.len_utf16()..])
            }
            [b'\\', letter, after @ ..]
                if let Some(&(byte, _)) = ESCAPES.iter().find(|escape| escape.1 == *letter) =>
            {
                (byte.into(), after)
            }
            [b'\\', ..] => return Err(Flaw::Escape),
            _ => return Err(Flaw::UnclosedString),
        };
        *rest = after;
        text.to_mut().extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
        text.to_mut().extend_from_slice(plain_run(rest));
    }
}

/// Consumes the bytes of a string that stand for themselves.
fn plain_run<'t>(rest: &mut &'t [u8]) -> &'t [u8] {
    let run;
    (run, *rest) =
        rest.split_at(rest.iter().position(|byte| matches!(byte, b'"' | b'\\' | 0)).unwrap_or(rest.len()));
    run
}

/// The length of `\u0041`.
const CODE_UNIT_BYTES: usize = 6;

fn code_unit(escape: &[u8; CODE_UNIT_BYTES]) -> Option<u16> {
    hex::FromHex::from_hex(escape.strip_prefix(br"\u")?).ok().map(u16::from_be_bytes)
}
