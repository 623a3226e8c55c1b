//! The `entries-read` counter of a consumer group, and the lag that follows from it.
//!
//! A stream does not number its entries, and remembers only its highest deleted ID. So the number of entries after an ID follows either from
//! its [`Position`], or from a counter that no deletion has invalidated.
//!
//! Levels 1 and 2 count like Redis 7.0, which misses unread entries that were trimmed. Such a counter is
//! [legacy](Group::has_legacy_counter) until its group reaches the end of the stream at a later level.

use std::cmp::Ordering::{self, Equal, Greater, Less};

use super::{Entries, Group, Id};
use crate::{Feature, FeatureLevel};

/// How an ID compares with the IDs that a stream remembers.
#[derive(Clone, Copy)]
struct Position {
    to_first: Ordering,
    to_last: Ordering,
    /// `Greater` if no deletion is relevant.
    to_deleted: Ordering,
    content: Content,
}

#[derive(Clone, Copy)]
enum Content {
    Empty,
    /// So many entries, with none deleted between or after them.
    Unbroken(u64),
    Broken,
}

impl Position {
    fn of(id: Id, entries: &Entries, level: u16) -> Position {
        let deleted = Some(entries.deleted).filter(|&deleted| deleted > Id::MIN);
        let (content, relevant) = match entries.len as u64 {
            0 => (Content::Empty, None),
            _ if deleted >= Some(entries.first) => (Content::Broken, deleted),
            len => (Content::Unbroken(len), deleted.filter(|_| level.supports(Feature::Redis86))),
        };
        Position {
            to_first: id.cmp(&entries.first),
            to_last: id.cmp(&entries.last),
            to_deleted: Some(id).cmp(&relevant),
            content,
        }
    }

    /// The number of entries after it, which is evident only at the ends of the stream.
    fn remaining(self) -> Option<u64> {
        match (self.content, self.to_first, self.to_last) {
            (Content::Unbroken(len), Less, Less) => Some(len),
            (Content::Unbroken(len), Equal, Less) => Some(len - 1),
            (Content::Empty, _, Less) | (_, _, Equal) => Some(0),
            _ => None,
        }
    }
}

impl Group {
    /// Sets the read position, and the number of entries up to it.
    pub(crate) fn seek(&mut self, last: Id, read: Option<u64>, level: u16) {
        self.last = last;
        self.read = read;
        self.has_legacy_counter = !level.supports(Feature::Redis86);
    }

    /// Moves the read position to the next entry, which has this ID.
    pub(crate) fn advance(&mut self, entries: &Entries, id: Id, level: u16) {
        let is_legacy = !level.supports(Feature::Redis86);
        if self.has_legacy_counter && !is_legacy && id == entries.last {
            return self.seek(id, Some(entries.added), level);
        }
        let previous = std::mem::replace(&mut self.last, id);
        // A step over deleted or trimmed entries has an unknown length.
        let stepped = match Position::of(if is_legacy { id } else { previous }, entries, level) {
            Position { to_deleted: Less | Equal, .. } => None,
            Position { to_first: Less, .. } if !is_legacy => None,
            _ => self.read.map(|read| read.wrapping_add(1)),
        };
        self.read =
            stepped.or_else(|| if entries.added == 0 { self.read } else { entries.count_up_to(id, level) });
    }

    /// The counter as XINFO shows it.
    pub(crate) fn entries_read(&self, entries: &Entries, level: u16) -> Option<u64> {
        let is_corrected =
            level.supports(Feature::Redis86) && self.has_legacy_counter && self.last == entries.last;
        self.read.map(|read| if is_corrected { entries.added } else { read })
    }

    /// Number of unread entries; `None` when deletions hide it.
    pub(crate) fn lag(&self, entries: &Entries, level: u16) -> Option<i64> {
        // Trimmed entries count as passed, because nobody can read them.
        let passed = match (Position::of(self.last, entries, level), self.entries_read(entries, level)) {
            _ if entries.added == 0 => 0,
            (
                Position { content: Content::Empty, .. }
                | Position { content: Content::Unbroken(_), to_first: Less, .. },
                _,
            ) if level.supports(Feature::Redis86) => entries.added.wrapping_sub(entries.len as u64),
            (Position { to_deleted: Greater, .. }, Some(counter)) => counter,
            _ => entries.count_up_to(self.last, level)?,
        };
        Some(entries.added.wrapping_sub(passed).cast_signed())
    }
}

impl Entries {
    /// Number of entries that were ever added up to an ID; `None` when deletions hide it.
    pub(crate) fn count_up_to(&self, id: Id, level: u16) -> Option<u64> {
        let position = Position::of(id, self, level);
        // Deleted entries after the ID would be counted as before it. That is intended only for 0-0, which means "the start".
        let is_sound = position.to_deleted.is_ge() || id == Id::MIN || !level.supports(Feature::Redis86);
        let remaining = if self.added == 0 { 0 } else { position.remaining().filter(|_| is_sound)? };
        Some(self.added.wrapping_sub(remaining))
    }
}
