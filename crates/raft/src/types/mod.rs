//! The values of the protocol: votes, places in a log, members, and the payload of an entry; and their forms on the wire and on
//! disk.
//!
//! The payload of an entry is the same on the wire and in the log: the content, then one byte for the kind. The kind comes last,
//! so that content with a spare byte of capacity grows in place instead of being copied.

pub(crate) mod status;
pub(crate) mod timing;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    sync::Arc,
};

use bytes::Bytes;
use kvorum_proto::raft as wire;
use prost::Message;

use crate::wal::{GroupState, Position, Record};

/// A vote for a candidate, or, if it is `committed`, for the leader that a majority elected. `election` is a random number of this
/// election. A term has one leader, unless voters lose their votes. Then a second leader may be elected in the term, or the same
/// replica again, and this number tells them and their entries apart.
pub(crate) use wire::Vote;

/// A member of a group: the server that it lives on, and the address of that server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// Server id.
    pub server: u64,
    /// Peer address, `host:port`; resolved again for every connection.
    pub addr: String,
}

/// Whether two votes are for the same candidate in the same election.
pub(crate) fn is_same_election(one: &Vote, other: &Vote) -> bool {
    (one.term, one.replica, one.election) == (other.term, other.replica, other.election)
}

/// Whether a replica that voted `own` accepts `other`. As in Raft's paper, a voter votes for one candidate in a term, and follows the
/// one that was elected, whichever it voted for. It never follows two leaders of one term.
pub(crate) fn admits(own: Option<&Vote>, other: &Vote) -> bool {
    own.is_none_or(|own| {
        let is_elected = other.committed && !own.committed;
        let is_same = is_same_election(own, other) && other.committed == own.committed;
        other.term > own.term || other.term == own.term && (is_elected || is_same)
    })
}

/// Orders the ends of two logs: a voter votes only for a candidate whose log ends as late as its own or later.
pub(crate) fn log_order(last: Option<Position>) -> Option<(u64, u64, u64)> {
    last.map(|Position { index, term, leader }| (term, leader, index))
}

/// The members of a group, and which of them vote.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Membership {
    /// One set of voters, or two while the voters change. Then a decision needs a majority of each set.
    pub(crate) voters: Vec<BTreeSet<u64>>,
    /// All members by replica id. Those that do not vote are learners.
    pub(crate) members: Arc<BTreeMap<u64, Member>>,
}

impl Membership {
    /// The voters of all sets.
    pub(crate) fn all_voters(&self) -> BTreeSet<u64> {
        self.voters.iter().flatten().copied().collect()
    }

    pub(crate) fn is_voter(&self, replica: u64) -> bool {
        self.voters.iter().any(|voters| voters.contains(&replica))
    }

    /// The greatest value that a majority of each set of voters has reached. `None` when there is no such majority, and when there
    /// are no voters.
    pub(crate) fn majority<T: Ord + Copy>(&self, reached: impl Fn(u64) -> Option<T>) -> Option<T> {
        let of_set = |voters: &BTreeSet<u64>| {
            let mut values: Vec<Option<T>> = voters.iter().map(|voter| reached(*voter)).collect();
            values.sort_unstable_by(|a, b| b.cmp(a));
            values.get(voters.len() / 2).copied().flatten()
        };
        // `None` is less than any value: a set without a majority decides.
        self.voters.iter().map(of_set).min().flatten()
    }

    pub(crate) fn to_wire(&self) -> wire::Membership {
        let voters = |voters: &BTreeSet<u64>| wire::Voters { replica: voters.iter().copied().collect() };
        let member = |(replica, member): (&u64, &Member)| wire::Member {
            replica: *replica,
            server: member.server,
            addr: member.addr.clone(),
        };
        wire::Membership {
            voters: self.voters.iter().map(voters).collect(),
            members: self.members.iter().map(member).collect(),
        }
    }

    pub(crate) fn from_wire(message: wire::Membership) -> Result<Membership, Malformed> {
        let voters: Vec<BTreeSet<u64>> =
            message.voters.into_iter().map(|voters| voters.replica.into_iter().collect()).collect();
        #[cfg(feature = "bugs")]
        let voters = match kvorum_bugs::has(kvorum_bugs::Bug::MembershipWithoutJoint) {
            true => voters.into_iter().last().into_iter().collect(),
            false => voters,
        };
        let members: BTreeMap<u64, Member> = message
            .members
            .into_iter()
            .map(|member| (member.replica, Member { server: member.server, addr: member.addr }))
            .collect();
        let is_whole =
            voters.iter().all(|set| !set.is_empty() && set.iter().all(|id| members.contains_key(id)));
        if voters.is_empty() || voters.len() > 2 || !is_whole {
            return Err(malformed("membership"));
        }
        Ok(Membership { voters, members: Arc::new(members) })
    }
}

/// The members of a group as of an entry of its log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoredMembership {
    /// The entry; `None` before the first one.
    pub(crate) at: Option<Position>,
    pub(crate) membership: Arc<Membership>,
}

/// Kinds of payload: the last byte of each payload. They are written to disk, so these numbers must never change.
const KIND_BLANK: u8 = 0;
const KIND_DATA: u8 = 1;
const KIND_MEMBERSHIP: u8 = 2;

/// The payload of an entry.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Payload {
    /// The first entry of a leader.
    Blank,
    /// Content of the caller.
    Data(Bytes),
    Members(Membership),
}

/// Bytes from a peer or from the disk that cannot be decoded.
#[derive(Clone, Debug, thiserror::Error)]
#[error("malformed {what}")]
pub(crate) struct Malformed {
    what: &'static str,
}

pub(crate) fn malformed(what: &'static str) -> Malformed {
    Malformed { what }
}

impl From<Malformed> for io::Error {
    fn from(error: Malformed) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}

/// The caller's content, encoded for the log. Once encoded, it can be shared without forcing a copy.
#[derive(Debug)]
pub struct EntryContent(pub(crate) Bytes);

impl From<Vec<u8>> for EntryContent {
    /// The content is not copied if the vector has a spare byte of capacity.
    fn from(mut content: Vec<u8>) -> EntryContent {
        content.reserve_exact(1);
        content.push(KIND_DATA);
        EntryContent(content.into())
    }
}

impl From<Bytes> for EntryContent {
    fn from(content: Bytes) -> EntryContent {
        Vec::from(content).into()
    }
}

impl EntryContent {
    /// Drops the first `bytes` of the content.
    #[must_use]
    pub fn skip(self, bytes: usize) -> EntryContent {
        assert!(bytes <= self.len());
        EntryContent(self.0.slice(bytes..))
    }

    /// The content, in the same memory.
    pub fn content(&self) -> Bytes {
        self.0.slice(..self.len())
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len() - 1
    }
}

pub(crate) fn blank_payload() -> Bytes {
    Bytes::from_static(&[KIND_BLANK])
}

pub(crate) fn members_payload(membership: &Membership) -> Bytes {
    let mut bytes = membership.to_wire().encode_to_vec();
    bytes.push(KIND_MEMBERSHIP);
    bytes.into()
}

impl Payload {
    pub(crate) fn decode(payload: &Bytes) -> Result<Payload, Malformed> {
        let content = || payload.slice(..payload.len() - 1);
        match payload.last() {
            Some(&KIND_BLANK) if payload.len() == 1 => Ok(Payload::Blank),
            Some(&KIND_DATA) => Ok(Payload::Data(content())),
            Some(&KIND_MEMBERSHIP) => {
                let message = wire::Membership::decode(content()).map_err(|_| malformed("membership"))?;
                Ok(Payload::Members(Membership::from_wire(message)?))
            }
            _ => Err(malformed("entry")),
        }
    }
}

/// Whether an entry changes the members.
pub(crate) fn is_membership(payload: &Bytes) -> bool {
    payload.last() == Some(&KIND_MEMBERSHIP)
}

pub(crate) fn to_log_id(Position { index, term, leader }: Position) -> wire::LogId {
    wire::LogId { term, index, election: leader }
}

pub(crate) fn from_log_id(wire::LogId { term, index, election }: wire::LogId) -> Position {
    Position { index, term, leader: election }
}

/// The vote that a log has saved last.
pub(crate) fn saved_vote(state: &GroupState) -> Result<Option<Vote>, Malformed> {
    #[cfg(feature = "bugs")]
    if kvorum_bugs::has(kvorum_bugs::Bug::VoteForgotten) {
        return Ok(None);
    }
    state.vote.clone().map(Vote::decode).transpose().map_err(|_| malformed("vote in the log"))
}

/// The last entry that a log knows to be committed.
pub(crate) fn saved_committed(state: &GroupState) -> Result<Option<wire::LogId>, Malformed> {
    state
        .committed
        .clone()
        .map(wire::LogId::decode)
        .transpose()
        .map_err(|_| malformed("committed position in the log"))
}

/// No log gets this long. Greater indexes from a peer are refused, so that sums do not overflow.
const INDEX_MAX: u64 = u64::MAX / 2;

/// A leader's request to append entries. Without entries, it only reports what is committed.
#[derive(Debug)]
pub(crate) struct Append {
    pub(crate) vote: Vote,
    /// The entry before `entries`; `None` before the first entry of the log.
    pub(crate) previous: Option<Position>,
    pub(crate) entries: Vec<Record>,
    /// The last entry that the leader knows to be committed.
    pub(crate) committed: Option<Position>,
}

impl Append {
    pub(crate) fn to_wire(&self) -> wire::AppendRequest {
        let entry = |record: &Record| wire::Entry {
            term: record.term,
            index: record.index,
            payload: record.payload.clone(),
            election: record.leader,
        };
        wire::AppendRequest {
            vote: Some(self.vote),
            previous: self.previous.map(to_log_id),
            entries: self.entries.iter().map(entry).collect(),
            committed: self.committed.map(to_log_id),
        }
    }

    /// Refuses requests that no leader sends: with a hole between the entries, or with entries that cannot be decoded.
    pub(crate) fn from_wire(request: wire::AppendRequest) -> Result<Append, Malformed> {
        let vote = request.vote.filter(|vote| vote.committed).ok_or(malformed("append request"))?;
        let (previous, committed) = (request.previous.map(from_log_id), request.committed.map(from_log_id));
        if [previous, committed].into_iter().flatten().any(|at| at.index > INDEX_MAX) {
            return Err(malformed("append request"));
        }
        let first = previous.map_or(0, |previous| previous.index + 1);
        let mut entries = Vec::with_capacity(request.entries.len());
        for (next, entry) in (first..).zip(request.entries) {
            let wire::Entry { term, index, payload, election } = entry;
            if index != next {
                return Err(malformed("append request"));
            }
            if is_membership(&payload) {
                Payload::decode(&payload)?;
            } else if !matches!(payload.last(), Some(&KIND_DATA)) && payload[..] != [KIND_BLANK] {
                return Err(malformed("entry"));
            }
            entries.push(Record { index, term, leader: election, payload, local: None });
        }
        Ok(Append { vote, previous, entries, committed })
    }

    /// The last entry of the follower's log that matches the leader's, if the follower accepts the request.
    pub(crate) fn last(&self) -> Option<Position> {
        self.entries.last().map(Record::position).or(self.previous)
    }
}

/// An answer that refuses an append in place of the group's answer.
pub(crate) fn refused(reason: impl fmt::Display) -> wire::AppendReply {
    answer(wire::append_reply::Outcome::Refused(reason.to_string()))
}

pub(crate) fn answer(outcome: wire::append_reply::Outcome) -> wire::AppendReply {
    wire::AppendReply { outcome: Some(outcome), ..Default::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_survive_the_log() {
        assert_eq!(Payload::decode(&blank_payload()).unwrap(), Payload::Blank);
        let data = EntryContent::from(b"abc".to_vec()).0;
        assert_eq!(Payload::decode(&data).unwrap(), Payload::Data("abc".into()));
        let members = (1..=4).map(|id| (id, Member { server: id * 10, addr: format!("h{id}:1") })).collect();
        let voters = vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 3])];
        let joint = Membership { voters, members: Arc::new(members) };
        assert_eq!(Payload::decode(&members_payload(&joint)).unwrap(), Payload::Members(joint));
    }

    #[test]
    fn a_voter_votes_for_one_candidate_in_a_term() {
        let vote = |term, election, committed| Vote { term, replica: 1, committed, election };
        let own = vote(5, 7, false);
        assert!(admits(None, &own) && admits(Some(&own), &own));
        assert!(admits(Some(&own), &vote(5, 7, true)) && admits(Some(&own), &vote(6, 1, false)));
        assert!(!admits(Some(&own), &vote(5, 8, false)), "another election of the same replica");
        assert!(!admits(Some(&own), &Vote { replica: 2, ..own }) && !admits(Some(&own), &vote(4, 9, true)));
        assert!(!admits(Some(&vote(5, 7, true)), &own), "it was elected since");
        let other = Vote { replica: 2, ..vote(5, 9, true) };
        assert!(admits(Some(&own), &other), "another one was elected");
        assert!(!admits(Some(&vote(5, 7, true)), &other), "two leaders of one term");
    }

    #[test]
    fn a_majority_of_each_set_decides() {
        let member = |id| (id, Member::default());
        let members = Arc::new((1..=5).map(member).collect::<BTreeMap<_, _>>());
        let of = |voters: &[&[u64]], reached: &[(u64, u64)]| {
            let voters = voters.iter().map(|set| set.iter().copied().collect()).collect();
            let membership = Membership { voters, members: members.clone() };
            membership.majority(|id| reached.iter().find(|(of, _)| *of == id).map(|(_, value)| *value))
        };
        assert_eq!(of(&[&[1, 2, 3]], &[(1, 9), (2, 5), (3, 7)]), Some(7));
        assert_eq!(of(&[&[1, 2, 3]], &[(1, 9)]), None);
        assert_eq!(of(&[&[1, 2]], &[(1, 9), (2, 5)]), Some(5), "both of two");
        assert_eq!(of(&[&[1, 2, 3], &[3, 4, 5]], &[(1, 9), (2, 9), (3, 9), (4, 4)]), Some(4));
        assert_eq!(of(&[&[1, 2, 3], &[3, 4, 5]], &[(1, 9), (2, 9), (3, 9)]), None);
        assert_eq!(of(&[], &[(1, 9)]), None);
    }

    #[test]
    fn content_with_room_is_not_copied() {
        let mut buffer = Vec::with_capacity(16);
        buffer.extend_from_slice(b"abc");
        let at = buffer.as_ptr();
        assert_eq!(EntryContent::from(buffer).0.as_ptr(), at);
    }

    #[test]
    fn garbage_is_an_error() {
        for bytes in [&b""[..], b"\x07", b"x\x00", b"\xff\xff\x02", b"\x02"] {
            assert!(Payload::decode(&Bytes::copy_from_slice(bytes)).is_err(), "{bytes:?}");
        }
        let request = |index, payload: &'static [u8]| wire::AppendRequest {
            vote: Some(Vote { term: 1, replica: 1, committed: true, election: 1 }),
            previous: Some(wire::LogId { term: 1, index: 4, election: 1 }),
            entries: vec![wire::Entry { term: 1, index, payload: Bytes::from_static(payload), election: 1 }],
            committed: None,
        };
        assert!(Append::from_wire(request(5, &[0])).is_ok());
        assert!(Append::from_wire(request(6, &[0])).is_err(), "a hole");
        assert!(Append::from_wire(request(5, &[9])).is_err());
        assert!(Append::from_wire(wire::AppendRequest::default()).is_err());
        let end = Some(wire::LogId { term: 1, index: u64::MAX, election: 1 });
        assert!(Append::from_wire(wire::AppendRequest { previous: end, ..request(0, &[0]) }).is_err());
        assert!(Append::from_wire(wire::AppendRequest { committed: end, ..request(5, &[0]) }).is_err());
    }
}
