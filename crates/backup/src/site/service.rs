//! Runs a server's tasks in a pair of sites, and answers the requests of operators.

use super::error::SiteError;
use super::primary::Primary;
use super::protocol::{Request, Role};
use super::shared_store::SharedStore;
use super::standby::Standby;
use super::{lineage, unrecorded};
use futures::StreamExt;
use kvorum_cluster::VERSION;
use kvorum_node::{ArchiveCall, Node};
use serde::Serialize;

/// Further requests wait, for example while the store does not respond.
const CONCURRENT_REQUESTS: usize = 64;

/// A server's part in a pair of sites.
pub struct Site {
    node: Node,
    /// Its `backup-to`.
    backups: Option<SharedStore>,
    /// Present if it archives its log.
    primary: Option<Primary>,
    /// Present if it has the setting `standby`, even after its promotion.
    standby: Option<Standby>,
}

impl Site {
    /// `backup_to` is empty without backups. Reads whether the server's cluster was replaced, so it precedes all clients.
    pub fn new(node: Node, backup_to: &str, archives_log: bool, standby: Option<Standby>) -> Site {
        let backups = (!backup_to.is_empty()).then(|| SharedStore::new(backup_to, Some(&node.config().dir)));
        let primary = backups.clone().filter(|_| archives_log).map(|store| Primary::new(node.clone(), store));
        Site { node, backups, primary, standby }
    }

    /// Runs until it is dropped.
    pub async fn serve(self) {
        let following = async {
            if let Some(primary) = &self.primary {
                primary.follow_decisions().await;
            }
        };
        let recording = async {
            if let Some(store) = self.standby.as_ref().map(Standby::store).or(self.backups.as_ref()) {
                unrecorded::record(&self.node, store).await;
            }
        };
        let comparing = async {
            if let Some(store) = &self.backups {
                lineage::report_foreign(&self.node, store).await;
            }
        };
        tokio::join!(self.answer_operators(), following, recording, comparing);
    }

    async fn answer_operators(&self) {
        let Some(mut calls) = self.node.archive_transport().take_operator_calls() else { return };
        let answer = async |ArchiveCall { request, mut responder }| {
            let response = tokio::select! {
                biased;
                // A request whose command has ended must not take effect later.
                () = responder.closed() => return,
                response = self.answer(&request) => response,
            };
            let _ = responder.send(response);
        };
        futures::stream::poll_fn(|cx| calls.poll_recv(cx))
            .for_each_concurrent(CONCURRENT_REQUESTS, answer)
            .await;
    }

    async fn answer(&self, request: &[u8]) -> Vec<u8> {
        let response = match serde_json::from_slice(request) {
            Ok(request) => self.run(request).await,
            Err(_) => Err(SiteError::Failed(format!(
                "this server runs Kvorum {VERSION}, and does not know the request; run the command of that version"
            ))),
        };
        response.unwrap_or_else(|error| encode::<()>(&Err(error)))
    }

    async fn run(&self, request: Request) -> Result<Vec<u8>, SiteError> {
        Ok(match request {
            Request::Role { wakes } => encode(&Ok(self.role(wakes))),
            Request::State => encode(&Ok(self.node.site_state())),
            Request::StoreError => encode(&self.store_error().await),
            Request::CheckClaim(claim) => encode(&self.standby()?.check_claim(&claim).await),
            Request::Prepare(promotion) => encode(&self.standby()?.prepare(promotion).await),
            Request::Discard => encode(&self.standby()?.discard().await),
            Request::Decide(claim) => encode(&self.standby()?.decide(&claim).await),
            Request::StartWithoutArchive(promotion) => {
                encode(&self.standby()?.start_without_archive(promotion).await)
            }
            Request::CheckDemotion => encode(&self.primary()?.check_demotion().await.map(drop)),
            Request::Demote => encode(&self.primary()?.demote().await),
            Request::DemotedMark => encode(&self.primary()?.demoted_mark_ms().await),
            Request::Undo => encode(&self.primary()?.undo().await),
            Request::UndoWithoutArchive => encode(&self.primary()?.undo_without_archive().await),
        })
    }

    fn role(&self, wakes: bool) -> Role {
        match (&self.standby, self.node.server().cluster_id) {
            (Some(_), Some(cluster_id)) => Role::Promoted {
                cluster_id,
                is_ready: self.node.unready().is_empty(),
                is_demoted: self.node.view().is_some_and(|view| view.topology.demotion().is_active()),
            },
            (Some(standby), None) => Role::Standby(Box::new(standby.report(wakes))),
            (None, _) => Role::Other,
        }
    }

    fn standby(&self) -> Result<&Standby, SiteError> {
        self.standby.as_ref().filter(|_| self.node.server().cluster_id.is_none()).ok_or(SiteError::NotStandby)
    }

    fn primary(&self) -> Result<&Primary, SiteError> {
        self.node.view().ok_or(SiteError::NoCluster)?;
        self.primary.as_ref().ok_or(SiteError::NoArchive)
    }

    async fn store_error(&self) -> Result<Option<String>, SiteError> {
        let (store, cluster_id) = match self.standby() {
            Ok(standby) => (standby.store(), standby.followed_cluster()),
            Err(_) => (self.backups.as_ref().ok_or(SiteError::NoArchive)?, self.node.server().cluster_id),
        };
        let ledger = store.ledger_at_once(&cluster_id.unwrap_or_default()).await;
        Ok(ledger.err().map(|error| format!("{error:#}")))
    }
}

fn encode<T: Serialize>(response: &Result<T, SiteError>) -> Vec<u8> {
    serde_json::to_vec(response).expect("numbers and texts have a JSON form")
}
