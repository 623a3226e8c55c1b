//! Problems with memory, each with a remedy for the limit that was reached. Pure.

use super::kind::ProblemKind;
use super::overview::{ServerRow, ShardRow};
use super::problems::{Found, Level, Remedy, found, redis_cli, remedy};
use crate::events::incidents::several;
use kvorum_config::{MIB, memory_for, setting_for};
use kvorum_frontend::{OOM_WINDOW, OomCause};
use kvorum_node::Occupancy;
use std::collections::BTreeSet;
use std::time::Duration;

/// Rejections stay listed as advice for this long, so that an operator who follows an alert finds them.
const REMEMBERED: Duration = Duration::from_secs(600);

pub(crate) fn problems(servers: &[ServerRow], shards: &[ShardRow]) -> Vec<Found> {
    let mut all: Vec<Found> = [Level::Bad, Level::Risk]
        .into_iter()
        .filter_map(|level| full_shards(level, servers, shards))
        .collect();
    let is_any_full = shards.iter().any(|shard| shard.data.is_some_and(|data| data.is_full));
    for cause in OomCause::ALL {
        if cause != OomCause::Data || !is_any_full {
            all.extend(rejections(cause, servers, shards));
        }
    }
    for server in servers.iter().filter(|server| server.memory_short) {
        let title = format!("Server {} is almost out of memory", server.id);
        let means = "The kernel may kill it. A cache evicts keys; other shards reject writes when half of their servers are in this state.";
        all.push(found(
            ProblemKind::ServerMemoryLow,
            Level::Risk,
            title,
            None,
            means,
            vec![more_memory(server)],
        ));
    }
    all
}

/// The shards that reject writes (`Bad`), or soon will (`Risk`).
fn full_shards(level: Level, servers: &[ServerRow], shards: &[ShardRow]) -> Option<Found> {
    let level_of = |data: Occupancy| {
        let is_near = !data.can_evict && data.limit.is_some_and(|limit| data.bytes >= limit - limit / 10);
        if data.is_full { Some(Level::Bad) } else { is_near.then_some(Level::Risk) }
    };
    let shards = shards.iter().filter(|shard| shard.data.and_then(level_of) == Some(level));
    let ids: BTreeSet<u64> = shards.clone().map(|shard| shard.id.into()).collect();
    ids.first()?;
    let (kind, title, means) = match level {
        Level::Bad => (
            ProblemKind::OutOfMemory,
            "Out of memory on",
            "Writes that can add data fail with OOM. Reads and deletes still work.",
        ),
        _ => (
            ProblemKind::ShardMemoryLow,
            "Low memory on",
            "At least 90% of the limit is used, and few or no keys can be evicted. At the limit, writes \
             fail with OOM.",
        ),
    };
    let mut remedies = higher_limits(shards, servers);
    remedies.push(remedy(
        "Or delete keys. If a database holds only a cache, database-maxmemory-policy can let it evict.",
        None,
    ));
    Some(found(kind, level, format!("{title} {}", several("shard", &ids)), None, means, remedies))
}

/// Commands that were rejected although their shard may have room for smaller ones.
fn rejections(cause: OomCause, servers: &[ServerRow], shards: &[ShardRow]) -> Option<Found> {
    let age = |server: &ServerRow| server.facts.rejected_ms.get(&cause).copied().map(Duration::from_millis);
    let rejecting = servers.iter().filter(|server| age(server).is_some_and(|age| age < REMEMBERED));
    let level =
        if rejecting.clone().filter_map(age).min()? < OOM_WINDOW { Level::Bad } else { Level::Advice };
    let ids = rejecting.clone().map(|server| server.id).collect();
    let (what, means) = match cause {
        OomCause::Data => ("commands", "They needed more memory than their shard had left."),
        OomCause::Quota => ("commands", "Their database was above its quota."),
        OomCause::Script => ("scripts", "They needed more memory than was available for scripts."),
        OomCause::Request => (
            "large requests",
            "A request or transaction is limited to an eighth of the container's or machine's memory.",
        ),
        OomCause::Clients => ("clients", "Client buffers used all available memory."),
    };
    let mut remedies = vec![remedy(cause.remedy(), None)];
    match cause {
        OomCause::Data => {
            // The limit may have been raised since. No value needs a gibibyte.
            let is_tight = |shard: &&ShardRow| {
                let free = shard.data.and_then(|data| Some(data.limit?.saturating_sub(data.bytes)));
                level == Level::Bad || free.is_some_and(|free| free < 1024 * MIB)
            };
            remedies.extend(higher_limits(shards.iter().filter(is_tight), servers));
        }
        OomCause::Script | OomCause::Clients => remedies.extend(rejecting.map(more_memory)),
        OomCause::Request | OomCause::Quota => {}
    }
    Some(found(
        ProblemKind::OomRejections,
        level,
        format!("{} rejected {what} with OOM", several("Server", &ids)),
        None,
        means,
        remedies,
    ))
}

/// How to raise the limits that hold these shards back. The tightest server may be a follower.
pub(super) fn higher_limits<'a>(
    shards: impl Iterator<Item = &'a ShardRow>,
    servers: &[ServerRow],
) -> Vec<Remedy> {
    let free = |server: &ServerRow| {
        let memory = server.memory.filter(|memory| memory.data_limit > 0)?;
        Some(memory.data_limit.saturating_sub(memory.data))
    };
    let mut remedies = Vec::new();
    for shard in shards {
        let Some(data) = shard.data else { continue };
        let limit = data.limit.unwrap_or(u64::MAX);
        let holders =
            servers.iter().filter(|server| shard.replicas.iter().any(|replica| replica.server == server.id));
        let is_shortage = data.bytes <= limit && holders.clone().any(|server| server.memory_short);
        let own: Vec<Remedy> = if is_shortage {
            holders.filter(|server| server.memory_short).map(more_memory).collect()
        } else if data.limited_by_maxmemory {
            let setting = format!("maxmemory {}mb", raised(limit.max(data.bytes)).div_ceil(MIB));
            let command = servers.iter().find(|server| server.up).map(|server| config_set(server, &setting));
            vec![remedy("The limit is maxmemory. Raise it:", command)]
        } else {
            // A server that does not report its memory may be the tightest one.
            let tight = limit.saturating_sub(data.bytes).saturating_add(limit / 10);
            holders
                .filter(|server| server.memory.is_none() || free(server).is_some_and(|free| free <= tight))
                .map(more_memory)
                .collect()
        };
        for remedy in own {
            if !remedies.contains(&remedy) {
                remedies.push(remedy);
            }
        }
    }
    remedies
}

/// How to give a server room for half as much data again.
fn more_memory(server: &ServerRow) -> Remedy {
    let id = server.id;
    let Some(memory) = server.memory else {
        return remedy(
            format!(
                "Check the memory and server-memory of server {id}. Its limit applies even while it is down."
            ),
            None,
        );
    };
    let needed = |data| memory_for(data).div_ceil(MIB);
    if server.memory_short {
        let mib = needed(raised(memory.data + memory.other));
        return remedy(
            format!(
                "Stop other processes on the machine of server {id}, or give the server at least {mib} MiB."
            ),
            None,
        );
    }
    let wanted = raised(memory.data.max(memory.data_limit));
    let state =
        format!("Server {id} holds {} of {} MiB of data.", memory.data / MIB, memory.data_limit / MIB);
    if memory.limited_by_setting {
        let setting = format!("server-memory {}mb", setting_for(wanted).div_ceil(MIB));
        remedy(
            format!("{state} If {} MiB is available to it, raise server-memory:", needed(wanted)),
            Some(config_set(server, &setting)),
        )
    } else {
        remedy(
            format!(
                "{state} Give it more memory: {} MiB is enough for {} MiB of data.",
                needed(wanted),
                wanted / MIB
            ),
            None,
        )
    }
}

pub(super) fn raised(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 2)
}

pub(super) fn config_set(server: &ServerRow, setting: &str) -> String {
    redis_cli(&server.address, &format!("CONFIG SET {setting}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::overview::ReplicaRow;
    use kvorum_frontend::MemoryReport;

    /// A full shard whose follower, server 2, is the smaller server.
    fn cluster() -> ([ServerRow; 2], [ShardRow; 1]) {
        let servers = [(1, 1504), (2, 352)].map(|(id, limit)| ServerRow {
            id,
            up: true,
            address: format!("host{id}:7000"),
            memory: Some(MemoryReport {
                data: 352 * MIB,
                data_limit: limit * MIB,
                ..MemoryReport::default()
            }),
            ..ServerRow::default()
        });
        let data =
            Occupancy { bytes: 352 * MIB, limit: Some(352 * MIB), is_full: true, ..Occupancy::default() };
        let replicas = [1, 2].map(|server| ReplicaRow { server, ..ReplicaRow::default() }).into();
        (servers, [ShardRow { data: Some(data), replicas, ..ShardRow::default() }])
    }

    #[test]
    fn the_remedy_names_the_limit_that_was_reached() {
        let (mut servers, mut shards) = cluster();
        let first =
            |servers: &[ServerRow], shards: &[ShardRow]| problems(servers, shards)[0].0.remedies[0].clone();
        let text = "Server 2 holds 352 of 352 MiB of data. Give it more memory: 747 MiB is enough for 528 MiB of data.";
        assert_eq!(first(&servers, &shards), remedy(text, None));
        servers[1].memory.as_mut().unwrap().limited_by_setting = true;
        assert_eq!(
            first(&servers, &shards).command.unwrap(),
            "redis-cli -h host2 -p 7000 CONFIG SET server-memory 592mb"
        );
        shards[0].data.as_mut().unwrap().limited_by_maxmemory = true;
        assert!(first(&servers, &shards).command.unwrap().ends_with("maxmemory 528mb"));
        servers[1].memory_short = true;
        assert!(first(&servers, &shards).text.starts_with("Stop other processes on the machine of server 2"));
    }

    #[test]
    fn a_past_rejection_advises_no_more_memory_after_the_limit_was_raised() {
        let (mut servers, mut shards) = cluster();
        servers[1].facts.rejected_ms.insert(OomCause::Data, 300_000);
        let count = |shards: &[_]| rejections(OomCause::Data, &servers, shards).unwrap().0.remedies.len();
        assert_eq!(count(&shards), 2);
        shards[0].data.as_mut().unwrap().limit = Some(4096 * MIB);
        assert_eq!(count(&shards), 1);
    }

    #[test]
    fn a_single_rejection_is_bad_then_advice_then_forgotten() {
        let (mut servers, _) = cluster();
        for cause in OomCause::ALL {
            for (age_ms, level) in [(0, Some(Level::Bad)), (10_000, Some(Level::Advice)), (600_000, None)] {
                servers[0].facts.rejected_ms = [(cause, age_ms)].into();
                assert_eq!(problems(&servers, &[]).first().map(|(problem, _)| problem.level), level);
            }
        }
    }
}
