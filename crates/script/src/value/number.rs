//! Numbers as text and text as numbers, as the C library does it for Lua, but equal on every platform.

use std::io::Write;

use crate::host::Host;
use crate::value::text::until_nul;
use crate::version::RedisVersion;

/// Reads a number the way `tonumber` does: white space around it, decimal or hexadecimal, `inf` and `nan`. A zero byte ends the text.
pub(crate) fn parse(text: &[u8]) -> Option<f64> {
    let text = until_nul(text);
    let (number, length) = parse_prefix(text)?;
    text[length..].iter().all(|&b| is_space(b)).then_some(number)
}

/// Reads the longest number at the start of a text, after white space, and returns its end.
pub(crate) fn parse_prefix(text: &[u8]) -> Option<(f64, usize)> {
    let start = text.iter().position(|&b| !is_space(b))?;
    let negative = text[start] == b'-';
    let digits = start + usize::from(matches!(text[start], b'-' | b'+'));
    let rest = &text[digits..];
    let (number, length) = if let [b'0', b'x' | b'X', hex @ ..] = rest {
        match parse_hex(hex) {
            Some((number, length)) => (number, length + 2),
            None => (0.0, 1),
        }
    } else if starts_with(rest, b"infinity") {
        (f64::INFINITY, 8)
    } else if starts_with(rest, b"inf") {
        (f64::INFINITY, 3)
    } else if starts_with(rest, b"nan") {
        (f64::NAN, 3)
    } else {
        parse_decimal(rest)?
    };
    Some((if negative { -number } else { number }, digits + length))
}

fn starts_with(text: &[u8], word: &[u8]) -> bool {
    text.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word))
}

fn parse_decimal(text: &[u8]) -> Option<(f64, usize)> {
    let count = |from: usize| text[from..].iter().take_while(|b| b.is_ascii_digit()).count();
    let whole = count(0);
    let mut length = whole;
    let mut digits = whole;
    if text.get(length) == Some(&b'.') {
        let fraction = count(length + 1);
        digits += fraction;
        length += 1 + fraction;
    }
    if digits == 0 {
        return None;
    }
    if digits == length && length <= 15 {
        // An integer that a float stores exactly.
        let number = text[..length].iter().fold(0_u64, |number, b| number * 10 + u64::from(b - b'0'));
        if !matches!(text.get(length), Some(b'e' | b'E')) {
            return Some((number as f64, length));
        }
    }
    if matches!(text.get(length), Some(b'e' | b'E')) {
        let sign = usize::from(matches!(text.get(length + 1), Some(b'+' | b'-')));
        let exponent = count((length + 1 + sign).min(text.len()));
        if exponent > 0 {
            length += 1 + sign + exponent;
        }
    }
    let number = std::str::from_utf8(&text[..length]).ok()?.parse().ok()?;
    Some((number, length))
}

/// Hexadecimal digits with an optional fraction and binary exponent, after `0x`.
fn parse_hex(text: &[u8]) -> Option<(f64, usize)> {
    let (mut mantissa, mut exponent, mut digits, mut length, mut in_fraction) = (0_u64, 0_i64, 0, 0, false);
    for &byte in text {
        if byte == b'.' && !in_fraction {
            in_fraction = true;
        } else if let Some(digit) = char::from(byte).to_digit(16) {
            digits += 1;
            if mantissa < 1 << 59 {
                mantissa = mantissa << 4 | u64::from(digit);
                exponent -= if in_fraction { 4 } else { 0 };
            } else {
                // Digits beyond the precision only matter for rounding.
                mantissa |= u64::from(digit != 0);
                exponent += if in_fraction { 0 } else { 4 };
            }
        } else {
            break;
        }
        length += 1;
    }
    if digits == 0 {
        return None;
    }
    if matches!(text.get(length), Some(b'p' | b'P')) {
        let sign = usize::from(matches!(text.get(length + 1), Some(b'+' | b'-')));
        let rest = text.get(length + 1 + sign..).unwrap_or_default();
        let count = rest.iter().take_while(|b| b.is_ascii_digit()).count();
        if count > 0 {
            let power = rest[..count]
                .iter()
                .fold(0_i64, |power, b| (power * 10 + i64::from(b - b'0')).min(1_000_000_000));
            exponent += if text[length + 1] == b'-' { -power } else { power };
            length += 1 + sign + count;
        }
    }
    let exponent = exponent.clamp(-100_000, 100_000) as i32;
    Some((libm::ldexp(mantissa as f64, exponent), length))
}

/// White space of C: also the vertical tab and the form feed.
pub(crate) const fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t'..=b'\r')
}

/// The work of writing a number as text. Only integers are fast.
pub(crate) fn write_work(number: f64) -> usize {
    if number as i64 as f64 == number { 8 } else { 80 }
}

/// How many digits a number has before its point, or a few more.
pub(crate) fn whole_digits(number: f64) -> usize {
    let exponent = (number.to_bits() >> 52 & 0x7ff) as usize;
    // A binary digit is three tenths of a decimal one.
    exponent.saturating_sub(1023) * 3 / 10 + 1
}

/// Appends a number as `tostring` writes it: `%.14g`.
pub(crate) fn write(out: &mut Vec<u8>, number: f64) {
    write_digits(out, number, 14);
}

/// Appends a number as an argument of a command: with the digits that identify it, or in older versions as `%.17g`.
pub(crate) fn write_exact(out: &mut Vec<u8>, number: f64, version: RedisVersion, host: &mut dyn Host) {
    const LARGEST_INTEGER: u64 = 1 << 62;
    let integer = number as i64;
    if !version.has_8_6() || number.is_nan() {
        write_digits(out, shown(number, version), 17);
    } else if integer as f64 == number && integer.unsigned_abs() <= LARGEST_INTEGER {
        write_integer(out, integer);
    } else {
        out.extend_from_slice(host.format_number(number).as_bytes());
    }
}

pub(crate) fn write_digits(out: &mut Vec<u8>, number: f64, digits: usize) {
    let integer = number as i64;
    let is_plain = integer as f64 == number && integer.unsigned_abs() < 10_u64.pow(digits.min(15) as u32);
    if is_plain && (integer != 0 || number.is_sign_positive()) {
        write_integer(out, integer);
    } else {
        Style { precision: Some(digits), ..Style::default() }.write_general(out, number);
    }
}

pub(crate) fn write_integer(out: &mut Vec<u8>, integer: i64) {
    let mut digits = [0; 20];
    let mut at = digits.len();
    let mut rest = integer.unsigned_abs();
    loop {
        at -= 1;
        digits[at] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            break;
        }
    }
    if integer < 0 {
        out.push(b'-');
    }
    out.extend_from_slice(&digits[at..]);
}

/// Flags, width and precision of a conversion of `printf`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Style {
    pub(crate) left: bool,
    pub(crate) plus: bool,
    pub(crate) space: bool,
    pub(crate) alternative: bool,
    pub(crate) zero: bool,
    pub(crate) width: usize,
    pub(crate) precision: Option<usize>,
}

impl Style {
    /// `%f`, `%e`, `%g` and their capital forms.
    pub(crate) fn write_float(self, out: &mut Vec<u8>, conversion: u8, number: f64) {
        let start = out.len();
        match conversion.to_ascii_lowercase() {
            _ if !number.is_finite() => write_infinite(out, number),
            b'f' => {
                let _ = write!(out, "{:.*}", self.precision.unwrap_or(6), number);
                if self.alternative && self.precision == Some(0) {
                    out.push(b'.');
                }
            }
            b'e' => {
                let text = format!("{:.*e}", self.precision.unwrap_or(6), number);
                let (mantissa, exponent) = text.split_once('e').expect("the format has an exponent");
                out.extend_from_slice(mantissa.as_bytes());
                if self.alternative && self.precision == Some(0) {
                    out.push(b'.');
                }
                write_exponent(out, exponent.parse().expect("the exponent is a number"));
            }
            _ => self.write_general(out, number),
        }
        if conversion.is_ascii_uppercase() {
            out[start..].make_ascii_uppercase();
        }
        self.pad(out, start, number.is_finite());
    }

    /// `%g`: the given number of digits, without zeros at the end, and with an exponent when it is shorter.
    fn write_general(self, out: &mut Vec<u8>, number: f64) {
        if !number.is_finite() {
            return write_infinite(out, number);
        }
        let precision = self.precision.unwrap_or(6).max(1);
        let text = format!("{:.*e}", precision - 1, number);
        let (mantissa, exponent) = text.split_once('e').expect("the format has an exponent");
        let exponent: i32 = exponent.parse().expect("the exponent is a number");
        let (sign, mantissa) = mantissa.split_at(usize::from(mantissa.starts_with('-')));
        out.extend_from_slice(sign.as_bytes());
        let mut digits: Vec<u8> = mantissa.bytes().filter(|&b| b != b'.').collect();
        if !self.alternative {
            while digits.len() > 1 && digits.last() == Some(&b'0') {
                digits.pop();
            }
        }
        let point = |out: &mut Vec<u8>, fraction: &[u8]| {
            if !fraction.is_empty() || self.alternative {
                out.push(b'.');
                out.extend_from_slice(fraction);
            }
        };
        if exponent < -4 || exponent >= precision as i32 {
            out.push(digits[0]);
            point(out, &digits[1..]);
            write_exponent(out, exponent);
        } else if let Ok(exponent) = usize::try_from(exponent) {
            if digits.len() <= exponent {
                digits.resize(exponent + 1, b'0');
            }
            out.extend_from_slice(&digits[..=exponent]);
            point(out, &digits[exponent + 1..]);
        } else {
            out.extend_from_slice(b"0.");
            out.resize(out.len() + exponent.unsigned_abs() as usize - 1, b'0');
            out.extend_from_slice(&digits);
        }
    }

    /// `%d`, `%u`, `%x`, `%X` and `%o`.
    pub(crate) fn write_integer(self, out: &mut Vec<u8>, conversion: u8, number: f64) {
        let start = out.len();
        let integer = truncate(number);
        let unsigned = truncate_unsigned(number);
        let digits = match conversion {
            b'd' | b'i' => integer.unsigned_abs().to_string(),
            b'u' => unsigned.to_string(),
            b'o' => format!("{unsigned:o}"),
            b'x' => format!("{unsigned:x}"),
            _ => format!("{unsigned:X}"),
        };
        let is_signed = matches!(conversion, b'd' | b'i');
        if is_signed && integer < 0 {
            out.push(b'-');
        }
        let is_zero = if is_signed { integer == 0 } else { unsigned == 0 };
        let zeros = self.precision.unwrap_or(1).saturating_sub(digits.len());
        match conversion {
            b'x' if self.alternative && !is_zero => out.extend_from_slice(b"0x"),
            b'X' if self.alternative && !is_zero => out.extend_from_slice(b"0X"),
            b'o' if self.alternative && !is_zero && zeros == 0 => out.push(b'0'),
            _ => {}
        }
        out.resize(out.len() + zeros, b'0');
        if !(is_zero && self.precision == Some(0)) {
            out.extend_from_slice(digits.as_bytes());
        }
        let signless = Style { plus: self.plus && is_signed, space: self.space && is_signed, ..self };
        signless.pad(out, start, self.precision.is_none());
    }

    /// Adds the sign that the flags ask for, and fills up to the width. Zeros come after the sign and `0x`.
    fn pad(self, out: &mut Vec<u8>, start: usize, may_zero: bool) {
        if out.get(start) != Some(&b'-') {
            if self.plus {
                out.insert(start, b'+');
            } else if self.space {
                out.insert(start, b' ');
            }
        }
        let missing = self.width.saturating_sub(out.len() - start);
        if missing == 0 {
            return;
        }
        if self.left {
            out.resize(out.len() + missing, b' ');
        } else if self.zero && may_zero {
            let mut at = start + usize::from(matches!(out.get(start), Some(b'-' | b'+' | b' ')));
            if matches!(out.get(at..at + 2), Some(b"0x" | b"0X")) {
                at += 2;
            }
            out.splice(at..at, std::iter::repeat_n(b'0', missing));
        } else {
            out.splice(start..start, std::iter::repeat_n(b' ', missing));
        }
    }

    /// `%s` and `%c`.
    pub(crate) fn write_text(self, out: &mut Vec<u8>, text: &[u8]) {
        let text = &text[..self.precision.unwrap_or(text.len()).min(text.len())];
        let missing = self.width.saturating_sub(text.len());
        if !self.left {
            out.resize(out.len() + missing, b' ');
        }
        out.extend_from_slice(text);
        if self.left {
            out.resize(out.len() + missing, b' ');
        }
    }
}

/// A number as a version writes it. The sign of a NaN depends on the CPU, so older versions always show a minus.
pub(crate) fn shown(number: f64, version: RedisVersion) -> f64 {
    if number.is_nan() && !version.has_8_6() { number.copysign(-1.0) } else { number }
}

fn write_infinite(out: &mut Vec<u8>, number: f64) {
    out.extend_from_slice(match number {
        _ if number.is_nan() && number.is_sign_negative() => b"-nan",
        _ if number.is_nan() => b"nan",
        _ if number > 0.0 => b"inf",
        _ => b"-inf",
    });
}

fn write_exponent(out: &mut Vec<u8>, exponent: i32) {
    let _ = write!(out, "e{}{:02}", if exponent < 0 { '-' } else { '+' }, exponent.abs());
}

/// A number as an integer, as x86 processors convert it: everything that does not fit becomes the smallest integer.
pub(crate) fn truncate(number: f64) -> i64 {
    // 2^63; the smallest integer itself fits.
    const LIMIT: f64 = 9_223_372_036_854_775_808.0;
    if (-LIMIT..LIMIT).contains(&number) { number as i64 } else { i64::MIN }
}

/// The same for unsigned integers. Numbers from 2^64 on become zero.
pub(crate) fn truncate_unsigned(number: f64) -> u64 {
    const HIGHEST_BIT: u64 = 1 << 63;
    if number >= HIGHEST_BIT as f64 {
        truncate(number - HIGHEST_BIT as f64) as u64 ^ HIGHEST_BIT
    } else {
        truncate(number) as u64
    }
}
