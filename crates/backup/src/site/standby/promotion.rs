//! Promotes a seed in three steps: it stages its replicas, one seed records the decision, and each seed follows that.
//!
//! Contract: a seed starts only the cluster that it has read in the last decision, that another seed has started, or that an
//! operator has ordered with `--without-archive`. Staged replicas are only a cache, and can be deleted at any time.

use super::checks::ECHO_TIME;
use super::{LISTENING_TIME, Staged, Standby};
use crate::archive::decisions::{Decision, LastDecision, Ledger};
use crate::archive::follower::{NamedMark, OnHole};
use crate::manifest::Manifest;
use crate::restore::Shape;
use crate::restore::successor::{Successor, manifest_of};
use crate::site::error::SiteError;
use crate::site::protocol::Claim;
use crate::site::shared_store::on_thread;
use crate::site::succession::{self, AtMark, ClaimStep, SeedStep};
use crate::site::unrecorded::{self, Unrecorded};
use anyhow::{Result, ensure};
use kvorum_cluster::{Feature, FeatureLevel, Topology};
use kvorum_node::{MarkId, NodeConfig, Promotion, StagedRestore};
use std::time::{Duration, Instant};
use tokio::time::{sleep, sleep_until};
use tracing::{error, info, warn};

/// The pause between two looks at the decisions, while one is expected soon and otherwise.
const EAGER_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// The same after a seed has failed to stage the replicas of a recorded promotion, or while an obstacle is reported.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// How often a seed checks whether the next look is due.
const DUE_INTERVAL: Duration = Duration::from_millis(250);
/// Staged replicas that no decision names are deleted after this time.
const STAGED_LIFETIME: Duration = Duration::from_secs(600);

impl Standby {
    /// Writes this server's data directory from a mark. `shape_for` gets the description of the old cluster. Blocks.
    ///
    /// # Errors
    /// Those of the archive and of the disk.
    pub fn write(
        &self,
        id: &MarkId,
        target: &NodeConfig,
        shape_for: impl FnOnce(&Manifest) -> Result<Shape>,
    ) -> Result<Topology> {
        let store = self.0.store.open()?;
        let named = self.read_mark(&store, id)?;
        let successor = Successor::plan(&named.mark, &shape_for(&manifest_of(&named.mark))?, target)?;
        let mut follower = self.0.follower.lock();
        let reached = follower.reach(&store, &named, &successor.own_shards(), OnHole::TryLaterBase);
        self.change(|state| state.record_position(&follower));
        reached?;
        successor.write(&follower)?;
        Ok(successor.topology)
    }

    /// Stages the replicas, and returns the ID of their cluster.
    pub(in crate::site) async fn prepare(&self, promotion: Promotion) -> Result<String, SiteError> {
        sleep_until((self.0.began + LISTENING_TIME).into()).await;
        let obstacle = self.0.state.lock().staging_obstacle();
        if let Some(why) = obstacle {
            return Err(SiteError::Failed(why));
        }
        info!(cluster = promotion.mark.cluster_id, mark_ms = promotion.mark.at_ms, "preparing a promotion");
        let staged = self.with_staging(move |standby, _| {
            ensure!(!standby.is_chosen(), "another promotion of this server was recorded meanwhile");
            standby.stage(&promotion)
        });
        Ok(staged.await?)
    }

    /// Deletes the staged replicas unless the server is chosen, and follows the archive again.
    pub(in crate::site) async fn discard(&self) -> Result<(), SiteError> {
        self.0.state.lock().held_until = None;
        let discarded =
            self.with_staging(|standby, _| if standby.is_chosen() { Ok(()) } else { standby.unstage() });
        Ok(discarded.await?)
    }

    /// What [`decide`](Self::decide) would do. Waits for the primary's echo if the claim needs that.
    pub(in crate::site) async fn check_claim(&self, claim: &Claim) -> Result<ClaimStep, SiteError> {
        let named = self.fetch_mark(&claim.promotion.mark).await?;
        let deadline = Instant::now() + ECHO_TIME;
        loop {
            let ledger = self.0.store.ledger(&named.id.cluster_id).await?;
            match succession::claim_step(&ledger.last, claim, &self.at_mark(&named, &ledger)) {
                Err(SiteError::NotShared) if Instant::now() < deadline => sleep(EAGER_INTERVAL).await,
                step => return step,
            }
        }
    }

    /// Records a promotion, and returns the one that counts.
    pub(in crate::site) async fn decide(&self, claim: &Claim) -> Result<Promotion, SiteError> {
        let named = self.fetch_mark(&claim.promotion.mark).await?;
        let cluster_id = &named.id.cluster_id;
        let ledger = self.0.store.ledger(cluster_id).await?;
        let at_mark = self.at_mark(&named, &ledger);
        let mut last = ledger.last;
        info!(request = "standby promote", claim.accepts_data_loss, "administrative request");
        loop {
            let round = match succession::claim_step(&last, claim, &at_mark)? {
                ClaimStep::Recorded(promotion) => return Ok(promotion),
                ClaimStep::Decide { round, mark } if mark == named.id => round,
                ClaimStep::Decide { .. } => {
                    return Err(SiteError::Failed("another promotion was recorded meanwhile".to_owned()));
                }
            };
            let decision = Decision::Promoted(claim.promotion.clone());
            last = Some((round, self.0.store.decide(cluster_id, round, decision).await?));
        }
    }

    /// Starts the staged cluster without a decision. A store that answers after all can still object.
    pub(in crate::site) async fn start_without_archive(&self, promotion: Promotion) -> Result<(), SiteError> {
        let ledger = self.0.store.glance(&promotion.mark.cluster_id).await;
        if let Some((_, Decision::Promoted(recorded))) = ledger.and_then(|ledger| ledger.last)
            && recorded.successor != promotion.successor
        {
            return Err(succession::already_promoted(&recorded));
        }
        warn!(request = "standby promote --without-archive", "administrative request");
        let demotion = self.fetch_mark(&promotion.mark).await?.mark.topology.demotion();
        let started = self.with_staging(move |standby, is_committed| {
            let successor = promotion.successor.clone().unwrap_or_default();
            standby.check_staged(&successor)?;
            let data_dir = StagedRestore::of(&standby.0.node.config().dir).data_dir();
            unrecorded::file(&data_dir).write(&Unrecorded { promotion, demotion })?;
            standby.commit(&successor, is_committed)
        });
        Ok(started.await?)
    }

    /// Restarts the server with the staged replicas of this cluster, which another seed has started.
    ///
    /// # Errors
    /// When it has staged no such replicas, and those of the disk.
    pub async fn start_staged(&self, cluster_id: String) -> Result<()> {
        self.with_staging(move |standby, is_committed| standby.commit(&cluster_id, is_committed)).await
    }

    /// Runs until it is dropped, or until the server restarts with its replicas.
    pub(super) async fn follow_decisions(self) {
        loop {
            let cluster_id = self.followed_cluster();
            let mut interval = EAGER_INTERVAL;
            // The probe and the thread that follows the archive report the errors of the store.
            if let Some(cluster_id) = &cluster_id
                && let Ok(ledger) = self.0.store.ledger(cluster_id).await
            {
                let awaits_echo = self.check_echo(cluster_id, &ledger);
                match self.follow_decision(&ledger.last).await {
                    Ok(true) => return,
                    Ok(false) if awaits_echo => {}
                    Ok(false) if self.0.state.lock().echo_obstacle.is_some() => interval = RETRY_INTERVAL,
                    Ok(false) => interval = IDLE_INTERVAL,
                    Err(error) => {
                        let why = format!("{error:#}");
                        error!(why, "cannot start the promoted cluster; retrying");
                        self.change(|state| state.status.start_failure = Some(why));
                        interval = RETRY_INTERVAL;
                    }
                }
            }
            tokio::select! {
                () = self.0.decisions_changed.notified() => {}
                () = self.await_next_look(cluster_id.as_deref(), interval) => {}
            }
        }
    }

    async fn await_next_look(&self, cluster_id: Option<&str>, interval: Duration) {
        let began = Instant::now();
        loop {
            sleep(DUE_INTERVAL).await;
            let state = self.0.state.lock();
            let expects_decision =
                state.decided.is_none() && (state.staged.is_some() || state.status.is_demoted);
            let interval = if expects_decision { EAGER_INTERVAL } else { interval };
            if began.elapsed() >= interval || state.cluster_id.as_deref() != cluster_id {
                return;
            }
        }
    }

    /// Returns whether the server restarts with its replicas.
    async fn follow_decision(&self, last: &LastDecision) -> Result<bool> {
        let staged = self.0.state.lock().staged.clone();
        let step =
            succession::seed_step(last, &self.0.identity, staged.as_ref().map(|it| it.cluster_id.as_str()));
        self.change(|state| {
            state.decided = if let Some((_, Decision::Promoted(promotion))) = last {
                Some(promotion.clone())
            } else {
                None
            };
            state.status.start_failure.take_if(|_| step == SeedStep::Follow);
        });
        match step {
            SeedStep::Follow => {
                if staged.is_some_and(|staged| staged.since.elapsed() >= STAGED_LIFETIME)
                    && let Err(error) = self.discard().await
                {
                    warn!(%error, "cannot delete the staged replicas");
                }
                return Ok(false);
            }
            SeedStep::Start(successor) => self.start_staged(successor.to_owned()).await?,
            SeedStep::Stage(promotion) => {
                let promotion = promotion.clone();
                let started = self.with_staging(move |standby, is_committed| {
                    let successor = standby.stage(&promotion)?;
                    ensure!(
                        Some(&successor) == promotion.successor.as_ref(),
                        "this server was promoted with another version or other cluster-wide settings; restore those"
                    );
                    standby.commit(&successor, is_committed)
                });
                started.await?;
            }
        }
        Ok(true)
    }

    async fn fetch_mark(&self, id: &MarkId) -> Result<NamedMark> {
        let standby = self.clone();
        let id = id.clone();
        self.0.store.run(move |store| Ok(standby.read_mark(store, &id)?)).await
    }

    fn at_mark(&self, named: &NamedMark, ledger: &Ledger) -> AtMark {
        let topology = &named.mark.topology;
        AtMark {
            demotion: topology.demotion(),
            peers: topology.servers.values().map(|server| server.peer_addr()).collect(),
            shares_store: !topology.level.supports(Feature::ProbeEcho) || ledger.has_echo(&self.probe_name()),
        }
    }

    /// Runs `work` while nothing else changes the staged directory. It goes on if the future is dropped.
    async fn with_staging<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Standby, &mut bool) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let standby = self.clone();
        on_thread(move || {
            let mut is_committed = standby.0.staging.lock();
            ensure!(!*is_committed && standby.0.node.server().cluster_id.is_none(), SiteError::NotStandby);
            work(&standby, &mut is_committed)
        })
        .await
    }

    fn stage(&self, promotion: &Promotion) -> Result<String> {
        self.change(|state| state.staged = None);
        match (self.0.config.stage)(self, promotion) {
            Ok(cluster_id) => {
                self.change(|state| {
                    state.staged = Some(Staged { cluster_id: cluster_id.clone(), since: Instant::now() })
                });
                Ok(cluster_id)
            }
            Err(error) => {
                // The remains may fill the disk.
                let _ = self.unstage();
                Err(error)
            }
        }
    }

    fn unstage(&self) -> Result<()> {
        self.change(|state| state.staged = None);
        Ok(StagedRestore::of(&self.0.node.config().dir).discard()?)
    }

    fn check_staged(&self, cluster_id: &str) -> Result<()> {
        let is_staged = self.staged_cluster().as_deref() == Some(cluster_id);
        ensure!(is_staged, "the replicas of cluster {cluster_id} are no longer staged");
        Ok(())
    }

    fn commit(&self, cluster_id: &str, is_committed: &mut bool) -> Result<()> {
        self.check_staged(cluster_id)?;
        info!(cluster_id, "starting the promoted cluster");
        self.0.node.restart_with_staged_restore()?;
        *is_committed = true;
        self.remove_marker();
        Ok(())
    }
}
