//! A member of the primary: demotes its cluster, undoes that, and follows the decisions in the store.
//!
//! Following does not stop a primary in time. Writes never wait for the store, so one that cannot reach it keeps accepting
//! them.

use super::error::SiteError;
use super::shared_store::{LocalFile, SharedStore, on_thread};
use super::succession::{self, PrimaryStep, UndoStep};
use super::unrecorded;
use crate::archive::decisions::{Decision, ProbeName};
use crate::archive::follower::read_mark;
use crate::archive::newest_mark;
use crate::schedule::now_ms;
use kvorum_cluster::{Demotion, FEATURE_LEVEL, FeatureLevel, Topology};
use kvorum_node::{ControlError, Node, Promotion, SiteState};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tracing::{error, info, warn};

/// The pause between two looks at the decisions.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// How often a server checks whether it has to look.
const ROLE_INTERVAL: Duration = Duration::from_millis(250);
/// With an older mark, the archive would probably not record a demotion.
const MAX_MARK_AGE_MS: u64 = 30_000;
/// A server that has just started learns of the newest mark within this time.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Primary {
    node: Node,
    store: SharedStore,
    /// Has a [`Replacement`], so that a restart repels clients even if the store is down.
    file: LocalFile,
    replacement: Mutex<Option<Replacement>>,
}

/// The content of `replaced.json`. Persisted and frozen.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Replacement {
    /// It counts until the cluster has a higher value.
    demotion: Demotion,
    promotion: Promotion,
}

impl Primary {
    pub(super) fn new(node: Node, store: SharedStore) -> Primary {
        let file = LocalFile { dir: node.config().dir.clone(), name: "replaced.json" };
        let stored = file.read().inspect_err(|error| warn!("cannot read an earlier promotion: {error:#}"));
        let primary = Primary { node, store, file, replacement: Mutex::default() };
        primary.show(stored.unwrap_or_default());
        primary
    }

    fn topology(&self) -> Result<Arc<Topology>, SiteError> {
        Ok(Arc::clone(&self.node.view().ok_or(SiteError::NoCluster)?.topology))
    }

    /// Returns the value that demotes the cluster, if the store could also record the end of that round.
    pub(super) async fn check_demotion(&self) -> Result<Demotion, SiteError> {
        let topology = self.topology()?;
        let cluster_id = &topology.cluster_id;
        let current = topology.demotion();
        if unrecorded::file(&self.node.config().dir).exists() && self.node.site_state() == SiteState::Primary
        {
            return Err(SiteError::Unrecorded);
        }
        self.store.require_archive(cluster_id).await?;
        let probe = ProbeName::of(&self.node.server().server_hex, self.store.location());
        self.store.with_decisions(cluster_id, move |decisions| decisions.probe(&probe)).await?;
        let mut last = self.store.ledger(cluster_id).await?.last;
        while let PrimaryStep::RecordUndo(round) = succession::primary_step(&last, current) {
            let decided = self.store.decide(cluster_id, round, Decision::Undone).await;
            last = Some((round, decided.map_err(|error| SiteError::Failed(error.to_string()))?));
        }
        let demotion = succession::demotion_for(&last, current);
        if demotion != current {
            self.require_recent_mark().await?;
        }
        Ok(demotion)
    }

    async fn require_recent_mark(&self) -> Result<(), SiteError> {
        let deadline = Instant::now() + NOTICE_TIMEOUT;
        loop {
            let mark_ms = self.node.backup_status().borrow().recoverable_ms;
            match mark_ms.map(|mark_ms| now_ms().saturating_sub(mark_ms)) {
                Some(age_ms) if age_ms <= MAX_MARK_AGE_MS => return Ok(()),
                _ if Instant::now() < deadline => sleep(ROLE_INTERVAL).await,
                Some(age_ms) => return Err(SiteError::OldMark { age_s: age_ms / 1000 }),
                None => return Err(SiteError::NoMark),
            }
        }
    }

    pub(super) async fn demote(&self) -> Result<(), SiteError> {
        let demotion = self.check_demotion().await?;
        info!(request = "demote", "administrative request");
        self.store_demotion(demotion).await
    }

    /// The time of the newest stored mark, if that records the current demotion.
    pub(super) async fn demoted_mark_ms(&self) -> Result<Option<u64>, SiteError> {
        let cluster_id = self.topology()?.cluster_id.clone();
        let newest = self.store.run(move |store| {
            let Some(id) = newest_mark(store, &cluster_id)? else { return Ok(None) };
            Ok(Some((id.at_ms, read_mark(store, &id, FEATURE_LEVEL)?.topology.demotion())))
        });
        let (at_ms, at_mark) = newest.await?.ok_or(SiteError::NoMark)?;
        let current = self.topology()?.demotion();
        if !current.is_active() {
            return Err(SiteError::Undone);
        }
        Ok((at_mark == current).then_some(at_ms))
    }

    /// Returns whether the cluster was demoted.
    pub(super) async fn undo(&self) -> Result<bool, SiteError> {
        let topology = self.topology()?;
        if !topology.demotion().is_active() {
            return Ok(false);
        }
        self.store.require_archive(&topology.cluster_id).await?;
        info!(request = "demote --undo", "administrative request");
        let mut last = self.store.ledger(&topology.cluster_id).await?.last;
        loop {
            match succession::undo_step(&last, topology.demotion()) {
                Ok(UndoStep::Decide(round)) => {
                    last = Some((
                        round,
                        self.store.decide(&topology.cluster_id, round, Decision::Undone).await?,
                    ));
                }
                Ok(UndoStep::Resume(value)) => {
                    // The undo is recorded, so the meta leader will follow it even if this fails.
                    let resumed = self.store_demotion(value).await;
                    return resumed.map(|()| true).map_err(|error| SiteError::Indefinite(error.to_string()));
                }
                Err(error) => {
                    self.follow(&topology, succession::primary_step(&last, topology.demotion())).await?;
                    return Err(error);
                }
            }
        }
    }

    pub(super) async fn undo_without_archive(&self) -> Result<bool, SiteError> {
        let topology = self.topology()?;
        if !topology.demotion().is_active() {
            return Ok(false);
        }
        if let Some(ledger) = self.store.glance(&topology.cluster_id).await {
            succession::undo_step(&ledger.last, topology.demotion())?;
        }
        warn!(request = "demote --undo --without-archive", "administrative request");
        self.store_demotion(succession::resumed(topology.demotion())).await.map(|()| true)
    }

    async fn store_demotion(&self, demotion: Demotion) -> Result<(), SiteError> {
        self.node.change_settings(demotion.setting()).await.map_err(|error| match error {
            ControlError::Indefinite(_) => SiteError::Indefinite(error.to_string()),
            _ => SiteError::Failed(error.to_string()),
        })
    }

    /// Runs until it is dropped. The meta leader always looks at the decisions, and the others while they are demoted.
    pub(super) async fn follow_decisions(&self) {
        let mut last_look: Option<(Instant, Demotion)> = None;
        loop {
            if let Some(topology) = self.topology().ok().filter(|it| it.level.is_served()) {
                let current = topology.demotion();
                if self.replacement.lock().as_ref().is_some_and(|known| known.demotion < current) {
                    self.remember(None).await;
                }
                let is_due =
                    last_look.is_none_or(|(at, seen)| at.elapsed() >= LOOK_INTERVAL || seen != current);
                if is_due && (current.is_active() || self.node.leads_meta_group()) {
                    // The archiver reports the errors of the store, and the next look repeats a step that has failed.
                    let _ = self.look(&topology).await;
                    last_look = Some((Instant::now(), current));
                }
            }
            sleep(ROLE_INTERVAL).await;
        }
    }

    async fn look(&self, topology: &Topology) -> Result<(), SiteError> {
        let ledger = self.store.ledger(&topology.cluster_id).await?;
        self.follow(topology, succession::primary_step(&ledger.last, topology.demotion())).await?;
        if self.node.leads_meta_group() {
            for probe in ledger.unanswered_probes() {
                self.store
                    .with_decisions(&topology.cluster_id, move |decisions| decisions.echo(&probe))
                    .await?;
            }
        }
        Ok(())
    }

    async fn follow(&self, topology: &Topology, step: PrimaryStep) -> Result<(), SiteError> {
        match step {
            PrimaryStep::Stay => Ok(()),
            PrimaryStep::Resume(value) => self.store_demotion(value).await,
            PrimaryStep::RecordUndo(round) => {
                self.store.require_archive(&topology.cluster_id).await?;
                self.store.decide(&topology.cluster_id, round, Decision::Undone).await.map(drop)
            }
            PrimaryStep::GiveWay(demotion, promotion) => {
                self.remember(Some(Replacement { demotion, promotion })).await;
                if demotion == topology.demotion() { Ok(()) } else { self.store_demotion(demotion).await }
            }
        }
    }

    async fn remember(&self, replacement: Option<Replacement>) {
        if *self.replacement.lock() == replacement {
            return;
        }
        if let Some(Replacement { promotion, .. }) = &replacement {
            error!(standby = promotion.peers(), "the standby was promoted; this cluster is replaced");
        }
        self.show(replacement.clone());
        let file = self.file.clone();
        let stored =
            on_thread(move || replacement.map_or_else(|| file.remove(), |content| file.write(&content)));
        if let Err(error) = stored.await {
            warn!("cannot remember whether this cluster is replaced: {error:#}");
        }
    }

    fn show(&self, replacement: Option<Replacement>) {
        let promotion = replacement.as_ref().map(|it| it.promotion.clone());
        *self.replacement.lock() = replacement;
        self.node.backup_status().send_modify(|status| status.site.replaced_by = promotion);
    }
}
