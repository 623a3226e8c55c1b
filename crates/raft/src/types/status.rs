//! The state of a replica as others see it, and the outcome of a proposal.

use crate::{transport::ENTRY_BYTES, types::Member};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// The role of a replica in its group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// Takes proposals.
    Leader,
    /// Follows a leader, or waits for one.
    Follower,
    /// Asks for votes.
    Candidate,
    /// Receives the log and does not vote. Also the role of a replica that is not initialised.
    #[default]
    Learner,
}

/// The state of a replica. An index of 0 stands for the first entry or for none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// Its role.
    pub role: Role,
    /// Its term.
    pub term: u64,
    /// Replica id of the leader of that term, when known.
    pub leader: Option<u64>,
    /// It leads and has applied the first entry of its term, so it can serve proposals and reads.
    pub ready: bool,
    /// It has applied at least everything that it had applied before its last restart.
    pub recovered: bool,
    /// Index of the last entry of its log.
    pub last: u64,
    /// Index of the last entry it knows to be committed.
    pub committed: u64,
    /// Index of the last entry applied.
    pub applied: u64,
    /// On the leader: the index up to which each replica's log is known to match and to be as durable as the group asks. Empty on
    /// other replicas.
    pub matched: BTreeMap<u64, u64>,
    /// On the leader: replicas that lost entries which they had acknowledged to this leader, and how the leader knows. Their
    /// acknowledgements do not count until another replica leads, and they have to be replaced. Empty on other replicas.
    pub forgetful: BTreeMap<u64, String>,
    /// All members by replica id.
    pub members: Arc<BTreeMap<u64, Member>>,
    /// Replica ids of the voters.
    pub voters: Arc<BTreeSet<u64>>,
    /// Why the replica has stopped, if it has. It does not start again by itself.
    pub failed: Option<String>,
}

/// Counts of a replica's elections and leader changes since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GroupStats {
    /// Times that it started an election.
    pub elections: u64,
    /// Times that it became leader.
    pub won: u64,
    /// Times that it learned of a new leader, itself included. The first leader does not count.
    pub leader_changes: u64,
}

/// A place in a group's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// Term of the entry.
    pub term: u64,
    /// Index of the entry.
    pub index: u64,
}

/// Why a proposal failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Definite error: the entry was never appended, or the committed log rules it out. While `leader` is `None`, hold the client instead of redirecting it.
    #[error("not the leader")]
    NotLeader {
        /// Replica id of the leader, when known.
        leader: Option<u64>,
    },
    /// Definite error: the entry is larger than allowed.
    #[error("entry too large: {bytes} bytes, limit {ENTRY_BYTES}")]
    TooLarge {
        /// Size of the entry.
        bytes: usize,
    },
    /// Indefinite error: the entry may have been applied, on this replica or on others, or may still be applied.
    #[error("the outcome of the proposal is unknown")]
    Lost,
}
