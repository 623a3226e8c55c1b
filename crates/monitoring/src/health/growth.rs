//! Finds the shard that is closest to its memory or CPU limit, and names the command that gives it room.
//!
//! It only advises: slots never move by themselves.

use super::balance::{Share, Shares};
use super::kind::ProblemKind;
use super::overview::{Report, ServerRow, ShardRow};
use super::problems::{Found, Level, Remedy, found, remedy};
use crate::samples::STEP_MS;
use kvorum_cluster::Mode;
use kvorum_keyspace::{DATABASES, pinned_databases};
use kvorum_node::{Node, Shard};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// A shard nears its limit from this percentage on.
const NEAR_LIMIT: u64 = 75;
/// A shard, thread or server below this percentage can take more.
const HAS_ROOM: u64 = 50;
/// The load of a thread is averaged over a minute.
const THREAD_SAMPLES: usize = (60_000 / STEP_MS) as usize;

/// How busy a server's shard threads were during the last minute, in percent.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ThreadLoads {
    /// For the thread of each replica.
    by_shard: BTreeMap<u16, u64>,
    lowest: Option<u64>,
}

/// The busy time of each shard thread, at each sample of the last minute.
#[derive(Default)]
pub(crate) struct ThreadWatch(VecDeque<(Instant, Vec<Duration>)>);

impl ThreadWatch {
    pub(crate) fn poll(&mut self, node: &Node) -> ThreadLoads {
        let threads = node.shard_runtimes();
        let busy = threads.iter().map(|thread| thread.metrics().worker_total_busy_duration(0));
        let loads = self.record(Instant::now(), busy.collect());
        let load_of = |shard: &Shard| {
            let thread = threads.iter().map(Handle::id).position(|id| id == shard.runtime().id())?;
            Some((shard.id().0, *loads.get(thread)?))
        };
        ThreadLoads {
            by_shard: node.shards_here().iter().filter_map(load_of).collect(),
            lowest: loads.iter().min().copied(),
        }
    }

    /// Returns the load of each thread; none during the first minute.
    fn record(&mut self, now: Instant, busy: Vec<Duration>) -> Vec<u64> {
        self.0.push_back((now, busy.clone()));
        let is_full = self.0.len() > THREAD_SAMPLES;
        let Some((began, before)) = self.0.pop_front_if(|_| is_full) else { return Vec::new() };
        let elapsed_ms = (now - began).as_millis() as u64;
        let busy_ms = busy.iter().zip(before).map(|(now, before)| now.saturating_sub(before).as_millis());
        busy_ms.map(|ms| percent(ms as u64, elapsed_ms)).collect()
    }
}

/// A cluster, while no slots migrate.
pub(crate) struct Capacity<'a> {
    pub(crate) servers: &'a [ServerRow],
    pub(crate) shards: &'a [ShardRow],
    pub(crate) reports: &'a BTreeMap<u64, Report>,
    pub(crate) shares: &'a BTreeMap<u16, Shares>,
    pub(crate) mode: Mode,
    pub(crate) has_pinned_databases: bool,
    /// The address of a server for `kvorum cluster`.
    pub(crate) peer: &'a str,
}

/// How much of one resource a shard uses.
struct Usage {
    shard: u16,
    percent: u64,
    share: Share,
    /// Whether the current servers could give a new shard more of the resource.
    has_spare_server: bool,
}

impl Capacity<'_> {
    pub(crate) fn problems(&self) -> Vec<Found> {
        let memory = Vec::from_iter(self.shards.iter().filter_map(|shard| self.memory(shard)));
        let cpu = Vec::from_iter(self.shards.iter().filter_map(|shard| self.cpu(shard)));
        let memory = highest(&memory).map(|full| {
            let means = format!(
                "It uses {}% of maxmemory or of a server's memory. At the limit, writes fail with OOM.",
                full.percent
            );
            let title = format!("Shard {} is nearing its memory limit", full.shard);
            let remedies = vec![self.next_step(full, &memory, "")];
            found(ProblemKind::ShardOutgrowing, Level::Advice, title, None, means, remedies)
        });
        let cpu = highest(&cpu).map(|busy| {
            let means = format!(
                "Its leader's thread was busy for {}% of the last minute. A shard cannot use a second thread.",
                busy.percent
            );
            let title = format!("Shard {} is nearing its CPU limit", busy.shard);
            let remedies = vec![self.next_step(busy, &cpu, " --by load")];
            found(ProblemKind::ShardBusy, Level::Advice, title, None, means, remedies)
        });
        memory.into_iter().chain(cpu).collect()
    }

    /// `None` for a cache, which is meant to be full.
    fn memory(&self, shard: &ShardRow) -> Option<Usage> {
        let data = shard.data.filter(|data| !data.can_evict || data.keys == 0)?;
        let is_host = |server: &&ServerRow| shard.replicas.iter().any(|replica| replica.server == server.id);
        let used = |server: &ServerRow| {
            let memory = server.memory.filter(|memory| memory.data_limit > 0)?;
            Some(percent(memory.data, memory.data_limit))
        };
        let of_servers = self.servers.iter().filter(is_host).filter_map(used).max().unwrap_or(0);
        let mut others = self.servers.iter().filter(|server| !is_host(server));
        Some(Usage {
            shard: shard.id,
            percent: of_servers.max(data.limit.map_or(0, |limit| percent(data.bytes, limit))),
            share: self.shares.get(&shard.id).map(|shares| shares.bytes).unwrap_or_default(),
            has_spare_server: of_servers < NEAR_LIMIT
                || others.any(|server| used(server).is_some_and(|used| used < HAS_ROOM)),
        })
    }

    fn cpu(&self, shard: &ShardRow) -> Option<Usage> {
        let mut lowest = self.reports.values().filter_map(|report| report.thread_loads.lowest);
        Some(Usage {
            shard: shard.id,
            percent: *self.reports.get(&shard.leader?)?.thread_loads.by_shard.get(&shard.id)?,
            share: self.shares.get(&shard.id).map(|shares| shares.commands_per_second).unwrap_or_default(),
            has_spare_server: lowest.any(|load| load < HAS_ROOM),
        })
    }

    fn next_step(&self, full: &Usage, all: &[Usage], measure_flag: &str) -> Remedy {
        let run = |text: &str, command: &str| {
            remedy(text, Some(format!("kvorum cluster {command} --server {}", self.peer)))
        };
        if self.mode == Mode::Standalone {
            return run("Convert to cluster mode, which can have more shards:", "convert");
        }
        let Share { all: total, slot, of_slot, .. } = full.share;
        let mut databases = pinned_databases(DATABASES).filter(|_| self.has_pinned_databases);
        let database = databases.find(|(_, home)| home.number() == slot).map(|(db, _)| db);
        // A rebalance can take the rest of a shard from a large database, but hardly helps a large slot.
        if of_slot > if database.is_some() { total - total / 10 } else { total / 2 } {
            let whole = database.map_or_else(|| format!("Slot {slot}"), |db| format!("Database {db}"));
            let text =
                "causes most of that, and cannot be split. Spread its keys over more slots of database 0.";
            return remedy(format!("{whole} {text}"), None);
        }
        let target = all.iter().filter(|other| other.percent < HAS_ROOM).min_by_key(|other| other.percent);
        match (target, database) {
            (Some(target), Some(db)) if 4 * of_slot >= total && target.share.all + of_slot < total => run(
                &format!("Move database {db} to a shard that has room:"),
                &format!("move-db {db} --to {}", target.shard),
            ),
            (Some(_), _) => run(
                "Migrate slots to the shards that have room:",
                &format!("rebalance --slots{measure_flag}"),
            ),
            (None, _) if full.has_spare_server => run("Add a shard:", &format!("add-shard{measure_flag}")),
            (None, _) => {
                run("No server has room for another shard. Add one first:", "join --new HOST:PEERPORT")
            }
        }
    }
}

/// Shards that share a thread or a server have the same percentage, and then the largest one counts.
fn highest(all: &[Usage]) -> Option<&Usage> {
    all.iter()
        .filter(|usage| usage.percent >= NEAR_LIMIT)
        .max_by_key(|usage| (usage.percent, usage.share.all))
}

fn percent(part: u64, whole: u64) -> u64 {
    (part.saturating_mul(100) / whole.max(1)).min(100)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::overview::ReplicaRow;
    use kvorum_frontend::MemoryReport;
    use kvorum_node::Occupancy;

    /// Shard `n` lives on server `n`. Each has its usage in percent, and the part of that in database 1.
    #[derive(Default)]
    struct Cluster {
        servers: Vec<ServerRow>,
        shards: Vec<ShardRow>,
        reports: BTreeMap<u64, Report>,
        shares: BTreeMap<u16, Shares>,
    }

    impl Cluster {
        fn new(usage: &[(u64, u64)], set: impl Fn(u64, &mut Occupancy, &mut ServerRow) -> u64) -> Cluster {
            let mut cluster = Cluster::default();
            for (id, &(all, of_slot)) in (0..).zip(usage) {
                let mut data = Occupancy { keys: 1, bytes: all, ..Occupancy::default() };
                let mut server = ServerRow { id: u64::from(id), ..ServerRow::default() };
                let load = set(all, &mut data, &mut server);
                let replicas = vec![ReplicaRow { server: server.id, ..ReplicaRow::default() }];
                let leader = Some(server.id);
                cluster.shards.push(ShardRow {
                    id,
                    leader,
                    data: Some(data),
                    replicas,
                    ..ShardRow::default()
                });
                let thread_loads = ThreadLoads { by_shard: [(id, load)].into(), lowest: Some(load) };
                cluster.reports.insert(server.id, Report { thread_loads, ..Report::default() });
                let share = Share { all, slot: 9284, of_slot, ..Share::default() };
                cluster.shares.insert(id, Shares { bytes: share, commands_per_second: share });
                cluster.servers.push(server);
            }
            cluster
        }

        fn advice(&self) -> String {
            let Cluster { servers, shards, reports, shares } = self;
            let capacity = Capacity {
                servers,
                shards,
                reports,
                shares,
                mode: Mode::Cluster,
                has_pinned_databases: true,
                peer: "a",
            };
            let lines = capacity.problems().into_iter().map(|(mut problem, _)| {
                let Remedy { text, command } = problem.remedies.remove(0);
                format!("{}: {}", problem.title, command.unwrap_or(text))
            });
            lines.collect()
        }
    }

    #[test]
    fn each_limit_gets_the_command_that_helps() {
        for (usage, of_shard, of_server) in [
            (&[(74, 0), (10, 0)][..], "", ""),
            (&[(75, 0)], "add-shard", "join --new"),
            (&[(80, 0), (50, 0)], "add-shard", "join --new"),
            (&[(80, 10), (49, 0)], "rebalance --slots", "rebalance --slots"),
            (&[(80, 30), (45, 0), (20, 0)], "move-db 1 --to 2", "move-db 1 --to 2"),
            (&[(80, 60), (30, 0)], "rebalance --slots", "rebalance --slots"),
            (&[(80, 75), (0, 0)], "Database 1 causes", "Database 1 causes"),
        ] {
            let maxmemory = Cluster::new(usage, |_, data, _| {
                data.limit = Some(100);
                0
            });
            let server_memory = Cluster::new(usage, |data, _, server| {
                server.memory = Some(MemoryReport { data, data_limit: 100, ..MemoryReport::default() });
                0
            });
            let cpu = Cluster::new(usage, |load, _, _| load);
            for (cluster, limit, step) in [
                (maxmemory, "memory", of_shard),
                (server_memory, "memory", of_server),
                (cpu, "CPU", of_server),
            ] {
                let advice = cluster.advice().replace("kvorum cluster ", "");
                let expected = format!("Shard 0 is nearing its {limit} limit: {step}");
                assert!(
                    if step.is_empty() { advice.is_empty() } else { advice.starts_with(&expected) },
                    "{advice}"
                );
                assert_eq!(advice.contains("--by load"), limit == "CPU" && step.starts_with("rebalance"));
            }
        }
    }

    #[test]
    fn a_full_cache_needs_no_advice_and_an_idle_thread_no_server() {
        let cache = Cluster::new(&[(100, 0)], |_, data, _| {
            *data = Occupancy { limit: Some(100), can_evict: true, ..*data };
            0
        });
        assert_eq!(cache.advice(), "");
        let mut busy = Cluster::new(&[(90, 0)], |load, _, _| load);
        busy.reports.get_mut(&0).unwrap().thread_loads.lowest = Some(5);
        assert!(busy.advice().ends_with("kvorum cluster add-shard --by load --server a"));
        busy.shares.get_mut(&0).unwrap().commands_per_second =
            Share { all: 90, slot: 7, of_slot: 46, pinned: 0 };
        assert!(busy.advice().contains("Slot 7 causes most"));
    }

    #[test]
    fn the_load_of_a_thread_is_that_of_the_last_minute() {
        let (mut watch, start) = (ThreadWatch::default(), Instant::now());
        let loads = Vec::from_iter((0..=45).map(|step| {
            let elapsed = Duration::from_millis(STEP_MS) * step;
            watch.record(start + elapsed, vec![elapsed.min(Duration::from_secs(60)), elapsed / 10])
        }));
        assert_eq!([&loads[29][..], &loads[30], &loads[45]], [&[][..], &[100, 10], &[50, 10]]);
    }
}
