//! The queue of moves in the topology, and the plans that fill it.

use crate::support::{after, growing, topology, with_next_shard};
use kvorum_cluster::plan::{Goal, cut, heavy, is_noise, pad, plan};
use kvorum_cluster::{
    IMPORT_MODE, MetaCommand, MetaRefusal, Mode, MoveEnd, MoveRefusal, ShardId, SlotSet, SplitMix64,
    Topology, Transfer,
};
use kvorum_keyspace::{SLOTS, Slot, home_slot};

fn slots(text: &str) -> SlotSet {
    text.parse().unwrap()
}

/// The command for these slots, sources and targets.
fn moves(transfers: &[(&str, u16, u16)], leaving: Option<u16>) -> MetaCommand {
    let transfer = |&(text, source, target): &(&str, u16, u16)| Transfer {
        slots: if text.is_empty() { SlotSet::EMPTY } else { slots(text) },
        source: ShardId(source),
        target: ShardId(target),
    };
    let transfers = transfers.iter().map(transfer).collect();
    MetaCommand::MoveSlots { transfers, bandwidth: 0, may_evict: false, leaving: leaving.map(ShardId) }
}

fn end(topology: &Topology, id: u64, end: MoveEnd) -> Topology {
    after(topology, &MetaCommand::EndMove { id, end })
}

fn running(topology: &Topology) -> Vec<u64> {
    topology.moves.running().map(|it| it.id).collect()
}

fn assert_refuses(topology: &Topology, command: &MetaCommand, why: MoveRefusal) {
    assert_eq!(command.applied_to(topology).err(), Some(MetaRefusal::Moves(why)));
}

#[test]
fn moves_that_are_refused() {
    // Each shard has 4096 slots. Shard 3 is leaving.
    let busy = after(&growing(3, 4), &moves(&[("0-9", 0, 1), ("12288-16383", 3, 2)], Some(3)));
    for (command, why) in [
        (moves(&[("10", 0, 4)], None), MoveRefusal::UnknownShard(ShardId(4))),
        (moves(&[("10", 4, 0)], None), MoveRefusal::UnknownShard(ShardId(4))),
        (moves(&[("10", 0, 0)], None), MoveRefusal::Nothing),
        (moves(&[("", 0, 1)], None), MoveRefusal::Nothing),
        (moves(&[("4095-4097", 0, 2)], None), MoveRefusal::NotOwner(ShardId(0), slots("4096-4097"))),
        (moves(&[("8-11", 0, 2)], None), MoveRefusal::Moving(slots("8-9"))),
        (moves(&[("20-21", 0, 1), ("21-22", 0, 2)], None), MoveRefusal::Moving(slots("21"))),
        (moves(&[("10", 0, 3)], None), MoveRefusal::Leaving(ShardId(3))),
        (moves(&[("11-4095", 0, 1)], Some(0)), MoveRefusal::KeepsSlots(ShardId(0))),
        (moves(&[("4096-8191", 1, 0)], Some(1)), MoveRefusal::KeepsSlots(ShardId(1))),
        (moves(&[("10", 0, 1); 8191], None), MoveRefusal::TooMany),
    ] {
        assert_refuses(&busy, &command, why);
    }
    let (one, mut importing) = (moves(&[("0", 0, 1)], None), busy.layout().clone());
    importing.settings.insert(IMPORT_MODE.to_owned(), 1.into());
    assert_refuses(&Topology::new(importing).unwrap(), &one, MoveRefusal::Importing);
    assert_refuses(&topology(1, 1, Mode::Standalone), &one, MoveRefusal::Standalone);
    assert_refuses(&growing(3, 1), &moves(&[], Some(0)), MoveRefusal::LastShard(ShardId(0)));
}

#[test]
fn moves_need_level_2() {
    let (old, one) = (topology(3, 2, Mode::Cluster), moves(&[("0", 0, 1)], None));
    assert_refuses(&old, &one, MoveRefusal::Level);
    let others =
        [MetaCommand::CancelMoves { source: None }, MetaCommand::EndMove { id: 1, end: MoveEnd::Finished }];
    assert!(others.iter().all(|command| command.applied_to(&old) == Ok(None)));
    assert!(others.iter().chain([&one]).all(|it| it.encode().starts_with(br#"{"format":2,"level":2,"#)));
}

#[test]
fn a_move_runs_when_no_earlier_one_names_one_of_its_shards() {
    let queue = [("0", 0, 1), ("4096", 1, 2), ("8192", 2, 3)];
    let queued = after(&growing(3, 4), &moves(&queue, None));
    assert_eq!(running(&queued), [1], "move 3 does not overtake move 2");
    assert_eq!(queued.moves.running_on(ShardId(2)), None);
    let next = end(&queued, 1, MoveEnd::Finished);
    assert_eq!(running(&next), [2]);
    assert_eq!((&next.shards[0].slots, &next.shards[1].slots), (&slots("1-4095"), &slots("0 4096-8191")));
    let last = end(&next, 2, MoveEnd::Failed("why".to_owned()));
    assert_eq!(last.shards, next.shards);
    assert_eq!(running(&after(&last, &moves(&[("0", 1, 0)], None))), [3, 4]);
    for id in [1, 2] {
        assert_eq!(MetaCommand::EndMove { id, end: MoveEnd::Finished }.applied_to(&last), Ok(None));
    }
}

#[test]
fn a_cancel_ends_the_moves_that_wait_and_leaves_the_others_to_their_sources() {
    let queue = [("0-9", 0, 1), ("10-4095", 0, 1), ("8192", 2, 3), ("8193", 2, 3)];
    let queued = after(&growing(3, 4), &moves(&queue, Some(0)));
    let left = |it: &Topology| it.moves.queue.iter().map(|it| (it.id, it.cancelled)).collect::<Vec<_>>();
    let listed = MetaCommand::CancelListedMoves { ids: [2, 3, 9].into() };
    assert_eq!(left(&after(&queued, &listed)), [(1, false), (3, true), (4, false)]);
    assert!(String::from_utf8_lossy(&listed.encode()).contains(r#""level":3,"#));
    let one = after(&queued, &MetaCommand::CancelMoves { source: Some(ShardId(0)) });
    assert_eq!(left(&one), [(1, true), (3, false), (4, false)]);
    assert_eq!(one.moves.end_of(2), Some(&MoveEnd::Cancelled));
    assert!(queued.shards[0].leaving && !one.shards[0].leaving);
    // The slots of the cancelled move may stay.
    assert_refuses(&one, &moves(&[("10-4095", 0, 1)], Some(0)), MoveRefusal::KeepsSlots(ShardId(0)));
    let all = after(&one, &MetaCommand::CancelMoves { source: None });
    assert_eq!(left(&all), [(1, true), (3, true)]);
    // The source of move 1 had released its slots.
    let ended = end(&end(&all, 1, MoveEnd::Finished), 3, MoveEnd::Cancelled);
    assert_eq!((&ended.shards[0].slots, &ended.shards[2].slots), (&slots("10-4095"), &slots("8192-12287")));
}

#[test]
fn a_failed_move_is_remembered_longer_than_finished_ones() {
    let mut topology = growing(3, 2);
    for id in 1..=100 {
        let outcome = if id == 2 { MoveEnd::Failed("why".to_owned()) } else { MoveEnd::Finished };
        topology = end(&after(&topology, &moves(&[(&id.to_string(), 0, 1)], None)), id, outcome);
    }
    let ids: Vec<u64> = topology.moves.ended.iter().map(|it| it.id).collect();
    assert_eq!(ids, Vec::from_iter([2].into_iter().chain(38..=100)));
}

/// The topology after a plan. The queue refuses a plan in which a slot moves twice, or stays in a shard that is to be empty.
fn planned(topology: &Topology, weights: &[u64], goal: Goal<'_>) -> (Topology, Vec<Transfer>) {
    let transfers = plan(topology, weights, goal);
    let leaving = if let Goal::Empty(id) = goal { Some(id) } else { None };
    let command =
        MetaCommand::MoveSlots { transfers: transfers.clone(), bandwidth: 0, may_evict: false, leaving };
    let queued = command.applied_to(topology).unwrap().unwrap_or_else(|| topology.clone());
    let ids: Vec<u64> = queued.moves.queue.iter().map(|it| it.id).collect();
    (ids.into_iter().fold(queued, |topology, id| end(&topology, id, MoveEnd::Finished)), transfers)
}

/// Asserts that the shards that stay differ from their mean weight by at most so many percent.
fn assert_even(topology: &Topology, weights: &[u64], percent: u64) {
    let staying = topology.shards.iter().filter(|shard| !shard.leaving);
    let loads: Vec<u64> = staying.map(|it| it.slots.iter().map(|slot| weights[slot.index()]).sum()).collect();
    let mean = loads.iter().sum::<u64>() / loads.len() as u64;
    assert!(loads.iter().all(|load| load.abs_diff(mean) <= mean * percent / 100), "{loads:?}");
}

fn weights(mut weight: impl FnMut(u16) -> u64) -> Vec<u64> {
    (0..SLOTS).map(&mut weight).collect()
}

#[test]
fn invariant_a_plan_evens_out_the_shards_and_leaves_nothing_for_a_second_one() {
    for shards in 2..=8 {
        let mut random = SplitMix64::new(shards.into());
        let weights = weights(|slot| random.draw() % 1000 * if slot < 3000 { 3 } else { 1 });
        let before = with_next_shard(&growing(3, shards));
        let (even, transfers) = planned(&before, &weights, Goal::Even);
        assert_even(&even, &weights, 5);
        let weight = |slots: &SlotSet| slots.iter().map(|slot| weights[slot.index()]).sum::<u64>();
        let mean = weight(&SlotSet::all()) / u64::from(shards + 1);
        let excess: u64 = before.shards.iter().map(|shard| weight(&shard.slots).saturating_sub(mean)).sum();
        let moved: u64 = transfers.iter().map(|it| weight(&it.slots)).sum();
        assert!(moved <= excess + excess / 20, "{moved} moves, and {excess} would do");
        assert_eq!(plan(&even, &weights, Goal::Even), []);
    }
}

#[test]
fn nearly_even_shards_stay_as_they_are() {
    let is_planned = |extra: u64| {
        let weights = weights(|slot| if slot < 8192 { 1000 + extra } else { 1000 });
        !plan(&growing(3, 2), &weights, Goal::Even).is_empty()
    };
    assert_eq!([30, 60].map(is_planned), [false, true]);
}

#[test]
fn a_new_shard_gets_its_share_as_one_range_of_each_other_shard() {
    let (before, goal) = (with_next_shard(&growing(3, 3)), Goal::Fill(&[ShardId(3)]));
    let (filled, transfers) = planned(&before, &weights(|_| 0), goal);
    assert_eq!(filled.shards.iter().map(|shard| shard.slots.len()).collect::<Vec<_>>(), [4096; 4]);
    assert_eq!(transfers.iter().map(|it| it.slots.ranges().count()).collect::<Vec<_>>(), [1; 3]);
    let (_, transfers) = planned(&before, &weights(|slot| if slot < 5000 { 100 } else { 1 }), goal);
    assert!(!transfers.is_empty() && transfers.iter().all(|it| it.target == ShardId(3)));
}

#[test]
fn invariant_a_few_keys_do_not_decide_how_many_slots_a_new_shard_gets() {
    for (shards, keys) in [(1, 1), (1, 30), (2, 12), (3, 1), (3, 30), (5, 7)] {
        for (key_bytes, percent) in [(10_000, 2), (10_000_000, 26)] {
            let mut random = SplitMix64::new(keys);
            let mut bytes = weights(|_| 0);
            for _ in 0..keys {
                bytes[random.draw() as usize % usize::from(SLOTS)] += key_bytes;
            }
            pad(&mut bytes, 1024);
            let before = with_next_shard(&growing(3, shards));
            let (filled, _) = planned(&before, &bytes, Goal::Fill(&[ShardId(shards)]));
            let counts: Vec<usize> = filled.shards.iter().map(|shard| shard.slots.len()).collect();
            let even = usize::from(SLOTS / (shards + 1));
            let is_near = |count: &usize| count.abs_diff(even) <= even * percent / 100;
            assert!(counts.iter().all(is_near), "{keys} keys of {key_bytes} bytes: {counts:?}");
        }
    }
}

#[test]
fn a_heavy_slot_stays_and_gets_its_shard_for_itself() {
    let heavy = weights(|slot| if slot == 100 { 1_000_000 } else { 10 });
    let (even, _) = planned(&growing(3, 3), &heavy, Goal::Even);
    // Rounding may leave a light slot for which no other shard has room.
    let kept = &even.shards[0].slots;
    assert!(kept.within(&slots("100")).len() == 1 && kept.len() <= 2, "{kept}");
    assert!(even.shards[1].slots.len().abs_diff(even.shards[2].slots.len()) <= 200);
    assert_eq!(plan(&even, &heavy, Goal::Even), []);
}

#[test]
fn heavy_slots_of_one_shard_are_spread() {
    let heavy = weights(|slot| if slot < 3 { 1_000_000 } else { 10 });
    let (even, _) = planned(&growing(3, 3), &heavy, Goal::Even);
    assert!(even.shards.iter().all(|shard| shard.slots.within(&slots("0-2")).len() == 1));
    assert_even(&even, &heavy, 2);
}

/// Three shards with pinned databases. Shard 0 has databases 3 and 7, shard 1 has 1 and 4, and shard 2 has 2 and 6.
fn pinning() -> Topology {
    after(&growing(3, 3), &MetaCommand::EnableDatabases)
}

/// The weights of an evenly spread database 0 and of pinned databases, by their sizes in megabytes.
fn with_databases(sharded_mb: u64, pinned_mb: &[(u16, u64)]) -> Vec<u64> {
    let mut bytes = weights(|_| (sharded_mb << 20) / u64::from(SLOTS));
    for &(db, size) in pinned_mb {
        bytes[home_slot(db).unwrap().index()] += size << 20;
    }
    pad(&mut bytes, 1024);
    bytes
}

/// The shard of a database, and its number of slots.
fn home_of(topology: &Topology, db: u16) -> (u16, usize) {
    let shard = topology.shard_of_slot(home_slot(db).unwrap()).unwrap();
    (shard.id.0, shard.slots.len())
}

#[test]
fn a_large_database_stays_and_the_other_load_leaves_its_shard() {
    let grown = with_next_shard(&pinning());
    for sharded_mb in [0, 3000, 25_000] {
        let bytes = with_databases(sharded_mb, &[(1, 10_000)]);
        for goal in [Goal::Fill(&[ShardId(3)]), Goal::Even] {
            let (shard, slots) = home_of(&planned(&grown, &bytes, goal).0, 1);
            assert!(
                shard == 1 && slots < 10,
                "{goal:?} beside {sharded_mb} MB: {slots} slots on shard {shard}"
            );
        }
    }
    let bytes = with_databases(35_000, &[(1, 5_000)]);
    assert_even(&planned(&grown, &bytes, Goal::Fill(&[ShardId(3)])).0, &bytes, 5);
}

#[test]
fn large_databases_of_one_shard_are_parted_in_one_plan() {
    for (first, second) in [(3, 7), (1, 4), (2, 6)] {
        for sharded_mb in [0, 3000, 25_000] {
            let bytes = with_databases(sharded_mb, &[(first, 10_000), (second, 9_000)]);
            let (even, _) = planned(&pinning(), &bytes, Goal::Even);
            let (filled, _) = planned(&with_next_shard(&pinning()), &bytes, Goal::Fill(&[ShardId(3)]));
            for after in [&even, &filled] {
                assert_eq!(home_of(after, first).0, home_of(&pinning(), first).0, "the larger one stays");
                assert_ne!(home_of(after, first).0, home_of(after, second).0, "beside {sharded_mb} MB");
            }
            assert_eq!(plan(&even, &bytes, Goal::Even), [], "beside {sharded_mb} MB");
        }
    }
}

#[test]
fn small_databases_do_not_decide_how_many_slots_a_new_shard_gets() {
    let mut bytes = weights(|_| 0);
    for db in 1..16 {
        bytes[home_slot(db).unwrap().index()] = 10_000;
    }
    pad(&mut bytes, 1024);
    let (filled, _) = planned(&with_next_shard(&pinning()), &bytes, Goal::Fill(&[ShardId(3)]));
    assert!(filled.shards.iter().all(|shard| shard.slots.len().abs_diff(4096) < 100));
}

#[test]
fn the_database_of_a_removed_shard_avoids_another_one_and_comes_alone() {
    let bytes = with_databases(3000, &[(3, 10_000), (1, 8_000)]);
    let (emptied, _) = planned(&pinning(), &bytes, Goal::Empty(ShardId(0)));
    assert_eq!(home_of(&emptied, 3), (2, home_of(&pinning(), 2).1 + 1));
}

#[test]
fn invariant_a_removed_shard_gives_one_range_to_each_other_shard() {
    for shards in [2, 3, 4, 6, 7, 12] {
        let mut random = SplitMix64::new(shards.into());
        let sparse = weights(|_| if random.draw().is_multiple_of(2) { 0 } else { 100 });
        for weights in [weights(|_| 1), sparse] {
            let (emptied, transfers) = planned(&growing(3, shards), &weights, Goal::Empty(ShardId(0)));
            assert!(emptied.shards[0].slots.is_empty());
            assert_even(&emptied, &weights, 3);
            for Transfer { slots, source, .. } in transfers {
                assert_eq!((source, slots.ranges().count()), (ShardId(0), 1), "{shards} shards: {slots}");
            }
        }
    }
}

#[test]
fn a_shard_that_is_leaving_gets_no_slots() {
    let leaving = after(&with_next_shard(&growing(3, 3)), &moves(&[], Some(3)));
    let transfers = plan(&leaving, &weights(|_| 1), Goal::Empty(ShardId(0)));
    assert_eq!(transfers.iter().map(|it| it.target.0).collect::<Vec<_>>(), [1, 2]);
}

#[test]
fn slots_are_cut_into_runs_of_limited_size_or_of_one_slot() {
    let bytes = |slot: Slot| if slot.number() == 4 { 100 } else { 10 };
    assert_eq!(cut(&slots("0-5 9-11"), bytes, 30), ["0-2", "3", "4", "5 9-10", "11"].map(slots));
}

#[test]
fn small_differences_of_load_are_noise() {
    assert!(is_noise(&[108, 116, 96]) && is_noise(&[0, 0, 2]));
    assert!(!is_noise(&[10_800, 11_600, 9_600]) && !is_noise(&[0, 0, 60]));
}

#[test]
fn a_slot_above_the_share_of_a_shard_is_named() {
    let uneven = weights(|slot| if slot == 100 { 12_000 } else { 1 });
    assert_eq!(
        [heavy(&uneven, 3), heavy(&uneven, 2), heavy(&weights(|_| 0), 3)],
        [Some((100, 42)), None, None]
    );
}
