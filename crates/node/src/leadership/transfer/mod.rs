//! Planned leader transfers: an operator or a client asks any server to transfer a shard's leadership to another replica.
//!
//! The transfer is Raft's own, so no acknowledged write is lost, and requests can safely be repeated. Only the leader's
//! server can start a transfer; other servers ask it to.

mod driver;

use kvorum_cluster::ShardId;

/// Why a leadership was not transferred. Servers send each other these texts, so the texts must not change.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum HandoverError {
    /// The cluster has no shard with this number.
    #[error("there is no such shard")]
    NoSuchShard,
    /// The shard has no leader now: its replicas are electing one.
    #[error("the shard has no leader now")]
    NoLeader,
    /// No other replica was heard lately and has enough of the log, or too few were heard to elect a leader.
    #[error("no other replica can take over now")]
    NoHeir,
    /// The requested replica was not heard lately, lags, or is not a voter of the shard.
    #[error("that replica cannot take over now")]
    NotReady,
    /// Another transfer of this shard is running.
    #[error("the shard is being handed over already")]
    InProgress,
    /// The transfer started, but the requested replica did not become leader.
    #[error("{0}")]
    Failed(String),
}

impl HandoverError {
    /// Converts the error text of another server back into the error.
    fn from_words(words: String) -> HandoverError {
        let known = [
            HandoverError::NoSuchShard,
            HandoverError::NoLeader,
            HandoverError::NoHeir,
            HandoverError::NotReady,
            HandoverError::InProgress,
        ];
        let meant = known.into_iter().find(|error| error.to_string() == words);
        meant.unwrap_or(HandoverError::Failed(words))
    }
}

/// The shards whose leadership is being transferred.
#[derive(Default)]
pub(crate) struct Handovers(parking_lot::Mutex<std::collections::BTreeSet<ShardId>>);

pub(crate) struct Begun<'a>(&'a Handovers, ShardId);

impl Handovers {
    pub(crate) fn begin(&self, shard: ShardId) -> Option<Begun<'_>> {
        // Create the guard only for the first transfer, because dropping a guard removes the shard from the set.
        let is_first = self.0.lock().insert(shard);
        is_first.then(|| Begun(self, shard))
    }
}

impl Drop for Begun<'_> {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_of_another_server_mean_what_they_say() {
        for error in [
            HandoverError::NoSuchShard,
            HandoverError::NoLeader,
            HandoverError::NoHeir,
            HandoverError::NotReady,
            HandoverError::InProgress,
            HandoverError::Failed("the disk is on fire".to_owned()),
        ] {
            assert_eq!(HandoverError::from_words(error.to_string()), error);
        }
    }

    #[test]
    fn one_handover_of_a_shard_at_a_time() {
        let handovers = Handovers::default();
        let begun = handovers.begin(ShardId(1));
        assert!(begun.is_some() && handovers.begin(ShardId(1)).is_none());
        assert!(handovers.begin(ShardId(1)).is_none(), "one that was refused ends nothing");
        assert!(handovers.begin(ShardId(2)).is_some());
        drop(begun);
        assert!(handovers.begin(ShardId(1)).is_some());
    }
}
