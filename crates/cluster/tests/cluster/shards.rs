//! Shards that are added and removed.

use crate::support::{after, growing, topology, with_next_shard, without_shard};
use kvorum_cluster::spread::{self, Step};
use kvorum_cluster::{
    Evidence, FailoverWatch, Leader, Leaders, MetaCommand, MetaRefusal, Mode, MoveEnd, MoveRefusal,
    NewServer, Picture, ReplicaId, ServerId, ServerState, ServingLeaders, ShardId, SlotSet, Stage, Successor,
    Topology, Transfer, View, describe,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

fn servers_of(topology: &Topology, shard: u16) -> Vec<u64> {
    topology.shard(ShardId(shard)).unwrap().replicas.iter().map(|replica| replica.server.0).collect()
}

/// A view in which the preferred leaders lead.
fn led(topology: &Topology) -> View {
    let mut leaders = Leaders::default();
    topology.shards.iter().for_each(|shard| _ = leaders.announce(shard.id, 1, shard.replicas[0].id));
    View {
        topology: Arc::new(topology.clone()),
        leaders,
        silent: BTreeSet::new(),
        outage: Default::default(),
    }
}

#[test]
fn a_new_shard_has_founders_and_no_slots_and_is_added_once() {
    let before = growing(3, 3);
    let command = before.next_shard(7, &[]).unwrap();
    assert_eq!(
        String::from_utf8(command.encode()).unwrap(),
        r#"{"format":2,"level":2,"command":{"add_shard":{"shard":3,"servers":[1,2,3],"id_seed":7}}}"#
    );
    let topology = after(&before, &command);
    let shard = topology.shard(ShardId(3)).unwrap();
    assert_eq!((shard.group, shard.slots.len(), shard.changed), (4, 0, false));
    let replicas: Vec<_> = shard.replicas.iter().map(|replica| (replica.id.0, replica.stage)).collect();
    assert_eq!(replicas, [(10, Stage::Founder), (11, Stage::Founder), (12, Stage::Founder)]);
    assert_eq!(command.applied_to(&topology), Ok(None));
    let rival = before.next_shard(8, &[]).unwrap();
    assert_eq!(rival.applied_to(&topology), Err(MetaRefusal::NotNextShard(ShardId(3))));
    assert_eq!(command.applied_to(&without_shard(&topology, 3)), Err(MetaRefusal::NotNextShard(ShardId(3))));
}

#[test]
fn invariant_new_shards_keep_replicas_and_preferred_leaders_even() {
    for servers in 1..=7 {
        let mut topology = growing(servers, 1);
        for _ in 0..30 {
            topology = with_next_shard(&topology);
            let spread = |count: &dyn Fn(ServerId) -> usize| {
                let counts = topology.servers.keys().map(|server| count(*server));
                counts.clone().max().unwrap() - counts.min().unwrap()
            };
            let leads =
                |server| topology.shards.iter().filter(|shard| shard.replicas[0].server == server).count();
            assert!(spread(&|server| topology.replicas_on(server).count()) <= 1, "{topology:?}");
            assert!(spread(&leads) <= 1, "{:?}", topology.layout());
        }
    }
}

#[test]
fn zones_come_before_an_even_load() {
    let mut layout = growing(5, 1).layout().clone();
    for (server, zone) in layout.servers.values_mut().zip(["a", "b", "c", "c", "c"]) {
        server.zone = Some(zone.to_owned());
    }
    assert_eq!(servers_of(&with_next_shard(&Topology::new(layout).unwrap()), 1), [4, 1, 2]);
}

#[test]
fn a_new_shard_has_the_wanted_replicas_on_servers_that_are_up_and_stay() {
    let down = |topology: &Topology, server| {
        after(topology, &MetaCommand::ServerUp { server: ServerId(server), up: false })
    };
    let all = growing(5, 1);
    let leaves = MetaCommand::SetTenure { server: ServerId(4), tenure: ServerState::Leaving };
    let fewer = down(&after(&all, &leaves), 5);
    assert_eq!(servers_of(&with_next_shard(&fewer), 1), [2, 1, 3]);
    assert_eq!(
        all.next_shard(1, &[]).unwrap().applied_to(&fewer),
        Err(MetaRefusal::TakesNoReplicas(ServerId(4)))
    );
    assert_eq!(down(&fewer, 1).next_shard(1, &[]), Err(MetaRefusal::FewServers { needed: 3, available: 2 }));
    for (replicas, gets) in [(1, 1), (5, 5), (7, 5)] {
        let topology = with_next_shard(&after(&all, &MetaCommand::WantReplicas { replicas }));
        assert_eq!(servers_of(&topology, 1).len(), gets);
    }
}

#[test]
fn clusters_that_get_no_shard() {
    let add = MetaCommand::AddShard { shard: ShardId(1), servers: vec![ServerId(1)], id_seed: 1 };
    let mut last = growing(3, 1).layout().clone();
    last.last_shard = u16::MAX;
    for (topology, refusal) in [
        (&*topology(3, 1, Mode::Standalone), MoveRefusal::Standalone.into()),
        (&*topology(3, 1, Mode::Cluster), MetaRefusal::FixedShards),
        (&growing(130, 4096), MetaRefusal::Shards(4097)),
        (&Topology::new(last).unwrap(), MetaRefusal::NoShardNumber),
    ] {
        assert_eq!(topology.next_shard(1, &[]), Err(refusal.clone()));
        assert_eq!(add.applied_to(topology), Err(refusal));
    }
}

#[test]
fn a_shard_is_removed_when_it_leaves_and_has_neither_slots_nor_a_move() {
    let (source, target) = (ShardId(1), ShardId(0));
    let remove = MetaCommand::RemoveShard { shard: source };
    let empty = with_next_shard(&growing(3, 1));
    let before = growing(3, 2);
    let transfers = vec![Transfer { slots: before.shards[1].slots.clone(), source, target }];
    let moving = after(
        &before,
        &MetaCommand::MoveSlots { transfers, bandwidth: 0, may_evict: false, leaving: Some(source) },
    );
    let cancelled = after(&moving, &MetaCommand::EndMove { id: 1, end: MoveEnd::Cancelled });
    // The slots are at the target, and the move has not ended.
    let arrived = moving.with_arrived(&BTreeSet::from([1])).unwrap();
    for topology in [&empty, &before, &moving, &cancelled, &arrived] {
        assert_eq!(remove.applied_to(topology), Err(MetaRefusal::NotDrained(source)));
        assert_eq!(spread::due(topology, 2, &|_, _, _| true), []);
    }
    let drained = after(&moving, &MetaCommand::EndMove { id: 1, end: MoveEnd::Finished });
    assert_eq!(spread::due(&drained, 2, &|_, _, _| true), [Step::RemoveShard(source)]);
    let removed = after(&drained, &Step::RemoveShard(source).command(0));
    assert!(removed.has_removed(source) && !removed.has_removed(target) && !removed.has_removed(ShardId(2)));
    assert_eq!(remove.applied_to(&removed), Ok(None));
    let unknown = MetaCommand::RemoveShard { shard: ShardId(2) };
    assert_eq!(unknown.applied_to(&removed), Err(MetaRefusal::UnknownShard(ShardId(2))));
}

#[test]
fn invariant_numbers_of_a_removed_shard_are_not_given_again() {
    let removed = without_shard(&growing(3, 3), 2);
    let removed: Topology = serde_json::from_str(&serde_json::to_string(&removed).unwrap()).unwrap();
    let topology = with_next_shard(&removed);
    let new = topology.shards.last().unwrap();
    assert_eq!((new.id, new.group, new.replicas[0].id), (ShardId(3), 4, ReplicaId(10)));
    let server = NewServer::at(ServerId(0), removed.servers[&ServerId(1)].location());
    let successor =
        Successor { cluster_id: "new".to_owned(), id_seed: 1, server, server_hex: "0".repeat(40), at_ms: 0 };
    let recovered = removed.succeeded_by(successor).unwrap();
    assert_eq!((recovered.last_shard(), recovered.shards[0].group), (ShardId(2), 4));
}

#[test]
fn an_added_shard_begins_without_slots_whatever_it_has_later() {
    let before = with_next_shard(&growing(3, 1));
    assert_eq!(before.shards[0].first_slots(), SlotSet::all());
    let topology = without_shard(&before, 0);
    assert_eq!(
        (&topology.shards[0].slots, topology.shards[0].first_slots()),
        (&SlotSet::all(), SlotSet::EMPTY)
    );
}

#[test]
fn a_shard_without_slots_is_an_empty_master() {
    let view = led(&with_next_shard(&growing(3, 3)));
    let master = &view.topology.shards[3].replicas[0];
    let line = format!("{} 127.0.0.1:7103@7198 master - 0 0 1 connected", master.node_id);
    assert!(describe::nodes(&view, ReplicaId(1), 0).lines().any(|shown| shown == line));
    let info = describe::info(&view, ReplicaId(1));
    for field in ["cluster_state:ok", "cluster_known_nodes:12", "cluster_size:3"] {
        assert!(info.lines().any(|line| line == field), "{info}");
    }
}

#[test]
fn a_new_shard_has_time_for_its_first_election_and_a_removed_one_is_forgotten() {
    let (new, s) = (ShardId(1), Duration::from_secs);
    let topology = with_next_shard(&growing(3, 1));
    let mut serving = ServingLeaders::default();
    serving.follow(&topology, s(100));
    serving.follow(&topology, s(101));
    let view_at = |now| {
        let evidence = Evidence {
            me: ServerId(1),
            now,
            listening_since: s(0),
            servers: &BTreeMap::new(),
            heartbeats: &BTreeMap::new(),
            serving: &serving,
            silent_after: s(1),
            lost_after: s(2),
        };
        let leaders = Leaders::default();
        View { outage: evidence.evaluate(&topology, &leaders).outage, leaders, ..led(&topology) }
    };
    let state = |view: View| (view.is_founding(&topology.shards[1]), view.is_leaderless(new));
    assert_eq!([s(102), s(103)].map(view_at).map(state), [(true, false), (false, true)]);
    assert_eq!(state(led(&topology)), (false, false));

    let (removed, mut leaders) = (without_shard(&topology, 1), led(&topology).leaders);
    serving.tells(new, Leader { term: 1, replica: ReplicaId(4) }, s(104));
    serving.follow(&removed, s(104));
    leaders.follow(&removed);
    assert_eq!((serving.told().count(), leaders), (0, led(&removed).leaders));
}

#[test]
fn sentinel_monitors_each_shard_under_its_present_name() {
    let mut watch = FailoverWatch::default();
    let mut look = |topology: &Topology| {
        let picture = Picture {
            view: &led(topology),
            me: ServerId(1),
            suspects: &BTreeSet::new(),
            sentinels: &BTreeMap::new(),
        };
        let events =
            watch.look(picture).into_iter().filter(|event| !["+slave", "+sentinel"].contains(&event.name));
        events.map(|event| format!("{} {}", event.name, event.master)).collect::<Vec<_>>()
    };
    let one = growing(3, 1);
    let two = with_next_shard(&one);
    let three = with_next_shard(&two);
    assert_eq!(look(&one), ["+monitor mymaster"]);
    assert_eq!(look(&two), ["-monitor mymaster", "+monitor shard-0", "+monitor shard-1"]);
    assert_eq!(look(&three), ["+monitor shard-2"]);
    assert_eq!(look(&without_shard(&three, 0)), ["-monitor shard-0"]);
}
