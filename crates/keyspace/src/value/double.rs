//! Floats as texts: printed as Redis does, and parsed as C's `strtod` does.
//!
//! Below [`Feature::Redis86`], replies and dumps have the 17 digits of Redis 7.0.

use super::grisu::{self, Decimal};
use crate::{Feature, FeatureLevel, Sink};

/// Digits of `%.17g`.
const PRECISION: i32 = 17;

/// The text of `value` in a reply of Redis 8.6: an integer where that is exact, and otherwise as few digits as identify it.
pub fn format(value: f64) -> String {
    match exact_integer(value) {
        Some(integer) if integer != 0 => integer.to_string(),
        _ => shortest(value),
    }
}

/// The text of `value` in a reply at a feature level.
pub(crate) fn format_at(level: u16, value: f64) -> String {
    if level.supports(Feature::Redis86) { format(value) } else { format_17(value) }
}

/// Replies with a double. Data commands use this instead of [`Sink::double`], which does not know the level.
pub(crate) fn reply(level: u16, value: f64, out: &mut dyn Sink) {
    if level.supports(Feature::Redis86) {
        out.double(value);
    } else {
        out.decimal(&format_at(level, value));
    }
}

/// Like [`format()`], but round integers also get an exponent.
pub(crate) fn shortest(value: f64) -> String {
    let sign = if value.is_sign_negative() { "-" } else { "" };
    if value == 0.0 || !value.is_finite() {
        return format_17(value);
    }
    let Decimal { digits, exponent } = grisu::decimal(value.abs());
    let magnitude = exponent + digits.ilog10().cast_signed();
    let places = exponent.unsigned_abs() as usize;
    let mut buffer = itoa::Buffer::new();
    let digits = buffer.format(digits);
    if (0..=7).contains(&exponent) {
        return format!("{sign}{digits}{:0<places$}", "");
    }
    if exponent < 0 && (exponent >= -6 || magnitude.abs() <= 3) {
        let (whole, fraction) = digits.split_at(digits.len().saturating_sub(places));
        return format!("{sign}{whole:0>1}.{fraction:0>places$}");
    }
    let (first, rest) = digits.split_at(1);
    let point = if rest.is_empty() { "" } else { "." };
    format!("{sign}{first}{point}{rest}e{magnitude:+}")
}

/// The integer that Redis prints instead of this double.
fn exact_integer(value: f64) -> Option<i64> {
    const LARGEST: f64 = (i64::MAX / 2) as f64;
    (value.abs() <= LARGEST && value.trunc() == value).then_some(value as i64)
}

/// C's `%.17g`; infinities are `inf` and `-inf`.
pub(crate) fn format_17(value: f64) -> String {
    if value.is_nan() {
        return "nan".to_owned();
    }
    if value.is_infinite() {
        return if value > 0.0 { "inf" } else { "-inf" }.to_owned();
    }
    const EXACT: f64 = 1e15;
    if value.abs() < EXACT && value.trunc() == value && (value != 0.0 || value.is_sign_positive()) {
        return (value as i64).to_string();
    }
    format_digits(value, PRECISION)
}

/// C's `%g` of a finite value, with this many significant digits.
pub(crate) fn format_digits(value: f64, digits: i32) -> String {
    let scientific = format!("{value:.*e}", usize::try_from(digits - 1).unwrap_or(0));
    let Some((mantissa, exponent)) = scientific.split_once('e') else { return scientific };
    let Ok(exponent) = exponent.parse::<i32>() else { return scientific };
    if (-4..digits).contains(&exponent) {
        let decimals = usize::try_from(digits - 1 - exponent).unwrap_or(0);
        return trimmed(&format!("{value:.decimals$}")).to_owned();
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{}e{sign}{:02}", trimmed(mantissa), exponent.abs())
}

/// A score in a listpack: an integer where that is exact, without the sign of a zero.
pub(crate) fn packed(level: u16, score: f64) -> Vec<u8> {
    exact_integer(score).map_or_else(|| format_at(level, score), |integer| integer.to_string()).into_bytes()
}

/// Parses a float that takes the whole text: decimal, hexadecimal, or an infinity. `None` also for numbers that are too large, or too small to
/// differ from zero.
pub(crate) fn parse(text: &[u8]) -> Option<f64> {
    // Most scores are integers. The conversion rounds as `strtod` does.
    if let Some(integer) = super::integer(text) {
        return Some(integer as f64);
    }
    if text.is_empty() || text[0].is_ascii_whitespace() {
        return None;
    }
    let value = parse_any(text)?;
    let is_finite = text.iter().any(u8::is_ascii_digit);
    let digits = text.iter().take_while(|byte| !b"eEpP".contains(byte));
    let is_zero = !digits.skip_while(|byte| !byte.is_ascii_digit()).any(|byte| {
        (b'1'..=b'9').contains(byte) || byte.is_ascii_alphabetic() && *byte != b'x' && *byte != b'X'
    });
    let is_in_range = !(is_finite && value.is_infinite()) && (value != 0.0 || is_zero);
    is_in_range.then_some(value)
}

/// Like [`parse`], for the ends of ranges: numbers out of range become infinite or zero, and blanks may come before the number. An empty text is 0.
pub(crate) fn parse_any(text: &[u8]) -> Option<f64> {
    if text.is_empty() {
        return Some(0.0);
    }
    let text = text.trim_ascii_start();
    let (sign, digits) = match text {
        [b'-', digits @ ..] => (-1.0, digits),
        [b'+', digits @ ..] => (1.0, digits),
        digits => (1.0, digits),
    };
    if digits.eq_ignore_ascii_case(b"inf") || digits.eq_ignore_ascii_case(b"infinity") {
        return Some(sign * f64::INFINITY);
    }
    if let [b'0', b'x' | b'X', digits @ ..] = digits {
        return hexadecimal(digits).map(|value| sign * value);
    }
    let is_decimal = digits.iter().all(|byte| byte.is_ascii_digit() || b".eE+-".contains(byte));
    let starts = digits.first().is_some_and(|byte| byte.is_ascii_digit() || *byte == b'.');
    if !is_decimal || !starts {
        return None;
    }
    std::str::from_utf8(digits).ok()?.parse::<f64>().ok().map(|value| sign * value)
}

/// `h.hhh` and perhaps `p` with a power of two.
fn hexadecimal(text: &[u8]) -> Option<f64> {
    let power = text.iter().position(|byte| b"pP".contains(byte));
    let (digits, power) = match power {
        Some(at) => (&text[..at], std::str::from_utf8(&text[at + 1..]).ok()?.parse::<i64>().ok()?),
        None => (text, 0),
    };
    let (mut mantissa, mut exponent, mut point, mut any) = (0u64, 0i64, false, false);
    for byte in digits {
        if *byte == b'.' && !point {
            point = true;
            continue;
        }
        let digit = u64::from(char::from(*byte).to_digit(16)?);
        any = true;
        if mantissa >> 60 == 0 {
            mantissa = mantissa << 4 | digit;
            exponent -= if point { 4 } else { 0 };
        } else {
            // Only whether there is something matters for rounding.
            mantissa |= u64::from(digit != 0);
            exponent += if point { 0 } else { 4 };
        }
    }
    let exponent = exponent.saturating_add(power).clamp(-2_200, 2_200) as i32;
    // In two steps, because the power alone may be out of range.
    let half = exponent / 2;
    any.then(|| mantissa as f64 * 2f64.powi(half) * 2f64.powi(exponent - half))
}

/// Removes the zeros at the end of a fraction, and the point if no digit is left after it.
fn trimmed(text: &str) -> &str {
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floats_look_as_c_prints_them() {
        // The texts are the output of printf '%.17g'.
        for (value, text) in [
            (0.0, "0"),
            (-0.0, "-0"),
            (1.0, "1"),
            (3.1, "3.1000000000000001"),
            (0.1, "0.10000000000000001"),
            (-2.5, "-2.5"),
            (100.0, "100"),
            (1e16, "10000000000000000"),
            (1e17, "1e+17"),
            (1.5e300, "1.5000000000000001e+300"),
            (0.0001, "0.0001"),
            (0.00001, "1.0000000000000001e-05"),
            (5e-324, "4.9406564584124654e-324"),
            (f64::MAX, "1.7976931348623157e+308"),
            (123_456_789.123_456_79, "123456789.12345679"),
            (f64::INFINITY, "inf"),
            (f64::NEG_INFINITY, "-inf"),
            (f64::NAN, "nan"),
        ] {
            assert_eq!(format_at(2, value), text);
        }
    }

    proptest::proptest! {
        #[test]
        fn short_digits_parse_to_the_same_double(bits in 0..f64::INFINITY.to_bits(), shift in 0..64u32) {
            for value in [bits, bits >> shift, bits >> shift << shift].map(f64::from_bits) {
                proptest::prop_assert_eq!(parse(format(value).as_bytes()), Some(value));
            }
        }
    }

    #[test]
    fn texts_are_numbers_as_for_c() {
        for (text, value) in [
            ("1", 1.0),
            ("-1.5e3", -1500.0),
            (".5", 0.5),
            ("5.", 5.0),
            ("+2", 2.0),
            ("1e-2", 0.01),
            ("inf", f64::INFINITY),
            ("-Infinity", f64::NEG_INFINITY),
            ("0x10", 16.0),
            ("-0x1.8p1", -3.0),
            ("0x.8", 0.5),
            ("0.0e5", 0.0),
            ("0x0", 0.0),
        ] {
            assert_eq!(parse(text.as_bytes()), Some(value), "{text}");
        }
        for text in [
            "", "x", "1x", "1e", "--1", "nan", "in", " 1", "1 ", "e5", ".", "1e400", "1e-400", "0x", "0xg",
            "1e5.5",
        ] {
            assert_eq!(parse(text.as_bytes()), None, "{text}");
        }
        assert_eq!(parse_any(b"1e400"), Some(f64::INFINITY));
        assert_eq!(parse_any(b""), Some(0.0));
        assert_eq!(parse_any(b" 2"), Some(2.0));
        assert_eq!(parse_any(b" "), None);
        assert_eq!(packed(2, -0.0), b"0");
        assert_eq!(packed(2, 1e17), b"100000000000000000");
        assert_eq!(packed(2, 1.5), b"1.5");
    }
}
