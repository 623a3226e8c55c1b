//! Runs a compiled regular expression, and charges one step for each state that it visits.
//!
//! The engines of `regex-automata` can neither count their work nor be stopped. The charges depend on the shape of its
//! automata and decide replicated writes, so its version is pinned.

use crate::{budget::Budget, error::Error};
use regex_automata::nfa::thompson::{NFA, State};
use regex_automata::util::{look::Look, primitives::StateID};

#[derive(Debug)]
pub(super) struct MeteredSearch {
    nfa: NFA,
    /// The bytes at which a match may start.
    first_bytes: [bool; 256],
    frontier: Frontier,
}

/// The states at one position of the text.
#[derive(Debug)]
struct Frontier {
    unvisited: Vec<StateID>,
    /// The visited states that consume a byte.
    active: Vec<StateID>,
    /// For each state: the round of its last visit.
    visited: Vec<u64>,
    round: u64,
    is_match: bool,
}

impl MeteredSearch {
    pub(super) fn new(nfa: NFA) -> MeteredSearch {
        let mut frontier = Frontier {
            unvisited: vec![nfa.start_anchored()],
            active: Vec::new(),
            visited: vec![0; nfa.states().len()],
            round: 0,
            is_match: false,
        };
        frontier.expand(&nfa, |_| true);
        let first_bytes = std::array::from_fn(|byte| {
            frontier.is_match || frontier.active.iter().any(|id| follow(nfa.state(*id), byte as u8).is_some())
        });
        MeteredSearch { nfa, first_bytes, frontier }
    }

    /// Whether a part of this UTF-8 text matches.
    pub(super) fn is_match(&mut self, text: &[u8], budget: &mut Budget) -> Result<bool, Error> {
        let MeteredSearch { nfa, first_bytes, frontier } = self;
        let may_start = |byte: &u8| first_bytes[usize::from(*byte)] && !is_continuation(*byte);
        budget.scan(text.len())?;
        frontier.unvisited.clear();
        let mut at = 0;
        loop {
            if frontier.unvisited.is_empty() {
                at += text[at..].iter().take_while(|byte| !may_start(byte)).count();
                if at > 0 && nfa.is_always_start_anchored() {
                    return Ok(false);
                }
            }
            if text.get(at).is_none_or(may_start) {
                frontier.unvisited.push(nfa.start_anchored());
            }
            budget.spend(frontier.expand(nfa, |look| nfa.look_matcher().matches(look, text, at)))?;
            let Some(byte) = text.get(at).filter(|_| !frontier.is_match) else {
                return Ok(frontier.is_match);
            };
            frontier.unvisited.extend(frontier.active.iter().filter_map(|id| follow(nfa.state(*id), *byte)));
            at += 1;
        }
    }
}

impl Frontier {
    /// Visits all states that are reachable without a byte. Returns the number of steps.
    fn expand(&mut self, nfa: &NFA, holds: impl Fn(Look) -> bool) -> usize {
        self.round += 1;
        self.active.clear();
        self.is_match = false;
        let mut steps = 0;
        while let Some(id) = self.unvisited.pop() {
            steps += 1;
            if std::mem::replace(&mut self.visited[id.as_usize()], self.round) == self.round {
                continue;
            }
            match nfa.state(id) {
                State::ByteRange { .. } | State::Sparse(_) | State::Dense(_) => self.active.push(id),
                State::Look { look, next } => self.unvisited.extend(holds(*look).then_some(next)),
                State::Union { alternates } => self.unvisited.extend_from_slice(alternates),
                State::BinaryUnion { alt1, alt2 } => self.unvisited.extend([alt1, alt2]),
                State::Capture { next, .. } => self.unvisited.push(*next),
                State::Match { .. } => self.is_match = true,
                State::Fail => {}
            }
        }
        steps
    }
}

/// The state that a byte leads to.
fn follow(state: &State, byte: u8) -> Option<StateID> {
    match state {
        State::ByteRange { trans } => trans.matches_byte(byte).then_some(trans.next),
        State::Sparse(transitions) => transitions.matches_byte(byte),
        State::Dense(transitions) => transitions.matches_byte(byte),
        _ => None,
    }
}

/// An empty match must not split a character.
fn is_continuation(byte: u8) -> bool {
    byte & 0xc0 == 0x80
}

#[cfg(test)]
mod tests {
    use super::*;
    use regex_automata::nfa::thompson::pikevm::PikeVM;

    #[test]
    fn results_equal_those_of_the_library_and_charges_are_frozen() {
        let atoms =
            ["", "a", "é", ".", "^", "$", r"\b", r"\B", "a*", "(b|aé)+", "(?i:A)?", "[^a]{2}", "|", "(?m:^)"];
        let texts = ["", "a", "b", "é", "aé", "ba a", "A\nb", "éébaéb", "aaab "];
        let mut budget = Budget::default();
        for pattern in
            atoms.iter().flat_map(|a| atoms.iter().flat_map(move |b| atoms.map(|c| [*a, b, c].concat())))
        {
            let library = PikeVM::new(&pattern).unwrap();
            let mut cache = library.create_cache();
            let mut search = MeteredSearch::new(library.get_nfa().clone());
            for text in texts {
                let found = search.is_match(text.as_bytes(), &mut budget).unwrap();
                assert_eq!(found, library.is_match(&mut cache, text), "{pattern} in {text:?}");
            }
        }
        assert_eq!(Budget::default().work - budget.work, 223_578);
    }
}
