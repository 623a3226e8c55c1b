//! The problem of shards without a leader: an election, servers that are down, or a majority that lost its data.

use super::kind::ProblemKind;
use super::overview::{ReplicaRow, ShardRow};
use super::problems::{Found, Level, Observations, Remedy, found, remedy, restart_remedy};
use crate::events::incidents::several;
use kvorum_cluster::{Shortage, ShortageCause};
use std::collections::BTreeSet;

/// Whether `kvorum cluster recover-shard` can run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum InPlaceRecovery {
    Possible,
    NoMetaMajority,
}

impl InPlaceRecovery {
    pub(crate) fn of(shortages: &[Shortage]) -> InPlaceRecovery {
        if shortages.iter().any(|shortage| shortage.cause == ShortageCause::NoMajority) {
            InPlaceRecovery::NoMetaMajority
        } else {
            InPlaceRecovery::Possible
        }
    }
}

pub(super) fn leaderless(scene: &Observations<'_>) -> Option<Found> {
    let shards: Vec<&ShardRow> =
        scene.shards.iter().filter(|shard| shard.leaderless_since_ms.is_some()).collect();
    let since = shards.iter().filter_map(|shard| shard.leaderless_since_ms).min()?;
    let down: BTreeSet<u64> = scene.servers.iter().filter(|it| !it.up).map(|it| it.id).collect();
    let emptied: BTreeSet<u64> = scene.servers.iter().filter(|it| it.is_emptied).map(|it| it.id).collect();
    let is_missing = |replica: &ReplicaRow| down.contains(&replica.server) || replica.failed.is_some();
    let short: Vec<&ShardRow> =
        shards.iter().copied().filter(|shard| lacks_majority(shard, is_missing)).collect();
    let is_lost =
        short.iter().any(|shard| lacks_majority(shard, |replica| emptied.contains(&replica.server)));

    let mut remedies = Vec::new();
    let hosts: BTreeSet<u64> = short.iter().flat_map(|shard| &shard.replicas).map(|it| it.server).collect();
    remedies.extend(restart(scene, &(&(&hosts & &down) - &emptied)));
    if shards.iter().flat_map(|shard| &shard.replicas).any(|replica| replica.failed.is_some()) {
        let text = "Replicas have stopped. See `kvorum cluster status` for the cause, and \
                    docs/recover/troubleshooting.md for the recovery steps. After a power loss, use \
                    `kvorum cluster trust-log`.";
        remedies.push(remedy(text, None));
    }
    if !short.is_empty() {
        remedies.push(recover(scene, &short, is_lost));
    } else if scene.recovery == InPlaceRecovery::NoMetaMajority {
        let text = "Restarted servers elect no leaders until the meta group has a majority. Start any servers that are down.";
        remedies.push(remedy(text, None));
        remedies.push(recover(scene, &shards, false));
    } else if remedies.is_empty() {
        remedies
            .push(remedy("A leader election is in progress. It usually takes about half a second.", None));
    }

    let loss = if is_lost {
        "Too many replicas have lost their data, so acknowledged writes may be lost."
    } else if short.is_empty() {
        "No acknowledged write is lost."
    } else {
        "No acknowledged write is lost if the missing replicas return with their data."
    };
    let (verb, owner) = if shards.len() > 1 { ("have", "their") } else { ("has", "its") };
    let hold_s = scene.hold_ms.div_ceil(1000);
    let means = format!("Commands on {owner} keys wait for up to {hold_s} s and then fail. {loss}");
    let ids: BTreeSet<u64> = shards.iter().map(|shard| shard.id.into()).collect();
    Some(found(
        ProblemKind::ShardLeaderless,
        Level::Bad,
        format!("{} {verb} no leader", several("Shard", &ids)),
        Some(since),
        means,
        remedies,
    ))
}

pub(super) fn lacks_majority(shard: &ShardRow, is_missing: impl Fn(&ReplicaRow) -> bool) -> bool {
    let voters = shard.replicas.iter().filter(|replica| replica.votes);
    2 * voters.clone().filter(|replica| is_missing(replica)).count() >= voters.count()
}

fn restart(scene: &Observations<'_>, stopped: &BTreeSet<u64>) -> Vec<Remedy> {
    let mut down = scene.servers.iter().filter(|server| stopped.contains(&server.id));
    let Some(first) = down.next() else {
        return Vec::new();
    };
    let servers = several("server", stopped);
    let text =
        format!("Too few replicas are up. Start {servers} again; service resumes once a majority is back.");
    let mut remedies = vec![restart_remedy(text, Some(first.start_command.clone()))];
    for server in down.filter(|server| server.start_command != first.start_command) {
        remedies
            .push(restart_remedy(format!("Start server {}:", server.id), Some(server.start_command.clone())));
    }
    if 2 * scene.servers.iter().filter(|server| !server.up).count() >= scene.servers.len() {
        let text = format!(
            "If those servers are running, server {} is partitioned from them: check the status on another server.",
            scene.me
        );
        remedies.push(remedy(text, None));
    }
    remedies
}

fn recover(scene: &Observations<'_>, shards: &[&ShardRow], is_lost: bool) -> Remedy {
    let condition = match is_lost {
        true => "Unless you can bring back the original data directories",
        false => "Only if the missing data is permanently lost",
    };
    if scene.recovery != InPlaceRecovery::Possible {
        let text = format!("{condition}, recover the cluster from the remaining replicas:");
        return remedy(text, Some("kvorum cluster recover --help".to_owned()));
    }
    let peer =
        scene.servers.iter().find(|server| server.id == scene.me).map_or("", |server| server.peer.as_str());
    let ids = Vec::from_iter(shards.iter().map(|shard| shard.id.to_string())).join(",");
    let text =
        format!("{condition}, recover from a surviving replica or a backup. This shows what would be lost:");
    remedy(text, Some(format!("kvorum cluster recover-shard --server {peer} --shard {ids}")))
}

/// The servers that run without their data.
pub(super) fn emptied(scene: &Observations<'_>) -> Vec<Found> {
    let problems = scene.servers.iter().filter(|server| server.is_emptied).map(|server| {
        let title = format!("Server {} has lost its data", server.id);
        let means = "It is running, but its replicas do not count towards a majority.";
        let text = "It rejoins automatically once the meta group and all its shards have leaders.";
        found(
            ProblemKind::ServerDataLost,
            Level::Risk,
            title,
            server.silent_since_ms,
            means,
            vec![remedy(text, None)],
        )
    });
    problems.collect()
}
