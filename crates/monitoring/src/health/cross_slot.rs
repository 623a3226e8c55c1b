//! The problems of cross-slot requests: a coordinator that limits an application, and locks that its shard cannot
//! release.

use super::kind::ProblemKind;
use super::overview::{Report, ShardRow};
use super::problems::{Found, Level, Problem, found, remedy};
use crate::events::incidents::several;
use crate::samples::growth;
use kvorum_cluster::{CrossSlot, Topology};
use kvorum_keyspace::Slot;
use kvorum_node::{CrossSlotStats, Node};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The coordinator limits its clients if it runs epochs for nine tenths of this time.
const BUSY_PERIOD: Duration = Duration::from_secs(10);
const BUSY_SHOWN_FOR: Duration = Duration::from_secs(600);
const NAMED_COMMANDS: usize = 3;
/// An ordinary failover of the coordinator releases its locks sooner.
const OLD_LOCK: Duration = Duration::from_secs(3);

/// What a server knows about cross-slot requests.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CrossSlotReport {
    /// The most frequent commands, if it was nearly always busy as the coordinator lately.
    busy_with: Option<Vec<String>>,
    /// The shards that it leads and that have an old lock, each with the shard of that lock's coordinator.
    old_locks: BTreeMap<u16, u16>,
}

/// Follows the counters of this server's replicas.
#[derive(Default)]
pub(crate) struct CoordinatorWatch {
    /// The start of the current period, and the counters then.
    period: Option<(Instant, Load)>,
    busy: Option<(Instant, Vec<String>)>,
}

#[derive(Default)]
struct Load {
    busy_ms: u64,
    requests: BTreeMap<&'static str, u64>,
}

impl CoordinatorWatch {
    pub(crate) fn poll(&mut self, node: &Node) -> CrossSlotReport {
        let mut load = Load::default();
        let mut old_locks = BTreeMap::new();
        for shard in node.shards_here() {
            let CrossSlotStats { busy, requests, lock, .. } = shard.cross_slot_stats();
            load.busy_ms += busy.as_millis() as u64;
            for (command, count) in requests {
                *load.requests.entry(command).or_default() += count;
            }
            if let Some(lock) = lock.filter(|lock| lock.age >= OLD_LOCK && shard.serves_for_sure()) {
                old_locks.insert(shard.id().0, lock.coordinator.0);
            }
        }
        CrossSlotReport { busy_with: self.busy_with(load, Instant::now()), old_locks }
    }

    fn busy_with(&mut self, load: Load, now: Instant) -> Option<Vec<String>> {
        if let Some((start, before)) = self.period.take_if(|(start, _)| now - *start >= BUSY_PERIOD)
            && Duration::from_millis(load.busy_ms.saturating_sub(before.busy_ms)) >= (now - start) / 10 * 9
        {
            let added = |(name, count): (&&'static str, &u64)| {
                (growth(*count, before.requests.get(name).copied().unwrap_or(0)), *name)
            };
            let mut commands: Vec<_> =
                load.requests.iter().map(added).filter(|(count, _)| *count > 0).collect();
            commands.sort_by_key(|(count, _)| std::cmp::Reverse(*count));
            let names = commands.iter().take(NAMED_COMMANDS).map(|(_, name)| name.to_uppercase());
            self.busy = Some((now, names.collect()));
        }
        self.period.get_or_insert((now, load));
        self.busy.as_ref().filter(|(at, _)| now - *at < BUSY_SHOWN_FOR).map(|(_, names)| names.clone())
    }
}

/// The problems that the servers' reports show.
pub(crate) fn problems(reports: &BTreeMap<u64, Report>, shards: &[ShardRow]) -> Vec<Found> {
    let refused = reports.values().find_map(|report| report.refused_across_slots.as_deref()).map(refused);
    let unordered =
        unordered_proxies(reports.values().flat_map(|report| &report.unordered_proxies).collect());
    let reports = || reports.values().map(|report| &report.cross_slot);
    let is_leaderless =
        |id: u16| shards.iter().any(|shard| shard.id == id && shard.leaderless_since_ms.is_some());
    let mut locked: BTreeMap<u16, BTreeSet<u64>> = BTreeMap::new();
    for (&shard, &coordinator) in reports().flat_map(|report| &report.old_locks) {
        if is_leaderless(coordinator) {
            locked.entry(coordinator).or_default().insert(shard.into());
        }
    }
    let busy = reports().find_map(|report| report.busy_with.as_deref()).map(coordinator_busy);
    locked
        .iter()
        .map(|(coordinator, shards)| slots_locked(*coordinator, shards))
        .chain(busy)
        .chain(refused)
        .chain(unordered)
        .collect()
}

/// Tells the operator that the coordinator is among the shards without a leader.
pub(crate) fn explain_outage(problems: &mut [Problem], topology: &Topology, shards: &[ShardRow]) {
    let coordinator = topology.shard_of_slot(Slot::FIRST);
    let is_down = |row: &&ShardRow| {
        coordinator.is_some_and(|shard| shard.id.0 == row.id) && row.leaderless_since_ms.is_some()
    };
    if topology.cross_slot() != CrossSlot::No
        && let Some(shard) = shards.iter().find(is_down)
        && let Some(problem) =
            problems.iter_mut().find(|problem| problem.kind == ProblemKind::ShardLeaderless)
    {
        problem.means = format!(
            "{} Shard {} coordinates the requests that span shards, so those fail too.",
            problem.means, shard.id
        );
    }
}

fn refused(client: &str) -> Found {
    let title = "A request across slots was refused".to_owned();
    let means = format!(
        "The request of a client ({client}) has changed nothing, because its keys are on several shards. Some \
         libraries hide such errors from the application."
    );
    let text =
        "Follow the advice in the error. A pinned database has none of the limits of requests across slots.";
    found(ProblemKind::RefusedAcrossSlots, Level::Advice, title, None, means, vec![remedy(text, None)])
}

fn unordered_proxies(hosts: BTreeSet<&String>) -> Option<Found> {
    if hosts.is_empty() {
        return None;
    }
    let title = "Proxies of version 0.4 keep no order across shards".to_owned();
    let means = format!(
        "At these proxies ({}), a pipelined command can overtake an earlier one, and MSET is not atomic.",
        Vec::from_iter(hosts.into_iter().cloned()).join(", ")
    );
    let remedies = vec![remedy("Upgrade these proxies.", None)];
    Some(found(ProblemKind::UnorderedProxy, Level::Advice, title, None, means, remedies))
}

fn slots_locked(coordinator: u16, shards: &BTreeSet<u64>) -> Found {
    let title = format!("Slots of {} stay locked", several("shard", shards));
    let means = format!(
        "Shard {coordinator} lost its leader during a cross-slot request, and only it knows the outcome. Commands \
         on the locked slots, and those on all keys of these shards, fail until it has a leader."
    );
    let text = format!(
        "Restart a majority of shard {coordinator}'s replicas, which releases the locks and loses nothing. If they \
         are lost, see \"Slots stay locked\" in docs/recover/troubleshooting.md."
    );
    found(ProblemKind::SlotsLocked, Level::Bad, title, None, means, vec![remedy(text, None)])
}

fn coordinator_busy(commands: &[String]) -> Found {
    let mostly =
        if commands.is_empty() { String::new() } else { format!(", mostly with {}", commands.join(", ")) };
    let means = format!(
        "One coordinator runs all requests that span shards, and it was nearly always busy{mostly}. More shards or \
         servers do not make these requests faster."
    );
    let text = "Move the application to a pinned database, as in redis://HOST/1, which starts empty. Or give the keys \
                that it uses together the same hash tag, such as {app}.";
    let title = "Cross-slot requests limit an application".to_owned();
    found(ProblemKind::CoordinatorBusy, Level::Advice, title, None, means, vec![remedy(text, None)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_coordinator_is_busy_after_a_whole_period_and_names_the_commands_of_that_period() {
        let mut watch = CoordinatorWatch::default();
        let start = Instant::now();
        let mut poll = |seconds, busy_ms, evals| {
            let requests = [("blpop", 5000), ("eval", evals), ("exec", evals * 2)].into();
            watch.busy_with(Load { busy_ms, requests }, start + Duration::from_secs(seconds))
        };
        assert_eq!([poll(0, 50_000, 0), poll(2, 52_000, 1), poll(10, 58_000, 2)], [None, None, None]);
        assert_eq!(poll(20, 67_000, 3).unwrap(), ["EXEC", "EVAL"]);
        assert!(poll(600, 67_000, 3).is_some());
        assert_eq!(poll(620, 67_000, 3), None);
    }

    #[test]
    fn an_old_lock_is_a_problem_only_while_its_coordinator_has_no_leader() {
        let cross_slot = CrossSlotReport { busy_with: None, old_locks: [(1, 0), (2, 0)].into() };
        let reports = [(1, Report { cross_slot, ..Report::default() })].into();
        let coordinator = |leaderless_since_ms| [ShardRow { leaderless_since_ms, ..ShardRow::default() }];
        assert!(problems(&reports, &coordinator(None)).is_empty());
        let [(problem, _)] = &problems(&reports, &coordinator(Some(1)))[..] else { panic!("one problem") };
        assert_eq!((problem.kind, problem.level), (ProblemKind::SlotsLocked, Level::Bad));
        assert_eq!(problem.title, format!("Slots of {} stay locked", several("shard", &[1, 2].into())));
    }
}
