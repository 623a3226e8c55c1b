//! Servers are upgraded one by one, and the cluster's level rises only when all of them know it.

use super::*;
use crate::{SessionError, SubmitError};
use kvorum_cluster::{FEATURE_LEVEL, MetaRefusal, OLDEST_SERVED_LEVEL, ServerState, Transfer};
use kvorum_keyspace::NullSink;
use kvorum_proto::admin::change_request::Change;

impl Town {
    /// A cluster whose servers all run the previous version.
    async fn of_the_previous_version() -> Town {
        let mut town = Town::without_cluster().await;
        for server in 1..=3 {
            town.restart_with(server, Some(OLDEST_SERVED_LEVEL)).await;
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

    /// Whether server 1 accepts a peer whose version knows this level, and which reports this active one.
    fn meets(&self, known: u16, active: u16) -> Result<(), String> {
        let build =
            rpc::Build { version: format!("0.{known}.0"), commit: "abc".to_owned(), level: known.into() };
        let greeting =
            rpc::Greeting { build: Some(build), active_level: active.into(), ..Default::default() };
        self.node(1).0.greetings.check_version(ServerId(9), &greeting).map_err(|error| error.to_string())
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
    let mut town = Town::of_the_previous_version().await;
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
    town.restart_with(3, Some(OLDEST_SERVED_LEVEL)).await;
    town.must_set(1).await;
    town.restart_with(3, None).await;
    assert_eq!(town.levels(&[1, 2, 3]), [OLDEST_SERVED_LEVEL].into());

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
async fn a_finish_that_loses_a_race_with_a_slot_migration_is_rejected_before_it_reaches_the_log() {
    let mut town = Town::without_cluster().await;
    town.restart_with(3, Some(OLDEST_SERVED_LEVEL)).await;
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
    assert_eq!(town.topology().level, OLDEST_SERVED_LEVEL);
}

#[tokio::test(start_paused = true)]
async fn a_server_that_missed_the_finish_and_went_back_is_refused_until_it_is_upgraded() {
    let mut town = Town::of_the_previous_version().await;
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
    town.restart_with(3, Some(OLDEST_SERVED_LEVEL)).await;
    town.must_set(1).await;
    assert_eq!(town.node(3).0.greetings.active_level(), OLDEST_SERVED_LEVEL, "it gets no entry");
    assert!(!town.topology().server(ServerId(3)).unwrap().up);
    let refused = town.meets(OLDEST_SERVED_LEVEL, 1).unwrap_err();
    assert!(
        refused.ends_with("the cluster is at level 5, so start it with Kvorum 0.5 or later"),
        "{refused}"
    );

    town.restart_with(3, None).await;
    assert_eq!(town.levels(&[1, 2, 3]), [FEATURE_LEVEL].into());
    assert_eq!(town.replica(3), Some(3), "its replica was not replaced");
}

#[tokio::test(start_paused = true)]
async fn versions_before_the_previous_one_are_refused_at_every_level() {
    let town = Town::without_cluster().await;
    assert_eq!(town.meets(4, 1), Ok(()), "both may found a cluster");
    assert!(town.meets(3, 1).unwrap_err().ends_with("start it with Kvorum 0.4 or later"));
    for known in [3, 4] {
        let refused = town.meets(known, 3).unwrap_err();
        assert!(
            refused.ends_with("stop all its servers, and start them with Kvorum 0.5 or later"),
            "{refused}"
        );
    }
    let unnamed = town.node(1).0.greetings.check_version(ServerId(2), &rpc::Greeting::default());
    assert!(unnamed.unwrap_err().to_string().starts_with("server 2 runs version 0.1 "));
}

#[tokio::test(start_paused = true)]
async fn an_old_level_rises_by_itself_once_all_servers_answer() {
    for level in 1..OLDEST_SERVED_LEVEL {
        let mut town = Town::without_cluster().await;
        town.create_at(level, Durability::QuorumFsync, 1, 3).await;
        town.kill(3);
        // Both exceed the default of `server-replace-after`. Simulating an hour takes minutes.
        sleep(Duration::from_secs(kvorum_testkit::by_stage(660, 3600))).await;
        assert_eq!(town.levels(&[1, 2]), [level].into());
        assert_eq!(town.topology().server(ServerId(3)).unwrap().tenure, ServerState::Settled);
        assert!(town.meets(4, 1).is_err());
        let reasons = [1, 2].map(|server| town.node(server).unready().join("; ")).concat();
        assert!(
            reasons.contains("serves no clients") && reasons.contains("server 3 does not answer"),
            "{reasons}"
        );
        let leader = town.shard(town.leader(&[1, 2]).await).unwrap();
        assert_eq!(leader.open_session(1, None, &[]).await.err(), Some(SessionError::NotLeader));
        let submitted = leader.submit(batch("SET a 1"), Box::new(NullSink)).await;
        assert!(matches!(submitted, Err(SubmitError::NotLeader(..))));

        town.start(3).await;
        town.must_set(0).await;
        sleep(Duration::from_secs(3)).await;
        assert_eq!(town.levels(&[1, 2, 3]), [OLDEST_SERVED_LEVEL].into());
        assert_eq!(town.node(1).unready(), [""; 0]);
    }
}
