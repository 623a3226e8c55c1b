//! The acknowledgements of followers to this leader, and the followers that lost data which they had acknowledged.
//!
//! A follower that lost the end of its log, because its disk lied or is an old copy, may have lost votes, too, and has to be
//! replaced. Its own answers to heartbeats and appends show which entry it lacks. If it had acknowledged that entry before the
//! leader sent the request, it lost data. Until it is replaced, it gets heartbeats, which keep it from starting an election, and no
//! entries.
//!
//! A late answer proves nothing, because the follower may have received the entry since. So the leader numbers its requests and
//! the acknowledgements in the order in which it sends and receives them.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
};

use parking_lot::Mutex;

/// The followers of a replica, while it leads.
#[derive(Debug, Default)]
pub(crate) struct Followers {
    moments: AtomicU64,
    known: Mutex<Known>,
}

#[derive(Debug, Default)]
struct Known {
    /// The term that the other fields are about.
    term: u64,
    /// The highest index that each follower acknowledged, and when that acknowledgement arrived.
    matched: BTreeMap<u64, (u64, Moment)>,
    forgetful: BTreeMap<u64, String>,
    /// Another replica was elected in this term, too.
    shared: bool,
}

/// The place of a request or an acknowledgement in the order in which this leader sent and received them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(u64);

impl Followers {
    /// The next moment. Call this right before a request is sent.
    pub(crate) fn now(&self) -> Moment {
        Moment(self.moments.fetch_add(1, Ordering::Relaxed))
    }

    /// Records that the log of `replica` matches this leader's up to `index`, and is as durable as the group asks.
    pub(crate) fn matched(&self, term: u64, replica: u64, index: u64) {
        let now = self.now();
        let mut known = self.known.lock();
        known.enter(term);
        if known.term == term && known.matched.get(&replica).is_none_or(|(matched, _)| *matched < index) {
            known.matched.insert(replica, (index, now));
        }
    }

    /// The last entry that `replica` has acknowledged to the leader of `term`.
    pub(crate) fn has(&self, term: u64, replica: u64) -> Option<u64> {
        let known = self.known.lock();
        known.matched.get(&replica).filter(|_| known.term == term).map(|(index, _)| *index)
    }

    /// Records that `replica` lacks the entry at `index`, according to its answer to a request sent at `sent`. If `replica` had
    /// acknowledged that entry before the request, it lost data: returns a description of the loss.
    pub(crate) fn lacks(&self, term: u64, replica: u64, index: u64, sent: Moment) -> Option<String> {
        let mut known = self.known.lock();
        known.enter(term);
        let &(matched, heard) = known.matched.get(&replica)?;
        if known.term != term || index > matched || heard > sent {
            return None;
        }
        let reason = || {
            tracing::error!(replica, index, matched, "a follower lost entries that it had acknowledged");
            format!(
                "entry {index} is missing, although the replica had acknowledged all entries up to {matched}"
            )
        };
        Some(known.forgetful.entry(replica).or_insert_with(reason).clone())
    }

    /// Why `replica` gets no entries any more: the data that it lost, if it lost any.
    pub(crate) fn forgot(&self, term: u64, replica: u64) -> Option<String> {
        let known = self.known.lock();
        known.forgetful.get(&replica).filter(|_| known.term == term).cloned()
    }

    /// The followers that lost acknowledged data in this term, and what each of them lost.
    pub(crate) fn forgetful(&self, term: u64) -> BTreeMap<u64, String> {
        let known = self.known.lock();
        if known.term == term { known.forgetful.clone() } else { BTreeMap::new() }
    }

    /// Records that a replica follows another leader of `term`. That is possible only when a voter has lost its vote.
    pub(crate) fn follows_another(&self, term: u64) {
        let mut known = self.known.lock();
        known.enter(term);
        if known.term == term && !known.shared {
            known.shared = true;
            tracing::error!(term, "two leaders were elected in one term: a voter has lost its vote");
        }
    }

    /// Whether `term` has another leader.
    pub(crate) fn share_term(&self, term: u64) -> bool {
        let known = self.known.lock();
        known.term == term && known.shared
    }
}

impl Known {
    /// Begins `term` and drops everything known about earlier terms.
    fn enter(&mut self, term: u64) {
        if self.term < term {
            *self = Known { term, ..Known::default() };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_that_lacks_an_entry_it_acknowledged_earlier_has_lost_data() {
        let followers = Followers::default();
        let early = followers.now();
        followers.matched(5, 2, 10);
        assert_eq!(followers.lacks(5, 2, 8, early), None, "a late answer to an early question");
        let sent = followers.now();
        assert_eq!(followers.lacks(5, 2, 11, sent), None, "it never said that it had this");
        assert_eq!(followers.lacks(5, 3, 8, sent), None, "nor did this one");
        assert!(followers.forgetful(5).is_empty());
        let reason = followers.lacks(5, 2, 8, sent).unwrap();
        assert!(reason.contains("entry 8") && reason.contains("up to 10"), "{reason}");
        assert_eq!(followers.forgetful(5), BTreeMap::from([(2, reason.clone())]));
        assert_eq!(followers.forgot(5, 2), Some(reason));
        // The next term starts from scratch, and late answers from this term are ignored.
        followers.matched(6, 2, 7);
        assert_eq!((followers.forgot(6, 2), followers.forgetful(5).len()), (None, 0));
        followers.matched(5, 2, 10);
        assert_eq!(followers.lacks(6, 2, 9, followers.now()), None);
        assert_eq!(followers.lacks(5, 2, 7, followers.now()), None);
    }
}
