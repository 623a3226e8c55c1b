//! Documents, and the operations of the `JSON.` commands on them.

mod apply;
mod remove;
mod set;
mod storage;
mod update;

pub use set::Condition;
pub use storage::DocumentBuilder;
pub use update::Results;

use crate::format::print::MAX_CONTRACTION;
use crate::format::{parse, print, print::Output};
use crate::path::{self, Path, Wanted};
use crate::value::{Value, ValueRef};
use crate::{budget::Budget, error::Error};

/// A JSON value. A clone copies at most 512 bytes, and shares the rest. An operation that fails changes nothing.
#[derive(Clone, Debug)]
pub struct Document(Value);

impl Document {
    /// Parses JSON text.
    ///
    /// # Errors
    /// When the text is malformed or exceeds a limit.
    pub fn parse(text: &[u8]) -> Result<Document, Error> {
        Document::parse_within(text, &mut Budget::default())
    }

    /// Parses JSON text, and charges the result as temporary memory.
    ///
    /// # Errors
    /// When the text is malformed, or exceeds a limit or the budget.
    pub fn parse_within(text: &[u8], budget: &mut Budget) -> Result<Document, Error> {
        budget.reserve(MAX_CONTRACTION * text.len())?;
        let value = parse::parse(text, budget.scratch_bytes)?;
        budget.hold(value.allocated())?;
        Ok(Document(value))
    }

    /// The top-level value.
    #[inline]
    pub fn root(&self) -> ValueRef<'_> {
        self.0.as_ref()
    }

    /// The compact text.
    pub fn to_text(&self) -> Vec<u8> {
        print::compact(&Output::Value(self.root()))
    }

    /// All matches of a path.
    ///
    /// # Errors
    /// When the path exceeds a limit or the budget.
    pub fn select(&self, path: &Path<'_>, budget: &mut Budget) -> Result<Vec<ValueRef<'_>>, Error> {
        Ok(path::select(self.root(), &path.steps, &path.regexes, Wanted::All, budget)?
            .iter()
            .map(|found| found.value)
            .collect())
    }

    /// The first match of a path.
    ///
    /// # Errors
    /// When the path exceeds a limit or the budget.
    pub fn first(&self, path: &Path<'_>, budget: &mut Budget) -> Result<Option<ValueRef<'_>>, Error> {
        Ok(path::select(self.root(), &path.steps, &path.regexes, Wanted::First, budget)?
            .first()
            .map(|found| found.value))
    }
}
