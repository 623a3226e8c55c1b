//! Slot migrations on the page, and the shards, slots and databases that are far larger or busier than the others.

use super::kind::ProblemKind;
use super::overview::Report;
use super::problems::{Found, Level, found, remedy};
use kvorum_cluster::{Mode, MoveEnd, ShardId, Topology, Transfer};
use kvorum_keyspace::{SLOTS, pinned_databases};
use kvorum_node::{Databases, Node};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A shard or a slot with fewer bytes is no problem, whatever the others have.
const LEAST_BYTES: u64 = 32 << 20;
/// The same for commands per second.
const LEAST_COMMANDS: u64 = 5_000;

/// A figure of a shard, and the slot that has most of it.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Share {
    pub(super) all: u64,
    pub(super) slot: u16,
    pub(super) of_slot: u64,
    /// The part of `all` in the home slots of pinned databases.
    #[serde(default)]
    pub(super) pinned: u64,
}

/// The figures of a shard between two looks of its leader.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub(crate) struct Shares {
    pub(super) bytes: Share,
    pub(super) commands_per_second: Share,
}

/// Measures the shards that a server leads.
#[derive(Default)]
pub(crate) struct Scales {
    /// When each shard was looked at, and the commands of each slot until then.
    last: BTreeMap<ShardId, (u64, Vec<u64>)>,
}

impl Share {
    fn of(slots: impl Iterator<Item = (u16, u64)>, topology: &Topology) -> Share {
        let homes = Vec::from_iter(pinned_databases(topology.databases).map(|(_, home)| home.number()));
        let mut share = Share::default();
        for (slot, figure) in slots.filter(|(_, figure)| *figure > 0) {
            share.all += figure;
            share.pinned += if homes.contains(&slot) { figure } else { 0 };
            if figure > share.of_slot {
                (share.slot, share.of_slot) = (slot, figure);
            }
        }
        share
    }

    /// Whether a rebalance takes much from a shard that is mostly pinned databases: its part of database 0, or a
    /// second database for which the `lightest` shard has room.
    fn can_shed(self, least: u64, lightest: u64) -> bool {
        self.all - self.pinned >= least || self.all - self.of_slot >= least && 2 * lightest < self.of_slot
    }
}

impl Scales {
    pub(crate) fn look(&mut self, node: &Node, topology: &Topology, now_ms: u64) -> BTreeMap<u16, Shares> {
        let (before, mut all) = (std::mem::take(&mut self.last), BTreeMap::new());
        for shard in topology.shards.iter().filter(|_| topology.mode == Mode::Cluster) {
            let Some(replica) = node.shard(shard.id).filter(|replica| replica.serves_for_sure()) else {
                continue;
            };
            let loads: Vec<_> = shard.slots.iter().zip(replica.loads(&shard.slots)).collect();
            let mut counts = vec![u64::MAX; SLOTS.into()];
            loads.iter().for_each(|(slot, load)| counts[slot.index()] = load.commands);
            let rates = before.get(&shard.id).into_iter().flat_map(|(at_ms, counts)| {
                let elapsed_ms = now_ms.saturating_sub(*at_ms).max(1);
                loads.iter().map(move |(slot, load)| {
                    (slot.number(), load.commands.saturating_sub(counts[slot.index()]) * 1000 / elapsed_ms)
                })
            });
            let bytes = Share::of(loads.iter().map(|(slot, load)| (slot.number(), load.bytes)), topology);
            all.insert(shard.id.0, Shares { bytes, commands_per_second: Share::of(rates, topology) });
            self.last.insert(shard.id, (now_ms, counts));
        }
        all
    }
}

/// A line for each move that runs, for those that wait, and for the last one if it has failed.
pub(crate) fn moves(
    topology: &Topology,
    databases: &Databases,
    reports: &BTreeMap<u64, Report>,
) -> Vec<String> {
    let moves = &topology.moves;
    let named = |Transfer { slots, source, target }: &Transfer| match slots.len() {
        1 => format!("slot {slots}{} from shard {source} to shard {target}", databases.remark(slots)),
        count => format!("{count} slots{} from shard {source} to shard {target}", databases.remark(slots)),
    };
    let running = moves.running().map(|it| {
        let replicas = reports.values().flat_map(|report| &report.replicas);
        let arrived = replicas
            .filter(|replica| replica.status.shard == it.transfer.target.0)
            .map(|replica| replica.staged_bytes)
            .max();
        format!("Migrating {}: {} transferred.", named(&it.transfer), megabytes(arrived.unwrap_or(0)))
    });
    let mut lines: Vec<String> = running.collect();
    let waiting = moves.queue.len() - lines.len();
    lines.extend((waiting > 0).then(|| format!("Queued slot migrations: {waiting}.")));
    lines.extend(moves.ended.last().and_then(|it| match &it.end {
        MoveEnd::Failed(why) => {
            Some(format!("The migration of {} was rolled back: {why}.", named(&it.transfer)))
        }
        _ => None,
    }));
    lines
}

/// Advice about uneven shards. `peer` is the address of a server for `kvorum cluster`.
pub(crate) fn uneven(topology: &Topology, shares: &BTreeMap<u16, Shares>, peer: &str) -> Vec<Found> {
    if !topology.moves.queue.is_empty() || topology.shards.len() < 2 {
        return Vec::new();
    }
    let rebalance = |flag: &str| Some(format!("kvorum cluster rebalance --slots{flag} --server {peer}"));
    let empty =
        topology.shards.iter().filter(|shard| shard.slots.is_empty() && !shard.leaving).map(|shard| {
            let remedies = vec![remedy("Rebalance the slots:", rebalance(""))];
            found(
                ProblemKind::ShardsUnbalanced,
                Level::Advice,
                format!("Shard {} has no slots", shard.id),
                None,
                "It serves no keys.",
                remedies,
            )
        });
    let mut all: Vec<Found> = empty.collect();
    let per_second = |rate: u64| format!("{rate} commands per second");
    type Kind<'a> = (fn(&Shares) -> Share, u64, &'a str, &'a str, &'a dyn Fn(u64) -> String);
    let kinds: [Kind<'_>; 2] = [
        (|shares| shares.bytes, LEAST_BYTES, "larger", "", &megabytes),
        (|shares| shares.commands_per_second, LEAST_COMMANDS, "busier", " --by load", &per_second),
    ];
    for (figure, least, word, flag, show) in kinds {
        let sum: u64 = shares.values().map(|shares| figure(shares).all).sum();
        let Some((id, most)) =
            shares.iter().map(|(id, shares)| (id, figure(shares))).max_by_key(|(_, share)| share.all)
        else {
            continue;
        };
        let others = (sum - most.all) / (shares.len() as u64 - 1).max(1);
        if shares.len() < topology.shards.len() || most.all < least || most.all < 2 * others {
            continue;
        }
        let means = format!("Shard {id} has {}; the other shards average {}.", show(most.all), show(others));
        let database = pinned_databases(topology.databases).find(|(_, home)| home.number() == most.slot);
        if let Some((db, _)) = database.filter(|_| 2 * most.pinned > most.all) {
            let lightest = shares.values().map(|shares| figure(shares).all).min().unwrap_or(0);
            if most.can_shed(least, lightest) {
                let title = format!("Database {db} makes shard {id} far {word} than the others");
                let means = format!("{means} Database {db} alone has {}.", show(most.of_slot));
                let remedies = vec![remedy("Migrate the shard's other slots:", rebalance(flag))];
                all.push(found(ProblemKind::ShardsUnbalanced, Level::Advice, title, None, means, remedies));
            }
            continue;
        }
        all.push(if 2 * most.of_slot > most.all {
            let means = format!(
                "{means} Slot {} alone has {}, and a slot cannot be split.",
                most.slot,
                show(most.of_slot)
            );
            let remedies = vec![
                remedy("Spread its keys over more hash tags. The console lists hot and big keys.", None),
                remedy("Or migrate the shard's other slots:", rebalance(flag)),
            ];
            found(
                ProblemKind::ShardsUnbalanced,
                Level::Advice,
                format!("Slot {} is far {word} than the others", most.slot),
                None,
                means,
                remedies,
            )
        } else {
            found(
                ProblemKind::ShardsUnbalanced,
                Level::Advice,
                format!("Shard {id} is far {word} than the others"),
                None,
                means,
                vec![remedy("Rebalance the slots:", rebalance(flag))],
            )
        });
    }
    all
}

fn megabytes(bytes: u64) -> String {
    format!("{:.1} MB", bytes as f64 / 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_cluster::{Create, Durability, FEATURE_LEVEL, MetaCommand, MetaMachine, NewServer, ServerId};
    use std::sync::Arc;

    fn topology() -> Arc<Topology> {
        let server = NewServer { id: ServerId(1), host: "a".into(), base_port: 7100, peer: None, zone: None };
        let create = Create {
            cluster_id: "c".into(),
            mode: Mode::Cluster,
            durability: Durability::None,
            databases: 16,
            shards: 3,
            replicas: 1,
            hash_seed: [0; 16],
            id_seed: 1,
            servers: vec![server],
            level: FEATURE_LEVEL,
        };
        let mut meta = MetaMachine::new();
        meta.apply(0, &MetaCommand::Create(create).encode()).unwrap();
        meta.topology().unwrap()
    }

    fn advice(figures: [[(u64, u64); 2]; 3]) -> Vec<(String, String)> {
        let share = |(all, of_slot)| Share { all, slot: 7, of_slot, pinned: 0 };
        let shares =
            (0..).zip(figures.map(|[bytes, commands]| Shares {
                bytes: share(bytes),
                commands_per_second: share(commands),
            }));
        let found = uneven(&topology(), &shares.collect(), "a:7198").into_iter();
        found
            .map(|(problem, _)| (problem.title, problem.remedies.last().unwrap().command.clone().unwrap()))
            .collect()
    }

    #[test]
    fn a_large_database_is_named_only_while_a_rebalance_would_help() {
        // Megabytes in database 0, in database 1 and in database 4 on shard 1, and on each other shard.
        let titles = |[sharded, first, second, others]: [u64; 4]| {
            let shares = |slots: &[(u16, u64)]| Shares {
                bytes: Share::of(slots.iter().map(|(slot, size)| (*slot, size << 20)), &topology()),
                ..Shares::default()
            };
            let large = shares(&[(6000, sharded), (9284, first), (6007, second)]);
            let all = [(0, shares(&[(7, others)])), (1, large), (2, shares(&[(7, others)]))];
            Vec::from_iter(uneven(&topology(), &all.into(), "a:7198").into_iter().map(|(it, _)| it.title))
        };
        for helped in [[100, 900, 0, 100], [0, 900, 800, 100]] {
            assert_eq!(titles(helped), ["Database 1 makes shard 1 far larger than the others"]);
        }
        assert!(titles([0, 900, 0, 100]).is_empty() && titles([0, 900, 900, 900]).is_empty());
    }

    #[test]
    fn only_a_shard_or_slot_far_above_the_others_is_named_with_its_command() {
        let usual = [(100_000_000, 50_000), (9_000, 10)];
        assert_eq!(advice([usual, [(190_000_000, 50_000), (17_000, 10)], usual]), []);
        assert_eq!(advice([[(0, 0); 2], [(1_000_000, 1_000_000), (900, 900)], [(0, 0); 2]]), []);
        let named =
            advice([usual, [(250_000_000, 50_000), (9_000, 10)], [(100_000_000, 50_000), (40_000, 31_000)]]);
        let expected = [
            ("Shard 1 is far larger than the others", "kvorum cluster rebalance --slots --server a:7198"),
            (
                "Slot 7 is far busier than the others",
                "kvorum cluster rebalance --slots --by load --server a:7198",
            ),
        ];
        assert_eq!(named, expected.map(|(title, command)| (title.to_owned(), command.to_owned())));
    }
}
