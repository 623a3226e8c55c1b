//! Evaluates a path depth first, and charges each step before it is taken.

use super::{Comparison, Filter, Operand, Step, regex::RegexCache};
use crate::value::{Kind, ValueRef, View, clamp_index, resolve_index};
use crate::{budget::Budget, error::Error, limits::MAX_EVALUATION_DEPTH};
use kvorum_value::allocation::charge;
use smallvec::SmallVec;
use std::cmp::Ordering;

/// The temporary memory of a match, with spare capacity and the command's result for it.
const MATCH_BYTES: usize = charge::<[Match<'_>; 2]>(128);
/// The steps for recording a match and replying to it.
const MATCH_STEPS: usize = 4;

/// The item indexes that lead from the root to a value. Their lexicographic order is document order.
pub(crate) type Location = SmallVec<u32, 4>;

pub(crate) type Matches<'a> = SmallVec<Match<'a>, 1>;

pub(crate) struct Match<'a> {
    pub(crate) value: ValueRef<'a>,
    /// Empty without [`Wanted::Locations`].
    pub(crate) location: Location,
}

/// What the caller needs.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Wanted {
    First,
    All,
    /// All matches, with their locations.
    Locations,
}

/// The matches in Redis's order. They may repeat, and contain each other.
pub(crate) fn select<'a>(
    root: ValueRef<'a>,
    steps: &[Step<'_>],
    regexes: &RegexCache,
    wanted: Wanted,
    budget: &mut Budget,
) -> Result<Matches<'a>, Error> {
    budget.begin_search(root.encoded_len());
    Evaluator { root, budget, regexes, depth: 0 }.query(root, steps, wanted)
}

struct Evaluator<'a, 'b> {
    root: ValueRef<'a>,
    budget: &'b mut Budget,
    regexes: &'b RegexCache,
    depth: usize,
}

/// The state of the path, or of a query in a filter.
struct Query<'a> {
    wanted: Wanted,
    location: Location,
    matches: Matches<'a>,
}

impl Query<'_> {
    fn is_done(&self) -> bool {
        self.wanted == Wanted::First && !self.matches.is_empty()
    }
}

/// A value, and its item index in its parent.
type Child<'a> = (usize, ValueRef<'a>);

impl<'a> Evaluator<'a, '_> {
    fn query(
        &mut self,
        start: ValueRef<'a>,
        steps: &[Step<'_>],
        wanted: Wanted,
    ) -> Result<Matches<'a>, Error> {
        let mut query = Query { wanted, location: Location::new(), matches: Matches::new() };
        self.visit(start, steps, &mut query)?;
        Ok(query.matches)
    }

    fn visit(&mut self, value: ValueRef<'a>, steps: &[Step<'_>], query: &mut Query<'a>) -> Result<(), Error> {
        let Some((step, rest)) = steps.split_first() else {
            self.budget.spend(MATCH_STEPS + query.location.len())?;
            self.budget.hold(MATCH_BYTES + 4 * query.location.len())?;
            query.matches.push(Match { value, location: Location::from(query.location.as_slice()) });
            return Ok(());
        };
        self.budget.spend(1)?;
        if !value.kind().is_container() {
            return Ok(());
        }
        if self.depth == MAX_EVALUATION_DEPTH {
            return Err(Error::EvaluationTooDeep);
        }
        self.depth += 1;
        match step {
            Step::Name(_) | Step::Index(_) => self.look_up(value, std::slice::from_ref(step), rest, query),
            Step::Union(selectors) => self.look_up(value, selectors, rest, query),
            Step::Slice { start, end, stride } => self.slice(value, [*start, *end], *stride, rest, query),
            Step::Wildcard => self.children(value, None, rest, query),
            Step::Filter(filter) => self.children(value, Some(filter), rest, query),
            Step::Descendants => {
                self.visit(value, rest, query)?;
                self.children(value, None, steps, query)
            }
        }?;
        self.depth -= 1;
        Ok(())
    }

    fn enter(
        &mut self,
        (index, value): Child<'a>,
        steps: &[Step<'_>],
        query: &mut Query<'a>,
    ) -> Result<(), Error> {
        if query.wanted == Wanted::Locations {
            query.location.push(index as u32);
        }
        self.visit(value, steps, query)?;
        query.location.pop();
        Ok(())
    }

    fn look_up(
        &mut self,
        parent: ValueRef<'a>,
        selectors: &[Step<'_>],
        rest: &[Step<'_>],
        query: &mut Query<'a>,
    ) -> Result<(), Error> {
        for selector in selectors {
            let child = match (selector, parent.kind()) {
                _ if query.is_done() => break,
                (Step::Name(name), Kind::Object) => {
                    parent.charge_lookup(name, self.budget)?;
                    parent.member(name)
                }
                (Step::Index(index), Kind::Array) => {
                    parent.charge_lookup(&[], self.budget)?;
                    let len = parent.length();
                    resolve_index(*index, len)
                        .filter(|index| *index < len)
                        .map(|index| (index, parent.item(index)))
                }
                _ => break,
            };
            if let Some(child) = child {
                self.enter(child, rest, query)?;
            }
        }
        Ok(())
    }

    fn slice(
        &mut self,
        parent: ValueRef<'a>,
        bounds: [i64; 2],
        stride: usize,
        rest: &[Step<'_>],
        query: &mut Query<'a>,
    ) -> Result<(), Error> {
        if parent.kind() != Kind::Array {
            return Ok(());
        }
        parent.charge_lookup(&[], self.budget)?;
        let len = parent.length();
        let [start, end] = bounds.map(|bound| clamp_index(bound, len));
        for child in (start..end).zip(parent.items_from(start)).step_by(stride) {
            self.enter(child, rest, query)?;
            if query.is_done() || stride >= end - child.0 {
                break;
            }
            self.budget.spend(stride - 1)?;
        }
        Ok(())
    }

    fn children(
        &mut self,
        parent: ValueRef<'a>,
        filter: Option<&Filter<'_>>,
        steps: &[Step<'_>],
        query: &mut Query<'a>,
    ) -> Result<(), Error> {
        let is_array = parent.kind() == Kind::Array;
        for child in parent.items().enumerate().filter(|(index, _)| is_array || index % 2 == 1) {
            if query.is_done() {
                break;
            }
            if filter.map_or(Ok(true), |filter| self.test(filter, child.1))? {
                self.enter(child, steps, query)?;
            }
        }
        Ok(())
    }

    fn test(&mut self, filter: &Filter<'_>, current: ValueRef<'a>) -> Result<bool, Error> {
        self.budget.spend(1)?;
        match filter {
            Filter::Any(filters) => any(filters, |filter| self.test(filter, current)),
            Filter::All(filters) => Ok(!any(filters, |filter| Ok(!self.test(filter, current)?))?),
            Filter::Exists(Operand::Literal(value)) => Ok(value.as_ref().view() != View::Boolean(false)),
            Filter::Exists(operand) => {
                let matches = self.operand(operand, current, Wanted::First)?;
                self.release(&matches);
                Ok(!matches.is_empty())
            }
            Filter::Compare(left, comparison, right) => {
                let left_matches = self.operand(left, current, Wanted::All)?;
                let right_matches = self.operand(right, current, Wanted::All)?;
                let has_pair = any(values(left, &left_matches), |a| {
                    any(values(right, &right_matches), |b| self.compare(a, *comparison, b))
                })?;
                self.release(&left_matches);
                self.release(&right_matches);
                Ok(has_pair != (*comparison == Comparison::NotEqual))
            }
        }
    }

    fn operand(
        &mut self,
        operand: &Operand<'_>,
        current: ValueRef<'a>,
        wanted: Wanted,
    ) -> Result<Matches<'a>, Error> {
        match operand {
            Operand::Literal(_) => Ok(Matches::new()),
            Operand::Current(steps) => self.query(current, steps, wanted),
            Operand::Root(steps) => self.query(self.root, steps, wanted),
        }
    }

    fn release(&mut self, matches: &[Match<'_>]) {
        self.budget.scratch_bytes += matches.len() * MATCH_BYTES;
    }

    /// `!=` looks for an equal pair, too; the caller negates the result.
    fn compare(&mut self, a: ValueRef<'_>, comparison: Comparison, b: ValueRef<'_>) -> Result<bool, Error> {
        self.budget.spend(1)?;
        let order = match (a.view(), b.view()) {
            (View::String(text), View::String(pattern)) if comparison == Comparison::Regex => {
                return self.regexes.is_match(pattern, text, self.budget);
            }
            (View::String(a), View::String(b)) => {
                self.budget.scan(a.len().min(b.len()))?;
                Some(a.cmp(b))
            }
            (View::Number(a), View::Number(b)) => a.compare(b),
            (View::Boolean(a), View::Boolean(b)) => Some(a.cmp(&b)),
            (View::Null, View::Null) => Some(Ordering::Equal),
            _ if matches!(comparison, Comparison::Equal | Comparison::NotEqual) => {
                return a.equals(b, self.budget);
            }
            _ => None,
        };
        Ok(order.is_some_and(|order| match comparison {
            Comparison::Equal | Comparison::NotEqual => order.is_eq(),
            Comparison::Less => order.is_lt(),
            Comparison::LessOrEqual => order.is_le(),
            Comparison::Greater => order.is_gt(),
            Comparison::GreaterOrEqual => order.is_ge(),
            Comparison::Regex => false,
        }))
    }
}

/// The literal, or the matches of the query.
fn values<'a>(operand: &'a Operand<'a>, matches: &'a [Match<'a>]) -> impl Iterator<Item = ValueRef<'a>> {
    let literal = if let Operand::Literal(value) = operand { Some(value.as_ref()) } else { None };
    literal.into_iter().chain(matches.iter().map(|found| found.value))
}

fn any<T>(
    candidates: impl IntoIterator<Item = T>,
    mut test: impl FnMut(T) -> Result<bool, Error>,
) -> Result<bool, Error> {
    for candidate in candidates {
        if test(candidate)? {
            return Ok(true);
        }
    }
    Ok(false)
}
