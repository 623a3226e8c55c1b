use super::rebalance::leads;
use super::*;
use crate::{Create, Durability, FEATURE_LEVEL, MetaMachine, Mode, NewServer, ObservedGroups};
use proptest::prelude::*;

const ANYWHERE: Fits<'_> = &|_, _, _| true;

fn due(topology: &Topology, at_a_time: usize) -> Vec<Step> {
    super::due(topology, at_a_time, ANYWHERE)
}

fn host(server: u64) -> String {
    format!("10.0.0.{server}")
}

fn created(servers: u64, shards: u16, replicas: u16) -> Topology {
    created_in(&"-".repeat(usize::try_from(servers).unwrap()), shards, replicas)
}

/// Each letter is the zone of a server, and `-` stands for none.
fn created_in(zones: &str, shards: u16, replicas: u16) -> Topology {
    created_at(FEATURE_LEVEL, zones, shards, replicas)
}

fn created_at(level: u16, zones: &str, shards: u16, replicas: u16) -> Topology {
    let servers = (1..).zip(zones.chars()).map(|(id, zone)| NewServer {
        id: ServerId(id),
        host: host(id),
        base_port: 7100,
        peer: None,
        zone: (zone != '-').then(|| zone.to_string()),
    });
    let create = MetaCommand::Create(Create {
        level,
        cluster_id: "test".to_owned(),
        mode: Mode::Cluster,
        durability: Durability::QuorumFsync,
        databases: 1,
        shards,
        replicas,
        hash_seed: [7; 16],
        id_seed: 42,
        servers: servers.collect(),
    });
    let mut meta = MetaMachine::new();
    meta.apply(0, &create.encode()).unwrap();
    (*meta.topology().unwrap()).clone()
}

fn after(topology: &Topology, command: &MetaCommand) -> Topology {
    // The command must survive its encoding in the log.
    assert_eq!(&MetaCommand::decode(&command.encode()).unwrap(), command);
    command
        .applied_to(topology)
        .unwrap_or_else(|refusal| panic!("{command:?}: {refusal}"))
        .unwrap_or(topology.clone())
}

fn joined(topology: &Topology, tenure: ServerState) -> Topology {
    let id = topology.last_server().0 + 1;
    let add = MetaCommand::AddServer {
        hex: format!("{id:040x}"),
        host: host(id),
        base_port: 7100,
        peer: None,
        tenure,
    };
    let topology = after(topology, &add);
    assert_eq!(after(&topology, &add), topology, "who is in already comes in once");
    after(&topology, &MetaCommand::ServerUp { server: ServerId(id), up: true })
}

fn with_tenure(topology: &Topology, server: u64, tenure: ServerState) -> Topology {
    after(topology, &MetaCommand::SetTenure { server: ServerId(server), tenure })
}

fn down(topology: &Topology, server: u64) -> Topology {
    after(topology, &MetaCommand::ServerUp { server: ServerId(server), up: false })
}

/// Completes what happens to each shard between two steps: joining replicas arrive, and then leaving ones leave.
fn settled(mut topology: Topology) -> Topology {
    loop {
        let next = topology.all_replicas().find_map(|(shard, replica)| match replica.stage {
            Stage::Joining | Stage::Incoming => {
                Some(MetaCommand::ReplicaJoined { shard: shard.id, replica: replica.id })
            }
            Stage::Outgoing | Stage::Founder | Stage::Member => None,
        });
        let next = next.or_else(|| {
            topology.all_replicas().find_map(|(shard, replica)| {
                (replica.stage == Stage::Outgoing)
                    .then_some(MetaCommand::ReplicaLeft { shard: shard.id, replica: replica.id })
            })
        });
        match next {
            Some(command) => topology = after(&topology, &command),
            None => return topology,
        }
    }
}

/// Takes step after step until none is due. Returns the topology and the steps.
fn driven(mut topology: Topology) -> (Topology, Vec<Step>) {
    let mut steps = Vec::new();
    loop {
        let due = due(&topology, 2);
        // Every due step is possible, not only the first.
        for step in &due {
            after(&topology, &step.command(topology.version << 8));
        }
        let Some(&step) = due.first() else { return (topology, steps) };
        topology = settled(after(&topology, &step.command(topology.version << 8)));
        steps.push(step);
        assert!(steps.len() < 2000, "it does not end: {:?}", &steps[1990..]);
    }
}

/// The steps that come before the first one of rebalancing.
fn repairs(mut topology: Topology) -> Vec<Step> {
    let mut steps = Vec::new();
    while let Some(&step) = due(&topology, 2).first()
        && Some(step) != rebalance::next_step(&topology, &Load::of(&topology, ANYWHERE))
    {
        topology = settled(after(&topology, &step.command(topology.version << 8)));
        steps.push(step);
    }
    steps
}

fn spread(counts: impl Iterator<Item = usize> + Clone) -> usize {
    counts.clone().max().unwrap_or(0) - counts.min().unwrap_or(0)
}

fn assert_balanced(topology: &Topology) {
    let replicas = topology.load();
    assert!(spread(replicas.values().copied()) <= 1, "{replicas:?}");
    let leads = leads(topology);
    assert!(spread(leads.values().copied()) <= 1, "{leads:?}");
}

fn moves(steps: &[Step]) -> usize {
    let is_move = |step: &&Step| matches!(step, Step::Move { .. } | Step::Replace { .. } | Step::Add { .. });
    steps.iter().filter(is_move).count()
}

#[test]
fn a_fourth_server_gets_its_share_by_two_moves() {
    let (topology, steps) = driven(joined(&created(3, 3, 3), ServerState::Settling));
    assert_eq!(moves(&steps), 2, "{steps:?}");
    assert_balanced(&topology);
    assert_eq!(topology.server(ServerId(4)).unwrap().tenure, ServerState::Settled);
    assert_eq!(topology.replicas_on(ServerId(4)).count(), 2);
}

#[test]
fn a_closed_connection_leaves_nothing_behind() {
    let four = driven(joined(&created(3, 3, 3), ServerState::Settling)).0;
    assert_eq!(cannot_leave(&four, ServerId(1), false), None);
    let (topology, steps) = driven(with_tenure(&four, 1, ServerState::Leaving));
    assert_eq!(topology.server(ServerId(1)), None);
    assert!(topology.shards.iter().all(|shard| shard.replicas.len() == 3), "{topology:?}");
    assert!(moves(&steps) <= 3);
    assert_eq!(topology.last_server(), ServerId(4));
    // The highest id is not reused either.
    let (topology, _) = driven(with_tenure(&four, 4, ServerState::Leaving));
    assert_eq!((topology.servers.len(), topology.last_server()), (3, ServerId(4)));
    assert_eq!(joined(&topology, ServerState::Settled).last_server(), ServerId(5));
}

#[test]
fn a_replica_without_another_place_stays_unless_fewer_will_do() {
    let three = created(3, 3, 3);
    assert!(cannot_leave(&three, ServerId(1), false).unwrap().contains("shard 0 needs 3 replicas"));
    assert_eq!(cannot_leave(&three, ServerId(1), true), None);
    let (two, _) = driven(with_tenure(&three, 1, ServerState::LeavingWithFewer));
    assert!(
        two.servers.len() == 2 && two.shards.iter().all(|shard| shard.replicas.len() == 2 && shard.changed)
    );
    let (one, _) = driven(with_tenure(&two, 2, ServerState::LeavingWithFewer));
    assert!(one.servers.len() == 1 && one.shards.iter().all(|shard| shard.replicas.len() == 1));
    assert!(cannot_leave(&one, ServerId(3), true).unwrap().contains("last server"));
}

#[test]
fn two_do_not_leave_for_one_place() {
    let four = joined(&created(3, 3, 3), ServerState::Settled);
    assert_eq!(cannot_leave(&four, ServerId(1), false), None);
    let leaving = with_tenure(&four, 1, ServerState::Leaving);
    assert!(cannot_leave(&leaving, ServerId(2), false).is_some());
    // The second request was proposed before the first one was applied.
    let second = MetaCommand::SetTenure { server: ServerId(2), tenure: ServerState::Leaving };
    assert!(matches!(second.applied_to(&leaving), Err(crate::MetaRefusal::CannotLeave(ServerId(2), _))));
    assert_eq!(cannot_leave(&leaving, ServerId(1), false), None, "asked again");
    assert!(cannot_leave(&leaving, ServerId(4), false).is_some(), "it is the place");
}

#[test]
fn an_absent_server_is_replaced_where_there_is_room() {
    let away = |topology: &Topology| with_tenure(&down(topology, 2), 2, ServerState::Away);
    assert_eq!(due(&away(&created(3, 3, 3)), 2), [], "there is no other server");
    let four = joined(&created(3, 3, 3), ServerState::Settled);
    let (topology, steps) = driven(away(&four));
    assert_eq!((moves(&steps), steps.len()), (3, 3), "{steps:?}");
    assert_eq!(topology.replicas_on(ServerId(2)).count(), 0);
    assert!(topology.server(ServerId(2)).is_some());
    // The server is back, and can get replicas again.
    let back = after(&topology, &MetaCommand::ServerUp { server: ServerId(2), up: true });
    let (topology, _) = driven(with_tenure(&back, 2, ServerState::Settling));
    assert_balanced(&topology);
}

#[test]
fn a_lost_server_is_replaced_or_given_up() {
    let gone = |topology: &Topology| with_tenure(&down(topology, 2), 2, ServerState::Gone);
    assert_eq!(cannot_remove(&down(&created(3, 3, 3), 2), ServerId(2)), None);
    let (three, _) = driven(gone(&joined(&created(3, 3, 3), ServerState::Settled)));
    assert!(three.servers.len() == 3 && three.shards.iter().all(|shard| shard.replicas.len() == 3));
    let (two, _) = driven(gone(&created(3, 3, 3)));
    assert!(two.servers.len() == 2 && two.shards.iter().all(|shard| shard.replicas.len() == 2));
    assert!(cannot_remove(&down(&two, 1), ServerId(1)).unwrap().contains("would lose its majority"));
    let both = down(&down(&created(3, 3, 3), 1), 2);
    assert!(cannot_remove(&both, ServerId(2)).unwrap().contains("would lose its majority"));
}

#[test]
fn a_cluster_grows_from_one_server_to_three() {
    let mut topology = created(1, 3, 1);
    for _ in 0..2 {
        topology = driven(joined(&topology, ServerState::Settling)).0;
    }
    let (topology, steps) = driven(after(&topology, &MetaCommand::WantReplicas { replicas: 3 }));
    assert!(topology.shards.iter().all(|shard| shard.replicas.len() == 3), "{steps:?}");
    let (topology, _) = driven(after(&topology, &MetaCommand::WantReplicas { replicas: 1 }));
    assert!(topology.shards.iter().all(|shard| shard.replicas.len() == 1));
}

#[test]
fn a_replica_that_moves_keeps_the_place_of_the_old_one_until_it_has_arrived() {
    let topology = joined(&created(3, 1, 3), ServerState::Settled);
    let command =
        MetaCommand::MoveReplica { shard: ShardId(0), old: ReplicaId(1), server: ServerId(4), id_seed: 9 };
    let moving = after(&topology, &command);
    let stages = |topology: &Topology| {
        let replicas = topology.shards[0].replicas.iter();
        replicas.map(|replica| (replica.id.0, replica.server.0, replica.stage)).collect::<Vec<_>>()
    };
    use Stage::{Founder, Incoming, Member, Outgoing};
    assert_eq!(stages(&moving), [(4, 4, Incoming), (2, 2, Founder), (3, 3, Founder), (1, 1, Outgoing)]);
    assert_eq!(moving.shards[0].members().map(|replica| replica.id.0).collect::<Vec<_>>(), [4, 2, 3]);
    // No other step begins in this shard, and no step begins twice.
    assert_eq!(due(&moving, 2), []);
    assert!(command.applied_to(&moving).is_err());
    assert_eq!(stages(&settled(moving)), [(4, 4, Member), (2, 2, Founder), (3, 3, Founder)]);
}

#[test]
fn replicas_on_their_way_whose_servers_are_lost_are_not_waited_for() {
    let topology = joined(&joined(&created(3, 1, 3), ServerState::Settled), ServerState::Settled);
    let command =
        MetaCommand::MoveReplica { shard: ShardId(0), old: ReplicaId(1), server: ServerId(4), id_seed: 9 };
    let moving = after(&topology, &command);
    let incoming_lost = with_tenure(&down(&moving, 4), 4, ServerState::Away);
    let replaced = Step::Replace { shard: ShardId(0), old: ReplicaId(4), server: ServerId(5) };
    assert_eq!(due(&incoming_lost, 1), [replaced]);
    let again = after(&incoming_lost, &replaced.command(1));
    assert_eq!(again.shards[0].replicas[0].stage, Stage::Incoming);
    let outgoing_lost = with_tenure(&down(&moving, 1), 1, ServerState::Gone);
    assert_eq!(due(&outgoing_lost, 1)[0], Step::Drop { shard: ShardId(0), replica: ReplicaId(1) });
    assert_eq!(driven(outgoing_lost).0.shards[0].replicas.len(), 3);
}

#[test]
fn a_shard_without_a_copy_of_its_data_is_refused() {
    let topology = joined(&created(1, 1, 1), ServerState::Settled);
    let command =
        MetaCommand::MoveReplica { shard: ShardId(0), old: ReplicaId(1), server: ServerId(2), id_seed: 9 };
    let moving = after(&topology, &command);
    let refused = |topology: &Topology, command: MetaCommand| command.applied_to(topology).is_err();
    let (shard, replica) = (ShardId(0), ReplicaId(1));
    assert!(refused(&topology, MetaCommand::DropReplica { shard, replica }));
    assert!(refused(&topology, MetaCommand::RetireReplica { shard, replica }));
    assert!(refused(&moving, MetaCommand::DropReplica { shard, replica }));
    assert!(refused(&topology, MetaCommand::ReplicaLeft { shard, replica }));
    assert!(
        refused(&topology, MetaCommand::RemoveServer { server: ServerId(2) }),
        "it is not on its way out"
    );
    let leaving = with_tenure(&topology, 1, ServerState::Leaving);
    assert!(refused(&leaving, MetaCommand::RemoveServer { server: ServerId(1) }), "it has a replica");
}

#[test]
fn the_meta_group_has_an_odd_number_of_voters_that_stay() {
    let ids = |ids: &[u64]| ids.iter().map(|&id| ServerId(id)).collect::<BTreeSet<_>>();
    let three = created(3, 1, 3);
    assert_eq!(meta_voters(&three, &ids(&[1, 2, 3])), ids(&[1, 2, 3]));
    let four = joined(&three, ServerState::Settled);
    assert_eq!(meta_voters(&four, &ids(&[1, 2, 3])), ids(&[1, 2, 3]));
    let five = joined(&four, ServerState::Settled);
    assert_eq!(meta_voters(&five, &ids(&[1, 2, 3])), ids(&[1, 2, 3, 4, 5]));
    let seven = joined(&joined(&five, ServerState::Settled), ServerState::Settled);
    assert_eq!(meta_voters(&seven, &ids(&[2, 3, 5, 6, 7])), ids(&[2, 3, 5, 6, 7]));
    // A server that is down does not become a voter.
    assert_eq!(meta_voters(&down(&five, 5), &ids(&[1, 2, 3])), ids(&[1, 2, 3]));
    // A server that is down for a moment stays. A leaving server goes. A server that is away goes if another one can
    // replace it.
    assert_eq!(meta_voters(&down(&four, 1), &ids(&[1, 2, 3])), ids(&[1, 2, 3]));
    assert_eq!(meta_voters(&with_tenure(&four, 1, ServerState::Leaving), &ids(&[1, 2, 3])), ids(&[2, 3, 4]));
    assert_eq!(
        meta_voters(&with_tenure(&three, 1, ServerState::LeavingWithFewer), &ids(&[1, 2, 3])),
        ids(&[2, 3])
    );
    assert_eq!(meta_voters(&with_tenure(&four, 1, ServerState::Away), &ids(&[1, 2, 3])), ids(&[2, 3, 4]));
    assert_eq!(meta_voters(&with_tenure(&three, 1, ServerState::Away), &ids(&[1, 2, 3])), ids(&[1, 2, 3]));
    // An earlier version could make this many voters.
    assert_eq!(meta_voters(&created(4, 1, 3), &ids(&[1, 2, 3, 4])), ids(&[1, 2, 3]));
}

fn servers_of(topology: &Topology) -> Vec<u64> {
    topology.shards[0].replicas.iter().map(|replica| replica.server.0).collect()
}

fn first(servers: u64) -> BTreeSet<ServerId> {
    (1..=servers).map(ServerId).collect()
}

/// The causes of all shortages, when the first `voters` servers vote in the meta group.
fn causes(topology: &Topology, voters: u64, fits: Fits<'_>) -> Vec<ShortageCause> {
    let observed = ObservedGroups {
        unheard: &first(0),
        meta_voters: &[(1..=voters).collect()],
        voters: &|_| None,
        fits,
    };
    topology.shortages(&observed).iter().map(|shortage| shortage.cause).collect()
}

#[test]
fn dead_replicas_are_retired_first_even_if_a_living_one_was_chosen() {
    let fewer = after(&created(5, 1, 5), &MetaCommand::WantReplicas { replicas: 3 });
    let begun = after(&fewer, &due(&fewer, 2)[0].command(0));
    for topology in [fewer, begun] {
        assert_eq!(servers_of(&driven(down(&down(&topology, 1), 2)).0), [3, 4, 5]);
    }
}

#[test]
fn a_move_to_a_lost_server_is_undone() {
    for (replicas, tenure) in [(3, ServerState::Gone), (3, ServerState::Away), (1, ServerState::Gone)] {
        let before = joined(&created(replicas.into(), 1, replicas), ServerState::Settled);
        let step = Step::Move { shard: ShardId(0), old: ReplicaId(1), server: before.last_server() };
        let newcomer = before.last_server().0;
        let mut topology = with_tenure(&down(&after(&before, &step.command(9)), newcomer), newcomer, tenure);
        while let Some(step) = due(&topology, 2).first() {
            topology = after(&topology, &step.command(10));
        }
        assert_eq!(servers_of(&topology), servers_of(&before));
        assert!(is_quiet(&topology.shards[0]));
    }
}

#[test]
fn a_removed_server_that_returns_is_not_dropped_from_a_majority() {
    let returned = with_tenure(&created(3, 1, 3), 3, ServerState::Gone);
    assert_eq!(due(&down(&returned, 2), 2), []);
    assert_eq!(due(&returned, 2), [Step::Retire { shard: ShardId(0), replica: ReplicaId(3) }]);
}

#[test]
fn a_shortage_names_its_cause_until_the_replica_is_restored() {
    use ShortageCause::{NoCapacity, NoMajority, NoServer, Restoring, ServersDown};
    assert_eq!(causes(&created(1, 1, 1), 1, ANYWHERE), []);
    assert_eq!(causes(&created(3, 1, 1), 3, ANYWHERE), []);
    let degraded = down(&created(3, 1, 3), 3);
    assert_eq!(causes(&degraded, 3, ANYWHERE), [ServersDown, ServersDown]);
    assert_eq!(causes(&down(&degraded, 2), 3, ANYWHERE), [ServersDown, NoMajority]);
    let two = driven(with_tenure(&degraded, 3, ServerState::Gone)).0;
    assert_eq!(causes(&two, 2, ANYWHERE), [NoServer, NoServer]);
    assert_eq!(causes(&after(&two, &MetaCommand::WantReplicas { replicas: 2 }), 2, ANYWHERE), []);
    let three = joined(&two, ServerState::Settled);
    assert_eq!(causes(&three, 2, &|_, _, _| false), [NoCapacity, Restoring]);
    assert_eq!(causes(&three, 2, ANYWHERE), [Restoring, Restoring]);
    assert_eq!(servers_of(&driven(three).0), [1, 2, 4]);
}

#[test]
fn only_a_default_replica_count_grows_with_the_cluster() {
    let chosen_later = after(&created(1, 1, 0), &MetaCommand::WantReplicas { replicas: 1 });
    for (one, replicas) in [(created(1, 1, 0), 3), (created(1, 1, 1), 1), (chosen_later, 1)] {
        let two = driven(joined(&one, ServerState::Settling)).0;
        assert_eq!(two.present_replicas(), 1);
        assert_eq!(driven(joined(&two, ServerState::Settling)).0.present_replicas(), replicas);
    }
}

#[test]
fn a_leave_needs_living_majorities_and_capacity_for_all_replicas() {
    let leave = |topology: &Topology, with_fewer, fits: Fits<'_>| {
        check_leave(topology, ServerId(1), with_fewer, &first(3), fits)
    };
    let three = created(3, 2, 3);
    assert_eq!(leave(&down(&three, 3), true, ANYWHERE), Err(LeaveError::MetaMajority));
    let four = joined(&three, ServerState::Settled);
    assert_eq!(leave(&down(&four, 3), false, ANYWHERE), Ok(()));
    let one_each: Fits<'_> = &|topology, server, _| topology.replicas_on(server).next().is_none();
    assert_eq!(leave(&four, false, one_each), Err(LeaveError::NoCapacity(ShardId(1))));
    assert_eq!(leave(&four, true, one_each), Ok(()));
    assert_eq!(leave(&down(&four, 3), true, one_each), Err(LeaveError::ShardMajority(ShardId(1))));
}

#[test]
fn the_meta_group_keeps_three_living_voters() {
    let away = |topology: &Topology, server| with_tenure(&down(topology, server), server, ServerState::Away);
    assert_eq!(meta_voters(&away(&away(&created(5, 1, 3), 4), 5), &first(5)), first(3));
    assert_eq!(meta_voters(&down(&away(&created(5, 1, 3), 5), 1), &first(5)), &first(4) - &first(1));
    let waiting = away(&with_tenure(&created(4, 1, 3), 1, ServerState::Leaving), 4);
    assert_eq!(meta_voters(&waiting, &(&first(4) - &first(1))), first(3));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(kvorum_testkit::repetitions(48, 256)))]

    /// Servers join, leave and are lost in any order. Every step is possible, the steps come to an end and move few
    /// replicas, and the cluster is balanced if that was asked for.
    #[test]
    fn invariant_the_cluster_settles(
        servers in 1u64..6,
        shards in 1u16..20,
        replicas in 1u16..4,
        events in prop::collection::vec((0u8..6, 0usize..8), 1..8),
    ) {
        let replicas = replicas.min(u16::try_from(servers).unwrap());
        let mut topology = created(servers, shards, replicas);
        for (event, which) in events {
            let ids: Vec<ServerId> = topology.servers.keys().copied().collect();
            let server = ids[which % ids.len()];
            let held = topology.replicas_on(server).count();
            let (next, steps) = match event {
                0 | 1 => {
                    let (next, steps) = driven(joined(&topology, ServerState::Settling));
                    assert_balanced(&next);
                    let all = next.all_replicas().count();
                    prop_assert!(moves(&steps) <= all, "{steps:?}");
                    (next, steps)
                }
                2 => {
                    let fewer = which % 2 == 0;
                    if cannot_leave(&topology, server, fewer).is_some() {
                        continue;
                    }
                    let tenure = if fewer { ServerState::LeavingWithFewer } else { ServerState::Leaving };
                    let leaving = with_tenure(&topology, server.0, tenure);
                    prop_assert!(moves(&repairs(leaving.clone())) <= held);
                    let (next, steps) = driven(leaving);
                    prop_assert!(next.server(server).is_none(), "{steps:?}");
                    (next, steps)
                }
                3 => {
                    let fallen = down(&topology, server.0);
                    if cannot_remove(&fallen, server).is_some() || ids.len() == 1 {
                        continue;
                    }
                    let gone = with_tenure(&fallen, server.0, ServerState::Gone);
                    prop_assert!(moves(&repairs(gone.clone())) <= held);
                    let (next, steps) = driven(gone);
                    prop_assert!(next.server(server).is_none(), "{steps:?}");
                    (next, steps)
                }
                4 => {
                    let fallen = with_tenure(&down(&topology, server.0), server.0, ServerState::Away);
                    if cannot_remove(&fallen, server).is_some() {
                        continue;
                    }
                    let needed = repairs(fallen.clone());
                    prop_assert_eq!(moves(&needed), needed.len());
                    let (next, steps) = driven(fallen);
                    let back = after(&next, &MetaCommand::ServerUp { server, up: true });
                    (driven(with_tenure(&back, server.0, ServerState::Settled)).0, steps)
                }
                _ => {
                    let all = topology.servers.keys().fold(topology.clone(), |topology, server| {
                        with_tenure(&topology, server.0, ServerState::Settling)
                    });
                    let (next, steps) = driven(all);
                    assert_balanced(&next);
                    (next, steps)
                }
            };
            prop_assert_eq!(&due(&next, 2), &[]);
            prop_assert!(steps.len() <= 6 * (next.all_replicas().count() + usize::from(shards) + 8));
            topology = next;
        }
    }
}

fn with_zones(topology: &Topology, zones: &str) -> Topology {
    let servers = topology.servers.values().zip(zones.chars());
    let servers = servers.map(|(server, zone)| {
        (server.id, crate::Location { zone: Some(zone.to_string()), ..server.location() })
    });
    after(topology, &MetaCommand::Relocate { servers: servers.collect() })
}

fn crowded_shards(topology: &Topology) -> usize {
    topology
        .shards
        .iter()
        .filter_map(|shard| topology.crowded_zone(shard.members().map(|replica| replica.server)))
        .count()
}

#[test]
fn no_zone_has_a_majority_at_the_creation_or_after_zones_are_set() {
    for zones in ["aabbcc", "abcabc", "aaabbbccc", "aaaabc", "aabbccdd"] {
        for shards in [1, 3, 7] {
            let new = created_in(zones, shards, 3);
            assert_eq!((crowded_shards(&new), repairs(new.clone())), (0, Vec::new()), "{zones}");
            assert_eq!(crowded_shards(&driven(new).0), 0, "{zones}");
            let later = driven(with_zones(&created(zones.len() as u64, shards, 3), zones)).0;
            assert_eq!(crowded_shards(&later), 0, "{zones}");
        }
    }
    assert_balanced(&created_in("aabbcc", 6, 3));
    assert_eq!(crowded_shards(&created_in("aaabbbccc", 4, 5)), 0);
    let two = created_in("aabb", 3, 3);
    assert_eq!((crowded_shards(&two), due(&two, 2)), (3, Vec::new()), "no move helps with two zones");
}

#[test]
fn servers_that_join_leave_and_return_keep_the_zones_apart() {
    let topology = joined(&created_in("aabbcc", 6, 3), ServerState::Settling);
    let topology = driven(with_zones(&topology, "aabbcca")).0;
    assert_eq!((crowded_shards(&topology), topology.replicas_on(ServerId(7)).count()), (0, 2));
    let topology = driven(with_tenure(&topology, 3, ServerState::Leaving)).0;
    assert_eq!((crowded_shards(&topology), topology.replicas_on(ServerId(4)).count()), (0, 6));
    let without_b = driven(with_tenure(&down(&topology, 4), 4, ServerState::Away)).0;
    assert_eq!(crowded_shards(&without_b), 6);
    let back = after(&without_b, &MetaCommand::ServerUp { server: ServerId(4), up: true });
    assert_eq!(crowded_shards(&driven(with_tenure(&back, 4, ServerState::Settled)).0), 0);
}

#[test]
fn no_zone_has_a_majority_of_the_meta_group() {
    for (zones, count, is_crowded) in
        [("aaabbc", 5, false), ("aaabc", 3, false), ("aabc", 3, false), ("aaabbb", 5, true)]
    {
        let topology = created_in(zones, 1, 3);
        let voters = meta_voters(&topology, &topology.servers.keys().copied().collect());
        assert_eq!(
            (voters.len(), topology.crowded_zone(voters.iter().copied()).is_some()),
            (count, is_crowded),
            "{zones}"
        );
        assert_eq!(meta_voters(&topology, &voters), voters);
    }
}

#[test]
fn servers_swap_their_addresses_in_one_entry() {
    let topology = created(2, 1, 2);
    let [one, two] = [1, 2].map(|id| topology.servers[&ServerId(id)].location());
    let mut servers = BTreeMap::from([(ServerId(1), two.clone())]);
    assert!(MetaCommand::Relocate { servers: servers.clone() }.applied_to(&topology).is_err());
    servers.insert(ServerId(2), one);
    assert_eq!(after(&topology, &MetaCommand::Relocate { servers }).servers[&ServerId(1)].location(), two);
}

fn upgraded(topology: &Topology) -> Topology {
    after(
        topology,
        &MetaCommand::RaiseLevel { level: 4, servers: topology.servers.keys().copied().collect() },
    )
}

/// The server stays down until its replicas are replaced, and then returns.
fn returned(topology: &Topology, server: u64) -> Topology {
    let replaced = driven(with_tenure(&down(topology, server), server, ServerState::Away)).0;
    let back = after(&replaced, &MetaCommand::ServerUp { server: ServerId(server), up: true });
    driven(with_tenure(&back, server, ServerState::Settled)).0
}

#[test]
fn placement_becomes_even_after_a_return_and_after_growth() {
    assert_balanced(&returned(&created(4, 4, 3), 4));
    let mut topology = created_in("abcabc", 3, 3);
    for seed in 1..=9 {
        topology = driven(after(&topology, &topology.next_shard(seed, &[]).unwrap())).0;
        assert_balanced(&topology);
        assert_eq!(due(&down(&topology, 1), 2), []);
    }
}

#[test]
fn spares_and_chosen_leaders_stay_until_they_are_reset() {
    let mut old = joined(&created_at(3, "---", 6, 3), ServerState::Settled);
    let (shard, replica) = (ShardId(1), old.shards[1].replica_on(ServerId(1)).unwrap().id);
    let mut new = joined(&created(3, 6, 3), ServerState::Settled);
    old = upgraded(&after(&old, &MetaCommand::Prefer { shard, replica }));
    new = after(&new, &MetaCommand::ChooseLeader { shard, replica });
    assert_eq!(due(&old, 2), []);
    for topology in [old, new] {
        let grown = driven(joined(&topology, ServerState::Settling)).0;
        assert_eq!(grown.load()[&ServerId(4)], 0);
        assert_eq!(returned(&grown, 1).shards[1].replicas[0].server, ServerId(1));
        assert_balanced(&driven(after(&grown, &MetaCommand::ResetChoices)).0);
    }
}

#[test]
fn a_server_that_was_relieved_of_leading_stays_so_after_the_upgrade() {
    let old = created_at(3, "---", 4, 3);
    let replica = old.shards[2].replica_on(ServerId(2)).unwrap().id;
    let topology = upgraded(&after(&old, &MetaCommand::Prefer { shard: ShardId(2), replica }));
    assert_eq!(Vec::from_iter(leads(&driven(topology).0).into_values()), [2, 2, 0]);
}

#[test]
fn zone_tolerance_needs_three_zones_and_a_fitting_count() {
    for (zones, replicas, expected) in [
        ("a b c", 3, true),
        ("a a b b", 3, false),
        ("a b c", 2, false),
        ("a a b c", 4, false),
        ("a a b b c", 5, true),
        ("a - -", 3, true),
    ] {
        let zones = Vec::from_iter(zones.split(' ').map(|zone| (zone != "-").then_some(zone)));
        assert_eq!(crate::tolerates_zone_loss(&zones, replicas), expected, "{zones:?} {replicas}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn invariant_leaders_settle_in_their_zone(zones in "abc[abcd-]{0,4}", shards in 1..9_u16, lost in 1..4_u64) {
        let choice = MetaCommand::ChooseLeaderZone { zone: Some("a".to_owned()) };
        let topology = returned(&driven(after(&created_in(&zones, shards, 3), &choice)).0, lost);
        prop_assert!(topology.shards.iter().all(|shard| topology.zone_of(shard.replicas[0].server) == Some("a")));
        let in_zone = leads(&topology).into_iter().filter(|(server, _)| topology.zone_of(*server) == Some("a"));
        prop_assert!(spread(Vec::from_iter(in_zone.map(|(_, count)| count)).into_iter()) <= 1);
        prop_assert_eq!(crowded_shards(&topology), 0);
    }
}
