//! Patterns of Lua 5.1: `find`, `match`, `gmatch` and `gsub`.
//!
//! The search goes back and tries again, so it can take exponential time; every step is paid. The places to which it
//! can go back are on a stack of [`Choice`]s: at most one for each item of the pattern, within the memory budget.

use std::ops::Range;

use crate::machine::meter::{Fault, Meter};
use crate::machine::{Machine, Values};
use crate::value::heap::{Callable, Heap};
use crate::value::{FunctionId, StringId, Value, sizes};

const MAX_CAPTURES: usize = 32;
/// Before Redis 8.6, a search fails when it has this many choices.
const FROZEN_MAX_CHOICES: usize = 200;
/// Choices that need no allocation.
const INLINE_CHOICES: usize = 8;

/// The reason why a search ended without a result.
enum Failure {
    Message(String),
    Stopped(Fault),
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Failure {
        Failure::Stopped(fault)
    }
}

fn fail<T>(message: &str) -> Result<T, Failure> {
    Err(Failure::Message(message.to_owned()))
}

fn throw(machine: &mut Machine, failure: Failure) -> Fault {
    match failure {
        Failure::Message(message) => machine.fail(message),
        Failure::Stopped(fault) => fault,
    }
}

#[derive(Clone, Copy, Default, Debug)]
enum Length {
    /// The capture is still open.
    #[default]
    Open,
    /// `()` captures its position.
    Position,
    Bytes(usize),
}

/// A match: its place and its captures.
struct Found {
    whole: Range<usize>,
    captures: Vec<(usize, Length)>,
}

/// What a search does when the rest of the pattern does not match. `at` is a place in the text, `next` one in the pattern.
#[derive(Clone, Copy, Default)]
enum Choice {
    /// Removes the last capture.
    #[default]
    Opened,
    /// Opens this capture again.
    Closed(usize),
    /// `?`: goes on without the item.
    Optional { at: usize, next: usize },
    /// `*` and `+`: gives back a byte, down to `least`.
    Greedy { least: usize, at: usize, next: usize },
    /// `-`: takes another byte that fits the item.
    Lazy { item: usize, at: usize, next: usize },
}

struct Matcher<'a> {
    text: &'a [u8],
    pattern: &'a [u8],
    meter: &'a Meter,
    captures: [(usize, Length); MAX_CAPTURES],
    count: usize,
    /// Number of choices. The oldest are in `inline`, the others in `spilled`.
    depth: usize,
    inline: [Choice; INLINE_CHOICES],
    spilled: Vec<Choice>,
    has_8_6: bool,
}

impl<'a> Matcher<'a> {
    fn new(text: &'a [u8], pattern: &'a [u8], heap: &'a Heap) -> Matcher<'a> {
        // A pattern is a C string.
        let pattern = pattern.split(|&b| b == 0).next().unwrap_or_default();
        Matcher {
            text,
            pattern,
            meter: &heap.meter,
            captures: Default::default(),
            count: 0,
            depth: 0,
            inline: Default::default(),
            spilled: Vec::new(),
            has_8_6: heap.image.version.has_8_6(),
        }
    }

    /// Finds the first match that begins at `from` or later; only at `from` if the pattern has an anchor.
    fn find(&mut self, from: usize) -> Result<Option<Found>, Failure> {
        let is_anchored = self.pattern.first() == Some(&b'^');
        for start in from..=self.text.len() {
            if let Some(found) = self.find_at(start, usize::from(is_anchored))? {
                return Ok(Some(found));
            }
            if is_anchored {
                break;
            }
        }
        Ok(None)
    }

    /// Matches the pattern, from a place in it on, at a place of the text.
    fn find_at(&mut self, start: usize, pattern: usize) -> Result<Option<Found>, Failure> {
        self.count = 0;
        self.depth = 0;
        self.meter.pay(1)?;
        let mut attempt = Some((start, pattern));
        while let Some((at, pattern)) = attempt {
            if let Some(end) = self.advance(at, pattern)? {
                return Ok(Some(Found { whole: start..end, captures: self.captures[..self.count].to_vec() }));
            }
            attempt = self.go_back();
        }
        Ok(None)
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
            return fail("pattern too complex");
        }
        if self.has_8_6 && self.spilled.len() == self.spilled.capacity() {
            let bytes = 2 * sizes::PATTERN_CHOICE * self.spilled.len();
            self.meter.afford(bytes)?;
            self.meter.pay(bytes / 16)?;
        }
        self.spilled.push(choice);
        Ok(())
    }

    #[inline]
    fn last_choice(&mut self) -> &mut Choice {
        let last = self.depth - 1;
        self.inline.get_mut(last).unwrap_or_else(|| &mut self.spilled[last - INLINE_CHOICES])
    }

    /// Takes the newest alternative. Returns its places in the text and the pattern.
    #[inline]
    fn go_back(&mut self) -> Option<(usize, usize)> {
        while self.depth > 0 {
            let choice = *self.last_choice();
            match choice {
                Choice::Opened => self.count -= 1,
                Choice::Closed(capture) => self.captures[capture].1 = Length::Open,
                Choice::Optional { at, next } => {
                    self.depth -= 1;
                    return Some((at, next));
                }
                Choice::Greedy { least, at, next } if at > least => {
                    *self.last_choice() = Choice::Greedy { least, at: at - 1, next };
                    return Some((at - 1, next));
                }
                Choice::Lazy { item, at, next } if self.fits(at, item, next - 1) => {
                    *self.last_choice() = Choice::Lazy { item, at: at + 1, next };
                    return Some((at + 1, next));
                }
                Choice::Greedy { .. } | Choice::Lazy { .. } => {}
            }
            self.depth -= 1;
        }
        None
    }

    fn byte(&self, at: usize) -> u8 {
        self.pattern.get(at).copied().unwrap_or(0)
    }

    /// Matches the rest of the pattern without going back. Returns the end of the match.
    #[inline]
    fn advance(&mut self, mut at: usize, mut pattern: usize) -> Result<Option<usize>, Failure> {
        let end = loop {
            self.meter.pay(1)?;
            let Some(&item) = self.pattern.get(pattern) else { break Some(at) };
            match item {
                b'(' => {
                    let is_position = self.byte(pattern + 1) == b')';
                    self.open_capture(at, if is_position { Length::Position } else { Length::Open })?;
                    pattern += 1 + usize::from(is_position);
                    continue;
                }
                b')' => {
                    self.close_capture(at)?;
                    pattern += 1;
                    continue;
                }
                b'$' if pattern + 1 == self.pattern.len() => {
                    break (at == self.text.len()).then_some(at);
                }
                b'%' => match self.byte(pattern + 1) {
                    b'b' => {
                        let Some(end) = self.balance(at, pattern + 2)? else { break None };
                        (at, pattern) = (end, pattern + 4);
                        continue;
                    }
                    b'f' => {
                        if self.byte(pattern + 2) != b'[' {
                            return fail("missing '[' after '%f' in pattern");
                        }
                        let end = self.class_end(pattern + 2)?;
                        let before = if at == 0 { 0 } else { self.text[at - 1] };
                        let next = self.text.get(at).copied().unwrap_or(0);
                        if self.in_set(before, pattern + 2, end - 1)
                            || !self.in_set(next, pattern + 2, end - 1)
                        {
                            break None;
                        }
                        pattern = end;
                        continue;
                    }
                    digit @ b'0'..=b'9' => {
                        let Some(end) = self.repeat_capture(at, digit)? else { break None };
                        (at, pattern) = (end, pattern + 2);
                        continue;
                    }
                    _ => {}
                },
                _ => {}
            }
            let end = self.class_end(pattern)?;
            let fits = self.fits(at, pattern, end);
            let next = end + 1;
            (at, pattern) = match self.byte(end) {
                b'?' if fits => {
                    self.remember(Choice::Optional { at, next })?;
                    (at + 1, next)
                }
                b'?' => (at, next),
                b'*' => (self.repeat(at, pattern, end)?, next),
                b'+' if fits => (self.repeat(at + 1, pattern, end)?, next),
                b'-' => {
                    self.remember(Choice::Lazy { item: pattern, at, next })?;
                    (at, next)
                }
                _ if fits => (at + 1, end),
                _ => break None,
            };
        };
        Ok(end)
    }

    /// The end of the item of the pattern that begins at a place.
    fn class_end(&self, at: usize) -> Result<usize, Failure> {
        match self.byte(at) {
            b'%' if at + 1 >= self.pattern.len() => fail("malformed pattern (ends with '%')"),
            b'%' => Ok(at + 2),
            b'[' => {
                let mut end = at + 1 + usize::from(self.byte(at + 1) == b'^');
                loop {
                    // The first character is part of the set, also if it is a bracket.
                    match self.pattern.get(end) {
                        None => return fail("malformed pattern (missing ']')"),
                        Some(b'%') if end + 1 < self.pattern.len() => end += 2,
                        Some(_) => end += 1,
                    }
                    if self.byte(end) == b']' {
                        self.meter.pay((end - at) / 8)?;
                        return Ok(end + 1);
                    }
                }
            }
            _ => Ok(at + 1),
        }
    }

    /// Whether the byte of the text fits the item between two places of the pattern.
    fn fits(&self, at: usize, item: usize, end: usize) -> bool {
        let Some(&byte) = self.text.get(at) else { return false };
        match self.pattern[item] {
            b'.' => true,
            b'%' => is_in_class(byte, self.byte(item + 1)),
            b'[' => self.in_set(byte, item, end - 1),
            other => other == byte,
        }
    }

    /// Whether a byte is in the set from `[` to `]`.
    fn in_set(&self, byte: u8, start: usize, end: usize) -> bool {
        let is_negated = self.byte(start + 1) == b'^';
        let mut at = start + 1 + usize::from(is_negated);
        self.meter.spend((end - start) / 4);
        while at < end {
            let item = self.pattern[at];
            if item == b'%' {
                if is_in_class(byte, self.byte(at + 1)) {
                    return !is_negated;
                }
                at += 2;
            } else if self.byte(at + 1) == b'-' && at + 2 < end {
                if (item..=self.pattern[at + 2]).contains(&byte) {
                    return !is_negated;
                }
                at += 3;
            } else {
                if item == byte {
                    return !is_negated;
                }
                at += 1;
            }
        }
        is_negated
    }

    /// Takes as many bytes as possible. Returns their end.
    fn repeat(&mut self, least: usize, item: usize, end: usize) -> Result<usize, Failure> {
        let mut at = least;
        while self.fits(at, item, end) {
            at += 1;
        }
        self.meter.pay(at - least)?;
        self.remember(Choice::Greedy { least, at, next: end + 1 })?;
        Ok(at)
    }

    fn open_capture(&mut self, at: usize, length: Length) -> Result<(), Failure> {
        if self.count >= MAX_CAPTURES {
            return fail("too many captures");
        }
        self.captures[self.count] = (at, length);
        self.count += 1;
        self.remember(Choice::Opened)
    }

    fn close_capture(&mut self, at: usize) -> Result<(), Failure> {
        let open = self.captures[..self.count].iter().rposition(|(_, length)| matches!(length, Length::Open));
        let Some(open) = open else { return fail("invalid pattern capture") };
        self.captures[open].1 = Length::Bytes(at - self.captures[open].0);
        self.remember(Choice::Closed(open))
    }

    /// `%1`: the same text as a capture.
    fn repeat_capture(&self, at: usize, digit: u8) -> Result<Option<usize>, Failure> {
        let index = usize::from(digit).wrapping_sub(usize::from(b'1'));
        let captured = match self.captures[..self.count].get(index) {
            Some(&(start, Length::Bytes(length))) => &self.text[start..start + length],
            // No text is as long as the length that Lua gives a position.
            Some((_, Length::Position)) => return Ok(None),
            _ => return fail("invalid capture index"),
        };
        self.meter.pay(captured.len() / 8)?;
        Ok(self.text[at..].starts_with(captured).then_some(at + captured.len()))
    }

    /// `%b()`: a text with as many opening as closing characters.
    fn balance(&self, at: usize, pair: usize) -> Result<Option<usize>, Failure> {
        let (Some(&open), Some(&close)) = (self.pattern.get(pair), self.pattern.get(pair + 1)) else {
            return fail("unbalanced pattern");
        };
        if self.text.get(at) != Some(&open) {
            return Ok(None);
        }
        let mut depth = 1;
        for (offset, &byte) in self.text[at + 1..].iter().enumerate() {
            if byte == close {
                depth -= 1;
                if depth == 0 {
                    self.meter.pay(offset)?;
                    return Ok(Some(at + offset + 2));
                }
            } else if byte == open {
                depth += 1;
            }
        }
        self.meter.pay(self.text.len() - at)?;
        Ok(None)
    }
}

/// Classes such as `%a`, as in the locale C. A capital letter means all other bytes.
fn is_in_class(byte: u8, class: u8) -> bool {
    let is_in = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => crate::value::number::is_space(byte),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return class == byte,
    };
    is_in != class.is_ascii_uppercase()
}

/// The captures of a match as values; the whole match if there are none and `or_whole`.
fn captures(
    machine: &mut Machine,
    text: StringId,
    found: &Found,
    or_whole: bool,
) -> Result<Vec<Value>, Fault> {
    let count = if found.captures.is_empty() && or_whole { 1 } else { found.captures.len() };
    (0..count).map(|index| capture(machine, text, found, index)).collect()
}

fn capture(machine: &mut Machine, text: StringId, found: &Found, index: usize) -> Result<Value, Fault> {
    let range = match found.captures.get(index) {
        None if index == 0 => found.whole.clone(),
        None => return Err(machine.fail("invalid capture index")),
        Some((_, Length::Open)) => return Err(machine.fail("unfinished capture")),
        Some(&(start, Length::Position)) => return Ok(Value::Number((start + 1) as f64)),
        Some(&(start, Length::Bytes(length))) => start..start + length,
    };
    machine.heap.meter.afford(range.len())?;
    let bytes = machine.heap.bytes(text)[range].to_vec();
    Ok(machine.heap.text(bytes))
}

pub(super) fn find(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    search(machine, arguments, true)
}

pub(super) fn match_first(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    search(machine, arguments, false)
}

fn search(machine: &mut Machine, arguments: Values, is_find: bool) -> Result<usize, Fault> {
    let text = machine.check_string(arguments, 0)?;
    let pattern = machine.check_string(arguments, 1)?;
    let from = machine.optional_integer(arguments, 2, 1)?;
    let (bytes, pattern) = (machine.heap.bytes(text), machine.heap.bytes(pattern));
    let from = super::string::position(from, bytes.len()).clamp(1, bytes.len() as i64 + 1) as usize - 1;
    machine.heap.meter.pay(pattern.len() / 8)?;
    let is_plain = is_find && (machine.argument(arguments, 3).is_true() || !has_specials(pattern));
    if is_plain {
        let found = find_bytes(&bytes[from..], pattern, &machine.heap.meter)?;
        return match found {
            Some(offset) => {
                let (start, end) = (from + offset + 1, from + offset + pattern.len());
                machine.give_all(arguments, &[Value::Number(start as f64), Value::Number(end as f64)])
            }
            None => machine.give(arguments, Value::Nil),
        };
    }
    let found = match Matcher::new(bytes, pattern, &machine.heap).find(from) {
        Ok(Some(found)) => found,
        Ok(None) => return machine.give(arguments, Value::Nil),
        Err(failure) => return Err(throw(machine, failure)),
    };
    let mut results = captures(machine, text, &found, !is_find)?;
    if is_find {
        let place = [found.whole.start + 1, found.whole.end].map(|place| Value::Number(place as f64));
        results.splice(..0, place);
    }
    machine.give_all(arguments, &results)
}

/// Whether a pattern has other meanings than itself. Like Lua, it looks only up to a zero byte.
fn has_specials(pattern: &[u8]) -> bool {
    pattern.iter().take_while(|&&b| b != 0).any(|b| b"^$*+?.([%-".contains(b))
}

/// Finds bytes in others. The time grows with the product of their lengths only if the beginning of the pattern occurs often.
fn find_bytes(text: &[u8], pattern: &[u8], meter: &Meter) -> Result<Option<usize>, Fault> {
    let Some((&first, rest)) = pattern.split_first() else { return Ok(Some(0)) };
    let mut from = 0;
    while let Some(offset) = text[from..].iter().position(|&b| b == first) {
        from += offset + 1;
        let equal = text[from..].iter().zip(rest).take_while(|(a, b)| a == b).count();
        meter.pay((offset + equal) / 4 + 1)?;
        if equal == rest.len() {
            return Ok(Some(from - 1));
        }
        if text.len() - from < rest.len() {
            return Ok(None);
        }
    }
    meter.pay((text.len() - from) / 4)?;
    Ok(None)
}

pub(super) fn gmatch(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let text = machine.check_string(arguments, 0)?;
    let pattern = machine.check_string(arguments, 1)?;
    let function = machine.heap.function(Callable::Matches { next: next_match, text, pattern, from: 0 });
    machine.give(arguments, function)
}

/// The function that `gmatch` returns: the captures of the next match.
fn next_match(machine: &mut Machine, id: FunctionId, arguments: Values) -> Result<usize, Fault> {
    let &Callable::Matches { next, text, pattern, from } = machine.heap.functions.get(id.0) else {
        unreachable!("the function belongs to gmatch")
    };
    let (bytes, pattern_bytes) = (machine.heap.bytes(text), machine.heap.bytes(pattern));
    let mut matcher = Matcher::new(bytes, pattern_bytes, &machine.heap);
    for start in from..=bytes.len() {
        // An anchor is an ordinary character here.
        let found = match matcher.find_at(start, 0) {
            Ok(Some(found)) => found,
            Ok(None) => continue,
            Err(failure) => return Err(throw(machine, failure)),
        };
        let end = found.whole.end + usize::from(found.whole.is_empty());
        *machine.heap.functions.get_mut(id.0) = Callable::Matches { next, text, pattern, from: end };
        let results = captures(machine, text, &found, true)?;
        return machine.give_all(arguments, &results);
    }
    Ok(0)
}

pub(super) fn gsub(machine: &mut Machine, arguments: Values) -> Result<usize, Fault> {
    let text = machine.check_string(arguments, 0)?;
    let pattern = machine.check_string(arguments, 1)?;
    let length = machine.heap.bytes(text).len();
    let limit = i64::from(machine.optional_integer(arguments, 3, length as i64 + 1)? as i32);
    let replacement = match machine.argument(arguments, 2) {
        Value::Number(_) => Value::String(machine.check_string(arguments, 2)?),
        value @ (Value::String(_) | Value::Table(_) | Value::Function(_) | Value::Native(_)) => value,
        _ => return Err(machine.fail_argument(3, "string/function/table expected")),
    };
    if machine.marks_all_roots() {
        // A callback may run the collector, and a string made of a number is not on the stack yet.
        machine.replace_argument(arguments, 0, Value::String(text));
        machine.replace_argument(arguments, 1, Value::String(pattern));
    }
    let is_anchored = machine.heap.bytes(pattern).first() == Some(&b'^');
    machine.heap.meter.afford(length)?;
    let mut result = Vec::with_capacity(length);
    let (mut at, mut count) = (0, 0);
    while count < limit
        && let Some(found) = find_from(machine, text, pattern, at)?
    {
        count += 1;
        result.extend_from_slice(&machine.heap.bytes(text)[at..found.whole.start]);
        replace(machine, text, &found, replacement, &mut result)?;
        machine.heap.meter.pay(8)?;
        machine.heap.meter.afford(result.len())?;
        at = found.whole.end;
        if found.whole.is_empty() {
            // The next match must begin later.
            let Some(&byte) = machine.heap.bytes(text).get(at) else { break };
            result.push(byte);
            at += 1;
        }
        if is_anchored {
            break;
        }
    }
    let rest = at..machine.heap.bytes(text).len();
    append_subject(machine, text, rest, &mut result)?;
    let result = machine.heap.text(result);
    machine.give_all(arguments, &[result, Value::Number(count as f64)])
}

/// Appends part of the subject after a callback, which may have freed it unless [`Machine::marks_all_roots`].
fn append_subject(
    machine: &mut Machine,
    text: StringId,
    range: Range<usize>,
    out: &mut Vec<u8>,
) -> Result<(), Fault> {
    let Some(bytes) = machine.heap.bytes(text).get(range) else {
        return Err(machine.fail("the number passed to 'gsub' was garbage-collected; pass a string"));
    };
    out.extend_from_slice(bytes);
    Ok(())
}

/// The first match from a place on. A function of its own, so that the matcher does not lie on the processor's stack while `gsub` calls
/// functions that call `gsub`.
#[inline(never)]
fn find_from(
    machine: &mut Machine,
    text: StringId,
    pattern: StringId,
    from: usize,
) -> Result<Option<Found>, Fault> {
    let (text, pattern) = (machine.heap.bytes(text), machine.heap.bytes(pattern));
    let found = Matcher::new(text, pattern, &machine.heap).find(from);
    found.map_err(|failure| throw(machine, failure))
}

/// Appends what replaces a match.
fn replace(
    machine: &mut Machine,
    text: StringId,
    found: &Found,
    replacement: Value,
    out: &mut Vec<u8>,
) -> Result<(), Fault> {
    let value = match replacement {
        Value::String(template) => return fill_in(machine, text, found, template, out),
        Value::Table(_) => {
            let key = capture(machine, text, found, 0)?;
            machine.index(replacement, key, 0)?
        }
        _ => {
            let captures = captures(machine, text, found, true)?;
            machine.call_value(replacement, &captures)?
        }
    };
    match value {
        Value::Nil | Value::Bool(false) => append_subject(machine, text, found.whole.clone(), out)?,
        Value::String(_) | Value::Number(_) => machine.write(value, out),
        other => {
            let kind = other.type_name();
            return Err(machine.fail(format!("invalid replacement value (a {kind})")));
        }
    }
    Ok(())
}

/// Appends a replacement text, in which `%1` stands for a capture.
fn fill_in(
    machine: &mut Machine,
    text: StringId,
    found: &Found,
    template: StringId,
    out: &mut Vec<u8>,
) -> Result<(), Fault> {
    let length = machine.heap.bytes(template).len();
    machine.heap.meter.pay(length / 8)?;
    let mut at = 0;
    while at < length {
        let bytes = machine.heap.bytes(template);
        let plain = bytes[at..].iter().position(|&b| b == b'%').unwrap_or(length - at);
        out.extend_from_slice(&bytes[at..at + plain]);
        at += plain;
        if at == length {
            break;
        }
        // After the last character, C has a zero.
        let code = bytes.get(at + 1).copied().unwrap_or(0);
        at += 2;
        match code {
            b'0' => out.extend_from_slice(&machine.heap.bytes(text)[found.whole.clone()]),
            b'1'..=b'9' => {
                let value = capture(machine, text, found, usize::from(code - b'1'))?;
                machine.write(value, out);
            }
            _ => out.push(code),
        }
    }
    Ok(())
}
