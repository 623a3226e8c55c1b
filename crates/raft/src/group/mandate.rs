//! Lets a client of the group confirm a read itself, by asking the voters whom they follow.
//!
//! A voter stops naming a vote before it grants another. So if a majority names one vote after a read has begun, no later
//! leader existed at that time. The question makes no promise, and resets no timer.

use super::Group;
use crate::types::Vote;

/// What a leader needs the other voters to confirm.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mandate {
    /// The vote by which it leads.
    pub vote: Vote,
    /// The other voters that count. One that has lost data or is distrusted is not among them, because the leader
    /// ignores its acknowledgements.
    pub witnesses: Vec<u64>,
    /// How many of them form a majority with the leader.
    pub needed: usize,
}

impl Group {
    /// The mandate of this replica, if it holds its [lease](Group::lease) and its voters are not changing. State that is
    /// read afterwards is linearizable once enough witnesses have named the vote.
    pub fn mandate(&self) -> Option<Mandate> {
        self.inner().shared.lease.mandate()
    }

    /// The vote for the leader that this replica follows, if that vote is on its disk.
    pub fn followed_vote(&self) -> Option<Vote> {
        self.inner().shared.follower_lease.followed()
    }
}
