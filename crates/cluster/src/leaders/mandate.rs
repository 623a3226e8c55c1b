//! What a router needs to confirm a read itself, while the read is on its way to the leader.

use crate::ReplicaId;

/// The election that made a replica the leader of its Raft group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ballot {
    /// The Raft group.
    pub group: u64,
    /// The term.
    pub term: u64,
    /// The winner.
    pub leader: ReplicaId,
    /// A random number. It differs between clusters, and between two leaders of one term whose voters have lost data.
    pub election: u64,
}

/// What a leader claims. It was true when a read arrived if enough witnesses name the ballot afterwards.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mandate {
    /// Its election.
    pub ballot: Ballot,
    /// The other voters that count.
    pub witnesses: Vec<ReplicaId>,
    /// How many of them form a majority with the leader.
    pub needed: usize,
}
