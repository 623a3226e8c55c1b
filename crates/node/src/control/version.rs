//! The programs that the servers run, and which of them can work together. See `docs/upgrade/rolling.md`.
//!
//! Contract: two servers exchange Raft messages only if each knows the active level of the other, and a served level.
//! Below the oldest served level, both must be able to raise it: one that served clients there would fail them whenever
//! the other leads.

use kvorum_cluster::{
    BASE_LEVEL, FEATURE_LEVEL, FeatureLevel, OLDEST_SERVED_LEVEL, ServerId, Topology, UnservedLevel, VERSION,
    VersionOf,
};
use kvorum_proto::admin as rpc;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The program that a server runs.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub struct Build {
    /// Its version.
    pub version: String,
    /// The commit that it was built from.
    pub commit: String,
    /// The highest feature level that it knows.
    pub level: u16,
}

impl Build {
    /// This program, built from this commit.
    pub fn own(commit: &str) -> Build {
        Build { version: VERSION.to_owned(), commit: commit.to_owned(), level: FEATURE_LEVEL }
    }

    /// The build that a server reports. Kvorum 0.1 reports none.
    pub(crate) fn reported(build: Option<rpc::Build>) -> Build {
        match build {
            Some(rpc::Build { version, commit, level }) => {
                Build { version, commit, level: level_from(level) }
            }
            None => {
                Build { version: "0.1".to_owned(), commit: "unknown commit".to_owned(), level: BASE_LEVEL }
            }
        }
    }

    /// Checks that the server `name`, which runs this build, can be in a cluster of this active level, beside one that
    /// runs `other`. A cluster that is being created has no level yet.
    pub(crate) fn fits(
        &self,
        name: &str,
        active: Option<u16>,
        other: &Build,
    ) -> Result<(), Box<IncompatibleVersion>> {
        if self.level >= lowest_build_for(active) {
            return Ok(());
        }
        Err(Box::new(IncompatibleVersion {
            server: name.to_owned(),
            build: self.clone(),
            other: other.clone(),
            active,
        }))
    }
}

/// A server's version does not support the active feature level of its cluster.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{server} runs version {build}, which is incompatible with version {other}: {}", self.remedy())]
pub struct IncompatibleVersion {
    server: String,
    build: Build,
    other: Build,
    active: Option<u16>,
}

impl IncompatibleVersion {
    fn remedy(&self) -> String {
        let version = VersionOf(lowest_build_for(self.active));
        match self.active {
            Some(active) if active.is_served() => {
                format!("the cluster is at level {active}, so start it with {version} or later")
            }
            Some(active) => format!(
                "a cluster at level {active} has no rolling upgrade, so stop all its servers, and start them with \
                 {version} or later"
            ),
            None => format!("start it with {version} or later"),
        }
    }
}

/// The level that every server of a cluster with this active level must know.
fn lowest_build_for(active: Option<u16>) -> u16 {
    match active {
        Some(active) if active.is_served() => active,
        Some(_) => OLDEST_SERVED_LEVEL + 1,
        None => OLDEST_SERVED_LEVEL,
    }
}

impl From<&Build> for rpc::Build {
    fn from(build: &Build) -> rpc::Build {
        rpc::Build { version: build.version.clone(), commit: build.commit.clone(), level: build.level.into() }
    }
}

impl fmt::Display for Build {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.version, self.commit)
    }
}

/// A level from a message.
pub(crate) fn level_from(level: u32) -> u16 {
    u16::try_from(level).unwrap_or(u16::MAX)
}

/// The build of each other server, from its last greeting.
#[derive(Default)]
pub(crate) struct Builds(Mutex<BTreeMap<ServerId, Build>>);

impl Builds {
    /// Records the build of a server. Returns whether that is news.
    pub(crate) fn learn(&self, server: ServerId, build: Build) -> bool {
        self.0.lock().insert(server, build.clone()) != Some(build)
    }

    pub(crate) fn of(&self, server: ServerId) -> Option<Build> {
        self.0.lock().get(&server).cloned()
    }
}

/// Says that an upgrade is under way or waits to be finished; `None` when no server knows a level above the active one.
pub(crate) fn upgrade_notice(
    topology: &Topology,
    build_of: impl Fn(ServerId) -> Option<Build>,
) -> Option<String> {
    if !topology.level.is_served() {
        return Some(format!("An upgrade is in progress: {}", UnservedLevel(topology.level)));
    }
    let levels: Vec<(ServerId, u16)> = topology
        .servers
        .keys()
        .map(|&server| (server, build_of(server).map_or(0, |build| build.level)))
        .collect();
    let newest = levels.iter().map(|(_, level)| *level).max().filter(|newest| *newest > topology.level)?;
    let behind = levels.iter().filter(|(_, level)| *level < newest).map(|(server, _)| server.to_string());
    let (behind, version) = (behind.collect::<Vec<_>>(), VersionOf(newest));
    Some(match behind.as_slice() {
        [] => format!("The upgrade to {version} is ready to be finished: `kvorum cluster upgrade --finish`"),
        [server] => {
            format!("An upgrade to {version} is in progress: server {server} has not reported it yet")
        }
        _ => format!(
            "An upgrade to {version} is in progress: servers {} have not reported it yet",
            behind.join(", ")
        ),
    })
}
