//! Numbers in arguments and values: Redis's strict rules.

pub(super) use crate::value::integer as parse;
use crate::{Args, Error};
use std::ops::Range;

/// Parses an integer as `parse` does; fails with the error for an argument or a stored value.
pub fn integer(bytes: &[u8]) -> Result<i64, Error> {
    parse(bytes).ok_or(Error::NOT_AN_INTEGER)
}

/// Parses a signed 32-bit integer, such as the number of a database.
pub(super) fn int(bytes: &[u8]) -> Result<i32, Error> {
    i32::try_from(integer(bytes)?)
        .map_err(|_| Error::new("ERR value is out of range, value must between -2147483648 and 2147483647"))
}

/// Parses a positive signed 32-bit integer, such as a number of arguments.
pub(super) fn positive_int(bytes: &[u8]) -> Option<usize> {
    usize::try_from(int(bytes).ok()?).ok().filter(|number| *number > 0)
}

/// Calls `f` with the decimal digits of the number.
pub(super) fn with_decimal<T>(value: i64, f: impl FnOnce(&[u8]) -> T) -> T {
    f(itoa::Buffer::new().format(value).as_bytes())
}

/// Parses a number that is at least this; every other text gets this error.
pub(super) fn least(text: &[u8], least: usize, error: &'static str) -> Result<usize, Error> {
    let number = parse(text).and_then(|number| usize::try_from(number).ok());
    number.filter(|number| *number >= least).ok_or(Error::new(error))
}

/// Parses an integer; only a negative one gets this error.
pub(super) fn natural(text: &[u8], error: &'static str) -> Result<usize, Error> {
    usize::try_from(integer(text)?).map_err(|_| Error::new(error))
}

/// The two values of the option LIMIT.
pub(super) fn offset_and_count(values: Args<'_>) -> Result<(i64, i64), Error> {
    Ok((integer(values[0])?, integer(values[1])?))
}

/// The count of LPOP and similar commands.
pub(super) fn count(text: &[u8]) -> Result<usize, Error> {
    least(text, 0, "ERR value is out of range, must be positive")
}

/// Parses an integer whose negation is one, too.
pub(super) fn negatable(text: &[u8]) -> Result<i64, Error> {
    match integer(text)? {
        i64::MIN => Err(Error::new(
            "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807",
        )),
        number => Ok(number),
    }
}

/// The number of keys, the keys, and the arguments behind them, as LMPOP and ZMPOP have them.
pub(super) fn keys<'a>(args: Args<'a>) -> Result<(Args<'a>, Args<'a>), Error> {
    let count = least(args[0], 1, "ERR numkeys should be greater than 0")?;
    args[1..].split_at_checked(count).ok_or(Error::SYNTAX)
}

/// The option COUNT of LMPOP and ZMPOP.
pub(super) fn pop_count(options: Args<'_>) -> Result<usize, Error> {
    match options {
        [] => Ok(1),
        [option, count, rest @ ..] if option.eq_ignore_ascii_case(b"count") => {
            let count = least(count, 1, "ERR count should be greater than 0")?;
            if rest.is_empty() { Ok(count) } else { Err(Error::SYNTAX) }
        }
        _ => Err(Error::SYNTAX),
    }
}

/// The indexes from a start to an end, both included, of `len` elements; negative ones count from the end.
pub(super) fn range((start, end): (i64, i64), len: usize) -> Range<usize> {
    let from_end =
        |index: i64| usize::try_from(index.unsigned_abs()).ok().and_then(|back| len.checked_sub(back));
    let start = if start < 0 { from_end(start).unwrap_or(0) } else { usize::try_from(start).unwrap_or(len) };
    let end = if end < 0 {
        from_end(end).map_or(0, |end| end + 1)
    } else {
        usize::try_from(end).map_or(len, |end| end.saturating_add(1))
    };
    let end = end.min(len);
    start.min(end)..end
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_canonical_form_is_a_number() {
        for good in ["0", "1", "-1", "9223372036854775807", "-9223372036854775808"] {
            assert_eq!(parse(good.as_bytes()), good.parse().ok(), "{good}");
        }
        for bad in [
            "",
            "-",
            "-0",
            "00",
            "01",
            "+1",
            " 1",
            "1 ",
            "1.0",
            "9223372036854775808",
            "-9223372036854775809",
            "99999999999999999999",
        ] {
            assert_eq!(parse(bad.as_bytes()), None, "{bad}");
        }
    }

    #[test]
    fn decimals_read_back() {
        for value in [0, 7, -7, i64::MAX, i64::MIN] {
            with_decimal(value, |text| assert_eq!(text, value.to_string().as_bytes()));
        }
    }
}
