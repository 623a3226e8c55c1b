//! How long a command waits for a key, and how a wait ends.
//!
//! A command with the flag `blocking` runs like any other. If it finds nothing, it waits, and the shard keeps it in its
//! [list](crate::Clients) until a write fills the key. The list knows no time: the leader measures it, and then ends the wait by the command of
//! [`stop`], which stands in the log like the others. So a client gets either an element or the end of its time, never both.

use super::{Command, Run, number};
use crate::value::double;
use crate::{Args, Error, FEATURE_LEVEL, Feature, FeatureLevel, Flags, Outcome, Sink, Writer};
use std::time::Duration;

/// The name in the log of the command that ends a wait.
const STOP: &[u8] = b"stop-waiting";

static STOP_ROW: Command =
    Command::new("stop-waiting", 2, Run::Write(stop_waiting)).flags("write fast").internal();

/// The row of the command that ends a wait. Clients cannot name it.
pub(super) fn row(name: &[u8]) -> Option<&'static Command> {
    (name == STOP).then_some(&STOP_ROW)
}

/// The command that ends the wait with this number, and its arguments. It replies 1, or 0 if the wait was over already.
pub fn stop(waiter: u64) -> (&'static Command, [Vec<u8>; 2]) {
    (&STOP_ROW, [STOP.to_vec(), waiter.to_string().into_bytes()])
}

fn stop_waiting(writer: &mut Writer<'_>, args: Args<'_>, out: &mut dyn Sink) -> Outcome {
    let waiter = u64::try_from(number::integer(args[1])?).map_err(|_| Error::SYNTAX)?;
    out.int(writer.stop_waiting(waiter).into());
    Ok(())
}

/// How long a command wants to wait; `None` for ever.
pub fn timeout(command: &Command, args: Args<'_>) -> Option<Duration> {
    if let Some(inner) = super::routed::inner(command, args) {
        return timeout(super::lookup(inner[0])?, inner);
    }
    let text = args.get(timeout_index(command, args)?)?;
    let is_option = command.flags.has(Flags::TIMEOUT_OPTION);
    let milliseconds = if is_option { number::parse(text)? } else { seconds(text, 0, FEATURE_LEVEL).ok()? };
    u64::try_from(milliseconds).ok().filter(|&time| time > 0).map(Duration::from_millis)
}

/// The position of the timeout in the valid arguments of a blocking command. The last BLOCK option counts.
pub fn timeout_index(command: &Command, args: Args<'_>) -> Option<usize> {
    if !command.flags.has(Flags::TIMEOUT_OPTION) {
        return Some(if command.flags.has(Flags::TIMEOUT_FIRST) { 1 } else { args.len() - 1 });
    }
    // Keys, groups and consumers can be named like options. The key of TS.READ comes first.
    let mut index = if command.group == super::series::MODULE { 3 } else { 1 };
    let mut found = None;
    while let Some(word) = args.get(index).filter(|word| !word.eq_ignore_ascii_case(b"streams")) {
        index += if word.eq_ignore_ascii_case(b"group") { 3 } else { 1 };
        if word.eq_ignore_ascii_case(b"block") {
            found = Some(index);
        }
    }
    found
}

/// Checks a timeout in seconds.
pub(super) fn check_timeout(text: &[u8], writer: &Writer<'_>) -> Outcome {
    seconds(text, writer.now_ms(), writer.rules().level).map(drop)
}

/// Converts a timeout in seconds to milliseconds.
fn seconds(text: &[u8], now_ms: u64, level: u16) -> Result<i64, Error> {
    let is_redis_86 = level.supports(Feature::Redis86);
    let parsed = std::str::from_utf8(text).ok().and_then(|text| text.parse::<f64>().ok());
    let hexadecimal = || double::parse(text).filter(|_| is_redis_86);
    let seconds = parsed.or_else(hexadecimal).filter(|seconds| !seconds.is_nan());
    let seconds = seconds.ok_or(Error::new("ERR timeout is not a float or out of range"))?;
    let milliseconds = (seconds * 1000.0).ceil();
    // Redis 7.0's conversion makes a negative number of one that is too large.
    if milliseconds < 0.0 || milliseconds >= i64::MAX as f64 && !is_redis_86 {
        return Err(Error::new("ERR timeout is negative"));
    }
    let milliseconds = milliseconds as i64;
    if milliseconds > i64::MAX - now_ms.cast_signed() {
        return Err(Error::new("ERR timeout is out of range"));
    }
    Ok(milliseconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_like_redis_does() {
        let read = |text: &str| {
            seconds(text.as_bytes(), 1_700_000_000_000, FEATURE_LEVEL)
                .map_err(|error| String::from_utf8_lossy(error.text()).into_owned())
        };
        assert_eq!(read("0"), Ok(0));
        assert_eq!(read("0.0001"), Ok(1));
        assert_eq!(read("2.5"), Ok(2500));
        assert_eq!(read("0x10"), Ok(16_000));
        for (text, error) in [
            ("x", "not a float or out of range"),
            ("nan", "not a float or out of range"),
            ("-1", "negative"),
            ("inf", "out of range"),
            ("9223372036854000", "out of range"),
        ] {
            assert_eq!(read(text), Err(format!("ERR timeout is {error}")), "{text}");
        }
    }

    #[test]
    fn each_command_has_its_time_at_its_place() {
        let time = |line: &str| {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            timeout(crate::lookup(args[0]).unwrap(), &args).map(|time| time.as_millis())
        };
        assert_eq!(time("BLPOP a b 0"), None);
        assert_eq!(time("BLPOP a 5 0.2"), Some(200));
        assert_eq!(time("BLMPOP 3 1 a LEFT"), Some(3000));
        assert_eq!(time("XREAD COUNT 1 BLOCK 70 STREAMS a 0"), Some(70));
        assert_eq!(time("XREAD COUNT 1 BLOCK 0 STREAMS a 0"), None);
        assert_eq!(time("XREAD BLOCK 0 BLOCK 70 STREAMS block 5"), Some(70));
        assert_eq!(time("XREADGROUP GROUP block block BLOCK 70 STREAMS a >"), Some(70));
    }
}
