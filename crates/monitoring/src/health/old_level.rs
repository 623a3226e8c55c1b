//! The problem of a cluster whose feature level is below the oldest served one.

use super::kind::ProblemKind;
use super::overview::ServerRow;
use super::problems::{Found, Level, found, remedy};
use crate::events::incidents::several;
use kvorum_cluster::{FeatureLevel, OLDEST_SERVED_LEVEL, UnservedLevel, VersionOf};
use std::collections::BTreeSet;

/// Servers of the old version are rejected, and would cause these. Their remedies are wrong then.
const SYMPTOMS: [ProblemKind; 6] = [
    ProblemKind::ServerUnready,
    ProblemKind::ServerDown,
    ProblemKind::ServerUnreachable,
    ProblemKind::ReplicaStalled,
    ProblemKind::ShardLeaderless,
    ProblemKind::MetaNoQuorum,
];

pub(crate) fn problem(level: u16, servers: &[ServerRow]) -> Option<Found> {
    if level.is_served() {
        return None;
    }
    let mut means = "Servers of this version answer clients with LOADING.".to_owned();
    let reasons = BTreeSet::from_iter(servers.iter().flat_map(|server| &server.facts.unready));
    for obstacle in reasons.into_iter().filter(|reason| **reason != UnservedLevel(level).to_string()) {
        means += &format!(" The level does not rise yet: {obstacle}.");
    }
    let absent = BTreeSet::from_iter(servers.iter().filter(|server| !server.up).map(|server| server.id));
    if !absent.is_empty() {
        means += &format!(" Down, or still on the old version: {}.", several("server", &absent));
    }
    let text = format!(
        "There is no rolling upgrade from this level. Stop all servers that run an older version, and start them with {}.",
        VersionOf(OLDEST_SERVED_LEVEL + 1)
    );
    let title = format!("The cluster is closed at feature level {level}");
    Some(found(ProblemKind::OldLevel, Level::Bad, title, None, means, vec![remedy(text, None)]))
}

/// Drops the problems that an old level explains.
pub(super) fn drop_symptoms(problems: &mut Vec<Found>) {
    if problems.iter().any(|(problem, _)| problem.kind == ProblemKind::OldLevel) {
        problems.retain(|(problem, _)| !SYMPTOMS.contains(&problem.kind));
    }
}
