//! The adapter between openraft and this crate's log, transport and machine.
//!
//! openraft decides terms and votes, log matching and truncation, commit, membership, transfers, and which follower needs a snapshot.
//! The adapter may delay or refuse a request. It never grants a vote, commits or truncates by itself.
//!
//! openraft has no timers here. Heartbeats, leases and the time of an election are this crate's; see [`runtime`] for the clock that
//! openraft gets.
//!
//! openraft's tasks communicate over our own channels (`engine/channel/`), which pass its channel tests. With
//! tokio's channels, SET on 16 shards is about an eighth slower.
//!
//! The adapter works around these behaviours of openraft:
//!
//! - The network's default `pre_vote` grants the vote, and `enable_leader_restore` lets a restarted leader
//!   campaign without a pre-vote.
//! - It truncates the log before installing a snapshot. Our store defers the truncation until the snapshot is
//!   durable.
//! - It assumes that logs match up to the commit index, and that followers never lose acknowledged entries.
//!   The adapter checks both.
//! - It has no timeout for votes and transfers, and drains closed replication streams. Our network adds
//!   timeouts, and ends a stream at the first failure.

mod apply;
mod channel;
mod guard;
mod log_reader;
mod log_store;
mod network;
mod replication;
mod runtime;
mod state_machine;
mod tasks;
pub(crate) mod types;

use std::{sync::Arc, time::Duration};

use openraft::{Config, SnapshotPolicy, StepDownPolicy};

pub(crate) use self::runtime::Scope;
use self::{guard::GuardedLog, network::Network, state_machine::StateMachine, types::Types};
use crate::{replica::ReplicaContext, types::timing::RaftTiming};

/// openraft's handle of one replica.
pub(crate) type Raft = openraft::Raft<Types, StateMachine>;

/// The error with which openraft has ended.
pub(crate) type EngineFailure = openraft::errors::RaftError<Types>;

/// Why openraft did not start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EngineStartError {
    #[error(transparent)]
    Config(#[from] openraft::ConfigError),
    #[error(transparent)]
    Failed(Box<openraft::errors::RaftError<Types, openraft::ConfigError>>),
}

/// Most entries in one request to a follower. The bytes of a request are limited, too.
const REQUEST_ENTRIES: u64 = 1024;

/// Ranges of committed entries that may wait for a slow machine. Beyond that, the replica answers no votes and appends.
const APPLY_QUEUE: u64 = 1 << 20;

/// Starts openraft for a replica whose machine has applied all entries that are known to be committed.
///
/// # Errors
/// Why openraft refuses the log.
pub(crate) async fn start(shared: &Arc<ReplicaContext>) -> Result<Raft, EngineStartError> {
    let config = Arc::new(config(&shared.timing).validate()?);
    let (log, machine) = (GuardedLog::new(shared.clone()), StateMachine::new(shared.clone()));
    let starting = Raft::new(shared.me, config, Network::new(shared.clone()), log, machine);
    let starting = tasks::assert_recognized(Box::pin(starting));
    shared.scope.run(starting).await.map_err(|error| EngineStartError::Failed(Box::new(error)))
}

fn config(timing: &RaftTiming) -> Config {
    let timeout = u64::try_from(answer_timeout(timing).as_millis()).unwrap_or(u64::MAX / 2);
    Config {
        cluster_name: "kvorum".to_owned(),
        enable_tick: false,
        enable_heartbeat: false,
        enable_elect: false,
        // Without timers, these only become the timeout that openraft suggests for a request. The network has to enforce it.
        heartbeat_interval: timeout,
        election_timeout_min: timeout + 1,
        election_timeout_max: timeout + 2,
        // Rule 7 of the lease.
        enable_leader_restore: Some(false),
        // `replica/leader.rs` asks for that, also when the leader stays as a learner.
        removed_leader_step_down: StepDownPolicy::Never,
        // `snapshot/driver.rs` decides both, by bytes and over all groups.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        max_payload_entries: REQUEST_ENTRIES,
        state_machine_channel_size: Some(APPLY_QUEUE),
        ..Config::default()
    }
}

/// Longest wait for an answer that needs no sync.
fn answer_timeout(timing: &RaftTiming) -> Duration {
    2 * timing.election_max()
}
