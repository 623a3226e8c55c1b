//! The options of a command as a table of keywords.
//!
//! Options take effect from left to right, so the first invalid one decides the error, and the last of a repeated one counts.

use crate::{Args, Error, Outcome};

/// An option that changes a `T`.
pub(super) struct Keyword<'a, T> {
    name: &'static str,
    /// The number of arguments after the name.
    values: usize,
    /// How many more it takes, given all that follow the name.
    more_values: fn(&T, Args<'a>) -> usize,
    is_available: fn(&T) -> bool,
    apply: fn(&mut T, Args<'a>) -> Outcome,
}

/// An option with so many values, which are passed to `apply`.
pub(super) const fn keyword<'a, T>(
    name: &'static str,
    values: usize,
    apply: fn(&mut T, Args<'a>) -> Outcome,
) -> Keyword<'a, T> {
    Keyword { name, values, more_values: |_, _| 0, is_available: |_| true, apply }
}

impl<'a, T> Keyword<'a, T> {
    /// While this is false, the name is not a keyword. Neither is it if values are missing.
    pub(super) const fn when(self, is_available: fn(&T) -> bool) -> Self {
        Keyword { is_available, ..self }
    }

    pub(super) const fn with_more_values(self, more_values: fn(&T, Args<'a>) -> usize) -> Self {
        Keyword { more_values, ..self }
    }
}

/// Applies the leading options, and returns the other arguments.
pub(super) fn apply_leading<'a, T>(
    keywords: &[Keyword<'a, T>],
    target: &mut T,
    mut args: Args<'a>,
) -> Result<Args<'a>, Error> {
    while let [name, after @ ..] = args
        && let Some(keyword) = keywords.iter().find(|keyword| {
            name.eq_ignore_ascii_case(keyword.name.as_bytes()) && (keyword.is_available)(target)
        })
        && let Some((values, rest)) =
            after.split_at_checked(keyword.values + (keyword.more_values)(target, after))
    {
        (keyword.apply)(target, values)?;
        args = rest;
    }
    Ok(args)
}

/// Applies arguments that must all be options.
pub(super) fn apply_all<'a, T>(
    keywords: &[Keyword<'a, T>],
    mut target: T,
    args: Args<'a>,
) -> Result<T, Error> {
    apply_leading(keywords, &mut target, args)?.is_empty().then_some(target).ok_or(Error::SYNTAX)
}

/// An assignment, as the result of an option.
pub(super) fn assign<V>(field: &mut V, value: impl Into<V>) -> Outcome {
    *field = value.into();
    Ok(())
}

/// Fails with this text unless the condition holds.
pub(super) fn require(condition: bool, error: &'static str) -> Outcome {
    if condition { Ok(()) } else { Err(Error::new(error)) }
}
