//! Times in arguments: in seconds or milliseconds, from now or from the epoch.

use super::number;
use crate::argv::lowercase;
use crate::{Args, Error};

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
    pub(super) fn deadline(self, time: &[u8], now_ms: u64, command: &str) -> Result<i64, Error> {
        let time = number::integer(time)?;
        self.of_number(time, now_ms).ok_or_else(|| Error::invalid_expire_time(command))
    }

    /// The deadline for commands that need a positive time (SET and similar ones).
    pub(super) fn positive_deadline(self, time: &[u8], now_ms: u64, command: &str) -> Result<u64, Error> {
        let time = number::integer(time)?;
        Some(time)
            .filter(|time| *time > 0)
            .and_then(|time| self.of_number(time, now_ms))
            .and_then(|deadline| u64::try_from(deadline).ok())
            .ok_or_else(|| Error::invalid_expire_time(command))
    }

    /// The deadline for commands that refuse only negative times (HEXPIRE and similar ones).
    pub(super) fn natural_deadline(self, time: &[u8], now_ms: u64, command: &str) -> Result<u64, Error> {
        let time = Some(number::integer(time)?).filter(|time| *time >= 0);
        let deadline = time.and_then(|time| self.of_number(time, now_ms)?.try_into().ok());
        deadline.ok_or_else(|| Error::invalid_expire_time(command))
    }

    fn of_number(self, time: i64, now_ms: u64) -> Option<i64> {
        let time = if self.seconds { time.checked_mul(1000)? } else { time };
        if self.relative { time.checked_add_unsigned(now_ms) } else { Some(time) }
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
