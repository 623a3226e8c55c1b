//! Numbers of bytes with the units of Redis, such as `64mb`.

use std::fmt;
use std::str::FromStr;

/// Makes `Debug` show a type as it is written in the configuration file.
macro_rules! debug_as_display {
    ($($type:ident),*) => {$(
        impl fmt::Debug for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    )*};
}

pub(crate) use debug_as_display;

/// A number of bytes. In the file, the environment and CONFIG SET it may have a unit: `64mb`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Bytes(pub u64);

impl fmt::Display for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Bytes {
    type Err = String;
    fn from_str(text: &str) -> Result<Bytes, String> {
        parse_bytes(text).map(Bytes)
    }
}

debug_as_display!(Bytes);

/// A number of bytes: `100`, `64k`, `64kb`, `1gb`, …; kilobytes are 1,000 bytes with a `k` and 1,024 with `kb`.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    let factor = match unit.to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" => 1_000,
        "kb" => 1 << 10,
        "m" => 1_000_000,
        "mb" => 1 << 20,
        "g" => 1_000_000_000,
        "gb" => 1 << 30,
        _ => 0,
    };
    number
        .parse::<u64>()
        .ok()
        .filter(|_| factor > 0)
        .and_then(|number| number.checked_mul(factor))
        .ok_or_else(|| "argument must be a memory value".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_have_units() {
        let cases =
            [("0", 0), ("12b", 12), ("1k", 1_000), ("1KB", 1_024), ("3mb", 3 << 20), ("2g", 2_000_000_000)];
        for (text, bytes) in cases {
            assert_eq!(parse_bytes(text), Ok(bytes), "{text}");
        }
        for text in ["", "-1", "1.5gb", "gb", "1foo", "99999999999999999999", "99999999999999gb"] {
            assert_eq!(parse_bytes(text), Err("argument must be a memory value".to_owned()), "{text}");
        }
    }
}
