//! Operations that delete or empty the matches of a path. A match counts once, and not at all inside another one.

use super::Document;
use super::apply::{EDIT_STEPS, Effect, Target, Targets, keep_outermost, targets};
use crate::path::{Location, Path};
use crate::value::{Kind, Value, View};
use crate::{budget::Budget, error::Error, number::Number};

impl Document {
    /// Deletes the matches, and returns their number. The root cannot be deleted.
    ///
    /// # Errors
    /// Beyond a limit or the budget.
    pub fn delete(&mut self, path: &Path<'_>, budget: &mut Budget) -> Result<usize, Error> {
        let mut deleted = targets(&mut self.locate(&path.steps, budget)?, |_| true);
        keep_outermost(&mut deleted);
        let mut children: Vec<Child<'_>> = deleted.iter().filter_map(Child::of).collect();
        budget.spend(EDIT_STEPS * children.len())?;
        children.sort_unstable();
        let siblings: Vec<_> = children.chunk_by(|a, b| a.parent == b.parent).collect();
        let mut parents = Targets::new();
        for (rank, children) in siblings.iter().enumerate() {
            parents.push(Target { location: Location::from(children[0].parent), rank, encoded_len: 0 });
        }
        let effect = Effect { is_compound: children.len() > 1, ..Effect::default() };
        self.apply(&mut parents, effect, budget, &mut |rank, parent, budget| {
            remove_children(parent, siblings[rank], budget)
        })?;
        Ok(children.len())
    }

    /// Empties the arrays and objects among the matches, and sets the numbers to 0. Returns how many have changed.
    ///
    /// # Errors
    /// Beyond a limit or the budget.
    pub fn clear(&mut self, path: &Path<'_>, budget: &mut Budget) -> Result<usize, Error> {
        let mut cleared = targets(&mut self.locate(&path.steps, budget)?, |value| match value.view() {
            View::Number(number) => number.to_f64() != 0.0,
            _ => value.items().next().is_some(),
        });
        keep_outermost(&mut cleared);
        self.apply(&mut cleared, Effect::default(), budget, &mut |_, value, _| {
            *value = match value.as_ref().kind() {
                Kind::Number => Value::number(Number::Signed(0)),
                kind => Value::empty(kind),
            };
            Ok(())
        })?;
        Ok(cleared.len())
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Child<'a> {
    parent: &'a [u32],
    index: usize,
}

impl Child<'_> {
    fn of(target: &Target) -> Option<Child<'_>> {
        target.location.split_last().map(|(index, parent)| Child { parent, index: *index as usize })
    }
}

fn remove_children(parent: &mut Value, children: &[Child<'_>], budget: &mut Budget) -> Result<(), Error> {
    if parent.as_ref().kind() == Kind::Array {
        for run in children.chunk_by(|a, b| a.index + 1 == b.index).rev() {
            parent.splice(run[0].index..run[0].index + run.len(), &[]);
        }
        return Ok(());
    }
    // Each removal moves a member, so they go by name. Their order decides that of the remaining members.
    let mut names: Vec<Value> =
        children.iter().map(|child| parent.as_ref().item(child.index - 1).to_value()).collect();
    names.sort_unstable_by(|a, b| a.as_ref().text().cmp(b.as_ref().text()));
    names.iter().try_for_each(|name| remove_member(parent, name.as_ref().text(), budget))
}

/// Removes a member, if the object has it.
pub(super) fn remove_member(object: &mut Value, name: &[u8], budget: &mut Budget) -> Result<(), Error> {
    let view = object.as_ref();
    view.charge_lookup(name, budget)?;
    if let Some((index, _)) = view.member(name) {
        let moved_name = view.item(2 * view.length() - 2).text();
        view.charge_lookup(moved_name, budget)?;
        object.remove_member(index);
    }
    Ok(())
}
