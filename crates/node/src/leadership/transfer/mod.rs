//! Planned leader transfers: an operator or a client asks any server to transfer a shard's leadership to another replica.
//!
//! The transfer is Raft's own, so no acknowledged write is lost, and requests can safely be repeated. Only the leader's
//! server can start a transfer; other servers ask it to.

mod driver;

use kvorum_cluster::ShardId;

/// Why a leadership was not transferred. Servers send each other these texts, so the texts must not change.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LeaderTransferError {
    /// The cluster has no shard with this number.
    #[error("there is no such shard")]
    NoSuchShard,
    /// The shard has no leader now: its replicas are electing one.
    #[error("the shard has no leader now")]
    NoLeader,
    /// No other replica was heard lately and has enough of the log, or too few were heard to elect a leader.
    #[error("no other replica can take over now")]
    NoTarget,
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

impl LeaderTransferError {
    /// Converts the error text of another server back into the error.
    fn from_words(words: String) -> LeaderTransferError {
        let known = [
            LeaderTransferError::NoSuchShard,
            LeaderTransferError::NoLeader,
            LeaderTransferError::NoTarget,
            LeaderTransferError::NotReady,
            LeaderTransferError::InProgress,
        ];
        let meant = known.into_iter().find(|error| error.to_string() == words);
        meant.unwrap_or(LeaderTransferError::Failed(words))
    }
}

/// The shards whose leadership is being transferred.
#[derive(Default)]
pub(crate) struct LeaderTransfers(parking_lot::Mutex<std::collections::BTreeSet<ShardId>>);

pub(crate) struct Begun<'a>(&'a LeaderTransfers, ShardId);

impl LeaderTransfers {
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
    fn error_texts_of_another_server_keep_their_meaning() {
        for error in [
            LeaderTransferError::NoSuchShard,
            LeaderTransferError::NoLeader,
            LeaderTransferError::NoTarget,
            LeaderTransferError::NotReady,
            LeaderTransferError::InProgress,
            LeaderTransferError::Failed("the disk is on fire".to_owned()),
        ] {
            assert_eq!(LeaderTransferError::from_words(error.to_string()), error);
        }
    }

    #[test]
    fn one_leader_transfer_of_a_shard_at_a_time() {
        let transfers = LeaderTransfers::default();
        let begun = transfers.begin(ShardId(1));
        assert!(begun.is_some() && transfers.begin(ShardId(1)).is_none());
        assert!(transfers.begin(ShardId(1)).is_none(), "one that was refused ends nothing");
        assert!(transfers.begin(ShardId(2)).is_some());
        drop(begun);
        assert!(transfers.begin(ShardId(1)).is_some());
    }
}
