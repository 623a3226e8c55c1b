//! Servers that have missed a change of users.

use super::*;
use crate::{ForwardError, ForwardedClient, RunsForwarded};
use kvorum_cluster::{StoredUser, UserChange};
use kvorum_replica::{Batch, ForwardedReplies, UsersError};

async fn add_user(node: &Node) {
    let to = Some(StoredUser { rules: Vec::new(), credentials_ms: 0 });
    node.change_users([("ann".to_owned(), UserChange { from: None, to })].into()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_partitioned_meta_leader_does_not_confirm_its_users() {
    let town = Town::new(Durability::QuorumFsync).await;
    let leader = meta_leader(&town).await;
    let stale = town.node(leader);
    town.isolate(leader);
    assert_eq!(stale.refresh_users().await, Err(UsersError::NoLeader));
    add_user(&town.node(leader % 3 + 1)).await;
    town.network.heal();
    assert_eq!(stale.refresh_users().await, Ok(()));
    assert!(stale.view().unwrap().topology.users.get("ann").is_some());
}

struct AcceptsAll;

impl RunsForwarded for AcceptsAll {
    fn run(
        &self,
        _: Shard,
        _: Batch,
        _: ForwardedClient,
    ) -> BoxFuture<'static, Result<ForwardedReplies, ForwardError>> {
        std::future::ready(Ok(ForwardedReplies { count: 1, ..Default::default() })).boxed()
    }
}

#[tokio::test(start_paused = true)]
async fn a_server_with_stale_users_forwards_no_write() {
    let town = Town::new(Durability::QuorumFsync).await;
    let meta = meta_leader(&town).await;
    let leader = town.leader(&[1, 2, 3]).await;
    let follower = (1..=3).find(|server| ![meta, leader].contains(server)).unwrap();
    town.node(leader).run_forwarded(Arc::new(AcceptsAll));
    town.network.drop_appends(meta, follower, 0);
    add_user(&town.node(meta)).await;
    let stale = town.node(follower);
    let forward =
        |line| stale.forward(SHARD, 0, ForwardedClient { protocol: 2, user: Vec::new() }, batch(line));
    forward("GET a").await.unwrap();
    assert!(matches!(forward("SET a b").await, Err(ForwardError::NotLeader(_))));
    town.network.heal();
    stale.refresh_users().await.unwrap();
    forward("SET a b").await.unwrap();
}
