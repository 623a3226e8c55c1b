//! The argument of `--at`.

use crate::manifest::formatted;
use chrono::{DateTime, NaiveDateTime};
use std::fmt;
use std::str::FromStr;
use std::time::{SystemTime, UNIX_EPOCH};

/// The state that a point-in-time recovery should reach. Its text form parses to the same value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RecoveryTarget {
    /// The last consistent state at or before this time, in milliseconds since the Unix epoch.
    Time(u64),
    /// The last consistent state.
    Latest,
    /// All archived entries of each shard. The shards may end at different times.
    EndOfLogs,
    /// Each shard just before a FLUSHALL or FLUSHDB reached it.
    BeforeFlush(FlushId),
}

/// The log entry of a flush in one of its shards. The time tells histories apart, in which indexes can repeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FlushId {
    pub(super) at_ms: u64,
    pub(super) group: u64,
    pub(super) index: u64,
}

const BEFORE_FLUSH: &str = "before-flush-";

/// A text is not a [`RecoveryTarget`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "expected a time such as 2026-12-30T12:21:12Z, \"2026-12-30 13:21 +01:00\" or \"10 min ago\", a Unix \
     timestamp, `latest`, `end-of-logs`, or a flush from `kvorum restore --list`"
)]
pub struct ParseTargetError;

/// Milliseconds since the Unix epoch, displayed so that they can be pasted after `--at`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Timestamp(pub(crate) u64);

const LAYOUTS: [&str; 5] =
    ["%Y-%m-%dT%H:%M:%S%.f", "%Y-%m-%d %H:%M:%S%.f", "%Y-%m-%dT%H:%M", "%Y-%m-%d %H:%M", "%Y%m%dT%H%M%S%.f"];

impl FromStr for RecoveryTarget {
    type Err = ParseTargetError;

    fn from_str(text: &str) -> Result<RecoveryTarget, ParseTargetError> {
        match text.trim() {
            "latest" => Ok(RecoveryTarget::Latest),
            "end-of-logs" => Ok(RecoveryTarget::EndOfLogs),
            flush if flush.starts_with(BEFORE_FLUSH) => {
                parse_flush(flush).map(RecoveryTarget::BeforeFlush).ok_or(ParseTargetError)
            }
            time => parse_time(time, SystemTime::now()).map(RecoveryTarget::Time).ok_or(ParseTargetError),
        }
    }
}

fn parse_flush(text: &str) -> Option<FlushId> {
    let mut numbers = text.strip_prefix(BEFORE_FLUSH)?.splitn(3, '-').map(|number| number.parse().ok());
    Some(FlushId { at_ms: numbers.next()??, group: numbers.next()??, index: numbers.next()?? })
}

fn parse_time(text: &str, now: SystemTime) -> Option<u64> {
    if let Some(age) = text.strip_suffix("ago") {
        let then = now.checked_sub(humantime::parse_duration(age.trim()).ok()?)?;
        return then.duration_since(UNIX_EPOCH).ok()?.as_millis().try_into().ok();
    }
    let number = text.strip_prefix('@').unwrap_or(text);
    // The number of digits tells the unit, and rules out dates such as 20261230.
    match number.split('.').next()?.parse::<u64>() {
        Ok(1_000_000_000..10_000_000_000) => {
            DateTime::parse_from_str(number, "%s%.f").ok()?.timestamp_millis().try_into().ok()
        }
        Ok(1_000_000_000_000..10_000_000_000_000) => number.parse().ok(),
        _ => parse_date(&text.to_ascii_uppercase())?.and_utc().timestamp_millis().try_into().ok(),
    }
}

/// Converts to UTC, which is also the default zone, so that a command means the same on every machine.
fn parse_date(text: &str) -> Option<NaiveDateTime> {
    let without_zone = text.strip_suffix("UTC").unwrap_or(text).trim_end();
    LAYOUTS.iter().find_map(|layout| {
        let zoned = DateTime::parse_from_str(text, &format!("{layout} %#z")).map(|time| time.naive_utc());
        zoned.or_else(|_| NaiveDateTime::parse_from_str(without_zone, layout)).ok()
    })
}

impl fmt::Display for RecoveryTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RecoveryTarget::Time(at_ms) => write!(f, "{}", Timestamp(*at_ms)),
            RecoveryTarget::Latest => f.write_str("latest"),
            RecoveryTarget::EndOfLogs => f.write_str("end-of-logs"),
            RecoveryTarget::BeforeFlush(FlushId { at_ms, group, index }) => {
                write!(f, "{BEFORE_FLUSH}{at_ms}-{group}-{index}")
            }
        }
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&formatted(self.0, "%Y-%m-%dT%H:%M:%S%.3fZ"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn times_are_read_as_people_write_them() {
        let now = UNIX_EPOCH + Duration::from_secs(1_800_005_400);
        for text in [
            "2027-01-15T08:00:00Z",
            "2027-01-15t08:00z",
            "2027-01-15 08:00",
            "2027-01-15 08:00:00 UTC",
            "2027-01-15 09:00:00+01",
            "2027-01-15 13:30 +0530",
            "2027-01-15T03:00:00.0000000-05:00",
            "20270115T080000.000Z",
            "1800000000",
            "@1800000000.0004",
            "1800000000000",
            "90 min ago",
            "1h 30m ago",
        ] {
            assert_eq!(parse_time(text, now), Some(1_800_000_000_000), "{text}");
        }
        for text in
            ["", "08:00", "2027-01-15", "20270115", "2027-02-30 08:00", "2027-01-15 08:00 CET", "99y ago"]
        {
            assert_eq!(parse_time(text, now), None, "{text}");
        }
    }

    #[test]
    fn a_displayed_target_can_be_pasted() {
        for target in
            [RecoveryTarget::Time(1_800_000_000_123), RecoveryTarget::Latest, RecoveryTarget::EndOfLogs]
        {
            assert_eq!(target.to_string().parse(), Ok(target));
        }
    }
}
