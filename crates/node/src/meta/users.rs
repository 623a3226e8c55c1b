//! Changes of users, through the leader of the meta group.
//!
//! Contract: a change is acknowledged when all servers that are up have it. A server that does not answer within [`SPREAD_TIMEOUT`] gets it later.

use super::changes::MetaChanges;
use crate::control::{ControlError, Rejection, Unavailable};
use crate::local::config::DOWN_AFTER;
use kvorum_cluster::{
    Feature, FeatureLevel, MetaCommand, MetaRefusal, StoredUser, Topology, UserChanges, UsersRefusal, View,
};
use kvorum_proto::admin as rpc;
use kvorum_proto::admin::change_request::Change;
use kvorum_replica::UsersError;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Longest wait until a server has a change.
const SPREAD_TIMEOUT: Duration = DOWN_AFTER;

/// How long a server keeps asking for the current users, for example during an election.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(3);

/// Pause before the meta group is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// A server of 0.4 would let such a user do nothing.
const NEEDS_UPGRADE: &str = "ERR the rules db= and resetdbs need `kvorum cluster upgrade --finish`";

impl MetaChanges {
    /// Changes users: all of them, or none.
    pub(crate) async fn change_users(&self, changes: &UserChanges) -> Result<(), UsersError> {
        let change = Change::Users(serde_json::to_vec(changes).expect("texts have a JSON form").into());
        let (deadline, mut may_have_run) = (Instant::now() + self.local.config().write_timeout, false);
        let reply = loop {
            if self.shards.meta_group().is_some_and(|group| group.status().borrow().leader.is_some()) {
                match self.change(change.clone()).await {
                    Ok(reply) => break reply,
                    Err(error) => may_have_run |= matches!(error, ControlError::Indefinite(_)),
                }
            }
            if Instant::now() >= deadline {
                return Err(if may_have_run { UsersError::Unknown } else { UsersError::NoLeader });
            }
            sleep(RETRY_PAUSE).await;
        };
        match reply {
            rpc::ChangeReply { is_outdated: true, .. } if may_have_run => Err(UsersError::Unknown),
            rpc::ChangeReply { is_outdated: true, version, .. } => {
                self.await_version(version).await;
                Err(UsersError::Outdated)
            }
            rpc::ChangeReply { refused, .. } if !refused.is_empty() => Err(UsersError::Refused(refused)),
            rpc::ChangeReply { version, .. } => {
                self.await_everywhere(version).await;
                Ok(())
            }
        }
    }

    /// Waits until this server has every change of users that was acknowledged before this call.
    pub(crate) async fn refresh_users(&self) -> Result<(), UsersError> {
        let deadline = Instant::now() + REFRESH_TIMEOUT;
        while Instant::now() < deadline {
            // An empty change returns the leader's topology version, and writes no entry.
            if let Ok(reply) = self.change(Change::Users("{}".into())).await {
                self.await_version(reply.version).await;
                if self.views.current().is_some_and(|view| view.topology.version >= reply.version) {
                    return Ok(());
                }
            }
            sleep(RETRY_PAUSE).await;
        }
        Err(UsersError::NoLeader)
    }

    /// On the leader of the meta group: changes users.
    pub(super) async fn answer_users(&self, changes: &[u8]) -> Result<rpc::ChangeReply, ControlError> {
        let changes: UserChanges = serde_json::from_slice(changes).map_err(Rejection::malformed)?;
        if changes.is_empty() {
            // A leader that was paused may have a successor.
            let group = self.shards.meta_group().ok_or(Rejection::NoCluster)?;
            group.read_index().await.map_err(Unavailable::MetaRead)?;
        }
        let changes_nothing = changes.is_empty();
        let confines =
            changes.values().filter_map(|change| change.to.as_ref()).any(StoredUser::names_databases);
        let command = MetaCommand::SetUsers { changes };
        // One at a time, so that the topology after an entry shows the outcome of that entry.
        let _alone = self.alone.lock().await;
        let topology =
            || self.views.current().map(|view| Arc::clone(&view.topology)).ok_or(Rejection::NoCluster);
        let reply =
            |topology: &Topology| rpc::ChangeReply { version: topology.version, ..Default::default() };
        let before = topology()?;
        if let Err(unserved) = self.views.check_served()
            && !changes_nothing
        {
            return Ok(rpc::ChangeReply { refused: format!("LOADING {unserved}"), ..reply(&before) });
        }
        if confines && !before.level.supports(Feature::ConfinedUsers) {
            return Ok(rpc::ChangeReply { refused: NEEDS_UPGRADE.to_owned(), ..reply(&before) });
        }
        match command.applied_to(&before) {
            Err(MetaRefusal::Users(UsersRefusal::Outdated)) => {
                return Ok(rpc::ChangeReply { is_outdated: true, ..reply(&before) });
            }
            Err(refusal) => {
                return Ok(rpc::ChangeReply { refused: format!("ERR {refusal}"), ..reply(&before) });
            }
            Ok(_) => self.change_topology(&before, &command).await?,
        }
        let after = topology()?;
        let has_happened = matches!(command.applied_to(&after), Ok(None));
        Ok(rpc::ChangeReply { is_outdated: !has_happened, ..reply(&after) })
    }

    /// Waits until this server has a version of the topology.
    pub(super) async fn await_version(&self, version: u64) {
        let has_it =
            |view: &Option<Arc<View>>| view.as_ref().is_some_and(|view| view.topology.version >= version);
        let _ = timeout(SPREAD_TIMEOUT, self.views.subscribe().wait_for(has_it)).await;
    }

    /// Waits until all servers that are up have a version of the topology.
    pub(crate) async fn await_everywhere(&self, version: u64) {
        tokio::join!(self.await_version(version), self.await_others(version));
    }

    async fn await_others(&self, version: u64) {
        let (Some(view), Some(me)) = (self.views.current(), self.local.identity().server_id) else { return };
        let request = rpc::ChangeRequest {
            cluster_id: view.topology.cluster_id.clone(),
            from_server: me.0,
            change: Some(Change::AwaitVersion(version)),
        };
        let up = view
            .topology
            .servers
            .values()
            .filter(|server| server.id != me && self.peers.heard_within(server.id, DOWN_AFTER));
        let asking = up.map(|server| {
            self.peers.rpc().call(server.id, &server.peer_addr(), request.clone(), SPREAD_TIMEOUT)
        });
        futures::future::join_all(asking).await;
    }
}
