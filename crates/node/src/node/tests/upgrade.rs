//! Servers are upgraded one by one, and the cluster's level rises only when all of them know it.

use super::*;
use kvorum_cluster::{BASE_LEVEL, FEATURE_LEVEL, MetaRefusal, Transfer};
use kvorum_proto::admin::change_request::Change;

impl Town {
    /// A cluster whose servers all run the version of level 1.
    async fn of_level_1() -> Town {
        let mut town = Town::without_cluster().await;
        for server in 1..=3 {
            town.restart_with(server, Some(BASE_LEVEL)).await;
        }
        town.create(Durability::QuorumFsync, 1, 3).await;
        town.must_set(0).await;
        town
    }

    /// Starts a server again with the version of this level, or with the newest one.
    pub(super) async fn restart_with(&mut self, server: u64, level: Option<u16>) {
        self.kill(server);
        self.machines.get_mut(&server).unwrap().level = level;
        self.start(server).await;
        sleep(Duration::from_secs(3)).await;
    }

    async fn finish(&self) -> Result<u64, ControlError> {
        self.change(1, Change::Finish(rpc::FinishUpgrade::default())).await
    }

    /// The levels of the topology, and of the shard on each of these servers.
    fn levels(&self, servers: &[u64]) -> BTreeSet<u16> {
        servers
            .iter()
            .map(|&server| self.shard(server).unwrap().level())
            .chain([self.topology().level])
            .collect()
    }
}

#[tokio::test(start_paused = true)]
async fn the_level_rises_only_when_an_operator_finishes_and_all_servers_report_it() {
    let mut town = Town::of_level_1().await;
    assert_eq!(town.node(1).upgrade_notice(), None);
    town.restart_with(1, None).await;
    town.restart_with(2, None).await;
    assert!(town.node(1).upgrade_notice().unwrap().ends_with("server 3 has not reported it yet"));
    assert!(town.finish().await.unwrap_err().to_string().contains("server 3 runs version"));

    town.restart_with(3, None).await;
    assert!(town.node(1).upgrade_notice().unwrap().contains("is ready to be finished"));
    town.kill(3);
    sleep(Duration::from_secs(3)).await;
    assert!(
        town.finish().await.unwrap_err().to_string().contains("server 3 does not report its version"),
        "it may go back"
    );
    town.restart_with(3, Some(BASE_LEVEL)).await;
    town.must_set(1).await;
    town.restart_with(3, None).await;
    assert_eq!(town.levels(&[1, 2, 3]), [BASE_LEVEL].into());

    town.finish().await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(town.levels(&[1, 2, 3]), [FEATURE_LEVEL].into(), "without a write of a client");
    assert_eq!(town.node(1).upgrade_notice(), None);
    town.finish().await.expect("it can be repeated");
    town.restart_with(2, None).await;
    assert_eq!(
        (town.node(2).0.greetings.active_level(), town.get(1).await),
        (FEATURE_LEVEL, "value:1".to_owned())
    );
}

#[tokio::test(start_paused = true)]
async fn a_cluster_of_two_later_versions_rises_to_the_level_of_the_older_one() {
    let mut town = Town::of_level_1().await;
    town.restart_with(1, None).await;
    town.restart_with(2, None).await;
    town.restart_with(3, Some(2)).await;
    town.finish().await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(town.levels(&[1, 2, 3]), [2].into());
    assert!(town.finish().await.unwrap_err().to_string().contains("server 3 runs version"));

    town.restart_with(3, None).await;
    town.finish().await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(town.levels(&[1, 2, 3]), [FEATURE_LEVEL].into());
    assert_eq!(town.get(0).await, "value:0");
}

#[tokio::test(start_paused = true)]
async fn a_finish_that_loses_a_race_with_a_slot_migration_is_rejected_before_it_reaches_the_log() {
    let mut town = Town::without_cluster().await;
    town.restart_with(3, Some(2)).await;
    town.create(Durability::QuorumFsync, 2, 3).await;
    town.must_set(0).await;
    town.restart_with(3, None).await;
    let leader = eventually("a meta leader", || (1..=3).find(|n| town.node(*n).leads_meta_group())).await;
    let transfer = Transfer {
        slots: town.topology().shard(ShardId(0)).unwrap().slots.clone(),
        source: ShardId(0),
        target: ShardId(1),
    };
    let migration =
        MetaCommand::MoveSlots { transfers: vec![transfer], bandwidth: 1, may_evict: false, leaving: None };
    // The migration starts while the leader asks the servers for their versions.
    let (finished, started) = tokio::join!(
        town.change(leader, Change::Finish(rpc::FinishUpgrade::default())),
        town.change(leader, Change::Reshard(serde_json::to_vec(&migration).unwrap().into())),
    );
    started.unwrap();
    assert_eq!(finished.unwrap_err().to_string(), MetaRefusal::MigrationInProgress.to_string());
    assert_eq!(town.topology().level, 2);
}

#[tokio::test(start_paused = true)]
async fn a_server_that_missed_the_finish_and_went_back_is_refused_until_it_is_upgraded() {
    let mut town = Town::of_level_1().await;
    for server in 1..=3 {
        town.restart_with(server, None).await;
    }
    town.kill(3);
    sleep(Duration::from_secs(3)).await;
    // Server 3 had reported the level just before it ended.
    let raise = MetaCommand::RaiseLevel { level: FEATURE_LEVEL, servers: [1, 2, 3].map(ServerId).into() };
    let leads = |server: &u64| town.node(*server).0.shards.meta_group().unwrap().status().borrow().ready;
    let (node, environment) = town.process([1, 2].into_iter().find(leads).unwrap());
    let topology = town.topology();
    environment
        .spawn(async move { node.0.changes.change_topology(&topology, &raise).await })
        .await
        .unwrap()
        .unwrap();
    town.restart_with(3, Some(BASE_LEVEL)).await;
    town.must_set(1).await;
    assert_eq!(town.node(3).0.greetings.active_level(), BASE_LEVEL, "it gets no entry");
    assert!(!town.topology().server(ServerId(3)).unwrap().up);
    let greeting = rpc::Greeting::default();
    let refused =
        town.node(1).0.greetings.check_version(ServerId(3), Some(&greeting)).unwrap_err().to_string();
    assert!(
        refused.starts_with("server 3 runs version 0.1.0 (b194e70), which is incompatible with version 0."),
        "{refused}"
    );

    town.restart_with(3, None).await;
    assert_eq!(town.levels(&[1, 2, 3]), [FEATURE_LEVEL].into());
    assert_eq!(town.replica(3), Some(3), "its replica was not replaced");
}

#[tokio::test(start_paused = true)]
async fn the_first_release_is_refused_at_every_level() {
    let town = Town::of_level_1().await;
    let refused = town.node(1).0.greetings.check_version(ServerId(2), None).unwrap_err().to_string();
    assert!(refused.contains("0.1.0 (ae6f4dd)") && refused.contains("kvorum migrate"), "{refused}");
    town.node(1)
        .0
        .greetings
        .check_version(ServerId(2), Some(&rpc::Greeting::default()))
        .expect("the release of level 1");
}
