//! The slots that prepared parts use, and those of the batches that wait for them.
//!
//! A round takes effect at its `Decide`, which this shard learns only later. So a batch waits for the conflicting marks
//! that exist when it arrives. It passes later ones, and then counts as having run before their rounds were decided.
//! That holds only if nobody sees the shard without it meanwhile, so it marks its own slots while it waits.

use kvorum_cluster::Footprint;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst};
use tokio::sync::Notify;

/// The marks of one replica.
#[derive(Default)]
pub(crate) struct Marks {
    table: Mutex<Table>,
    /// The number of marks of proposed and prepared parts. Without one, no other mark matters.
    parts: AtomicUsize,
    /// How many parts this replica has ever seen prepared.
    prepared_ever: AtomicU64,
    changed: Notify,
}

#[derive(Default)]
struct Table {
    next: Ticket,
    entries: BTreeMap<Ticket, Entry>,
}

struct Entry {
    footprint: Arc<Footprint>,
    holder: Holder,
}

/// A place in the order of arrival.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Ticket(u64);

/// Who has a mark.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Holder {
    /// A part whose `Prepare` is not applied yet. Nothing waits for it, but a write behind it needs a mark of its own.
    ProposedPart,
    Part,
    /// A batch that waits, or a read that is running.
    Waiter,
    /// A write on its way to the log. Only reads wait for it, because later writes follow it there.
    ReleasedWrite,
}

impl Holder {
    fn is_part(self) -> bool {
        matches!(self, Holder::ProposedPart | Holder::Part)
    }
}

/// Dropping it removes the mark.
pub(crate) struct Mark {
    marks: Arc<Marks>,
    ticket: Ticket,
}

impl Drop for Mark {
    fn drop(&mut self) {
        let entry = self.marks.table.lock().entries.remove(&self.ticket);
        if entry.is_some_and(|entry| entry.holder.is_part()) {
            self.marks.parts.fetch_sub(1, SeqCst);
        }
        self.marks.changed.notify_waiters();
    }
}

impl Mark {
    pub(crate) fn ticket(&self) -> Ticket {
        self.ticket
    }

    /// Changes between [`Holder::Waiter`] and [`Holder::ReleasedWrite`].
    pub(crate) fn set_waiting(&self, is_waiting: bool) {
        if let Some(entry) = self.marks.table.lock().entries.get_mut(&self.ticket) {
            assert!(!entry.holder.is_part(), "a prepared part would wait");
            entry.holder = if is_waiting { Holder::Waiter } else { Holder::ReleasedWrite };
        }
    }
}

impl Marks {
    pub(crate) fn add(self: &Arc<Self>, footprint: Arc<Footprint>, holder: Holder) -> Mark {
        let mut table = self.table.lock();
        let ticket = table.next;
        table.next.0 += 1;
        table.entries.insert(ticket, Entry { footprint, holder });
        self.parts.fetch_add(holder.is_part().into(), SeqCst);
        self.prepared_ever.fetch_add((holder == Holder::Part).into(), SeqCst);
        drop(table);
        if holder == Holder::Part {
            self.changed.notify_waiters();
        }
        Mark { marks: Arc::clone(self), ticket }
    }

    /// Whether any batch may have to wait.
    #[inline]
    pub(crate) fn are_active(&self) -> bool {
        #[cfg(feature = "bugs")]
        if kvorum_bugs::has(kvorum_bugs::Bug::BatchesIgnoreMarks) {
            return false;
        }
        self.parts.load(SeqCst) > 0
    }

    /// Changes whenever a part is prepared.
    #[inline]
    pub(crate) fn prepared_ever(&self) -> u64 {
        self.prepared_ever.load(SeqCst)
    }

    /// The ticket of a batch that arrives now.
    pub(crate) fn next_ticket(&self) -> Ticket {
        self.table.lock().next
    }

    /// Whether a write conflicts with any mark, so that it needs one of its own.
    pub(crate) fn meets_write(&self, footprint: &Footprint) -> bool {
        let table = self.table.lock();
        let is_met = |entry: &Entry| {
            entry.holder != Holder::ReleasedWrite && footprint.conflicts_with(&entry.footprint)
        };
        table.entries.values().any(is_met)
    }

    /// Whether a write with this ticket has to wait.
    pub(crate) fn holds_write(&self, footprint: &Footprint, ticket: Ticket) -> bool {
        self.has_conflict(footprint, ticket, |holder| matches!(holder, Holder::Part | Holder::Waiter))
    }

    /// The same for a batch that does not go through the log.
    pub(crate) fn holds_read(&self, footprint: &Footprint, ticket: Ticket) -> bool {
        self.has_conflict(footprint, ticket, |holder| holder != Holder::ProposedPart)
    }

    fn has_conflict(&self, footprint: &Footprint, before: Ticket, counts: impl Fn(Holder) -> bool) -> bool {
        #[cfg(feature = "bugs")]
        let counts = |holder: Holder| {
            counts(holder) && (holder.is_part() || !kvorum_bugs::has(kvorum_bugs::Bug::WaitersUnmarked))
        };
        let table = self.table.lock();
        let mut earlier = table.entries.range(..before).map(|(_, entry)| entry);
        self.are_active()
            && earlier.any(|entry| counts(entry.holder) && footprint.conflicts_with(&entry.footprint))
    }

    /// Whether a part that was prepared before this ticket is still there, whatever its slots are.
    pub(crate) fn has_part_before(&self, ticket: Ticket) -> bool {
        self.table.lock().entries.range(..ticket).any(|(_, entry)| entry.holder == Holder::Part)
    }

    /// Checks a condition again whenever a part is prepared or a mark is removed, until it holds.
    pub(crate) async fn wait_until(&self, holds: impl Fn() -> bool) {
        loop {
            let changed = self.changed.notified();
            if holds() {
                return;
            }
            changed.await;
        }
    }

    /// Makes [`wait_until`](Self::wait_until) check again.
    pub(super) fn wake(&self) {
        self.changed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn footprint(lines: &[&str]) -> Arc<Footprint> {
        let commands = lines.iter().map(|line| {
            let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
            (kvorum_keyspace::lookup(args[0]).unwrap(), 0, args)
        });
        Arc::new(Footprint::of(commands, true))
    }

    #[test]
    fn a_batch_waits_for_earlier_conflicting_marks_only() {
        let marks = Arc::new(Marks::default());
        let first = marks.add(footprint(&["set a 1", "get b"]), Holder::Part);
        let now = marks.next_ticket();
        let _later = marks.add(footprint(&["set a 2"]), Holder::Part);
        for (line, waits) in
            [("get a", true), ("get b", false), ("get c", false), ("dbsize", true), ("eval_ro x 0", true)]
        {
            assert_eq!(marks.holds_read(&footprint(&[line]), now), waits, "{line}");
        }
        assert!(marks.holds_write(&footprint(&["del b"]), now));
        drop(first);
        assert!(!marks.holds_write(&footprint(&["del a"]), now));
    }

    #[test]
    fn a_waiting_write_keeps_others_from_its_free_slots_while_parts_exist() {
        let marks = Arc::new(Marks::default());
        let part = marks.add(footprint(&["set a 1"]), Holder::Part);
        let waiter = marks.add(footprint(&["set d 1", "set a 2"]), Holder::Waiter);
        let waits = || {
            let now = marks.next_ticket();
            (marks.holds_read(&footprint(&["get d"]), now), marks.holds_write(&footprint(&["del d"]), now))
        };
        assert_eq!(waits(), (true, true));
        waiter.set_waiting(false);
        assert_eq!(waits(), (true, false));
        drop(part);
        assert_eq!(waits(), (false, false));
    }
}
