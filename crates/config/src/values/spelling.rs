//! Values as people spell them: `yes`, `1.5GiB`, `10s`, `localhost`, lists with commas.
//!
//! Contract: the type of a setting parses the exact text first, so a value that it knows never gets another meaning. Only then are other spellings
//! tried. CONFIG SET does not come here, because it accepts what Redis accepts.

use crate::limits::{MemoryLimit, Networks, OutputLimits, Quota};
use crate::units::Bytes;
use crate::values as types;
use crate::values::password::Password;
use std::net::IpAddr;
use std::path::PathBuf;

/// The kind of a setting's value, which decides about its spellings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Form {
    Flag,
    Number,
    /// A number of this unit of time, which is given by its symbol.
    Time(&'static str),
    Bytes,
    /// Pairs such as `1=2GiB`, with commas between them.
    BytesByDatabase,
    /// A number or a percentage.
    Share,
    /// Bytes or a percentage.
    Memory,
    /// An address to listen on.
    Address,
    List,
    /// One of some words.
    Word,
    /// It counts letter for letter.
    Text,
}

/// A type of settings.
pub(crate) trait Spelled {
    const FORM: Form;
}

macro_rules! forms {
    ($($form:ident: $($type:ty),*;)*) => {$($(
        impl Spelled for $type {
            const FORM: Form = Form::$form;
        }
    )*)*};
}

forms! {
    Flag: bool, types::LeaderBalance;
    Number: u16, u64, i64, types::HttpPort, types::SentinelPort, types::FailoverHold;
    Bytes: Bytes;
    Share: Quota;
    Memory: MemoryLimit, types::ServerMemory;
    Address: IpAddr, types::OwnBind;
    List: Networks, OutputLimits, types::Percentiles, types::PeerAddresses, types::InternalClients;
    List: types::SlotMetrics;
    Word: types::ReadMode, types::FollowerReads, types::DebugCommand, types::LogFormat, types::TlsMode, types::AuthClients;
    Word: types::Bootstrap, types::BootstrapDurability, types::EndpointOrder, types::EndpointTopology;
    Word: types::KeyBrowserAccess;
    Text: String, PathBuf, Password, types::LogLevel, types::EndpointAnnounce;
}

/// Units of time in microseconds, each with its symbol first.
const TIME_UNITS: [(&[&str], u64); 6] = [
    (&["us", "µs"], 1),
    (&["ms"], 1_000),
    (&["s", "sec", "second", "seconds"], 1_000_000),
    (&["min", "m", "minute", "minutes"], 60_000_000),
    (&["h", "hour", "hours"], 3_600_000_000),
    (&["d", "day", "days"], 86_400_000_000),
];

impl Form {
    /// The form of a setting whose type has this form. Its name tells what the type does not.
    pub(crate) fn of_setting(self, name: &str) -> Form {
        match name {
            "slowlog-log-slower-than" => Form::Time("us"),
            "busy-reply-threshold" | "latency-monitor-threshold" => Form::Time("ms"),
            "timeout" | "tcp-keepalive" | "server-replace-after" => Form::Time("s"),
            "ts-retention-policy" | "ts-ignore-max-time-diff" => Form::Time("ms"),
            "lfu-decay-time" => Form::Time("min"),
            "history-days" => Form::Time("d"),
            "seeds" | "http-hosts" | "tls-protocols" => Form::List,
            _ if name.ends_with("-ms") => Form::Time("ms"),
            _ => self,
        }
    }

    /// Whether a value may have several words.
    pub(crate) fn has_several_words(self) -> bool {
        matches!(self, Form::List | Form::Address)
    }

    /// Passes the text to `take`, and then its other spellings, until one is accepted. Returns a warning if a part of the text has no effect.
    pub(crate) fn read(
        self,
        text: &str,
        mut take: impl FnMut(&str) -> Result<(), String>,
    ) -> Result<Option<String>, String> {
        let Err(mut why) = take(text) else { return Ok(None) };
        let bare = unquoted(text);
        let spellings = self.spellings(bare);
        for spelling in &spellings {
            match take(spelling) {
                Ok(()) if self == Form::Address && items(bare).count() > 1 => {
                    return Ok(Some(format!("a port listens on one address, so only {spelling} is used")));
                }
                Ok(()) => return Ok(None),
                Err(_) if matches!(self, Form::Number | Form::Time(_)) => {
                    why = format!("{spelling} is out of range")
                }
                Err(_) => {}
            }
        }
        Err(self.expected().filter(|_| spellings.is_empty()).map_or(why, |what| format!("expected {what}")))
    }

    fn spellings(self, text: &str) -> Vec<String> {
        let lower = text.to_lowercase();
        let percentage = || Some(format!("{}%", lower.strip_suffix('%')?.trim_end()));
        match self {
            Form::Flag if lower == "auto" => vec!["auto".to_owned()],
            Form::Flag => Vec::from_iter(flag(text).map(|flag| flag.to_string())),
            Form::Number => Vec::from_iter(count(&lower)),
            Form::Time(unit) => Vec::from_iter(time(&lower, unit)),
            Form::Bytes => Vec::from_iter(bytes(&lower)),
            Form::BytesByDatabase => {
                let pair = |pair: &str| {
                    let (db, size) = pair.split_once('=')?;
                    Some(format!("{db}={}", bytes(size.trim())?))
                };
                Vec::from_iter(
                    lower.split(',').map(pair).collect::<Option<Vec<_>>>().map(|pairs| pairs.join(",")),
                )
            }
            Form::Share => Vec::from_iter(percentage().or_else(|| count(&lower))),
            Form::Memory => Vec::from_iter(percentage().or_else(|| bytes(&lower))),
            Form::Address => Vec::from_iter(address(&lower).map(|address| address.to_string())),
            Form::List => {
                let item = |item: &str| match item {
                    "localhost" => "127.0.0.1 ::1".to_owned(),
                    size if size.ends_with(char::is_alphabetic) => {
                        bytes(size).unwrap_or_else(|| size.to_owned())
                    }
                    other => other.to_owned(),
                };
                let items: Vec<String> = items(&lower).map(item).collect();
                vec![items.join(" "), items.join(",")]
            }
            Form::Word => match flag(text) {
                Some(true) => vec!["yes".to_owned(), "required".to_owned()],
                Some(false) => vec!["no".to_owned(), "off".to_owned()],
                None => vec![lower.replace('_', "-")],
            },
            Form::Text => vec![text.to_owned()],
        }
    }

    fn expected(self) -> Option<String> {
        Some(match self {
            Form::Flag => "yes or no".to_owned(),
            Form::Number => "an integer without periods or commas".to_owned(),
            Form::Time(unit) => {
                format!(
                    "a duration such as 10s or 5min, or a number of {unit}; it must be a multiple of 1{unit}"
                )
            }
            Form::Bytes => "a number of bytes, such as 1048576, 512mb or 1.5GiB".to_owned(),
            Form::Share => "an integer or a percentage".to_owned(),
            Form::Memory => "a percentage, or a number of bytes such as 512mb or 1.5GiB".to_owned(),
            Form::Address => {
                "an IP address without a port, or localhost; use 0.0.0.0 for all interfaces".to_owned()
            }
            Form::BytesByDatabase | Form::List | Form::Word | Form::Text => return None,
        })
    }
}

/// The text without blanks and quotes around it. An `--env-file` of Docker keeps both.
fn unquoted(text: &str) -> &str {
    let text = text.trim();
    ['"', '\'']
        .iter()
        .find_map(|quote| text.strip_prefix(*quote)?.strip_suffix(*quote))
        .unwrap_or(text)
        .trim()
}

/// The items of a list, which commas or blanks separate.
pub(crate) fn items(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| letter == ',' || letter.is_whitespace()).filter(|item| !item.is_empty())
}

pub(crate) fn flag(text: &str) -> Option<bool> {
    match text.to_lowercase().as_str() {
        "yes" | "true" | "on" | "1" => Some(true),
        "no" | "false" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// Splits `1.5 gb` into its number and its unit. Helm writes large numbers as `1e+06`.
fn quantity(text: &str) -> Option<(f64, &str)> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let (number, unit) = (number.trim_end().replace('_', ""), &text[number.len()..]);
    // `1.000` is a thousand in some countries.
    let is_ambiguous = unit.is_empty()
        && number.split_once('.').is_some_and(|(_, rest)| rest.len() == 3 && !rest.contains('e'));
    Some((number.parse().ok().filter(|_| !is_ambiguous)?, unit))
}

/// The digits of a number that is whole, and small enough to be exact.
fn whole(number: f64) -> Option<String> {
    let is_exact = (number - number.round()).abs() < 1e-6 && number.abs() < (1u64 << 53) as f64;
    is_exact.then(|| (number.round() as i64).to_string())
}

fn count(text: &str) -> Option<String> {
    match quantity(text)? {
        (number, "") => whole(number),
        (number, "k") => whole(number * 1e3),
        _ => None,
    }
}

fn time(text: &str, wanted: &str) -> Option<String> {
    let micros = |unit: &str| {
        TIME_UNITS.iter().find(|(names, _)| names.contains(&unit)).map(|(_, micros)| *micros as f64)
    };
    match quantity(text)? {
        (number, "") => whole(number),
        // A short time must not be rounded to 0, which often means never.
        (number, unit) => {
            whole(number * micros(unit)? / micros(wanted)?).filter(|digits| digits != "0" || number == 0.0)
        }
    }
}

/// As in Redis, `1k` is 1,000 and `1kb` is 1,024. As in Kubernetes, `1Ki` is 1,024.
fn bytes(text: &str) -> Option<String> {
    let (number, unit) = quantity(text).filter(|(number, _)| *number >= 0.0)?;
    if matches!(unit, "" | "b") {
        return whole(number);
    }
    let (power, rest) = (1..)
        .zip(['k', 'm', 'g', 't'])
        .find_map(|(power, prefix)| Some((power, unit.strip_prefix(prefix)?)))?;
    let base: f64 = match rest {
        "" => 1000.0,
        "b" | "i" | "ib" => 1024.0,
        _ => return None,
    };
    whole((number * base.powi(power)).ceil())
}

/// One of the addresses of Redis's `bind`: the first that other machines can reach, or else the first.
fn address(text: &str) -> Option<IpAddr> {
    let one = |item: &str| match item.trim_start_matches('-').trim_matches(['[', ']']) {
        "localhost" => Some(IpAddr::from([127, 0, 0, 1])),
        "*" => Some(IpAddr::from([0; 4])),
        "::*" => Some(IpAddr::from([0u16; 8])),
        address => address.parse().ok(),
    };
    let all: Vec<IpAddr> = items(text).map(one).collect::<Option<_>>()?;
    all.iter().find(|address| !address.is_loopback()).or(all.first()).copied()
}
