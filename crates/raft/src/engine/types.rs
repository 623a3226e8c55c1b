//! openraft's type parameters, and conversions between its values and those of this crate.

use std::{cmp::Ordering, collections::BTreeMap, fmt, sync::Arc};

use bytes::Bytes;
use openraft::{
    EntryPayload, RaftTypeConfig,
    alias::{EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf},
    impls::{BoxedErrorSource, InlineBatch},
    vote::RaftLeaderId,
};

use super::runtime::{Runtime, Scope};
use crate::{
    group::ticket::Ticket,
    snapshot::SnapshotFile,
    types::{
        Malformed, Member, Membership, Payload, StoredMembership, Vote, blank_payload, malformed,
        members_payload,
    },
    wal::{Local, Position, Record},
};

/// The candidate of a vote that only ends a term.
pub(crate) const NOBODY: u64 = u64::MAX;

/// A candidate or an elected leader of a term. As in Raft's paper, a voter votes for one candidate in a term, so two candidates
/// of one term have no order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeaderId {
    pub(crate) term: u64,
    pub(crate) replica: u64,
    /// A random number for this election; 0 in term 0, before any election.
    pub(crate) election: u64,
}

/// A leader, as its entries name it. A term has one leader, unless voters lose their votes. Then a second leader may be elected
/// in the term, or the same replica again, and the number of the election tells their entries apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CommittedLeaderId {
    pub(crate) term: u64,
    pub(crate) election: u64,
}

impl PartialOrd for LeaderId {
    fn partial_cmp(&self, other: &LeaderId) -> Option<Ordering> {
        match self.term.cmp(&other.term) {
            Ordering::Equal => (self == other).then_some(Ordering::Equal),
            order => Some(order),
        }
    }
}

/// openraft needs to compare the two types. They are never equal, and within one term the elected leader is the greater.
impl PartialEq<CommittedLeaderId> for LeaderId {
    fn eq(&self, _: &CommittedLeaderId) -> bool {
        false
    }
}

impl PartialOrd<CommittedLeaderId> for LeaderId {
    fn partial_cmp(&self, other: &CommittedLeaderId) -> Option<Ordering> {
        Some(self.term.cmp(&other.term).then(Ordering::Less))
    }
}

impl RaftLeaderId for LeaderId {
    type Term = u64;
    type NodeId = u64;
    type Committed = CommittedLeaderId;

    /// openraft calls this for each election, and with term 0 for the first entry of a group. That entry precedes any election
    /// and is the same on all replicas.
    fn new(term: u64, replica: u64) -> LeaderId {
        LeaderId { term, replica, election: if term == 0 { 0 } else { Scope::draw() } }
    }

    fn term(&self) -> u64 {
        self.term
    }

    fn node_id(&self) -> &u64 {
        &self.replica
    }

    fn to_committed(&self) -> CommittedLeaderId {
        CommittedLeaderId { term: self.term, election: self.election }
    }
}

impl fmt::Display for LeaderId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "term {} of replica {}", self.term, self.replica)
    }
}

impl fmt::Display for CommittedLeaderId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}", self.term, self.election)
    }
}

/// openraft's type parameters.
#[derive(Debug, Clone, Copy, Default, Eq, PartialEq, Ord, PartialOrd)]
pub(crate) struct Types;

impl RaftTypeConfig for Types {
    type D = Data;
    type R = ();
    type NodeId = u64;
    /// Shared, because a follower clones its leader's several times per entry.
    type Node = Arc<Member>;
    type Term = u64;
    type LeaderId = LeaderId;
    type Vote = openraft::Vote<Self::LeaderId>;
    type Membership = openraft::Membership<u64, Arc<Member>>;
    type MembershipEdit = openraft::ChangeMembers<u64, Arc<Member>>;
    type Payload = EntryPayload<Data, Self::Membership>;
    type Entry = openraft::Entry<CommittedLeaderId, Self::Payload>;
    type AsyncRuntime = Runtime;
    type Responder<T>
        = Responder<T>
    where
        T: Send + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: Send + 'static;
    type ErrorSource = BoxedErrorSource;
}

/// Passes on openraft's outcome of a proposal. The proposer may be gone, because its [`Ticket`] is faster.
pub(crate) struct Responder<T>(pub(crate) tokio::sync::oneshot::Sender<T>);

impl<T: Send + 'static> openraft::raft::responder::Responder<Types, T> for Responder<T> {
    fn on_complete(self, result: T) {
        let _ = self.0.send(result);
    }
}

/// The payload of an entry in the log's encoding, and the value that the proposer wants back when this process applies it.
#[derive(Clone)]
pub(crate) struct Data {
    pub(crate) payload: Bytes,
    pub(crate) local: Option<Local>,
    pub(crate) ticket: Option<Arc<Ticket>>,
}

impl fmt::Debug for Data {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.payload.len())
    }
}

impl fmt::Display for Data {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

pub(crate) fn log_id(Position { index, term, leader }: Position) -> LogIdOf<Types> {
    openraft::LogId { leader_id: CommittedLeaderId { term, election: leader }, index }
}

pub(crate) fn position(id: LogIdOf<Types>) -> Position {
    Position { index: id.index, term: id.leader_id.term, leader: id.leader_id.election }
}

pub(crate) fn to_engine(Vote { term, replica, committed, election }: Vote) -> VoteOf<Types> {
    openraft::Vote { leader_id: LeaderId { term, replica, election }, committed }
}

pub(crate) fn from_engine(vote: &VoteOf<Types>) -> Vote {
    let LeaderId { term, replica, election } = vote.leader_id;
    Vote { term, replica, committed: vote.committed, election }
}

/// A vote with which another replica has refused `me`. Only its term counts: openraft would lead if it heard that `me` was elected, which
/// happens to an old copy of a former leader.
pub(crate) fn hearsay(vote: Vote, me: u64) -> VoteOf<Types> {
    to_engine(Vote {
        committed: false,
        replica: if vote.replica == me { NOBODY } else { vote.replica },
        ..vote
    })
}

pub(crate) fn entry(record: Record) -> Result<EntryOf<Types>, Malformed> {
    let log_id = log_id(record.position());
    let payload = match Payload::decode(&record.payload)? {
        Payload::Blank => EntryPayload::Blank,
        Payload::Data(_) => {
            EntryPayload::Normal(Data { payload: record.payload, local: record.local, ticket: None })
        }
        Payload::Members(members) => EntryPayload::Membership(membership(&members)?),
    };
    Ok(openraft::Entry { log_id, payload })
}

pub(crate) fn record(entry: EntryOf<Types>) -> Record {
    let (payload, local) = match entry.payload {
        EntryPayload::Blank => (blank_payload(), None),
        EntryPayload::Normal(Data { payload, local, .. }) => (payload, local),
        EntryPayload::Membership(membership) => {
            let members =
                Arc::new(membership.nodes().map(|(id, member)| (*id, Member::clone(member))).collect());
            (members_payload(&Membership { voters: membership.get_joint_config().clone(), members }), None)
        }
    };
    let Position { index, term, leader } = position(entry.log_id);
    Record { index, term, leader, payload, local }
}

pub(crate) fn nodes(members: &BTreeMap<u64, Member>) -> BTreeMap<u64, Arc<Member>> {
    members.iter().map(|(id, member)| (*id, Arc::new(member.clone()))).collect()
}

pub(crate) fn membership(members: &Membership) -> Result<openraft::Membership<u64, Arc<Member>>, Malformed> {
    openraft::Membership::new(members.voters.clone(), nodes(&members.members))
        .map_err(|_| malformed("membership"))
}

pub(crate) fn stored_membership(stored: &StoredMembership) -> Result<StoredMembershipOf<Types>, Malformed> {
    if stored.membership.voters.is_empty() {
        return Ok(StoredMembershipOf::<Types>::default());
    }
    Ok(StoredMembershipOf::<Types>::new(stored.at.map(log_id), membership(&stored.membership)?))
}

/// A snapshot is passed as its file; `None` stands for none.
pub(crate) type SnapshotData = Option<Arc<SnapshotFile>>;

pub(crate) fn snapshot(file: Arc<SnapshotFile>) -> Result<SnapshotOf<Types, SnapshotData>, Malformed> {
    let meta = SnapshotMetaOf::<Types> {
        last_log_id: Some(log_id(file.header.last)),
        last_membership: stored_membership(&file.header.membership)?,
    };
    Ok(SnapshotOf::<Types, SnapshotData> { meta, snapshot: Some(file) })
}
