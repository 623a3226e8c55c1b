//! Finds a replica that can upload the next entries of a shard.
//!
//! The leader is asked first. Followers step in when it is down, cannot reach the store, or began with a
//! snapshot. Only the leader's log can end a history, because a follower's may be the wrong one.

use super::cursor::Discontinuity;
use super::protocol::{self, Request, Stored, Upload, UploadReply};
use kvorum_cluster::{Shard, View};
use kvorum_node::Node;

/// The result of asking the replicas of one shard.
#[derive(Default)]
pub(super) struct UploadOutcome {
    pub(super) stored: Stored,
    /// Whether an upload has finished or is running.
    pub(super) is_active: bool,
    /// The first error of a store or disk, even if another replica succeeded.
    pub(super) failure: Option<String>,
    pub(super) discontinuity: Option<Discontinuity>,
}

pub(super) async fn upload(node: &Node, view: &View, shard: &Shard, request: Upload) -> UploadOutcome {
    let leader = view.leader(shard).map(|leader| leader.server);
    let mut servers: Vec<_> = shard.replicas.iter().map(|replica| replica.server).collect();
    servers.sort_by_key(|server| Some(*server) != leader);
    let mut outcome = UploadOutcome::default();
    let mut has_leader_purged = false;
    let mut call_errors = Vec::new();
    for &server in &servers {
        let is_leader = Some(server) == leader;
        match protocol::call(node, server, Request::Upload(request.clone())).await {
            Ok(UploadReply::Stored(stored)) => return UploadOutcome { stored, is_active: true, ..outcome },
            Ok(UploadReply::Running) => return UploadOutcome { is_active: true, ..outcome },
            Ok(UploadReply::NothingNew) if is_leader => return outcome,
            Ok(UploadReply::Diverged) if is_leader => {
                return UploadOutcome { discontinuity: Some(Discontinuity::Diverged(shard.id.0)), ..outcome };
            }
            Ok(UploadReply::NothingNew | UploadReply::Diverged) => {}
            Ok(UploadReply::Purged) => has_leader_purged |= is_leader,
            Ok(UploadReply::Failed(why)) => {
                _ = outcome.failure.get_or_insert(format!("server {server}: {why}"))
            }
            Err(error) => call_errors.push(format!("server {server}: {error:#}")),
        }
    }
    if call_errors.len() == servers.len() {
        outcome.failure = call_errors.into_iter().next();
    }
    // A replica that failed to upload may still have the entries.
    if has_leader_purged && outcome.failure.is_none() {
        outcome.discontinuity = Some(Discontinuity::Purged(shard.id.0));
    }
    outcome
}
