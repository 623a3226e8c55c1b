//! Which shards should get another leader, and which replica should lead them.

use crate::support::{replica, topology, view, with_down};
use kvorum_cluster::{Layout, Leaders, Mode, ServerId, ShardId, Stage, Topology, View};
use proptest::prelude::*;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Three shards on three servers. `servers` are the servers of their leaders; 0 for no leader.
fn led_by(servers: [u64; 3], change: impl Fn(&mut Layout)) -> View {
    let mut layout = view().topology.layout().clone();
    change(&mut layout);
    let mut view =
        View { topology: Arc::new(Topology::new(layout).unwrap()), leaders: Leaders::default(), ..view() };
    for (shard, server) in (0..).zip(servers).filter(|(_, server)| *server > 0) {
        let leader = replica(&view, shard, server);
        view.leaders.announce(ShardId(shard), 1, leader);
    }
    view
}

/// The shard that its preferred leader should lead instead of the current leader, and the preferred leader's server.
fn out_of_place(servers: [u64; 3], change: impl Fn(&mut Layout)) -> Option<(u16, u64)> {
    led_by(servers, change).out_of_place().map(|(shard, preferred)| (shard.id.0, preferred.server.0))
}

#[test]
fn a_leadership_is_out_of_place_only_while_all_is_well() {
    assert_eq!(out_of_place([1, 2, 3], |_| ()), None);
    assert_eq!(out_of_place([1, 3, 1], |_| ()), Some((1, 2)), "the first of them");
    assert_eq!(out_of_place([1, 3, 0], |_| ()), None, "a shard has no leader");
    let down = |layout: &mut Layout| layout.servers.get_mut(&ServerId(3)).unwrap().up = false;
    assert_eq!(out_of_place([1, 3, 1], down), None);
    for stage in [Stage::Joining, Stage::Incoming, Stage::Outgoing] {
        let on_its_way = |layout: &mut Layout| layout.shards[0].replicas[2].stage = stage;
        assert_eq!(out_of_place([1, 3, 1], on_its_way), None, "{stage:?}");
    }
    let empty = |layout: &mut Layout| {
        let mut server = layout.servers[&ServerId(3)].clone();
        (server.id, server.base_port, server.up) = (ServerId(9), 9000, false);
        layout.servers.insert(server.id, server);
    };
    assert_eq!(out_of_place([1, 3, 1], empty), Some((1, 2)), "a server without replicas is no trouble");
}

/// The shard whose leadership server `me` should transfer while server `missing` is down, and the server that should
/// get it. The replicas of server `lags` lag behind.
fn surplus(view: &View, me: u64, missing: u64, lags: u64) -> Option<(u16, u64)> {
    let view = View { topology: with_down(view, &[missing]).topology, ..view.clone() };
    let fit = |_: &_, replica: &kvorum_cluster::Replica| replica.server.0 != lags;
    let found = view.surplus(ServerId(me), &[ServerId(missing)].into(), fit);
    found.map(|(shard, to)| (shard.id.0, to.server.0))
}

#[test]
fn a_server_that_leads_everything_after_a_failure_hands_some_over() {
    let all = led_by([1, 1, 1], |_| ());
    assert_eq!(surplus(&all, 1, 2, 0), Some((1, 3)), "shard 0 stays with its preferred leader");
    assert_eq!(surplus(&all, 3, 2, 0), None, "it leads nothing");
    assert_eq!(surplus(&all, 1, 2, 3), None, "a replica that lags does not take over");
    assert_eq!(surplus(&led_by([1, 3, 1], |_| ()), 1, 2, 0), None, "two and one is even");
    assert_eq!(surplus(&led_by([1, 1, 0], |_| ()), 1, 2, 0), None, "shard 2 elects a leader");
    let mut without_majority = led_by([1, 1, 0], |_| ());
    without_majority.outage.shards.insert(ShardId(2));
    assert_eq!(surplus(&without_majority, 1, 2, 0), Some((1, 3)), "shard 2 will not elect one soon");
}

#[test]
fn the_choice_of_an_operator_is_left_alone() {
    let all = led_by([1, 1, 1], |_| ());
    assert!(all.surplus(ServerId(1), &BTreeSet::new(), |_, _| true).is_none(), "no server is missing");
    let all_prefer_one = |layout: &mut Layout| {
        for shard in &mut layout.shards {
            let at = shard.replicas.iter().position(|replica| replica.server == ServerId(1)).unwrap();
            shard.replicas.swap(0, at);
        }
    };
    assert_eq!(surplus(&led_by([1, 1, 1], all_prefer_one), 1, 3, 0), None);
}

proptest! {
    /// Whichever replicas lead and whichever servers are down, after a few transfers the leaders stay.
    #[test]
    fn invariant_leaderships_settle(
        down in prop::collection::btree_set(1u64..=5, 1..3),
        leaders in prop::collection::vec(0usize..3, 12),
        turns in prop::collection::vec(1u64..=5, 100),
    ) {
        let empty = View { topology: topology(5, 12, Mode::Cluster), leaders: Leaders::default(), ..view() };
        let missing: BTreeSet<ServerId> = down.iter().copied().map(ServerId).collect();
        let mut view = with_down(&empty, &down.iter().copied().collect::<Vec<_>>());
        let shards = view.topology.shards.clone();
        for (shard, leader) in shards.iter().zip(leaders) {
            let there: Vec<_> = shard.replicas.iter().filter(|replica| view.is_up(replica)).collect();
            view.leaders.announce(shard.id, 1, there[leader % there.len()].id);
        }
        let mut moves = 0;
        // Servers take turns in any order, until no server has a leadership to transfer.
        let rest = (0..12).flat_map(|_| 1..=5);
        for server in turns.into_iter().chain(rest).map(ServerId).filter(|server| !missing.contains(server)) {
            let found = view.surplus(server, &missing, |_, _| true).map(|(shard, to)| (shard.id, to.id));
            if let Some((shard, to)) = found {
                moves += 1;
                view.leaders.announce(shard, 1 + moves, to);
            }
        }
        prop_assert!(moves <= 12, "{} moves", moves);
        for server in (1..=5).map(ServerId) {
            prop_assert!(view.surplus(server, &missing, |_, _| true).is_none(), "it does not end");
        }
    }
}
