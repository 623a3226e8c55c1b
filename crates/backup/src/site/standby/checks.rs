//! Finds out long before a promotion whether it would fail. An obstacle only warns, and blocks no attempt.

use super::{Standby, State};
use crate::archive::decisions::{Ledger, ProbeName};
use crate::site::succession::already_promoted;
use kvorum_cluster::{Feature, FeatureLevel};
use kvorum_raft::disk::{Disk, StdDisk};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// The same after a probe has failed, so that a repair shows soon.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How often it checks whether the followed cluster has changed.
const CLUSTER_INTERVAL: Duration = Duration::from_millis(250);
/// A probe that takes longer is an obstacle until it ends.
const SLOW_PROBE: Duration = Duration::from_secs(10);
/// A primary that shares the store answers a probe within this time.
pub(super) const ECHO_TIME: Duration = Duration::from_secs(10);

/// A probe that the store has accepted.
pub(super) struct Probed {
    cluster_id: String,
    /// When it was first uploaded, by this server's clock.
    since_ms: u64,
}

impl Standby {
    pub(super) fn probe_name(&self) -> ProbeName {
        ProbeName::of(&self.0.identity, self.0.store.location())
    }

    /// Runs until it is dropped.
    pub(super) async fn probe_store(self) {
        loop {
            let cluster_id = self.followed_cluster();
            let has_passed = match &cluster_id {
                Some(cluster_id) => self.probe(cluster_id).await,
                None => false,
            };
            let due = Instant::now() + if has_passed { PROBE_INTERVAL } else { RETRY_INTERVAL };
            while Instant::now() < due && self.followed_cluster() == cluster_id {
                sleep(CLUSTER_INTERVAL).await;
            }
        }
    }

    async fn probe(&self, cluster_id: &str) -> bool {
        let name = self.probe_name();
        let mut probing =
            Box::pin(self.0.store.with_decisions(cluster_id, move |decisions| decisions.probe(&name)));
        let outcome = match timeout(SLOW_PROBE, &mut probing).await {
            Ok(outcome) => outcome,
            Err(_) => {
                let why = format!("the store has not answered a test upload within {SLOW_PROBE:?}");
                self.change(|state| _ = state.store_obstacle.get_or_insert(why));
                probing.await
            }
        };
        let obstacle =
            outcome.err().map(|error| format!("the store could not record a promotion: {error:#}"));
        let has_passed = obstacle.is_none();
        self.change(|state| {
            state.store_obstacle = obstacle;
            if has_passed && state.probed.as_ref().is_none_or(|probed| probed.cluster_id != cluster_id) {
                state.probed =
                    Some(Probed { cluster_id: cluster_id.to_owned(), since_ms: crate::schedule::now_ms() });
                self.0.decisions_changed.notify_one();
            }
        });
        has_passed
    }

    /// Notes whether the primary has answered the probe. Returns whether that answer is due soon.
    pub(super) fn check_echo(&self, cluster_id: &str, ledger: &Ledger) -> bool {
        let mut is_awaited = false;
        self.change(|state| {
            let needs_echo = state.mark.as_ref().is_none_or(|it| it.mark.topology.level.supports(Feature::ProbeEcho));
            let probed = state.probed.as_ref().filter(|probed| probed.cluster_id == cluster_id);
            let unanswered = probed.filter(|_| needs_echo && !ledger.has_echo(&self.probe_name()));
            let due_ms = unanswered.map(|probed| probed.since_ms + ECHO_TIME.as_millis() as u64);
            // A primary that has stopped answers nothing, and the lag already says so.
            let has_later_mark = due_ms.is_some_and(|due_ms| state.status.reached_ms > due_ms);
            state.echo_obstacle = has_later_mark.then(|| {
                "the primary has not answered this server's probe. Both sites must use one bucket, not a replica of it; \
                 otherwise a promotion needs --accept-data-loss"
                    .to_owned()
            });
            is_awaited = due_ms.is_some_and(|due_ms| crate::schedule::now_ms() < due_ms + ECHO_TIME.as_millis() as u64);
        });
        is_awaited
    }

    /// Compares the free disk space with what a restore of the shards asks for.
    pub(super) fn measure_disk(&self) {
        let config = self.0.node.config();
        let Ok(free_bytes) = StdDisk.available_bytes(&config.dir) else { return };
        self.change(|state| {
            let log_bytes = config.wal.reserve_bytes + config.wal.segment_bytes;
            state.status.disk_free_bytes = free_bytes;
            state.status.disk_needed_bytes =
                if state.staged.is_some() { 0 } else { state.status.memory_bytes + log_bytes };
        });
    }
}

impl State {
    /// Those of a server that no promotion names.
    pub(super) fn obstacles(&self) -> Vec<String> {
        let mut obstacles = Vec::from_iter(self.staging_obstacle());
        obstacles.extend(self.store_obstacle.clone());
        obstacles.extend(self.echo_obstacle.clone());
        let free = self.status.disk_free_bytes;
        let needed = self.status.disk_needed_bytes;
        if free < needed {
            obstacles.push(format!(
                "not enough disk space for a promotion: {free} bytes available, {needed} required"
            ));
        }
        obstacles.extend(self.decided.as_ref().map(|promotion| already_promoted(promotion).to_string()));
        obstacles
    }

    /// Why the seeds must not form a new cluster.
    pub(super) fn staging_obstacle(&self) -> Option<String> {
        let of_cluster =
            self.survey.cluster.as_ref().map(|id| format!("cluster {id} still has a member among the seeds"));
        of_cluster.or_else(|| self.survey.misnamed.clone())
    }
}
