//! The intervals of the protocol.

/// Raft's intervals. The lease of a leader is the longest election time-out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftTiming {
    /// Milliseconds between heartbeats. Default 100.
    pub heartbeat_ms: u64,
    /// Shortest election time-out, which begins when the lease of the last leader is over, milliseconds. Default 150.
    pub election_min_ms: u64,
    /// Longest election time-out; also the length of the lease. Default 500.
    pub election_max_ms: u64,
    /// The short promise on a fast network, milliseconds. Default 40.
    pub promise_ms: u64,
    /// A leader without a majority alternates between silence and heartbeats in periods of this length, milliseconds; at least
    /// twice the longest election time-out. Default 1200.
    pub quorum_loss_probe_ms: u64,
    /// A leader resigns when its entries have reached no majority for this long although its heartbeats have, milliseconds.
    /// Default 5000.
    pub stall_ms: u64,
}

impl Default for RaftTiming {
    fn default() -> RaftTiming {
        RaftTiming {
            heartbeat_ms: 100,
            election_min_ms: 150,
            election_max_ms: 500,
            promise_ms: 40,
            quorum_loss_probe_ms: 1200,
            stall_ms: 5000,
        }
    }
}
