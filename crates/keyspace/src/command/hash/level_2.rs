//! The arguments of the hash field TTL commands below level 3, with the syntax and errors of Valkey 9.1. The corpus freezes this.

use super::arguments::{Arguments, Syntax};
use crate::command::expiry::Origin;
use crate::{
    Args, Error,
    command::{
        expiry::{Conditions, Expiry},
        number,
    },
};

const NUMBER_OF_FIELDS: Error =
    Error::new("ERR numfields should be greater than 0 and match the provided number of fields");

/// Parses the arguments after the key. The time of HGETEX and HSETEX is checked later, after the key's type.
pub(super) fn parse(args: Args<'_>, syntax: Syntax, origin: Origin) -> Result<Arguments<'_>, Error> {
    let mut parsed = Arguments::default();
    parsed.fields = match syntax {
        Syntax::Show => fields(args, 1, Error::SYNTAX)?,
        Syntax::Change => fields(args, 1, NUMBER_OF_FIELDS)?,
        Syntax::Expire(expiry, command) => {
            let (options, rest) = split_options(&args[1..]);
            parsed.conditions = Conditions::parse(options)?;
            parsed.deadline = Some(Ok(expiry.natural_deadline(args[0], origin, command)?));
            fields(rest, 1, NUMBER_OF_FIELDS)?
        }
        Syntax::GetEx | Syntax::SetEx => {
            let sets = syntax == Syntax::SetEx;
            let (options, rest) = split_options(args);
            parsed = parse_options(options, sets, origin)?;
            fields(rest, if sets { 2 } else { 1 }, NUMBER_OF_FIELDS)?
        }
    };
    Ok(parsed)
}

/// The fields after `FIELDS numfields`; each takes `words` arguments. `error` stands for a wrong number.
fn fields<'a>(args: Args<'a>, words: usize, error: Error) -> Result<Args<'a>, Error> {
    let [name, count, fields @ ..] = args else { return Err(Error::SYNTAX) };
    if !name.eq_ignore_ascii_case(b"fields") {
        return Err(Error::SYNTAX);
    }
    let count = usize::try_from(number::integer(count)?).unwrap_or(0);
    let fits = count > 0 && count.checked_mul(words) == Some(fields.len());
    if fits { Ok(fields) } else { Err(error) }
}

/// The arguments before the word FIELDS, and the rest.
fn split_options(args: Args<'_>) -> (Args<'_>, Args<'_>) {
    let at = args.iter().position(|word| word.eq_ignore_ascii_case(b"fields"));
    args.split_at(at.unwrap_or(args.len()))
}

/// The options of HGETEX, or with `sets` of HSETEX.
fn parse_options(mut options: Args<'_>, sets: bool, origin: Origin) -> Result<Arguments<'_>, Error> {
    let mut parsed = Arguments::default();
    let command = if sets { "hsetex" } else { "hgetex" };
    let keeps: &[u8] = if sets { b"keepttl" } else { b"persist" };
    while let [option, rest @ ..] = options {
        options = rest;
        let has_life = parsed.is_fixed || parsed.deadline.is_some();
        match option.to_ascii_lowercase().as_slice() {
            b"nx" if sets && parsed.key_exists.is_none() => parsed.key_exists = Some(false),
            b"xx" if sets && parsed.key_exists.is_none() => parsed.key_exists = Some(true),
            b"fnx" if sets && parsed.fields_exist.is_none() => parsed.fields_exist = Some(false),
            b"fxx" if sets && parsed.fields_exist.is_none() => parsed.fields_exist = Some(true),
            word if word == keeps && !has_life => parsed.is_fixed = true,
            word => {
                let expiry = Expiry::of_option(word).filter(|_| !has_life).ok_or(Error::SYNTAX)?;
                let [time, rest @ ..] = rest else { return Err(Error::SYNTAX) };
                parsed.deadline = Some(expiry.natural_deadline(time, origin, command));
                options = rest;
            }
        }
    }
    Ok(parsed)
}
