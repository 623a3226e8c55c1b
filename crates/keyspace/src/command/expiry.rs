//! Times in arguments: in seconds or milliseconds, from now or from the epoch.

use super::number;
use crate::argv::lowercase;
use crate::{Args, ClockOffset, Command, Error, Writer, rdb};

/// What the times in arguments are added to.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Origin {
    now_ms: u64,
    offset: ClockOffset,
}

impl Origin {
    pub(super) fn of(writer: &Writer<'_>) -> Origin {
        Origin { now_ms: writer.now_ms(), offset: writer.keyspace().clock_offset() }
    }
}

impl Command {
    /// The Unix time in milliseconds at which this write makes a key or a field expire; `None` for a relative TTL.
    pub(crate) fn absolute_expiry(&self, args: Args<'_>) -> Option<i64> {
        let parse = |expiry: Expiry, time: &[u8]| expiry.of_number(number::parse(time)?, Origin::default());
        let first_option = match self.name {
            "expireat" | "hexpireat" => return parse(Expiry::AT_SECONDS, args[2]),
            "pexpireat" | "hpexpireat" => return parse(Expiry::AT_MILLISECONDS, args[2]),
            _ if self.has_payload() && rdb::has_field_deadlines(args[3]) => return Some(i64::MAX),
            _ if self.has_payload() && args[4..].iter().any(|word| word.eq_ignore_ascii_case(b"absttl")) => {
                return parse(Expiry::AT_MILLISECONDS, args[2]);
            }
            "set" => 3,
            "getex" | "hgetex" | "hsetex" => 2,
            "msetex" => usize::try_from(number::parse(args[1])?).ok()?.saturating_add(1).saturating_mul(2),
            _ => return None,
        };
        let absolute =
            |pair: &[&[u8]]| parse(Expiry::of_option(pair[0]).filter(|expiry| !expiry.relative)?, pair[1]);
        let options = args.get(first_option..)?;
        // Options may stand on both sides of the fields, whose names are no options.
        let fields = options.iter().position(|word| word.eq_ignore_ascii_case(b"fields"));
        let (before, after) = match (self.name, fields) {
            ("hgetex" | "hsetex", Some(at)) => {
                let count = usize::try_from(number::parse(options.get(at + 1)?)?).ok()?;
                let words = count.checked_mul(if self.name == "hsetex" { 2 } else { 1 })?;
                (&options[..at], options[at + 2..].get(words..)?)
            }
            _ => (options, &[][..]),
        };
        before.windows(2).chain(after.windows(2)).filter_map(absolute).max()
    }
}

/// The way in which an argument gives a deadline.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Expiry {
    seconds: bool,
    relative: bool,
}

impl Expiry {
    /// EX, SETEX, EXPIRE.
    pub(super) const SECONDS: Expiry = Expiry { seconds: true, relative: true };
    /// PX, PSETEX, PEXPIRE.
    pub(super) const MILLISECONDS: Expiry = Expiry { seconds: false, relative: true };
    /// EXAT, EXPIREAT.
    pub(super) const AT_SECONDS: Expiry = Expiry { seconds: true, relative: false };
    /// PXAT, PEXPIREAT.
    pub(super) const AT_MILLISECONDS: Expiry = Expiry { seconds: false, relative: false };

    /// The unit and origin that an option of SET or GETEX stands for.
    pub(super) fn of_option(name: &[u8]) -> Option<Expiry> {
        let is = |option: &str| name.eq_ignore_ascii_case(option.as_bytes());
        if is("ex") {
            Some(Expiry::SECONDS)
        } else if is("px") {
            Some(Expiry::MILLISECONDS)
        } else if is("exat") {
            Some(Expiry::AT_SECONDS)
        } else if is("pxat") {
            Some(Expiry::AT_MILLISECONDS)
        } else {
            None
        }
    }

    /// The deadline in milliseconds since the epoch. It may be negative, because EXPIRE accepts times in the
    /// past.
    pub(super) fn deadline(self, time: &[u8], origin: Origin, command: &str) -> Result<i64, Error> {
        let time = number::integer(time)?;
        self.of_number(time, origin).ok_or_else(|| Error::invalid_expire_time(command))
    }

    /// The deadline for commands that need a positive time (SET and similar ones).
    pub(super) fn positive_deadline(self, time: &[u8], origin: Origin, command: &str) -> Result<u64, Error> {
        let time = number::integer(time)?;
        Some(time)
            .filter(|time| *time > 0)
            .and_then(|time| self.of_number(time, origin))
            .and_then(|deadline| u64::try_from(deadline).ok())
            .ok_or_else(|| Error::invalid_expire_time(command))
    }

    /// The deadline for commands that refuse only negative times (HEXPIRE and similar ones).
    pub(super) fn natural_deadline(self, time: &[u8], origin: Origin, command: &str) -> Result<u64, Error> {
        let time = Some(number::integer(time)?).filter(|time| *time >= 0);
        let deadline = time.and_then(|time| self.of_number(time, origin)?.try_into().ok());
        deadline.ok_or_else(|| Error::invalid_expire_time(command))
    }

    fn of_number(self, time: i64, origin: Origin) -> Option<i64> {
        let time = if self.seconds { time.checked_mul(1000)? } else { time };
        if self.relative {
            time.checked_add_unsigned(origin.now_ms)
        } else {
            Some(origin.offset.to_shard_signed(time))
        }
    }
}

/// Options of EXPIRE and similar commands.
#[derive(Default)]
pub(super) struct Conditions {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
}

impl Conditions {
    pub(super) fn parse(options: Args<'_>) -> Result<Conditions, Error> {
        let mut conditions = Conditions::default();
        for option in options {
            if !conditions.add(option) {
                return Err(Error::quoting("ERR Unsupported option ", option, ""));
            }
        }
        conditions.check()?;
        Ok(conditions)
    }

    /// Adds the condition with this name. Returns false if there is none.
    pub(super) fn add(&mut self, name: &[u8]) -> bool {
        match lowercase(name).as_slice() {
            b"nx" => self.nx = true,
            b"xx" => self.xx = true,
            b"gt" => self.gt = true,
            b"lt" => self.lt = true,
            _ => return false,
        }
        true
    }

    /// Fails if the conditions contradict each other.
    pub(super) fn check(&self) -> Result<(), Error> {
        let Conditions { nx, xx, gt, lt } = *self;
        if nx && (xx || gt || lt) {
            return Err(Error::new("ERR NX and XX, GT or LT options at the same time are not compatible"));
        }
        if gt && lt {
            return Err(Error::new("ERR GT and LT options at the same time are not compatible"));
        }
        Ok(())
    }

    /// A missing deadline counts as infinitely late.
    pub(super) fn allow(&self, old: Option<u64>, new: i64) -> bool {
        let later = |old: u64| i128::from(new) > i128::from(old);
        let earlier = |old: u64| i128::from(new) < i128::from(old);
        !(self.nx && old.is_some()
            || self.xx && old.is_none()
            || self.gt && !old.is_some_and(later)
            || self.lt && !old.is_none_or(earlier))
    }
}
