//! Applies a change to all matches of a path, or to none.
//!
//! What can be predicted is checked first. A single change that is sure to fit then runs in place. Anything else runs on a copy-on-write
//! clone, which replaces the document when all changes have succeeded.

use super::Document;
use crate::path::{self, Location, Match, Matches, RegexCache, Step, Wanted};
use crate::value::{Value, ValueRef};
use crate::{budget::Budget, error::Error, limits::MAX_DEPTH};
use smallvec::SmallVec;

/// The steps for changing one item, and for each level above it.
pub(super) const EDIT_STEPS: usize = 12;

/// More than a packed value gains when it becomes large: in all, and for each level.
const UNPACKING_BYTES: usize = 3584;
const UNPACKING_LEVEL_BYTES: usize = 256;

/// About what one change of a clone copies: a leaf and its branches.
const COPIED_BYTES: usize = 4 << 10;

/// A value to change.
pub(super) struct Target {
    pub(super) location: Location,
    /// Its position among the matches.
    pub(super) rank: usize,
    pub(super) encoded_len: usize,
}

pub(super) type Targets = SmallVec<Target, 1>;

/// What a change does to each target, as far as is known in advance.
#[derive(Clone, Copy, Default)]
pub(super) struct Effect<'a> {
    /// The values that it stores.
    pub(super) values: &'a [ValueRef<'a>],
    /// Whether they take the target's place, instead of going into it.
    pub(super) replaces: bool,
    /// The bytes that it appends to a string.
    pub(super) appended_bytes: usize,
    /// Whether changing a clone copies the whole target.
    pub(super) copies_target: bool,
    /// The levels of arrays and objects that it puts at the target's location.
    pub(super) depth: usize,
    /// Whether it can fail halfway, or add more than is stated here.
    pub(super) is_compound: bool,
}

/// Gets the rank of the target, and its value.
type Change<'a> = &'a mut dyn FnMut(usize, &mut Value, &mut Budget) -> Result<(), Error>;

impl Document {
    /// A clone, charged as temporary memory for what this many changes will copy.
    ///
    /// # Errors
    /// When the budget has too little memory.
    pub fn draft(&self, changes: usize, budget: &mut Budget) -> Result<Document, Error> {
        budget.hold(self.0.allocated().min(changes * COPIED_BYTES))?;
        Ok(self.clone())
    }

    pub(super) fn locate(&self, steps: &[Step<'_>], budget: &mut Budget) -> Result<Matches<'_>, Error> {
        path::select(self.root(), steps, &RegexCache::default(), Wanted::Locations, budget)
    }

    pub(super) fn apply(
        &mut self,
        targets: &mut [Target],
        effect: Effect<'_>,
        budget: &mut Budget,
        change: Change<'_>,
    ) -> Result<(), Error> {
        if targets.is_empty() {
            return Ok(());
        }
        let old_bytes = self.0.allocated();
        self.admit(targets, effect, budget)?;
        if let [target] = targets
            && !effect.is_compound
            && let max_bytes = old_bytes + max_growth(target, effect)
            && budget.check_resize(old_bytes, max_bytes).is_ok()
        {
            edit(&mut self.0, target, budget, change)?;
            debug_assert!(self.0.allocated() <= max_bytes);
        } else {
            // Descendants come before their ancestors, so no change moves a later target.
            targets.sort_unstable_by(|a, b| b.location.cmp(&a.location).then(a.rank.cmp(&b.rank)));
            let scratch_bytes = budget.scratch_bytes;
            if effect.copies_target {
                budget.hold(targets.iter().map(|target| target.encoded_len).sum())?;
            }
            let Document(mut draft) = self.draft(targets.len(), budget)?;
            for target in targets {
                edit(&mut draft, target, budget, change)?;
                budget.check_resize(old_bytes, draft.allocated())?;
            }
            self.0 = draft;
            budget.scratch_bytes = scratch_bytes;
        }
        budget.resize(old_bytes, self.0.allocated())
    }

    /// Checks the depth, the work, and a lower bound of the resulting size.
    fn admit(&self, targets: &[Target], effect: Effect<'_>, budget: &mut Budget) -> Result<(), Error> {
        let added = effect.values.iter().fold(effect.appended_bytes, |sum, value| sum + value.encoded_len());
        let mut encoded_len = self.root().encoded_len().saturating_add(added.saturating_mul(targets.len()));
        for target in targets {
            if target.location.len() + effect.depth > MAX_DEPTH {
                return Err(Error::TooDeep);
            }
            budget.spend(EDIT_STEPS * (target.location.len() + effect.values.len().max(1)))?;
            if effect.replaces {
                encoded_len -= target.encoded_len;
            }
        }
        budget.check_resize(self.0.allocated(), encoded_len)
    }
}

fn edit(root: &mut Value, target: &Target, budget: &mut Budget, change: Change<'_>) -> Result<(), Error> {
    let mut result = Ok(());
    root.edit(&target.location, &mut |value| result = change(target.rank, value, budget));
    result
}

/// An upper bound of the accounted memory that a change adds.
fn max_growth(target: &Target, effect: Effect<'_>) -> usize {
    let added = effect.values.iter().fold(effect.appended_bytes, |sum, value| sum + value.memory_usage());
    let next_size_class = if effect.appended_bytes > 0 { target.encoded_len / 4 } else { 0 };
    2 * added + next_size_class + UNPACKING_BYTES + UNPACKING_LEVEL_BYTES * (target.location.len() + 1)
}

/// The matches that pass a test.
pub(super) fn targets(matches: &mut [Match<'_>], accepts: impl Fn(ValueRef<'_>) -> bool) -> Targets {
    let mut targets = Targets::new();
    for (rank, Match { value, location }) in matches.iter_mut().enumerate() {
        if accepts(*value) {
            targets.push(Target {
                location: std::mem::take(location),
                rank,
                encoded_len: value.encoded_len(),
            });
        }
    }
    targets
}

/// Drops repeated targets, and those inside another one. The rest is in document order.
pub(super) fn keep_outermost(targets: &mut Targets) {
    if targets.len() > 1 {
        targets.sort_unstable_by(|a, b| a.location.cmp(&b.location));
        targets.dedup_by(|later, kept| later.location.starts_with(&kept.location));
    }
}
