//! What a replica tells routers, so that they can confirm reads and serve cached replies without asking it.

use super::Shard;
use super::rounds::reads::BUSY_WAIT;
use crate::local::config::ReadMode;
use kvorum_cluster::{Ballot, Mandate, ReplicaId};
use kvorum_keyspace::{ArgVec, Command};
use kvorum_proto::raft::Vote;
use kvorum_replica::Batch;
use tokio::time::timeout;

impl Shard {
    /// What the followers have to confirm for a [witnessed](Batch::set_witnessed) read. `None` if this replica confirms
    /// its reads itself: by its lease, as the only voter, or while the voters change.
    pub fn mandate(&self) -> Option<Mandate> {
        if self.0.read_mode != ReadMode::Quorum {
            return None;
        }
        let own = self.0.group.mandate().filter(|mandate| mandate.needed > 0)?;
        let witnesses = own.witnesses.into_iter().map(ReplicaId).collect();
        Some(Mandate { ballot: self.ballot(own.vote), witnesses, needed: own.needed })
    }

    /// The election whose winner this replica follows now.
    pub fn followed_ballot(&self) -> Option<Ballot> {
        self.0.group.followed_vote().map(|vote| self.ballot(vote))
    }

    fn ballot(&self, vote: Vote) -> Ballot {
        let group = self.0.group.id().0;
        Ballot { group, term: vote.term, leader: ReplicaId(vote.replica), election: vote.election }
    }

    /// Whether a batch may read now without a round to the majority.
    pub(super) fn is_confirmed_for(&self, batch: &Batch) -> bool {
        match self.0.read_mode {
            ReadMode::Lease => self.0.group.read_lease().is_ok(),
            ReadMode::Quorum => batch.is_witnessed() && self.holds_lease(),
        }
    }

    /// For each read: in how many milliseconds one of its keys or their fields expires. `None` while the shard is busy.
    pub fn lifetimes_ms<'a>(
        &self,
        reads: impl Iterator<Item = (&'static Command, u16, ArgVec<'a>)>,
    ) -> Option<Vec<Option<u64>>> {
        let now_ms = self.clock_ms();
        self.0.replica.with_within(BUSY_WAIT, |machine| {
            let lifetime = |(command, db, args): (&Command, u16, ArgVec<'_>)| {
                let mut first: Option<u64> = None;
                command.for_each_key(&args, &mut |key| {
                    first = first.into_iter().chain(machine.keyspace().first_deadline_of(db, key)).min();
                });
                first.map(|deadline_ms| deadline_ms.saturating_sub(now_ms))
            };
            reads.map(lifetime).collect()
        })
    }

    /// Waits until the change listener knows every write to this shard that any client saw acknowledged before the call.
    /// Returns false if this replica cannot be sure of that.
    pub async fn has_told_all_changes(&self) -> bool {
        let mut applied = self.epochs().subscribe();
        let met = applied.borrow().lock_id();
        let told = async {
            // A cross-slot request is acknowledged before its participants have its effects.
            let is_unlocked = applied.wait_for(|now| met.is_none() || now.lock_id() != met).await.is_ok();
            is_unlocked && self.0.group.read_index().await.is_ok()
        };
        timeout(super::ROUND_TIMEOUT, told).await.unwrap_or(false)
    }
}
