//! The regular expressions of `=~`, with the syntax of Rust's `regex` crate, as in Redis.
//!
//! The PikeVM's time is bounded by the pattern's size times the text's length, so each phase is charged before it runs. With
//! metered searches, [`MeteredSearch`] takes its place. Sizes come from the
//! syntax tree, because the engine's own size limit counts bytes, which depend on the compiler.

use super::search::MeteredSearch;
use crate::limits::{MAX_REGEX_BYTES, MAX_REGEX_DEPTH, MAX_REGEX_SIZE};
use crate::{budget::Budget, error::Error};
use memchr::memmem::Finder;
use regex_automata::nfa::thompson::pikevm::{Cache, PikeVM};
use regex_automata::nfa::thompson::{NFA, WhichCaptures};
use regex_syntax::ast::ErrorKind;
use regex_syntax::hir::{Class, Hir, HirKind};
use std::{cell::RefCell, collections::BTreeMap};

/// Setting up the parser and the compiler.
const SETUP_STEPS: usize = 5_000;
/// Parsing one byte, or compiling one unit of size.
const COMPILE_STEPS: usize = 100;
/// An escape may load a Unicode table.
const ESCAPE_STEPS: usize = 20_000;
/// Case folding may visit every code point of a class.
const FOLD_STEPS: usize = 1_000_000;
/// The memory of a cache entry, and that for each unit of size.
const ENTRY_BYTES: usize = 2048;
const UNIT_BYTES: usize = 96;

/// Compiled patterns. Most paths have none, and then there is no map to drop.
#[derive(Default, Debug)]
pub(crate) struct RegexCache(RefCell<Option<Patterns>>);

/// `None` for a malformed pattern, which matches nothing.
type Patterns = BTreeMap<Vec<u8>, Option<Regex>>;

#[derive(Debug)]
enum Regex {
    Literal(Box<Finder<'static>>),
    Metered(Box<MeteredSearch>),
    WorstCase {
        engine: PikeVM,
        cache: Box<Cache>,
        /// About the most states that are active at once.
        width: usize,
    },
}

impl RegexCache {
    pub(super) fn is_match(&self, pattern: &[u8], text: &[u8], budget: &mut Budget) -> Result<bool, Error> {
        budget.scan(pattern.len())?;
        let mut patterns = self.0.borrow_mut();
        let patterns = patterns.get_or_insert_default();
        if !patterns.contains_key(pattern) {
            let regex = compile(pattern, budget)?;
            patterns.insert(pattern.to_vec(), regex);
        }
        let Some(Some(regex)) = patterns.get_mut(pattern) else { return Ok(false) };
        match regex {
            Regex::Literal(finder) => budget.scan(text.len()).map(|()| finder.find(text).is_some()),
            Regex::Metered(search) => search.is_match(text, budget),
            Regex::WorstCase { engine, cache, width } => {
                budget.spend(width.saturating_mul(text.len() + 1))?;
                Ok(engine.is_match(cache, text))
            }
        }
    }
}

fn compile(pattern: &[u8], budget: &mut Budget) -> Result<Option<Regex>, Error> {
    if pattern.len() > MAX_REGEX_BYTES {
        return Err(Error::RegexTooLarge);
    }
    let pattern = str::from_utf8(pattern).map_err(|_| Error::NotUtf8)?;
    budget.spend(parsing_steps(pattern))?;
    budget.hold(ENTRY_BYTES + pattern.len())?;
    let tree = match regex_syntax::ParserBuilder::new().nest_limit(MAX_REGEX_DEPTH).build().parse(pattern) {
        Ok(tree) => tree,
        Err(regex_syntax::Error::Parse(error)) if matches!(error.kind(), ErrorKind::NestLimitExceeded(_)) => {
            return Err(Error::RegexTooLarge);
        }
        Err(_) => return Ok(None),
    };
    let size = expanded_size(&tree, |class| match class {
        Class::Unicode(class) => class.ranges().len() + if class.is_ascii() { 0 } else { 8 },
        Class::Bytes(class) => class.ranges().len(),
    });
    if size > MAX_REGEX_SIZE {
        return Err(Error::RegexTooLarge);
    }
    budget.spend(size * COMPILE_STEPS)?;
    budget.hold(size * UNIT_BYTES)?;
    if let (HirKind::Literal(literal), true) = (tree.kind(), budget.meters_searches()) {
        return Ok(Some(Regex::Literal(Box::new(Finder::new(&literal.0).into_owned()))));
    }
    let config = NFA::config().which_captures(WhichCaptures::Implicit).nfa_size_limit(None);
    let nfa = NFA::compiler().configure(config).build_from_hir(&tree).map_err(|_| Error::RegexTooLarge)?;
    if budget.meters_searches() {
        return Ok(Some(Regex::Metered(Box::new(MeteredSearch::new(nfa)))));
    }
    let engine = PikeVM::new_from_nfa(nfa).map_err(|_| Error::RegexTooLarge)?;
    Ok(Some(Regex::WorstCase {
        cache: Box::new(engine.create_cache()),
        engine,
        width: expanded_size(&tree, |_| 0),
    }))
}

/// An upper bound, from the text alone.
fn parsing_steps(pattern: &str) -> usize {
    let count = |tokens: &[&str]| tokens.iter().map(|token| pattern.matches(token).count()).sum::<usize>();
    let has_flag_i = |flags: &str| flags.bytes().take_while(u8::is_ascii_alphabetic).any(|flag| flag == b'i');
    let may_ignore_case = pattern.split('?').skip(1).any(has_flag_i);
    let folds =
        if may_ignore_case { count(&["[", "\\p", "\\P"]) + 2 * count(&["&&", "--", "~~"]) } else { 0 };
    SETUP_STEPS + pattern.len() * COMPILE_STEPS + count(&["\\"]) * ESCAPE_STEPS + folds * FOLD_STEPS
}

/// The nodes and literal bytes of the tree with its repetitions written out, plus `class_size` for each class.
fn expanded_size(tree: &Hir, class_size: fn(&Class) -> usize) -> usize {
    let content = match tree.kind() {
        HirKind::Literal(literal) => literal.0.len(),
        HirKind::Class(class) => class_size(class),
        HirKind::Repetition(repetition) => {
            let copies = repetition.max.unwrap_or(repetition.min).max(1);
            expanded_size(&repetition.sub, class_size).saturating_mul(copies as usize)
        }
        other => other.subs().iter().map(|sub| expanded_size(sub, class_size)).fold(0, usize::saturating_add),
    };
    content.saturating_add(1)
}
