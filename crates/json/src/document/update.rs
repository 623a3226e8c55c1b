//! Operations on the matches of one type. A value that matches twice is changed twice, and inner matches are changed first.

use super::Document;
use super::apply::{Effect, targets};
use crate::format::print::text_len;
use crate::number::{Arithmetic, Number};
use crate::value::{Kind, Value, ValueRef, View, clamp_index, resolve_index};
use crate::{budget::Budget, error::Error, path::Path};
use smallvec::SmallVec;

/// A result for each match, in order; `None` for a match of another type.
pub type Results<T> = SmallVec<Option<T>, 1>;

impl Document {
    /// Negates booleans, and returns their new values.
    ///
    /// # Errors
    /// Beyond a limit or the budget.
    pub fn toggle(&mut self, path: &Path<'_>, budget: &mut Budget) -> Result<Results<bool>, Error> {
        self.update(path, Kind::Boolean, Effect::default(), budget, &|value, _| {
            let new = value.as_ref().view() == View::Boolean(false);
            *value = Value::boolean(new);
            Ok(new)
        })
    }

    /// Combines numbers with an operand, and returns their new values.
    ///
    /// # Errors
    /// When a result is out of range, or beyond a limit or the budget.
    pub fn calculate(
        &mut self,
        path: &Path<'_>,
        operation: Arithmetic,
        operand: Number,
        budget: &mut Budget,
    ) -> Result<Results<Number>, Error> {
        self.update(path, Kind::Number, Effect::default(), budget, &|value, _| {
            let View::Number(old) = value.as_ref().view() else { unreachable!("the targets are numbers") };
            let new = operation.apply(old, operand)?;
            *value = Value::number(new);
            Ok(new)
        })
    }

    /// Extends strings, and returns their lengths in bytes.
    ///
    /// # Errors
    /// When the suffix is not UTF-8, or beyond a limit or the budget.
    pub fn append_string(
        &mut self,
        path: &Path<'_>,
        suffix: &[u8],
        budget: &mut Budget,
    ) -> Result<Results<usize>, Error> {
        str::from_utf8(suffix).map_err(|_| Error::NotUtf8)?;
        let effect = Effect { appended_bytes: suffix.len(), copies_target: true, ..Effect::default() };
        self.update(path, Kind::String, effect, budget, &|string, _| {
            string.push_str(suffix);
            Ok(string.as_ref().length())
        })
    }

    /// Inserts elements into arrays, before an index or else at the end, and returns their lengths.
    ///
    /// # Errors
    /// When the index is outside an array, or beyond a limit or the budget.
    pub fn insert(
        &mut self,
        path: &Path<'_>,
        index: Option<i64>,
        elements: &[Document],
        budget: &mut Budget,
    ) -> Result<Results<usize>, Error> {
        let values: SmallVec<ValueRef<'_>, 4> = elements.iter().map(Document::root).collect();
        let depth = 1 + values.iter().map(|value| value.depth()).max().unwrap_or(0);
        self.update(
            path,
            Kind::Array,
            Effect { values: &values, depth, ..Effect::default() },
            budget,
            &|array, _| {
                let len = array.as_ref().length();
                let at = index.map_or(Some(len), |index| resolve_index(index, len));
                let at = at.filter(|at| *at <= len).ok_or(Error::IndexOutOfBounds)?;
                array.splice(at..at, &values);
                Ok(len + values.len())
            },
        )
    }

    /// Removes the element nearest to an index from arrays, and returns it unless the array is empty. Its text is charged as reply.
    ///
    /// # Errors
    /// Beyond a limit or the budget.
    pub fn pop(
        &mut self,
        path: &Path<'_>,
        index: i64,
        budget: &mut Budget,
    ) -> Result<Results<Option<Document>>, Error> {
        self.update(path, Kind::Array, Effect::default(), budget, &|array, budget| {
            let len = array.as_ref().length();
            let Some(last) = len.checked_sub(1) else { return Ok(None) };
            let at = clamp_index(index, len).min(last);
            let element = array.as_ref().item(at).to_value();
            budget.reserve_reply(text_len(element.as_ref()))?;
            array.splice(at..at + 1, &[]);
            Ok(Some(Document(element)))
        })
    }

    /// Keeps the elements from `first` to `last` of arrays, and returns their lengths.
    ///
    /// # Errors
    /// Beyond a limit or the budget.
    pub fn trim(
        &mut self,
        path: &Path<'_>,
        first: i64,
        last: i64,
        budget: &mut Budget,
    ) -> Result<Results<usize>, Error> {
        self.update(path, Kind::Array, Effect::default(), budget, &|array, _| {
            let len = array.as_ref().length();
            let end = (clamp_index(last, len) + 1).min(len);
            let start = clamp_index(first, len).min(end);
            array.splice(end..len, &[]);
            array.splice(0..start, &[]);
            Ok(end - start)
        })
    }

    /// If `change` fails, it must leave the value as it was.
    fn update<T>(
        &mut self,
        path: &Path<'_>,
        kind: Kind,
        effect: Effect<'_>,
        budget: &mut Budget,
        change: &dyn Fn(&mut Value, &mut Budget) -> Result<T, Error>,
    ) -> Result<Results<T>, Error> {
        let mut matches = self.locate(&path.steps, budget)?;
        let mut targets = targets(&mut matches, |value| value.kind() == kind);
        let mut results: Results<T> = matches.into_iter().map(|_| None).collect();
        self.apply(&mut targets, effect, budget, &mut |rank, value, budget| {
            value.as_ref().charge_lookup(&[], budget)?;
            results[rank] = Some(change(value, budget)?);
            Ok(())
        })?;
        Ok(results)
    }
}
