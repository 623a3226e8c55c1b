//! A backtracking search for a pattern. It can take exponential time, so every step is charged, and these charges are frozen.
//!
//! The alternatives are on a stack of [`Choice`]s: at most one for each item of the pattern, within the memory budget.

use std::ops::Range;

use super::syntax::{Class, Item, PatternError, Repeat};
use crate::machine::meter::{Fault, Meter};
use crate::value::heap::Heap;
use crate::value::sizes;
use crate::value::text::until_nul;

const MAX_CAPTURES: usize = 32;
/// Before Redis 8.6, a search fails when it has this many choices.
const FROZEN_MAX_CHOICES: usize = 200;
/// Choices that need no allocation.
const INLINE_CHOICES: usize = 8;
/// Bytes that a repetition takes between two checks of the budget.
const UNCHECKED_RUN_BYTES: usize = 64;

/// The reason why a search ended without a result.
pub(super) enum Failure {
    Pattern(PatternError),
    Stopped(Fault),
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Failure {
        Failure::Stopped(fault)
    }
}

impl From<PatternError> for Failure {
    fn from(error: PatternError) -> Failure {
        Failure::Pattern(error)
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Capture {
    Open { start: usize },
    Text { start: usize, end: usize },
    Position(usize),
}

/// A match: its place and its captures.
pub(super) struct Found {
    pub(super) whole: Range<usize>,
    pub(super) captures: Vec<Capture>,
}

impl Found {
    /// The captures, or the whole match if the pattern has none.
    pub(super) fn results(&self) -> impl Iterator<Item = Capture> {
        let whole = Capture::Text { start: self.whole.start, end: self.whole.end };
        self.captures.iter().copied().chain(self.captures.is_empty().then_some(whole))
    }
}

/// The progress of a search: offsets in the text and in the pattern.
#[derive(Clone, Copy)]
struct Cursor {
    text: usize,
    pattern: usize,
}

/// What a search does when the rest of the pattern does not match.
#[derive(Clone, Copy, Default)]
enum Choice {
    /// Removes the last capture.
    #[default]
    Opened,
    /// Opens a capture again.
    Closed { capture: usize, start: usize },
    /// Goes on without an optional item.
    Optional(Cursor),
    /// Gives back a byte, down to the offset `least`.
    Greedy { least: usize, tried: Cursor },
    /// Takes another byte of the class at this offset in the pattern.
    Lazy { class: usize, tried: Cursor },
}

pub(super) struct Matcher<'a> {
    text: &'a [u8],
    pattern: &'a [u8],
    meter: &'a Meter,
    captures: Vec<Capture>,
    /// Number of choices. The oldest are in `inline`, the others in `spilled`.
    depth: usize,
    inline: [Choice; INLINE_CHOICES],
    spilled: Vec<Choice>,
    /// How many spilled choices are paid for.
    spill_room: usize,
    has_8_6: bool,
}

impl<'a> Matcher<'a> {
    pub(super) fn new(text: &'a [u8], pattern: &'a [u8], heap: &'a Heap) -> Matcher<'a> {
        Matcher {
            text,
            pattern: until_nul(pattern),
            meter: &heap.meter,
            captures: Vec::new(),
            depth: 0,
            inline: Default::default(),
            spilled: Vec::new(),
            spill_room: 0,
            has_8_6: heap.image.version.has_8_6(),
        }
    }

    /// Finds the first match that begins at `from` or later; only at `from` if the pattern begins with `^`.
    pub(super) fn find(&mut self, from: usize) -> Result<Option<Found>, Failure> {
        let mut last = self.text.len();
        if let [b'^', anchored @ ..] = self.pattern {
            self.pattern = anchored;
            last = last.min(from);
        }
        self.find_among(from..last + 1)
    }

    /// Finds the first match that begins at one of these offsets. `^` is an ordinary character.
    pub(super) fn find_among(&mut self, starts: Range<usize>) -> Result<Option<Found>, Failure> {
        for start in starts {
            self.meter.pay(1)?;
            let mut attempt = Some(Cursor { text: start, pattern: 0 });
            while let Some(cursor) = attempt {
                if let Some(end) = self.match_rest(cursor)? {
                    return Ok(Some(Found {
                        whole: start..end,
                        captures: std::mem::take(&mut self.captures),
                    }));
                }
                attempt = self.go_back();
            }
        }
        Ok(None)
    }

    /// Matches the remaining items, each in its preferred way. Returns the end of the match.
    #[inline]
    fn match_rest(&mut self, mut cursor: Cursor) -> Result<Option<usize>, Failure> {
        loop {
            self.meter.pay(1)?;
            let Cursor { text: at, pattern: item_at } = cursor;
            let (item, rest) = Item::split(&self.pattern[item_at..])?;
            cursor.pattern = self.pattern.len() - rest.len();
            let length = match item {
                Item::Accept => return Ok(Some(at)),
                Item::AcceptAtEnd => return Ok((at == self.text.len()).then_some(at)),
                Item::Bytes(class, repeat) => self.run_length(class, item_at, repeat, cursor)?,
                Item::BackReference(number) => self.repetition_length(number, &self.text[at..])?,
                Item::Balanced { open, close } => self.balanced_length(open, close, &self.text[at..])?,
                Item::Frontier(set) => self.is_frontier(Class::Set(set), at)?.then_some(0),
                Item::Position => self.add_capture(Capture::Position(at)).map(|()| Some(0))?,
                Item::OpenCapture => self.add_capture(Capture::Open { start: at }).map(|()| Some(0))?,
                Item::CloseCapture => self.close_capture(at).map(|()| Some(0))?,
            };
            let Some(length) = length else { return Ok(None) };
            cursor.text += length;
        }
    }

    #[inline]
    fn accepts(&self, class: Class<'_>, byte: Option<&u8>) -> bool {
        byte.is_some_and(|&byte| {
            self.meter.spend(class.work());
            class.contains(byte)
        })
    }

    /// How many bytes a class takes at first. Other lengths become a choice. `empty` is where the search continues if it takes none.
    #[inline]
    fn run_length(
        &mut self,
        class: Class<'_>,
        class_at: usize,
        repeat: Repeat,
        empty: Cursor,
    ) -> Result<Option<usize>, Failure> {
        if let Class::Set(_) = class {
            self.meter.pay(class.work() / 2)?;
        }
        let (length, choice) = match (repeat, self.accepts(class, self.text.get(empty.text))) {
            (Repeat::Once | Repeat::OneOrMore, false) => return Ok(None),
            (Repeat::Once, true) => return Ok(Some(1)),
            (Repeat::Optional, false) => return Ok(Some(0)),
            (Repeat::Optional, true) => (1, Choice::Optional(empty)),
            (Repeat::Fewest, _) => (0, Choice::Lazy { class: class_at, tried: empty }),
            (Repeat::ZeroOrMore | Repeat::OneOrMore, _) => {
                let required = usize::from(matches!(repeat, Repeat::OneOrMore));
                let least = empty.text + required;
                let more = self.longest_run(class, &self.text[least..])?;
                (required + more, Choice::Greedy { least, tried: Cursor { text: least + more, ..empty } })
            }
        };
        self.remember(choice)?;
        Ok(Some(length))
    }

    /// The number of leading bytes that are in a class.
    #[inline]
    fn longest_run(&self, class: Class<'_>, ahead: &[u8]) -> Result<usize, Fault> {
        let mut length = 0;
        while self.accepts(class, ahead.get(length)) {
            length += 1;
            // With a long set, one run could otherwise outlast any budget or timeout.
            if length % UNCHECKED_RUN_BYTES == 0 {
                self.meter.pay(0)?;
            }
        }
        self.meter.pay(length)?;
        Ok(length)
    }

    /// The length of a capture, if `ahead` begins with it.
    fn repetition_length(&self, number: usize, ahead: &[u8]) -> Result<Option<usize>, Failure> {
        match number.checked_sub(1).and_then(|index| self.captures.get(index)) {
            None | Some(Capture::Open { .. }) => Err(PatternError::UnknownCapture.into()),
            Some(Capture::Position(_)) => Ok(None),
            Some(&Capture::Text { start, end }) => {
                self.meter.pay((end - start) / 8)?;
                Ok(ahead.starts_with(&self.text[start..end]).then_some(end - start))
            }
        }
    }

    /// The length of the group that `ahead` begins with, including its delimiters.
    fn balanced_length(&self, open: u8, close: u8, ahead: &[u8]) -> Result<Option<usize>, Fault> {
        let Some(inside) = ahead.strip_prefix(&[open]) else { return Ok(None) };
        let mut nested = 0;
        let content = inside.iter().position(|&byte| {
            nested += if byte == close { -1 } else { isize::from(byte == open) };
            nested < 0
        });
        self.meter.pay(content.unwrap_or(ahead.len()))?;
        Ok(content.map(|length| length + 2))
    }

    /// Both ends of the text count as zero bytes.
    fn is_frontier(&self, set: Class<'_>, at: usize) -> Result<bool, Fault> {
        self.meter.pay(set.work() / 2)?;
        let (behind, ahead) = self.text.split_at(at);
        Ok(!self.accepts(set, behind.last().or(Some(&0))) && self.accepts(set, ahead.first().or(Some(&0))))
    }

    fn add_capture(&mut self, capture: Capture) -> Result<(), Failure> {
        if self.captures.len() == MAX_CAPTURES {
            return Err(PatternError::TooManyCaptures.into());
        }
        self.captures.push(capture);
        self.remember(Choice::Opened)
    }

    fn close_capture(&mut self, end: usize) -> Result<(), Failure> {
        for (index, capture) in self.captures.iter_mut().enumerate().rev() {
            if let Capture::Open { start } = *capture {
                *capture = Capture::Text { start, end };
                return self.remember(Choice::Closed { capture: index, start });
            }
        }
        Err(PatternError::UnopenedCapture.into())
    }

    #[inline]
    fn remember(&mut self, choice: Choice) -> Result<(), Failure> {
        match self.inline.get_mut(self.depth) {
            Some(place) => *place = choice,
            None => self.spill(choice)?,
        }
        self.depth += 1;
        Ok(())
    }

    #[cold]
    fn spill(&mut self, choice: Choice) -> Result<(), Failure> {
        self.spilled.truncate(self.depth - INLINE_CHOICES);
        if !self.has_8_6 && self.depth + 1 >= FROZEN_MAX_CHOICES {
            return Err(PatternError::TooComplex.into());
        }
        if self.has_8_6 && self.spilled.len() == self.spill_room {
            let bytes = 2 * self.spill_room * sizes::PATTERN_CHOICE;
            self.meter.afford(bytes)?;
            self.meter.pay(bytes / 16)?;
            self.spill_room = (2 * self.spill_room).max(4);
        }
        self.spilled.push(choice);
        Ok(())
    }

    #[inline]
    fn last_choice(&mut self) -> &mut Choice {
        let last = self.depth - 1;
        self.inline.get_mut(last).unwrap_or_else(|| &mut self.spilled[last - INLINE_CHOICES])
    }

    /// Takes the newest alternative. If there is none, no capture is left either.
    #[inline]
    fn go_back(&mut self) -> Option<Cursor> {
        while self.depth > 0 {
            let choice = *self.last_choice();
            match choice {
                Choice::Opened => _ = self.captures.pop(),
                Choice::Closed { capture, start } => self.captures[capture] = Capture::Open { start },
                Choice::Optional(without) => {
                    self.depth -= 1;
                    return Some(without);
                }
                Choice::Greedy { least, mut tried } if tried.text > least => {
                    tried.text -= 1;
                    *self.last_choice() = Choice::Greedy { least, tried };
                    return Some(tried);
                }
                Choice::Lazy { class, mut tried }
                    if Class::split(&self.pattern[class..])
                        .is_ok_and(|(class, _)| self.accepts(class, self.text.get(tried.text))) =>
                {
                    tried.text += 1;
                    *self.last_choice() = Choice::Lazy { class, tried };
                    return Some(tried);
                }
                Choice::Greedy { .. } | Choice::Lazy { .. } => {}
            }
            self.depth -= 1;
        }
        None
    }
}
