//! Indexes the commands that are blocked on one key by what they wait for, so that a write visits only those
//! that it can serve. The index follows from their arguments, and never from the history of the key.

use crate::command::series::MAX_AWAITED;
use crate::value::stream::{Id, Stream};
use crate::value::{Series, ValueRef};
use std::collections::BTreeSet;
use std::sync::Arc;

/// What a blocked command needs from a key. [`ConditionIndex`] relies on the order of variants and fields.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Condition {
    List,
    SortedSet,
    /// A stream entry with a higher ID.
    EntryAfter(Id),
    /// An entry that the group has not read or that can be claimed, or the end of the group.
    Group {
        name: Arc<[u8]>,
        min_idle_ms: Option<u64>,
    },
    /// Enough samples since a timestamp, or the end of the series.
    Samples {
        count: usize,
        from: u64,
    },
}

impl Condition {
    /// Whether the command should run, now that its key has changed to this value.
    pub(crate) fn is_met(&self, value: Option<ValueRef<'_>>, now_ms: u64) -> bool {
        match (self, value) {
            (Condition::EntryAfter(id), Some(ValueRef::Stream(stream))) => {
                stream.entries.newest() > Some(*id)
            }
            (Condition::Group { name, .. }, Some(ValueRef::Stream(stream))) => {
                stream.group(name).is_none_or(|group| stream.entries.newest() > Some(group.last))
                    || self.claim_due_ms(stream).is_some_and(|due_ms| due_ms <= now_ms)
            }
            (Condition::Samples { count, from }, Some(ValueRef::Series(series))) => {
                samples_since(series, *from, *count) >= *count
            }
            (Condition::List, Some(ValueRef::List(_)))
            | (Condition::SortedSet, Some(ValueRef::SortedSet(_)))
            | (Condition::Group { .. } | Condition::Samples { .. }, _) => true,
            _ => false,
        }
    }

    /// When the first pending entry will be idle for long enough.
    fn claim_due_ms(&self, stream: &Stream) -> Option<u64> {
        let Condition::Group { name, min_idle_ms: Some(min_idle_ms) } = self else { return None };
        stream.group(name)?.claimable(&stream.entries, *min_idle_ms).next().map(|(due_ms, _)| due_ms)
    }

    pub(super) fn is_claim(&self) -> bool {
        matches!(self, Condition::Group { min_idle_ms: Some(_), .. })
    }
}

fn samples_since(series: &Series, from: u64, enough: usize) -> usize {
    series.samples.count_from(from.max(series.floor()), enough)
}

/// The blocked commands of one key name, in all databases.
#[derive(Clone, Debug, Default)]
pub(super) struct ConditionIndex {
    /// A database, a condition and a command's number.
    waiters: BTreeSet<(u16, Condition, u64)>,
    /// The same with the timestamp of each [`Condition::Samples`].
    starts: BTreeSet<(u16, u64, u64)>,
    /// The databases and numbers of the commands with CLAIM.
    claims: BTreeSet<(u16, u64)>,
}

impl ConditionIndex {
    pub(super) fn insert(&mut self, db: u16, condition: Condition, number: u64) {
        if let Condition::Samples { from, .. } = condition {
            self.starts.insert((db, from, number));
        }
        if condition.is_claim() {
            self.claims.insert((db, number));
        }
        self.waiters.insert((db, condition, number));
    }

    pub(super) fn remove(&mut self, db: u16, condition: Condition, number: u64) {
        if let Condition::Samples { from, .. } = condition {
            self.starts.remove(&(db, from, number));
        }
        self.claims.remove(&(db, number));
        self.waiters.remove(&(db, condition, number));
    }

    pub(super) fn has_claims(&self, db: u16) -> bool {
        self.claims.range((db, 0)..=(db, u64::MAX)).next().is_some()
    }

    /// When the first command can claim an entry of this stream.
    pub(super) fn claim_due_ms(&self, db: u16, stream: &Stream) -> Option<u64> {
        self.groups(db).filter_map(|(_, condition)| condition.claim_due_ms(stream)).min()
    }

    /// The next command with the same condition.
    pub(super) fn successor(&self, db: u16, condition: &Condition, number: u64) -> Option<(u64, Condition)> {
        self.seek(db, condition.clone(), number + 1).filter(|(_, next)| next == condition)
    }

    /// The first command of each condition that this value may meet.
    pub(super) fn candidates(&self, db: u16, value: Option<ValueRef<'_>>) -> BTreeSet<(u64, Condition)> {
        let mut found: BTreeSet<_> = self.groups(db).collect();
        match value {
            Some(ValueRef::List(_)) => found.extend(self.successor(db, &Condition::List, 0)),
            Some(ValueRef::SortedSet(_)) => found.extend(self.successor(db, &Condition::SortedSet, 0)),
            Some(ValueRef::Stream(stream)) => {
                let end = Condition::EntryAfter(stream.entries.last);
                found.extend(self.heads(db, Condition::EntryAfter(Id::MIN)).take_while(|(_, it)| *it < end));
            }
            Some(ValueRef::Series(series)) => {
                found.extend(self.series_candidates(db, series));
                return found;
            }
            _ => {}
        }
        found.extend(self.heads(db, Condition::Samples { count: 0, from: 0 }));
        found
    }

    /// Tests one unmet condition at most for each count, and no count that the earliest reader lacks.
    fn series_candidates(&self, db: u16, series: &Series) -> Vec<(u64, Condition)> {
        let earliest = self.starts.range((db, 0, 0)..=(db, u64::MAX, u64::MAX)).next();
        let available = earliest.map_or(0, |(_, from, _)| samples_since(series, *from, MAX_AWAITED));
        let mut found = Vec::new();
        let mut next = Condition::Samples { count: 0, from: 0 };
        while let Some((number, Condition::Samples { count, from })) = self.seek(db, next, 0)
            && count <= available
        {
            if samples_since(series, from, count) >= count {
                found.push((number, Condition::Samples { count, from }));
                next = Condition::Samples { count, from: from + 1 };
            } else {
                next = Condition::Samples { count: count + 1, from: 0 };
            }
        }
        found
    }

    fn groups(&self, db: u16) -> impl Iterator<Item = (u64, Condition)> {
        let heads = self.heads(db, Condition::Group { name: Arc::default(), min_idle_ms: None });
        heads.take_while(|(_, condition)| matches!(condition, Condition::Group { .. }))
    }

    /// The first command of each condition, from this one on.
    fn heads(&self, db: u16, from: Condition) -> impl Iterator<Item = (u64, Condition)> {
        std::iter::successors(self.seek(db, from, 0), move |(_, last)| self.seek(db, last.clone(), u64::MAX))
    }

    fn seek(&self, db: u16, condition: Condition, number: u64) -> Option<(u64, Condition)> {
        let (found_db, condition, number) = self.waiters.range((db, condition, number)..).next()?;
        (*found_db == db).then(|| (*number, condition.clone()))
    }
}
