//! JSONPath in Redis's dialect, and its legacy paths.
//!
//! JSONPath crates follow RFC 9535, which Redis does not: it has `=~`, compares queries with several matches, orders booleans, and allows
//! `$.0` and `$.a-b`. Replicas also need a deterministic work limit, on values that are not `serde_json::Value`. Hence this implementation.

mod parser;
mod regex;
mod search;
mod select;

pub(crate) use regex::RegexCache;
pub(crate) use select::{Location, Match, Matches, Wanted, select};

use crate::{budget::Budget, error::Error, limits::MAX_PATH_BYTES, value::Value};
use smallvec::SmallVec;
use std::borrow::Cow;

/// A parsed path. One of up to four names and indexes needs no allocation.
#[derive(Debug)]
pub struct Path<'a> {
    pub(crate) steps: Steps<'a>,
    /// Shared by all documents that a command reads with this path.
    pub(crate) regexes: RegexCache,
    is_legacy: bool,
}

impl<'a> Path<'a> {
    /// Parses a path of either syntax.
    ///
    /// # Errors
    /// When it is malformed or exceeds a limit.
    pub fn parse(text: &'a [u8], budget: &mut Budget) -> Result<Path<'a>, Error> {
        if text.len() > MAX_PATH_BYTES {
            return Err(Error::PathTooLong);
        }
        budget.spend(text.len())?;
        if !text.is_ascii() && str::from_utf8(text).is_err() {
            return Err(Error::NotUtf8);
        }
        let mut path = Path {
            steps: Steps::new(),
            regexes: RegexCache::default(),
            is_legacy: Path::is_legacy_text(text),
        };
        parser::parse(text, &mut path)?;
        Ok(path)
    }

    /// Whether a path has the legacy syntax, for which commands reply with one result instead of an array.
    pub fn is_legacy_text(text: &[u8]) -> bool {
        !matches!(text, [b'$'] | [b'$', b'.' | b'[', ..])
    }

    /// See [`is_legacy_text`](Self::is_legacy_text).
    pub fn is_legacy(&self) -> bool {
        self.is_legacy
    }

    /// Whether it is `$` or `.`.
    pub fn is_root(&self) -> bool {
        self.steps.is_empty()
    }

    /// Whether it has only single names and indexes, and so at most one match.
    pub fn is_definite(&self) -> bool {
        is_definite(&self.steps)
    }

    /// Whether each of its parts visits a value at most once, and none is a regular expression.
    pub fn is_linear(&self) -> bool {
        let descents = self.steps.iter().filter(|step| matches!(step, Step::Descendants)).count();
        let unions = self.steps.iter().filter(|step| matches!(step, Step::Union(_))).count();
        let is_simple = |step: &Step<'_>| !matches!(step, Step::Filter(filter) if !filter.is_simple());
        descents + unions <= 1 && self.steps.iter().all(is_simple)
    }
}

type Steps<'a> = SmallVec<Step<'a>, 4>;

#[derive(Debug)]
pub(crate) enum Step<'a> {
    Name(Cow<'a, [u8]>),
    Index(i64),
    /// Several names, or several indexes.
    Union(Vec<Step<'a>>),
    Slice {
        start: i64,
        end: i64,
        stride: usize,
    },
    Wildcard,
    /// The value and all arrays and objects in it. Another step follows.
    Descendants,
    Filter(Box<Filter<'a>>),
}

#[derive(Debug)]
pub(crate) enum Filter<'a> {
    Any(Vec<Filter<'a>>),
    All(Vec<Filter<'a>>),
    Exists(Operand<'a>),
    Compare(Operand<'a>, Comparison, Operand<'a>),
}

impl Filter<'_> {
    fn is_simple(&self) -> bool {
        match self {
            Filter::Any(filters) | Filter::All(filters) => filters.iter().all(Filter::is_simple),
            Filter::Exists(operand) => operand.is_definite(),
            // The same two values, however large, are compared for each candidate.
            Filter::Compare(Operand::Root(_), _, Operand::Root(_)) => false,
            Filter::Compare(a, comparison, b) => {
                *comparison != Comparison::Regex && a.is_definite() && b.is_definite()
            }
        }
    }
}

#[derive(Debug)]
pub(crate) enum Operand<'a> {
    Literal(Value),
    /// A query from `@`.
    Current(Vec<Step<'a>>),
    /// A query from `$`.
    Root(Vec<Step<'a>>),
}

impl Operand<'_> {
    fn is_definite(&self) -> bool {
        match self {
            Operand::Literal(_) => true,
            Operand::Current(steps) | Operand::Root(steps) => is_definite(steps),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    Regex,
}

fn is_definite(steps: &[Step<'_>]) -> bool {
    steps.iter().all(|step| matches!(step, Step::Name(_) | Step::Index(_)))
}
