//! The arguments of the hash field TTL commands, with the errors of Redis 8.6.
//!
//! Three things that Redis rejects stay valid, because release 0.2 accepted them: NX and XX in HSETEX, XX together with GT
//! or LT, and times after the year 4199.

use super::level_2;
use crate::argv::lowercase;
use crate::command::expiry::Origin;
use crate::{
    Args, Error, Outcome,
    command::{
        expiry::{Conditions, Expiry},
        number,
    },
    value::Rules,
};

const REPEATED_FIELDS: Error = Error::new("ERR FIELDS keyword specified multiple times");
const MISSING_FIELDS: Error = Error::new("ERR missing FIELDS argument");

/// The commands, as far as their arguments differ.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Syntax {
    /// HTTL and its variants.
    Show,
    /// HPERSIST and HGETDEL.
    Change,
    /// HEXPIRE or a variant, with its name.
    Expire(Expiry, &'static str),
    GetEx,
    SetEx,
}

/// The arguments after the key.
#[derive(Default)]
pub(super) struct Arguments<'a> {
    /// For HSETEX, each field is followed by its value.
    pub(super) fields: Args<'a>,
    pub(super) conditions: Conditions,
    /// Whether the key must exist, or must not.
    pub(super) key_exists: Option<bool>,
    /// Whether all fields must exist, or none.
    pub(super) fields_exist: Option<bool>,
    /// PERSIST or KEEPTTL.
    pub(super) is_fixed: bool,
    /// In milliseconds since the epoch. Only [`level_2`] leaves an error here.
    pub(super) deadline: Option<Result<u64, Error>>,
}

impl<'a> Arguments<'a> {
    /// Parses the arguments after the key. The arity has been checked.
    pub(super) fn parse(
        args: Args<'a>,
        syntax: Syntax,
        origin: Origin,
        rules: &Rules,
    ) -> Result<Self, Error> {
        if !rules.follows_8_6() {
            return level_2::parse(args, syntax, origin);
        }
        let mut parsed = Arguments::default();
        match syntax {
            Syntax::Show | Syntax::Change => parsed.fields = only_fields(args)?,
            Syntax::Expire(expiry, command) => {
                parsed.set_deadline(expiry, args[0], origin, command)?;
                parsed.read_conditions(&args[1..])?;
            }
            Syntax::GetEx | Syntax::SetEx => parsed.read_options(args, syntax == Syntax::SetEx, origin)?,
        }
        if parsed.fields.is_empty() {
            return Err(MISSING_FIELDS);
        }
        parsed.conditions.check().map_err(|_| Error::new("ERR Multiple condition flags specified"))?;
        Ok(parsed)
    }

    /// The fields and conditions of HEXPIRE, in any order.
    fn read_conditions(&mut self, mut rest: Args<'a>) -> Outcome {
        while let Some(word) = rest.split_off_first() {
            if !word.eq_ignore_ascii_case(b"fields") {
                if !self.conditions.add(word) {
                    return Err(unknown(word));
                }
            } else if !self.fields.is_empty() {
                return Err(REPEATED_FIELDS);
            } else if rest.len() < 2 {
                return Err(Error::new("ERR FIELDS requires at least numfields and one field argument"));
            } else {
                self.fields =
                    take_fields(&mut rest, 1, "ERR Parameter `numFields` should be greater than 0")?;
            }
        }
        Ok(())
    }

    /// The fields and options of HGETEX, or with `sets` of HSETEX, in any order.
    fn read_options(&mut self, mut rest: Args<'a>, sets: bool, origin: Origin) -> Outcome {
        let (command, fixed, words) = if sets { ("hsetex", "KEEPTTL", 2) } else { ("hgetex", "PERSIST", 1) };
        let conflict = || {
            Error::owned(format!("ERR Only one of EX, PX, EXAT, PXAT or {fixed} arguments can be specified"))
        };
        // The other command's option out of PERSIST and KEEPTTL. Redis rejects it only after all other checks.
        let mut has_foreign = false;
        while let Some(word) = rest.split_off_first() {
            match lowercase(word).as_slice() {
                b"fields" if !self.fields.is_empty() => return Err(REPEATED_FIELDS),
                b"fields" if rest.is_empty() => return Err(Error::wrong_arity(command)),
                b"fields" => self.fields = take_fields(&mut rest, words, "ERR invalid number of fields")?,
                b"persist" | b"keepttl" => {
                    let is_own = word.eq_ignore_ascii_case(fixed.as_bytes());
                    let seen = if is_own { &mut self.is_fixed } else { &mut has_foreign };
                    if std::mem::replace(seen, true) || self.deadline.is_some() {
                        return Err(conflict());
                    }
                }
                b"fnx" | b"fxx" if self.fields_exist.is_some() => {
                    return Err(Error::new("ERR Only one of FXX or FNX arguments can be specified"));
                }
                name @ (b"fnx" | b"fxx") => self.fields_exist = Some(name == b"fxx"),
                name @ (b"nx" | b"xx") if sets && self.key_exists.is_none() => {
                    self.key_exists = Some(name == b"xx")
                }
                name => {
                    let expiry = Expiry::of_option(name).ok_or_else(|| unknown(word))?;
                    if self.is_fixed || has_foreign || self.deadline.is_some() {
                        return Err(conflict());
                    }
                    let time = rest.split_off_first().ok_or(Error::new("ERR missing expire time"))?;
                    self.set_deadline(expiry, time, origin, command)?;
                }
            }
        }
        if !self.fields.is_empty() && (has_foreign || !sets && self.fields_exist.is_some()) {
            return Err(Error::new("ERR unknown argument"));
        }
        Ok(())
    }

    fn set_deadline(&mut self, expiry: Expiry, time: &[u8], origin: Origin, command: &str) -> Outcome {
        if number::integer(time)? < 0 {
            return Err(Error::new("ERR invalid expire time, must be >= 0"));
        }
        self.deadline = Some(Ok(expiry.natural_deadline(time, origin, command)?));
        Ok(())
    }
}

fn unknown(word: &[u8]) -> Error {
    Error::quoting("ERR unknown argument: ", word, "")
}

/// Takes a number of fields off the front, and then `words` arguments for each.
fn take_fields<'a>(rest: &mut Args<'a>, words: usize, invalid: &'static str) -> Result<Args<'a>, Error> {
    let count = rest.split_off_first().and_then(|count| number::positive_int(count));
    let count = count.ok_or(Error::new(invalid))?;
    rest.split_off(..count * words).ok_or(Error::new("ERR wrong number of arguments"))
}

/// The fields of a command without options.
fn only_fields(args: Args<'_>) -> Result<Args<'_>, Error> {
    if !args[0].eq_ignore_ascii_case(b"fields") {
        return Err(Error::new("ERR Mandatory argument FIELDS is missing or not at the right position"));
    }
    if number::least(args[1], 1, "ERR Number of fields must be a positive integer")? != args.len() - 2 {
        return Err(Error::new("ERR The `numfields` parameter must match the number of arguments"));
    }
    Ok(&args[2..])
}
