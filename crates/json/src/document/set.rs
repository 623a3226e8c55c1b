//! Operations that replace the matches of a path, or create the member that it names.

use super::Document;
use super::apply::{EDIT_STEPS, Effect, Targets, keep_outermost, targets};
use super::remove::remove_member;
use crate::path::{Path, Step};
use crate::value::{Kind, Selector, Value, ValueRef, encoding::MAX_PACKED};
use crate::{budget::Budget, error::Error};
use kvorum_value::sharing::count_unshared;

/// Longer paths are rare, and use the general code.
const MAX_OVERWRITE_DEPTH: usize = 6;

/// When a value is set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Condition {
    /// Whether or not the path has a match.
    Always,
    /// Only if it has none (`NX`).
    IfAbsent,
    /// Only if it has one (`XX`).
    IfPresent,
}

enum Destination<'a> {
    Existing(Targets),
    NewMember { parent: Targets, name: &'a [u8] },
    Nowhere,
}

impl Document {
    /// Sets the value at a path. Returns false if the condition fails or the parent is missing, and, as Redis does, if the document would
    /// be nested too deeply.
    ///
    /// # Errors
    /// When the path has no match and cannot name a new member, or beyond a limit or the budget.
    pub fn set(
        &mut self,
        path: &Path<'_>,
        value: &Document,
        condition: Condition,
        budget: &mut Budget,
    ) -> Result<bool, Error> {
        if condition != Condition::IfAbsent && self.overwrite(path, value.root(), budget)? {
            return Ok(true);
        }
        let destination = self.destination(path, condition, budget)?;
        self.store(destination, value.root(), budget)
    }

    /// Tries [`Value::overwrite`], which needs no list of matches.
    fn overwrite(&mut self, path: &Path<'_>, new: ValueRef<'_>, budget: &mut Budget) -> Result<bool, Error> {
        let Some(new) = new.packed().filter(|_| !new.kind().is_container()) else { return Ok(false) };
        let mut selectors = [Selector::Index(0); MAX_OVERWRITE_DEPTH];
        let Some(selectors) = selectors.get_mut(..path.steps.len()) else { return Ok(false) };
        for (selector, step) in selectors.iter_mut().zip(&path.steps) {
            *selector = match step {
                Step::Name(name) => Selector::Name(name),
                Step::Index(index) => Selector::Index(*index),
                _ => return Ok(false),
            };
        }
        // Charged whatever the free memory, so that a redo without a memory budget never needs more work.
        budget.spend(EDIT_STEPS * selectors.len())?;
        let old_bytes = self.0.allocated();
        let max_bytes = old_bytes + 2 * new.len() + MAX_PACKED / 4;
        if budget.check_resize(old_bytes, max_bytes).is_err() || !self.0.overwrite(selectors, new) {
            return Ok(false);
        }
        debug_assert!(self.0.allocated() <= max_bytes);
        budget.resize(old_bytes, self.0.allocated()).map(|()| true)
    }

    /// Whether [`set`](Self::set) would find a place for a value.
    ///
    /// # Errors
    /// As for `set`.
    pub fn can_set(&self, path: &Path<'_>, budget: &mut Budget) -> Result<bool, Error> {
        Ok(!matches!(self.destination(path, Condition::Always, budget)?, Destination::Nowhere))
    }

    /// Applies a merge patch (RFC 7396) to each match. Without a match, it acts like [`set`](Self::set).
    ///
    /// # Errors
    /// As for `set`.
    pub fn merge(&mut self, path: &Path<'_>, patch: &Document, budget: &mut Budget) -> Result<bool, Error> {
        let patch = patch.root();
        match self.destination(path, Condition::Always, budget)? {
            Destination::Existing(mut targets) if patch.kind() == Kind::Object => {
                let effect = Effect { depth: patch.depth(), is_compound: true, ..Effect::default() };
                was_stored(
                    self.apply(&mut targets, effect, budget, &mut |_, value, budget| {
                        merge(value, patch, budget)
                    }),
                )
            }
            destination => self.store(destination, patch, budget),
        }
    }

    fn destination<'a>(
        &self,
        path: &'a Path<'_>,
        condition: Condition,
        budget: &mut Budget,
    ) -> Result<Destination<'a>, Error> {
        let existing = targets(&mut self.locate(&path.steps, budget)?, |_| true);
        match path.steps.split_last() {
            _ if !existing.is_empty() && condition != Condition::IfAbsent => {
                Ok(Destination::Existing(existing))
            }
            _ if condition == Condition::IfPresent => Ok(Destination::Nowhere),
            _ if !path.is_definite() => Err(Error::IndefinitePath),
            _ if !existing.is_empty() => Ok(Destination::Nowhere),
            Some((Step::Name(name), steps)) => {
                let parent = targets(&mut self.locate(steps, budget)?, |value| value.kind() == Kind::Object);
                Ok(if parent.is_empty() {
                    Destination::Nowhere
                } else {
                    Destination::NewMember { parent, name }
                })
            }
            _ => Err(Error::NoSuchElement),
        }
    }

    fn store(
        &mut self,
        destination: Destination<'_>,
        new: ValueRef<'_>,
        budget: &mut Budget,
    ) -> Result<bool, Error> {
        match destination {
            Destination::Nowhere => Ok(false),
            Destination::Existing(mut targets) => {
                keep_outermost(&mut targets);
                // Any document fits at the root, so its depth need not be measured.
                let depth = if targets[0].location.is_empty() { 0 } else { new.depth() };
                let effect = Effect { values: &[new], replaces: true, depth, ..Effect::default() };
                was_stored(self.apply(&mut targets, effect, budget, &mut |_, value, _| {
                    value.replace(new.to_value());
                    Ok(())
                }))
            }
            Destination::NewMember { mut parent, name } => {
                let name = Value::string(name);
                let effect =
                    Effect { values: &[name.as_ref(), new], depth: 1 + new.depth(), ..Effect::default() };
                was_stored(self.apply(&mut parent, effect, budget, &mut |_, object, _| {
                    object.push_member(name.as_ref(), new);
                    Ok(())
                }))
            }
        }
    }
}

fn was_stored(result: Result<(), Error>) -> Result<bool, Error> {
    match result {
        Err(Error::TooDeep) => Ok(false),
        other => other.map(|()| true),
    }
}

fn merge(target: &mut Value, patch: ValueRef<'_>, budget: &mut Budget) -> Result<(), Error> {
    if patch.kind() != Kind::Object {
        target.replace(patch.to_value());
        return Ok(());
    }
    if target.as_ref().kind() != Kind::Object {
        target.replace(Value::empty(Kind::Object));
    }
    for (name, patch) in patch.members() {
        budget.spend(EDIT_STEPS)?;
        if patch.kind() == Kind::Null {
            let old_bytes = target.allocated();
            remove_member(target, name, budget)?;
            // The keyspace sees only the net change, and the patch may add as much as it removes.
            count_unshared(old_bytes.saturating_sub(target.allocated()) as u64);
            continue;
        }
        target.as_ref().charge_lookup(name, budget)?;
        if let Some((index, _)) = target.as_ref().member(name) {
            let mut result = Ok(());
            target.edit(&[index as u32], &mut |value| result = merge(value, patch, budget));
            result?;
        } else {
            let mut value = Value::null();
            merge(&mut value, patch, budget)?;
            target.push_member(Value::string(name).as_ref(), value.as_ref());
        }
    }
    Ok(())
}
