//! Answers the requests of operators, on a standby and on a member of the primary.

use super::error::SiteError;
use super::protocol::{Claim, Request, Role};
use super::standby::{PromotionOrder, Standby};
use super::succession;
use crate::archive::decisions::{Decisions, Promotion};
use crate::archive::follower::read_mark;
use crate::archive::newest_mark;
use crate::store::Store;
use anyhow::Context;
use futures::StreamExt;
use kvorum_cluster::{Demotion, FEATURE_LEVEL, Topology};
use kvorum_node::{ArchiveCall, Node};
use serde::Serialize;
use std::sync::Arc;
use tokio::sync::oneshot;
use tracing::info;

/// Further requests wait, for example while the store does not respond.
const CONCURRENT_REQUESTS: usize = 16;

/// A server's part in a pair of sites.
pub struct Site {
    /// Its node.
    pub node: Node,
    /// The location of its log archive, if it writes one.
    pub archive: Option<String>,
    /// Present if it has the setting `standby`, even after its promotion.
    pub standby: Option<Standby>,
}

impl Site {
    /// Runs until it is dropped.
    pub async fn serve(self) {
        let Some(mut calls) = self.node.archive_transport().take_operator_calls() else { return };
        let answer = async |ArchiveCall { request, responder }| {
            let _ = responder.send(self.answer(&request).await);
        };
        futures::stream::poll_fn(|cx| calls.poll_recv(cx))
            .for_each_concurrent(CONCURRENT_REQUESTS, answer)
            .await;
    }

    async fn answer(&self, request: &[u8]) -> Vec<u8> {
        match serde_json::from_slice(request) {
            Ok(Request::Role { wakes }) => encode(&Ok(self.role(wakes))),
            Ok(Request::Claim(claim)) => encode(&self.claim(claim).await),
            Ok(Request::Promote(order)) => encode(&self.promote(order).await),
            Ok(Request::Demote) => encode(&self.demote().await),
            Ok(Request::DemotedMark) => encode(&self.demoted_mark_ms().await),
            Ok(Request::Undo) => encode(&self.undo().await),
            Err(error) => encode::<()>(&Err(SiteError::Failed(format!("malformed request: {error}")))),
        }
    }

    fn role(&self, wakes: bool) -> Role {
        match (&self.standby, self.node.server().cluster_id) {
            (Some(_), Some(cluster_id)) => Role::Promoted {
                cluster_id,
                is_ready: self.node.unready().is_empty(),
                is_demoted: self.node.view().is_some_and(|view| view.topology.demotion().is_active()),
            },
            (Some(standby), None) => Role::Standby(Box::new(standby.report(wakes, self.archive.is_some()))),
            (None, _) => Role::Other,
        }
    }

    fn standby(&self) -> Result<&Standby, SiteError> {
        self.standby.as_ref().filter(|_| self.node.server().cluster_id.is_none()).ok_or(SiteError::NotStandby)
    }

    async fn claim(&self, claim: Claim) -> Result<Promotion, SiteError> {
        info!(request = "standby promote", claim.accepts_data_loss, "administrative request");
        with_store(self.standby()?.location(), move |store| {
            let id = &claim.promotion.mark;
            let mark = read_mark(store, id, FEATURE_LEVEL).map_err(anyhow::Error::from)?;
            succession::claim(&Decisions::of(store, &id.cluster_id), &claim, mark.topology.demotion())
        })
        .await
    }

    async fn promote(&self, order: PromotionOrder) -> Result<(), SiteError> {
        let standby = self.standby()?;
        let cluster_id = order.mark.cluster_id.clone();
        let recorded =
            with_store(standby.location(), move |store| Ok(Decisions::of(store, &cluster_id).promotion()?))
                .await?;
        if recorded.is_none_or(|recorded| recorded.mark != order.mark) {
            return Err(SiteError::NotClaimed);
        }
        standby.promote(order);
        Ok(())
    }

    /// The topology of the primary, and the location of its archive.
    fn primary(&self) -> Result<(Arc<Topology>, &str), SiteError> {
        let topology = Arc::clone(&self.node.view().ok_or(SiteError::NoCluster)?.topology);
        Ok((topology, self.archive.as_deref().ok_or(SiteError::NoArchive)?))
    }

    async fn demote(&self) -> Result<(), SiteError> {
        let (topology, _) = self.primary()?;
        self.newest_mark().await?;
        info!(request = "demote", "administrative request");
        self.store_demotion(Demotion::in_round(topology.demotion().round(), true)).await
    }

    async fn demoted_mark_ms(&self) -> Result<Option<u64>, SiteError> {
        let (at_ms, at_mark) = self.newest_mark().await?;
        Ok((at_mark.is_active() && at_mark == self.primary()?.0.demotion()).then_some(at_ms))
    }

    /// The time and the demotion of the newest stored mark.
    async fn newest_mark(&self) -> Result<(u64, Demotion), SiteError> {
        let (topology, location) = self.primary()?;
        with_store(location, move |store| {
            let id = newest_mark(store, &topology.cluster_id, None)?.ok_or(SiteError::NoMark)?;
            let mark = read_mark(store, &id, FEATURE_LEVEL).map_err(anyhow::Error::from)?;
            Ok((id.at_ms, mark.topology.demotion()))
        })
        .await
    }

    async fn undo(&self) -> Result<bool, SiteError> {
        let (topology, location) = self.primary()?;
        if !topology.demotion().is_active() {
            return Ok(false);
        }
        // A location that has lost the archive, such as an empty mount point, would hide a promotion.
        self.newest_mark().await?;
        info!(request = "demote --undo", "administrative request");
        let undoing = move |store: &Store| {
            succession::undo(&Decisions::of(store, &topology.cluster_id), topology.demotion())
        };
        self.store_demotion(with_store(location, undoing).await?).await.map(|()| true)
    }

    async fn store_demotion(&self, demotion: Demotion) -> Result<(), SiteError> {
        self.node.change_settings(demotion.setting()).await.map_err(|error| match error {
            kvorum_node::ControlError::Indefinite(_) => SiteError::Indefinite(error.to_string()),
            _ => SiteError::Failed(error.to_string()),
        })
    }
}

/// Runs `work` on a thread that does not delay the end of the process.
async fn with_store<T: Send + 'static>(
    location: &str,
    work: impl FnOnce(&Store) -> Result<T, SiteError> + Send + 'static,
) -> Result<T, SiteError> {
    let location = location.to_owned();
    let (done, outcome) = oneshot::channel();
    let run = move || {
        drop(done.send(Store::open(&location).map_err(SiteError::from).and_then(|store| work(&store))))
    };
    std::thread::Builder::new().name("site".to_owned()).spawn(run).context("starting a thread")?;
    outcome.await.context("the thread exited unexpectedly")?
}

fn encode<T: Serialize>(response: &Result<T, SiteError>) -> Vec<u8> {
    serde_json::to_vec(response).expect("numbers and texts have a JSON form")
}
